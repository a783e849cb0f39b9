"""Figures of training runs: learning curves, the communication graph, the partition and the confusion matrix."""

import collections
import csv
import functools
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd

from ddjax.backend.commands import command_invocation
from ddjax.data import PARTITIONS
from ddjax.errors import InputError
from ddjax.experiments.construction.profiles import simulated_cost_labels
from ddjax.mixing import ATTACKS
from ddjax.reports.figures import confusion_figure
from ddjax.reports.figures.figure_style import (
    AXES,
    Figure,
    FigureCanvasBase,
    metric_label,
    shorten_label,
)
from ddjax.reports.figures.line_figure import draw_figure, figure_bytes
from ddjax.reports.figures.looks import choose_looks
from ddjax.reports.figures.network_figure import has_server, read_run, render_graph_figure
from ddjax.reports.figures.panels import TRAFFIC, Line, Panel
from ddjax.reports.figures.partition_figure import render_partition
from ddjax.reports.figures.timeline_figure import render_timeline
from ddjax.settings.fields import Role
from ddjax.settings.parameters import setting_fields
from ddjax.settings.record import Record
from ddjax.settings.settings import Settings
from ddjax.settings.titles import legend_title
from ddjax.simulation.summaries import find_main_metrics, find_own_scores, is_percentage
from ddjax.storage.configs import holds_sweep, read_config
from ddjax.storage.costs import describe_simulated_costs, recompute_simulated_costs
from ddjax.storage.files import find_newest, write_atomically
from ddjax.storage.migration.corrections import describe_errors, examine_runs
from ddjax.storage.migration.results import fill_reference_bytes
from ddjax.storage.stored_settings import list_requested_flags

# Settings that do not distinguish curves.
_SAME_CURVE = frozenset(
    name for name, field in setting_fields(Settings).items() if field.role in (Role.SEED, Role.OUTPUT, Role.EXECUTION)
)

Curve = dict[str, np.ndarray]
Groups = dict[tuple, tuple[dict[str, str], list[Curve]]]  # settings as a key → settings by name, and a curve per seed


def _read_run_config(folder: Path) -> dict[str, Any]:
    """Return the migrated record of a run; raise `InputError` if the folder holds no run."""
    if holds_sweep(folder):
        raise InputError(
            f"{str(folder)!r} holds a sweep; give --x and --y, or draw it with {command_invocation('report')}"
        )
    return read_config(folder)


def _read_settings(folder: Path) -> dict[str, Any]:
    return _read_run_config(folder)["flags"]


def _read_curve(folder: Path, clock: str, include: Sequence[str] = ()) -> tuple[dict[str, Any], Curve]:
    """Read the record of a run and the columns of its `metrics.csv`.

    If `clock` names hardware profiles, the columns include the time and energy simulated for them.
    """
    config = _read_run_config(folder)
    try:
        with find_newest(folder / "metrics.csv").open(encoding="utf-8", newline="") as file:
            rows = list(csv.DictReader(file))
        columns = {name: np.array([float(row[name] or "nan") for row in rows]) for name in rows[0]}
        columns["megabytes"] = _megabytes_per_device(columns, int(config["flags"]["devices"]))
    except OSError, ValueError, KeyError, TypeError, IndexError:
        raise InputError(f"{str(folder)!r} holds no run (no readable metrics.csv)") from None
    if clock:
        columns |= recompute_simulated_costs(folder, columns, clock, include)
    return config, columns


def _megabytes_per_device(columns: Curve, devices: int) -> np.ndarray:
    """Return the cumulative traffic at each evaluation in MB per device, including sending the reference set."""
    return (columns["bytes_sent_total"] + fill_reference_bytes(columns)) / devices / 1e6


def _group_seeds(runs: Iterable[tuple[Mapping[str, Any], Curve]]) -> Groups:
    """Group the runs that differ only in their seed, or in settings that do not affect the results."""
    groups: Groups = {}
    for flags, columns in runs:
        texts = {name: str(value) for name, value in flags.items() if name not in _SAME_CURVE}
        groups.setdefault(tuple(sorted(texts.items())), (texts, []))[1].append(columns)
    return groups


