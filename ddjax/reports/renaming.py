"""Applies the argument `labels` of `ddjax.plot`, which renames the axes, the curves and the panels of a figure."""

from collections.abc import Mapping, Sequence
from typing import Any

from ddjax.errors import InputError, unknown_name_error
from ddjax.reports.curves import Curves
from ddjax.reports.figures.figure_style import check_mathtext, escape_mathtext
from ddjax.reports.figures.panels import Line, Markup, Panel
from ddjax.reports.labels import setting_title
from ddjax.settings.fields import FLAG_NAMES
from ddjax.settings.titles import legend_title


def apply_labels(
    panels: Sequence[Panel], curves: Curves, axes: Sequence[Sequence[str]], col: str, labels: Any
) -> list[Panel]:
    """Rename texts of the panels, whose x and y `axes` have these names, and whose titles show the setting `col`.

    Raises:
      InputError: a key of `labels` names nothing in the figure, or a text has invalid mathematics.
    """
    if not isinstance(labels, Mapping) or not all(isinstance(text, str) for text in labels.values()):
        raise InputError(f"labels maps names to texts, as in {{'dsgd': 'Baseline'}}; got {labels!r}")
    if not labels:
        return [*panels]
    renamer = _Renamer({str(key).removesuffix(".0"): check_mathtext(text) for key, text in labels.items()}, curves)
    renamed = [
        panel._replace(
            labels=(
                renamer.rename_axis(panel.labels[0], "x", axes[0]),
                renamer.rename_axis(panel.labels[1], "y", axes[1]),
            ),
            lines=[line._replace(label=renamer.rename_curve(line)) for line in panel.lines],
            title=renamer.rename_title(panel.title, col),
            categories=[renamer.rename_title(text, curves.x) for text in panel.categories],
        )
        for panel in panels
    ]
    if unused := sorted(renamer.texts.keys() - renamer.keys):
        raise unknown_name_error("key of labels", unused[0], [key for key in renamer.keys if key and "," not in key])
    return renamed


class _Renamer:
    """Looks up the user's `texts`, and collects the `keys` that would have had an effect."""

    def __init__(self, texts: Mapping[str, str], curves: Curves):
        self.texts = texts
        self.keys: set[str] = set()
        self._curves = curves

    def _rename(self, shown: str, *names: str) -> str:
        self.keys.update([shown, *names])
        return next((Markup(self.texts[key]) for key in (shown, *names) if key in self.texts), shown)

    def rename_axis(self, shown: str, role: str, names: Sequence[str]) -> str:
        return self._rename(shown, role, *names)

    def _rename_value(self, shown: str, name: str, value: str) -> str:
        flag = FLAG_NAMES.get(name, name)
        value = value.removesuffix(".0")
        text = self._rename(shown, f"{flag}={value}", value)
        symbol, equals, number = shown.partition(" = ")
        if isinstance(text, Markup) or not equals:
            return text
        return _join([self._rename(symbol, flag), number], equals)

    def rename_title(self, shown: str, name: str) -> str:
        runs = self._curves.cells
        values = [value for value in runs[name].unique() if setting_title(runs, name, value) == shown] if name else []
        return self._rename_value(shown, name, values[0]) if values else self._rename(shown)

    def rename_curve(self, line: Line) -> str:
        runs = self._curves.cells
        run = runs[runs["curve"] == line.curve].iloc[0]
        parts = [
            self._rename_value(legend_title(text), name, run[name])
            for name, text in self._curves.parts[line.curve].items()
        ]
        text = self._rename(line.label)
        return (
            text
            if isinstance(text, Markup) or not any(isinstance(part, Markup) for part in parts)
            else _join(parts, ", ")
        )


def _join(parts: Sequence[str], separator: str) -> str:
    """Join texts, of which only those that the user gave may contain mathematics; an empty text is left out."""
    if not any(isinstance(part, Markup) for part in parts):
        return separator.join(parts)
    return Markup(separator.join(part if isinstance(part, Markup) else escape_mathtext(part) for part in parts if part))
