"""Post-training measurements. Each is listed in a registry, so the training loop does not depend on any of them."""

import dataclasses
from collections.abc import Callable, Iterable, Iterator, Mapping, Set
from typing import Any, NamedTuple

from ddjax.errors import InputError
from ddjax.registry import Choice, Entry, Registry
from ddjax.settings.fields import builtin_fields
from ddjax.settings.functions import find_metrics
from ddjax.settings.parameters import setting_fields
from ddjax.simulation.summaries import ADDITIONAL_METRICS


class Measure(NamedTuple):
    """Final metric of a run, which the report of a sweep lists in its table and draws in a figure.

    Attributes:
      column: name of the metric's column in `results.csv`. It is empty for the run time, which is in `timings.csv`.
      heading: heading in the table.
      label: label of the axis.
      caption: caption of the figure.
      logarithmic: whether the axis is logarithmic; `None` to use the same scale as for the run's accuracy or mse.
    """

    column: str
    heading: str
    label: str
    caption: str
    logarithmic: bool | None = None


@dataclasses.dataclass(frozen=True)
class Measurement(Entry):
    """Registry entry of a measurement that is taken once after the last round, such as perplexity.

    A measurement is enabled by the setting with the same name or, if there is no such setting, by `--metrics=NAME`. Its
    function `build` has the signature `(experiment, state, evaluation, *arguments) → value`.

    Attributes:
      columns: `(metric, value) → {column: number}`, the columns that it adds to `metrics.csv`. Before the last round,
        `value` is `None`, and empty strings take the place of the numbers. By default, the value goes into one column
        that is named after the measurement.
      by_device: `(metric, value) → {column: [N] numbers}`, the columns that it adds to `devices.csv`. A device without
        a number gets NaN. Before the last round, `None` takes the place of the numbers.
      opening: `(experiment) → lines` that describe the measurement at the start of a run.
      lines: `(experiment, metric, value) → lines` to print at the end of a run, each as `(name, number, explanation)`.
        By default, one line is printed per column.
      reported: `(metric, axis label of the metric) → {name of the figure: Measure}`, the quantities that a report
        shows.
      beside: changes to a run under which the measurement stays valid, as keys of `fields.ALTERED`, such as `steps` for
        DP-SGD. A setting that makes any other change in `ALTERED` is rejected.
      refuse: `(Record) → reasons` why the measurement does not work with these settings.
      check: `(experiment)`, called before the first round; raises `InputError` if the measurement does not work with
        the experiment.
      table: `(experiment, value) → rows` of the file `NAME.csv` that it adds to a run; `None` for no file.
    """

    columns: Callable[[str, Any], Mapping[str, Any]] = None  # type: ignore[assignment]  # replaced at once
    by_device: Callable[[str, Any], Mapping[str, Any]] = lambda metric, value: {}
    opening: Callable[[Any], Iterable[str]] = lambda experiment: ()
    lines: Callable[[Any, str, Any], Iterable[tuple[str, str, str]]] = None  # type: ignore[assignment]
    reported: Callable[[str, str], Mapping[str, Measure]] = lambda metric, name: {}
    beside: Set[str] = frozenset()
    refuse: Callable[[Any], Iterable[str]] = lambda settings: ()
    check: Callable[[Any], None] = lambda experiment: None
    table: Callable[[Any, Any], Iterable[Mapping[str, Any]]] | None = None

    def __post_init__(self) -> None:
        if self.columns is None:
            columns = {self.name: ""}
            object.__setattr__(self, "columns", lambda metric, value: columns if value is None else {self.name: value})
        if self.lines is None:
            object.__setattr__(self, "lines", self._each_column)

    def _each_column(self, experiment: Any, metric: str, value: Any) -> Iterator[tuple[str, str, str]]:
        for column, figure in self.columns(metric, value).items():
            yield column, f"{figure:.3g}" if isinstance(figure, float) else str(figure), "after the last round"


MEASUREMENTS: Registry[Measurement] = Registry("metric")


def list_reported(metric: str, label: str) -> dict[str, Measure]:
    """Return the quantities that a report shows for all measurements; the arguments are those of `reported`."""
    measures: dict[str, Measure] = {}
    for entry in MEASUREMENTS.summarize():
        if isinstance(entry, Measurement):
            measures |= entry.reported(metric, label)
            continue
        for key, (*texts, logarithmic) in entry.reported.items():  # the manifest has them as templates
            measures[key] = Measure._make((*(text.format(metric=metric, label=label) for text in texts), logarithmic))
    return measures


def enabled_measurements(settings: Any) -> Iterator[Choice[Measurement]]:
    """Yield the measurements that settings switch on."""
    for name in MEASUREMENTS:
        if getattr(settings, name, False):
            yield Choice(name, MEASUREMENTS[name], ())
    functions = find_metrics(settings, MEASUREMENTS)  # which every evaluation measures
    specs = [spec for spec in settings.metrics.split("+") if spec and str(spec) not in functions]
    if usual := [spec for spec in specs if spec in ADDITIONAL_METRICS and spec not in MEASUREMENTS]:
        raise InputError(f"--metrics={usual[0]}: runs always report this metric; leave it out")
    for spec in specs:
        choice = _parse_measurement(spec, has_includes=bool(settings.include))
        if hasattr(settings, choice.entry.name):
            raise InputError(f"--metrics={choice.spec}: a setting of its own, --{choice.entry.name}, switches it on")
        yield choice


def _parse_measurement(spec: str, has_includes: bool) -> Choice:
    """Parse one name in `--metrics`; the error for an unknown name says what else the setting takes."""
    try:
        return MEASUREMENTS.parse(spec)
    except InputError as error:
        if "," in spec:
            raise InputError(f"--metrics joins names with +, as in {spec.replace(',', '+')}") from None
        if has_includes and spec.partition(":")[0] not in MEASUREMENTS:
            raise InputError(f"{error}, or the name of a function in --include") from None
        raise


def without_measurements(settings: Any) -> Any:
    """Return a copy of the settings in which all post-training measurements are switched off."""
    names = builtin_fields(settings).keys() & {*MEASUREMENTS, "metrics"}
    return dataclasses.replace(settings, **dict.fromkeys(names))


def measurement_conflicts(settings: Any) -> Iterator[str]:
    """Yield an error message for each setting that is incompatible with an enabled measurement."""
    for spec, entry, _ in enabled_measurements(settings):
        flag = f"--{spec}" if hasattr(settings, spec) else f"--metrics={spec}"
        for name, field in sorted(setting_fields(settings).items()):
            if field.alters and field.alters not in entry.beside and name != entry.name and getattr(settings, name):
                yield f"{flag} does not go together with --{name}; leave out one of them"
        yield from (f"{flag} {reason}" for reason in entry.refuse(settings))