def _common_metric(groups: Groups, source: str) -> str:
    """Return the metric that all runs share; raise `InputError` if they have different metrics or none.

    `source` is the name of the first run's table, for the error message.
    """
    metrics = {metric for _, seeds in groups.values() for metric in find_main_metrics(seeds[0])}
    if len(metrics) > 1:
        raise InputError("runs with accuracy and runs with mse have no axis in common; draw them separately")
    if not metrics:
        raise InputError(f"{source} has neither accuracy nor mse")
    return metrics.pop()


def _mean_over_seeds(seeds: list[Curve]) -> Curve:
    """Average the curves of several seeds over the evaluations that all of them have."""
    rounds = functools.reduce(np.intersect1d, [seed["round"] for seed in seeds])
    names = [name for name in seeds[0] if all(name in seed for seed in seeds)]
    return {name: np.mean([seed[name][np.isin(seed["round"], rounds)] for seed in seeds], axis=0) for name in names}


def _describe_seeds(seeds: list[Curve]) -> str:
    """Return the end of a curve's label, which counts its seeds and says if one of them has stopped early."""
    ends = [seed["round"][-1] for seed in seeds]
    if min(ends) < max(ends):
        return f" ({len(seeds)} seeds; the shortest ends in round {min(ends):,.0f} of {max(ends):,.0f})"
    return f" ({len(seeds)} seeds)" if len(seeds) > 1 else ""


def _label_curves(settings: list[dict[str, str]]) -> list[str]:
    """Label each curve with its algorithm and the settings in which it differs from most curves of that algorithm.

    The dataset is an exception: it is named if it differs from the most common dataset among all curves.
    """

    def algorithm_label(flags: dict[str, str]) -> str:
        if flags["algorithm"] == "distillation":
            return "distillation" + (f", {flags['consensus']}" if flags["consensus"] != Settings.consensus else "")
        return {"dsgd": "D-SGD"}.get(flags["algorithm"], flags["algorithm"])

    labels = []
    for flags in settings:
        same_algorithm = [run_flags for run_flags in settings if algorithm_label(run_flags) == algorithm_label(flags)]
        prevailing = {}
        for name in flags:
            compared = settings if name == "dataset" else same_algorithm
            prevailing[name] = collections.Counter(run_flags.get(name) for run_flags in compared).most_common(1)[0][0]
        differences = [
            f"{name}={_shorten_path(flags[name], {run_flags.get(name, '') for run_flags in settings}) or 'default'}"
            for name in flags
            if flags[name] != prevailing[name]
        ]
        labels.append(", ".join([algorithm_label(flags), *differences]))
    return labels


def _shorten_path(path: str, paths: Collection[str]) -> str:
    """Shorten a path to the fewest trailing components that distinguish it from the other paths."""
    parts = Path(path).parts
    other_parts = [Path(text).parts for text in paths if text != path]
    lengths = (n for n in range(1, len(parts)) if all(pieces[-n:] != parts[-n:] for pieces in other_parts))
    return str(Path(*parts[-next(lengths, len(parts)) :])) if parts else ""


def plot(
    figure: Path,
    runs: list[Path],
    clock: str = "",
    *,
    say: Callable[[str], None] | None = None,
    include: Sequence[str] = (),
) -> None:
    """Draw runs in one figure with several panels: the mean score as a line, the range over devices as a band.

    Args:
      figure: file to write; its extension determines the format.
      runs: output folders of `ddjax train`, each with `config.json` and `metrics.csv`.
      clock: hardware profiles for which to simulate time and energy (see `costs.recompute_simulated_costs`); empty for
        none.
      say: function that is told of corrected faults that concern a run and, with `clock`, of its time and energy.
      include: the Python files that the runs were given, which `clock` needs to rebuild them.

    Raises:
      InputError: a folder holds no run, a run's time cannot be simulated for `clock`, runs have different metrics, or
        Matplotlib cannot write the format.
    """
    find_figure_format(figure)
    curves = []
    for folder in runs:
        config, columns = _read_curve(folder, clock, include)
        curves.append((list_requested_flags(config), columns))  # derived values may differ between seeds
        if not say:
            continue
        for warning in describe_errors(str(folder), examine_runs({"": config}, "run").values()):
            say(f"note: {warning}")
        if clock:
            say(f"{folder}: {describe_simulated_costs({name: values[-1] for name, values in columns.items()})}")
    groups = _group_seeds(curves)
    metric = _common_metric(groups, f"the metrics.csv of {str(runs[0])!r}")
    save_figure(_draw_learning_curves(groups, metric), figure, dpi=180)


