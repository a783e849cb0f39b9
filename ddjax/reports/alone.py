"""Comparison of collaborative training with local training, device by device, on each device's local test set."""

from pathlib import Path
from typing import NamedTuple

import numpy as np
import pandas as pd

from ddjax.errors import InputError
from ddjax.learning import TASKS
from ddjax.reports.curves import Curves
from ddjax.reports.figures.figure_style import AXES
from ddjax.reports.figures.network_figure import read_devices
from ddjax.reports.figures.panels import Line, Panel
from ddjax.reports.read import ResultTable, read_example_counts
from ddjax.reports.tracing import name_line
from ddjax.simulation.summaries import is_percentage

# Minimum size of a local test set; with fewer examples, no difference exceeds two standard errors.
_MIN_TEST_EXAMPLES = 5


class Pair(NamedTuple):
    """A collaborative run and its baseline: the run in which the same devices train alone (algorithm `local`).

    Attributes:
      folders: folders of the `local` run and of the collaborative run.
      scores: `[2, devices]` scores of both runs on the local test sets; NaN if a device has no test example.
      held_out: fraction of a device's examples that form its local test set.
    """

    folders: tuple[Path, Path]
    scores: np.ndarray
    held_out: float


def compare_with_local(sweep: ResultTable, curves: Curves) -> tuple[Curves, list[Panel]]:
    """Compare each run with its baseline: the `local` run with the same seed and otherwise the same settings.

    Returns:
      The updated `curves`, and a list with one figure that plots each device's score in both runs. The table
      `Curves.cells` gets the column `devices_harmed`, the fraction of devices that do better with local training (see
      `fraction_harmed`). For each plotted curve, the figure uses the run with the largest value on the report's x axis
      and the smallest seed. Without `local` runs or local test sets, the curves are unchanged and the list is empty.
    """
    runs = curves.cells
    pairs = _pair_with_local(sweep, curves.cells)
    if not pairs:
        return curves, []
    shares = pd.Series({run: fraction_harmed(pair, sweep.metric) for run, pair in pairs.items()})
    drawn = runs.loc[[*pairs]]
    drawn = drawn[drawn["x"].isna() | (drawn["x"] == drawn["x"].max())]
    drawn = drawn.assign(number=drawn["seed"].astype(int)).sort_values(["curve", "number"]).drop_duplicates("curve")
    lines = []
    for run, curve in drawn["curve"].items():
        scores = pairs[str(run)].scores
        alone, together = scores[:, np.isfinite(scores).all(0)]
        lines.append(name_line(Line(0, alone, together, np.full(len(alone), np.nan)), curves, curve, drawn))
    tick = f" at {curves.x} = {drawn['x'].max():,g}" if drawn["x"].notna().any() else ""
    name, scale = AXES[sweep.metric]
    caption = (
        f"Devices after the last round{tick}, for the smallest seed of each curve, on their local test sets. "
        f"Devices {'below' if TASKS[sweep.metric].best == 'max' else 'above'} the diagonal do better when they train "
        "alone, many of them by chance. devices_harmed is the percentage of devices that do better alone by more than "
        "two standard errors, which happens to about 2 % of devices by chance; devices with fewer than "
        f"{_MIN_TEST_EXAMPLES} test examples do not count."
    )
    if not all((folder / "private_test.csv").exists() for pair in pairs.values() for folder in pair.folders):
        caption += " Some runs have not stored the score of each example; "
        errors = "their standard errors are computed as for independent examples, and are too large."
        caption += errors if sweep.metric == "accuracy" else "these runs have no devices_harmed."
    panel = Panel(
        "alone_and_together",
        (f"{name} alone", f"{name} together"),
        lines,
        caption,
        "xy" if scale == "log" else "",
        kind="scatter",
        percent="xy" if is_percentage(sweep.metric) else "",
    )
    return curves._replace(cells=runs.assign(devices_harmed=shares)), [panel]


def fraction_harmed(pair: Pair, metric: str) -> float:
    """Compute the fraction of devices that score significantly better with local than with collaborative training.

    For each device, the per-example score differences between the two runs are summed. The sum is significant if it
    exceeds two standard errors, each the root of the sum of squared differences (as in McNemar's test). Earlier
    versions of ddjax did not store scores per example. For their runs, the two accuracies are treated as independent
    estimates, and the standard error is unknown if the metric is `mse`.

    Returns:
      The fraction among the devices with at least five local test examples; NaN if there is no such device or the
      standard error is unknown.
    """
    alone, together = (_read_example_scores(folder / "private_test.csv", metric) for folder in pair.folders)
    scores = pair.scores
    devices = pair.scores.shape[1]
    sign = 1 if TASKS[metric].best == "max" else -1
    if alone is not None and together is not None and alone["device"].equals(together["device"]):
        difference = sign * (alone[metric] - together[metric]).to_numpy(float)
        weights = np.ones(len(difference)), difference, difference**2
        count, gain, variance = (np.bincount(alone["device"], weight, devices) for weight in weights)
    elif metric == "accuracy":
        mean = scores.mean(0)
        fewest = read_example_counts(pair.folders[1])["private_least"]  # excludes the local test examples
        count = np.full(devices, round(fewest * pair.held_out / (1 - pair.held_out)))
        gain = count * (scores[0] - scores[1])
        variance = 2 * count * mean * (1 - mean)
    else:
        return np.nan
    counted = np.isfinite(scores).all(0) & (count >= _MIN_TEST_EXAMPLES)
    return float((gain > 2 * np.sqrt(variance))[counted].mean()) if counted.any() else np.nan


def _read_example_scores(path: Path, metric: str) -> pd.DataFrame | None:
    """Read the device and the score of each local test example; `None` if the file is missing, as in older runs."""
    try:
        return pd.read_csv(path, dtype={"device": int, metric: float}, usecols=["device", metric])
    except FileNotFoundError:
        return None
    except OSError, ValueError:
        raise InputError(f"{str(path)!r} is damaged: it has no rows of device and {metric}") from None


def _pair_with_local(sweep: ResultTable, runs: pd.DataFrame) -> dict[str, Pair]:
    """Map the name of each collaborative run to a `Pair` of that run and its baseline with the algorithm `local`.

    Runs without such a baseline, or without scores on local test sets, are left out.
    """
    column = f"{sweep.metric}_private"
    if f"{column}_mean" not in runs:
        return {}
    scores = {}
    for run in runs.index[(runs["status"] == "done") & runs.index.isin(sweep.folders)]:
        _, table = read_devices(sweep.folders[run] / "devices.csv")
        if column in table:
            scores[run] = table[column].to_numpy(float)
    flags = runs.loc[[*scores], [name for name in sweep.names if name not in ("algorithm", "target_accuracy")]]
    local = flags[runs.loc[[*scores], "algorithm"] == "local"]
    pairs = {}
    for run, values in flags.drop(local.index).iterrows():
        agree = ((local == values) | (local == "") | (values == "")).all(axis=1)
        if "epsilon" in local:  # a blank is no wildcard here, but stands for training without DP-SGD
            agree &= local["epsilon"] == values["epsilon"]
        match = next(iter(local.index[agree]), None)
        if match and len(scores[match]) == len(scores[run]):  # centralized training has one model for all devices
            folders = sweep.folders[match], sweep.folders[str(run)]
            pairs[str(run)] = Pair(folders, np.stack([scores[match], scores[run]]), float(values["private_test"]))
    return pairs
