"""The colour, the dashes and the marker of each curve."""

import itertools
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

from ddjax.algorithms import CONSENSUS
from ddjax.settings.settings import Settings

# Okabe and Ito's colours, which colour-blind readers can tell apart.
COLORS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#000000")
STYLES: tuple[Any, ...] = ("-", "--", "-.", ":", (0, (3, 1, 1, 1, 1, 1)), (0, (8, 2)), (0, (8, 2, 1, 2)), (0, (1, 3)))
MARKERS = "osD^vPX<>ph*d"
_BLACK = len(COLORS) - 1
# The colours of common algorithms in all figures; of two with one colour, the earlier one keeps it.
_USUAL_COLORS = {
    **{"distillation": 0, "dsgd": 1, "fedavg": 2, "dual_distillation": 3, "choco": 4, "student_distillation": 5},
    **{"local": _BLACK, "augmented_distillation": 0, "server_distillation": 5, "dynamic_averaging": 5},
}


class Look(NamedTuple):
    """Positions of a curve's colour in `COLORS`, of its dashes in `STYLES`, and of its marker in `MARKERS`."""

    color: int = 0
    dashes: int = 0
    marker: int = 0
    own_color: str = ""  # the user's, which replaces `color`

    def as_options(self) -> dict[str, Any]:
        """Return the keywords of Matplotlib's `plot`."""
        color = self.own_color or COLORS[self.color]
        return {"color": color, "linestyle": STYLES[self.dashes], "marker": MARKERS[self.marker]}


def assign_looks(
    curves: Sequence[Mapping[str, str]],
    hue: str,
    styles: Sequence[str],
    levels: Mapping[str, Sequence[str]],
    has_lines: bool = True,
) -> list[Look]:
    """Give each curve its own look.

    The colour shows the variable `hue`. The dashes show the first of `styles` that the curves of a colour use, and the
    markers show the remaining ones. If none remains, the marker follows the colour and the dashes, for print without
    colours. No two curves have both the same colour and the same marker, as long as there are enough of these pairs.

    Args:
      curves: variable → value for each curve; the value is empty if the curve does not use the variable.
      hue: a variable.
      styles: the other variables that tell curves apart.
      levels: variable → all its values in order, including those of curves that are left out of this figure.
      has_lines: whether lines join the points; otherwise, markers show all of `styles`.
    """

    def list_levels(name: str) -> list[str]:
        return [*filter(None, dict.fromkeys([*levels.get(name, ()), *(curve.get(name, "") for curve in curves)]))]

    hues = _number_colors(list_levels(hue), _USUAL_COLORS if hue == "algorithm" else {})
    groups: dict[str, list[Mapping[str, str]]] = {}
    for curve in curves:
        groups.setdefault(curve.get(hue, ""), []).append(curve)
    used = {key: [name for name in styles if any(curve.get(name) for curve in group)] for key, group in groups.items()}
    # A variable that markers show for one colour is never shown by dashes for another.
    marked = {name for names in used.values() for name in (names[1:] if has_lines else names)}
    combinations: dict[tuple[str, ...], int] = {}
    looks: list[Look] = []
    for curve in curves:
        key = curve.get(hue, "")
        cycle, color = divmod(hues.get(key, _BLACK), len(COLORS))
        dashes = 0 if styles else cycle
        if dashed := next((name for name in used[key] if name not in marked), ""):
            blank = [] if all(member.get(dashed) for member in groups[key]) else [""]
            dashes = [*blank, *list_levels(dashed)].index(curve.get(dashed, ""))
        further = [
            name for name in used[key] if name in marked and len({member.get(name) for member in groups[key]}) > 1
        ]
        marker = color + (cycle + (dashes if dashed else 0)) * len(COLORS)
        if further:
            values = tuple(curve.get(name, "") for name in (dashed, *further))
            marker = combinations.setdefault(values, len(combinations))
        looks.append(_find_free_look(Look(color, dashes % len(STYLES), marker % len(MARKERS)), looks))
    return looks


def _find_free_look(preferred: Look, earlier: Sequence[Look]) -> Look:
    """Return the `preferred` look, with the next marker or else the next colour if an earlier look has both."""
    used_pairs = {(look.color, look.marker) for look in earlier}
    for shift, step in itertools.product(range(len(COLORS)), range(len(MARKERS))):
        color = (preferred.color + shift) % len(COLORS)
        marker = (preferred.marker + step) % len(MARKERS)
        if (color, marker) not in used_pairs:
            return preferred._replace(color=color, marker=marker)
    return preferred


def separate_dashes(looks: Sequence[Look], unmarked: Collection[int]) -> list[Look]:
    """Give each curve at the positions `unmarked`, which is drawn without markers, its own dashes within its colour."""
    looks = [*looks]
    used = {look[:2] for place, look in enumerate(looks) if place not in unmarked}
    for place in sorted(unmarked):
        color, first = looks[place][:2]
        options = [(first + step) % len(STYLES) for step in range(len(STYLES))]
        looks[place] = looks[place]._replace(dashes=next((n for n in options if (color, n) not in used), first))
        used.add(looks[place][:2])
    return looks


def _number_colors(values: Sequence[str], usual: Mapping[str, int]) -> dict[str, int]:
    """Give each value its usual number if that is free, and otherwise the lowest free one."""
    numbers: dict[str, int] = {}
    for value, number in usual.items():
        if value in values and number not in numbers.values():
            numbers[value] = number
    free = (number for number in range(len(values) + len(COLORS)) if number not in numbers.values())
    return numbers | {value: next(free) for value in values if value not in numbers}


def join_rule(algorithm: str, rule: str) -> str:
    """Name an algorithm with its consensus rule, so that each rule but the default gets a colour of its own."""
    return algorithm if rule in ("", Settings.consensus) else f"{algorithm}, {rule}"


def choose_looks(curves: Sequence[tuple[str, str]]) -> list[Look]:
    """Apply `assign_looks` to curves that are given by their algorithm and a label such as `ring, devices=8`."""
    variables = []
    for algorithm, label in curves:
        texts = label.split(", ")
        rule = next((text for text in texts if text.startswith("consensus=") or text in CONSENSUS), "")
        parts = enumerate(text for text in texts if text not in ("", rule))
        names = {part.partition("=")[0] if "=" in part else str(place): part for place, part in parts}
        variables.append({"algorithm": join_rule(algorithm, rule.removeprefix("consensus="))} | names)
    varying = [
        name
        for name in dict.fromkeys(name for curve in variables for name in curve)
        if len({curve.get(name) for curve in variables}) > 1
    ]
    hue, *styles = varying or ["algorithm"]
    return assign_looks(variables, hue, styles, {})