def learning_curves(metrics: pd.DataFrame, config: Mapping[str, Any]) -> Figure:
    """Draw the learning curves of one run, as `plot` does, without reading or writing a file.

    Args:
      metrics: contents of the run's `metrics.csv`, with a row per evaluation.
      config: contents of the run's `config.json`; only its `flags` are used.

    Returns:
      A figure that pyplot does not manage, so it needs no display and does not have to be closed.

    Raises:
      InputError: the run has no evaluation yet, or it has neither accuracy nor mse.
    """
    if metrics.empty:
        raise InputError("the run has no evaluation yet, so there is no learning curve to draw")
    flags = Record().values() | config["flags"]
    columns = {str(name): values.to_numpy(float, na_value=np.nan) for name, values in metrics.items()}
    columns["megabytes"] = _megabytes_per_device(columns, int(flags["devices"]))
    groups = _group_seeds([(flags, columns)])
    return _draw_learning_curves(groups, _common_metric(groups, "the table of metrics"))


def find_figure_format(figure: Path) -> str:
    """Return the format of a figure; raise `InputError` if Matplotlib cannot write it."""
    extension = figure.suffix[1:].lower()
    if not extension:
        raise InputError(f"the figure {str(figure)!r} needs an extension, such as .png or .pdf")
    if extension not in (supported := FigureCanvasBase.get_supported_filetypes()):
        raise InputError(f"cannot write {str(figure)!r}: .{extension} is not one of {', '.join(supported)}")
    return extension


def save_figure(figure: Figure, path: Path, dpi: int = 300) -> None:
    """Write a figure in the format of the path's extension; raise `InputError` if that fails."""
    try:
        content = figure_bytes(figure, format=find_figure_format(path), dpi=dpi)
    except RuntimeError as error:  # such as a format that needs TeX
        raise InputError(f"cannot write {str(path)!r}: {error}") from None
    _write_figure(path, content)


def _write_figure(figure: Path, content: bytes) -> None:
    try:
        write_atomically(figure, content)
    except OSError as error:
        raise InputError(f"cannot write {str(figure)!r}: {error.strerror}") from None


def _draw_learning_curves(groups: Groups, metric: str) -> Figure:
    """Draw one learning curve for each group of runs that differ only in their seed.

    One panel plots the score against rounds. The others plot it against traffic, simulated time and simulated energy.
    Each score by a user's function gets a further row, with panels for rounds and traffic.
    """
    settings = [flags for flags, _ in groups.values()]
    labels = _label_curves(settings)
    looks = choose_looks(
        [(flags["algorithm"], text.partition(", ")[2]) for flags, text in zip(settings, labels, strict=True)]
    )
    means = [_mean_over_seeds(seeds) for _, seeds in groups.values()]
    counts = [_describe_seeds(seeds) for _, seeds in groups.values()]
    titles = [legend_title(label) + count for label, count in zip(labels, counts, strict=True)]
    costs = {"round": "round", "megabytes": TRAFFIC}
    own_scores: dict[str, bool] = {}
    for curve in means:
        own_scores |= find_own_scores(curve, metric)
    times = simulated_cost_labels(name for curve in means for name in curve)
    score_label = metric_label(metric, (flags.get("evaluate_on", "test") for flags in settings))
    panels = []
    for score in (metric, *own_scores):
        for cost, cost_label in (costs | times if score == metric else costs).items():
            lines = [
                _trace_devices(curve, score, cost)._replace(curve=number, label=title, look=look)
                for number, (curve, title, look) in enumerate(zip(means, titles, looks, strict=True))
                if cost in curve and f"{score}_mean" in curve
            ]
            axes = cost_label, score_label if score == metric else score.replace("_", " ")
            logarithmic = ("" if cost == "round" else "x") + (
                "y" if score == metric and AXES[metric][1] == "log" else ""
            )
            panels.append(Panel("", axes, lines, "", logarithmic, percent="y" if is_percentage(score) else ""))
    is_sampled = any(f"{metric}_sampling_error" in curve for curve in means)
    devices = "a sample of the devices" if is_sampled else "devices"
    key = f"mean over {devices}; bands reach to the worst and the best device"
    return draw_figure(panels, "page", columns=2, key=key)


