"""Summary statistics and formatting of the devices' scores; Byzantine devices are excluded."""

import re
from collections.abc import Callable, Collection, Iterable
from functools import partial
from typing import Any

import numpy as np

from ddjax.learning import TASKS
from ddjax.simulation import Evaluation

# Metrics in addition to those of `TASKS`, each with the main metric of its task and its display name. For each, 1 is
# the best value.
ADDITIONAL_METRICS = {
    "balanced_accuracy": ("accuracy", "balanced accuracy"),
    "f1_macro": ("accuracy", "macro F1"),
    "roc_auc": ("accuracy", "ROC AUC"),
    "r2": ("mse", "R²"),
}
# Metric → name and scale.
AXES = {"accuracy": ("accuracy", "linear"), "mse": ("MSE", "log"), "test_loss": ("loss", "linear")}
_STATISTIC = r"(_private|_personal|_new|_extra)?(_mean|_min|_max|_p10|_p90|_average_model|_server_model)?"
_ACCURACIES = rf"(balanced_|ensemble_)?accuracy{_STATISTIC}"
# Patterns of the columns that ddjax measures → 1 if higher values are better, −1 if lower ones are, or else 0.
_DIRECTIONS = {
    rf"{_ACCURACIES}|({'|'.join(ADDITIONAL_METRICS)}){_STATISTIC}": 1,
    rf"(ensemble_)?(mse|test_loss|perplexity|staleness){_STATISTIC}|({'|'.join(TASKS)})_(std|sampling_error)": -1,
    r"(distillation_)?loss|disagreement|attack_success_rate|audit_(advantage|auc|epsilon)(_low|_high)?": -1,
    r"bytes_(sent|received|link)_(total|per_device|max|server)|bytes_reference|megabytes|device_steps": -1,
    "spectral_gap|examples_per_step|evaluated_devices": 0,
}


def drop_nan(scores: np.ndarray) -> np.ndarray:
    """Drop the scores that are NaN, such as the scores of Byzantine devices."""
    return scores[~np.isnan(scores)]


def format_score(metric: str, score: float) -> str:
    """Format a score for display."""
    return f"{score:.3g}" if metric in TASKS and TASKS[metric].best == "min" else f"{score:.3f}"


def is_percentage(column: str) -> bool:
    """Return whether the tables and figures of reports show a column of the results in percent."""
    return bool(re.fullmatch(f"{_ACCURACIES}|accuracy_(std|sampling_error)|attack_success_rate", column))


def find_direction(column: str) -> int | None:
    """Return 1 if higher values of a column are better, −1 if lower ones are, or 0; `None` if it is not built in."""
    return next((sign for pattern, sign in _DIRECTIONS.items() if re.fullmatch(pattern, column)), None)


def summarize_evaluation(evaluation: Evaluation) -> str:
    """Describe the mean score and the worst device's score in a few words."""
    metric = evaluation.metric
    score = drop_nan(evaluation.score)
    worst = getattr(score, TASKS[metric].worst)()
    label = name_worst(evaluation.sampling_error is not None)
    return f"{metric} {format_score(metric, score.mean())}, {label} {format_score(metric, worst)}"


def name_worst(is_sampled: bool) -> str:
    """Return the label of the worst score, which may be the worst of only a sample of the devices."""
    return "sample's worst" if is_sampled else "worst"


def find_main_metrics(columns: Collection[str]) -> list[str]:
    """List the metrics of `TASKS` that are the main score of some run in a table with these columns.

    A run may report a second one as a further score, which has no column for the ensemble.
    """
    metrics = [metric for metric in TASKS if f"{metric}_mean" in columns]
    return [metric for metric in metrics if f"ensemble_{metric}" in columns] or metrics


def find_own_scores(columns: Collection[str], main: str) -> dict[str, bool]:
    """Return name → whether higher is better, for the scores by a user's functions in a table with these columns.

    Besides its mean, such a score has a column only for the worst device, which shows its direction. `main` is the
    metric of the table's task.
    """
    builtin = {main, "staleness", *(name for name, (metric, _) in ADDITIONAL_METRICS.items() if metric == main)}
    names = [column.removesuffix("_mean") for column in columns if column.endswith("_mean")]
    return {
        name: f"{name}_min" in columns
        for name in names
        if (f"{name}_min" in columns) != (f"{name}_max" in columns)
        if name not in builtin and not name.endswith(("_private", "_extra", "_personal", "_new"))
    }


def mean_and_worst(name: str, score: np.ndarray | None, higher_is_better: bool | None = None) -> dict[str, Any]:
    """Return column name → value for the mean and the worst of the devices' scores `[N]`.

    The values are empty strings if no device has a score. By default, higher is better unless the score is an error or
    a loss.
    """
    values = np.empty(0) if score is None else drop_nan(score)
    if higher_is_better is None:
        higher_is_better = not any(name.startswith(metric) for metric, task in TASKS.items() if task.best == "min")
    worst = "min" if higher_is_better else "max"
    return {f"{name}_{kind}": getattr(values, kind)() if len(values) else "" for kind in ("mean", worst)}


def score_statistics(metric: str, kind: str, score: np.ndarray | None) -> dict[str, Any]:
    """Return column name → summary statistic of the devices' scores `[N]`; each is an empty string without scores.

    The statistics are the mean, the extremes, and the score that 90 % of the devices reach: `p10` for accuracies, `p90`
    for errors.
    """
    percent = 10 if TASKS[metric].worst == "min" else 90
    statistics: dict[str, Callable] = {
        "mean": np.mean,
        "min": np.min,
        "max": np.max,
        f"p{percent}": partial(np.percentile, q=percent),
    }
    values = np.empty(0) if score is None else drop_nan(score)
    return {
        f"{metric}_{kind}_{name}": statistic(values) if len(values) else "" for name, statistic in statistics.items()
    }


def metric_label(metric: str, evaluated_on: Iterable[str]) -> str:
    """Label a metric with the data splits on which it was measured, as in `test accuracy`."""
    return f"{' and '.join(sorted(set(evaluated_on)))} {AXES[metric][0]}"