def _trace_devices(curve: Curve, score: str, cost: str) -> Line:
    """Make the line of a score's mean against a cost, with the range over the devices as its band."""
    mean = curve[f"{score}_mean"]
    band = np.stack([curve.get(f"{score}_{end}", mean) for end in ("min", "max")])
    is_shown = np.isfinite(band).all(0) & np.isfinite(mean)
    is_level = bool(cost != "round" and is_shown.any() and not curve[cost].any())
    if cost != "round" and not is_level:
        is_shown &= curve[cost] > 0  # the axis is logarithmic
    points = np.flatnonzero(is_shown)[-1:] if is_level else np.flatnonzero(is_shown)
    mean = mean[points]
    band = band[:, points]
    return Line(0, curve[cost][points], mean, mean * np.nan, band[0], band[1], band, is_level=is_level)


def plot_network(figure: Path, run: Path) -> None:
    """Draw the devices of a run, coloured by their scores at up to four evaluations, and the links between them.

    Args:
      figure: file to write; its extension determines the format.
      run: output folder of `ddjax train`, with `config.json` and `devices.csv`.

    Raises:
      InputError: the folder holds no run or no scores of devices, or Matplotlib cannot write the format.
    """
    extension = find_figure_format(figure)
    flags = _read_settings(run)
    record = read_run(run, flags)
    (name,) = _label_curves([{key: str(value) for key, value in flags.items()}])
    if len(record.links.ends) and not has_server(record.links, len(record.models)):
        name += f" on {flags['topology']}"
    _write_figure(figure, render_graph_figure(record, name, extension))


def plot_partition(figure: Path, run: Path) -> None:
    """Draw the classes and the number of examples on each device of a run.

    Args:
      figure: file to write; its extension determines the format.
      run: output folder of `ddjax train`, with `config.json` and `partition.csv`.

    Raises:
      InputError: the folder holds no run or no table of its partition, or Matplotlib cannot write the format.
    """
    extension = find_figure_format(figure)
    config = _read_run_config(run)
    flags = config["flags"]
    spec = flags["partition"]
    name, colon, argument = spec.partition(":")
    title = f"{Path(flags['dataset']).name}, partition {name}{colon}{Path(argument).name}"
    if name in PARTITIONS and "dirichlet_alpha" in PARTITIONS[name].uses:
        title += f", alpha {flags['dirichlet_alpha']:g}"
    title = shorten_label(title, 70)
    if (attack := flags["byzantine"].partition(":")[0]) in ATTACKS and ATTACKS[attack].relabel:
        title += f"\nwith the false labels of the Byzantine devices ({attack})"
    _write_figure(figure, render_partition(find_newest(run / "partition.csv"), title, extension))


def plot_confusion(figure: Path, run: Path) -> None:
    """Draw the confusion matrix of a run.

    Args:
      figure: file to write; its extension determines the format.
      run: output folder of `ddjax train --metrics=confusion`.

    Raises:
      InputError: the folder holds no confusion matrix, or Matplotlib cannot write the format.
    """
    table = find_newest(run / "confusion.csv")
    _write_figure(figure, confusion_figure.render_confusion_matrix(table, find_figure_format(figure)))


def plot_timeline(figure: Path, run: Path) -> None:
    """Draw when each device computed, sent and waited at the start of an asynchronous run or a run with a deadline.

    Args:
      figure: file to write; its extension determines the format.
      run: output folder of `ddjax train`, with `config.json` and `timeline.csv`.

    Raises:
      InputError: the folder holds no timeline, or Matplotlib cannot write the format.
    """
    title = shorten_label(_read_settings(run)["algorithm"], 70)
    _write_figure(figure, render_timeline(find_newest(run / "timeline.csv"), title, find_figure_format(figure)))
