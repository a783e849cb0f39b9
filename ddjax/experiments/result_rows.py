"""The results of a run as rows of tables and as a summary.

A user's metric has a column only for its mean and for the worst device. The name of the second column tells selection
and reports which direction is better, without the user's code.
"""

import json
import math
from collections.abc import Collection, Mapping
from typing import Any

import numpy as np

from ddjax.algorithms.events import Activity
from ddjax.algorithms.ledger import count_examples
from ddjax.backend.sharding import to_host
from ddjax.experiments import guarantees
from ddjax.experiments.construction.experiment import Experiment
from ddjax.experiments.construction.inputs import device_groups, group_labels
from ddjax.experiments.construction.profiles import simulated_cost_labels
from ddjax.learning.optimizers import has_own_learning_rate
from ddjax.settings.functions import find_metrics
from ddjax.settings.measurements import MEASUREMENTS, enabled_measurements
from ddjax.settings.record import Record
from ddjax.simulation import Evaluation
from ddjax.simulation.summaries import drop_nan, mean_and_worst, score_statistics


def device_owners(experiment: Experiment) -> list[str]:
    """Return a string per device that names the owners of its data, such as users or hospitals.

    The list is empty if the dataset names no owners, or if the algorithm trains centrally on the pooled data.
    """
    owners = experiment.facts.get("owners")
    return owners["devices"] if owners and "pooled" not in experiment.record.entry.traits else []


def find_scored_server_model(settings: Record) -> str:
    """Return the name of the server's model if it makes all predictions in place of the devices' models."""
    return settings.server_model if "server_predicts" in settings.entry.traits else ""


def _device_model_labels(settings: Record, facts: Any) -> np.ndarray:
    """Return the `[N]` names of the scored models, with the feature view (subset of the inputs) if views differ."""
    if server_model := find_scored_server_model(settings):
        return np.full(settings.devices, f"{server_model} of the server")
    return np.repeat(group_labels(settings, facts), [group.size for group in device_groups(settings, facts)])


def scores_by_model(settings: Record, score: np.ndarray, facts: Any = None) -> dict[str, np.ndarray]:
    """Group the devices' non-NaN scores by architecture and by feature view (the input columns that a device sees).

    The result is empty if all devices have the same architecture and view.
    """
    labels = _device_model_labels(settings, facts)
    names = list(dict.fromkeys(labels.tolist()))
    scores = {name: drop_nan(score[labels == name]) for name in names} if len(names) > 1 else {}
    return {name: values for name, values in scores.items() if len(values)}


def metrics_row(settings: Record, evaluation: Evaluation, reference: int = 0, facts: Any = None) -> dict:
    """Return the row of `metrics.csv` for one evaluation.

    Args:
      settings: settings of the run.
      evaluation: the evaluation.
      reference: bytes of the reference sets that the devices have received so far.
      facts: metadata of the data, which name the encoders.
    """
    metric = evaluation.metric
    score = drop_nan(evaluation.score)
    traffic = evaluation.bytes
    seconds = evaluation.seconds_train
    directions = list_metric_directions(settings)
    return {
        "round": evaluation.round,
        f"{metric}_mean": score.mean(),
        f"{metric}_min": score.min(),
        f"{metric}_max": score.max(),
        f"{metric}_std": score.std(),
        **(_describe_sample(evaluation) if settings.eval_devices else {}),
        **{
            f"{metric}_mean_{name}": values.mean()
            for name, values in scores_by_model(settings, evaluation.score, facts).items()
        },
        **({f"{metric}_server_model": score.mean()} if find_scored_server_model(settings) else {}),
        **local_test_columns(evaluation),
        **{
            column: figure
            for name, score in evaluation.further_scores.items()
            for column, figure in mean_and_worst(name, score, directions.get(name)).items()
        },
        **{
            f"{name}_mean_{model}": values.mean()
            for name in find_metrics(settings, MEASUREMENTS)
            if name in evaluation.further_scores
            for model, values in scores_by_model(settings, evaluation.further_scores[name], facts).items()
        },
        **measurement_columns(settings, evaluation, "columns"),
        f"ensemble_{metric}": "" if math.isnan(evaluation.ensemble_score) else evaluation.ensemble_score,
        **({} if evaluation.average_score is None else {f"{metric}_average_model": evaluation.average_score}),
        **({} if evaluation.attack_success_rate is None else {"attack_success_rate": evaluation.attack_success_rate}),
        **{name: figure for name, figure in evaluation.activity.items() if name != "updates"},
        "disagreement": "" if math.isnan(evaluation.disagreement) else evaluation.disagreement,
        "loss": "" if math.isnan(evaluation.loss) else evaluation.loss,
        "distillation_loss": "" if math.isnan(evaluation.distillation_loss) else evaluation.distillation_loss,
        "bytes_sent_total": traffic.total,
        "bytes_sent_per_device": _mean_count(traffic.sent),
        "bytes_sent_max": max(traffic.sent),
        "bytes_received_per_device": _mean_count(traffic.received),
        "bytes_received_max": max(traffic.received),
        "bytes_sent_server": traffic.server,
        "bytes_link_max": "" if traffic.busiest_link is None else traffic.busiest_link,
        "bytes_reference": reference,
        "device_steps": evaluation.steps,
        **{f"seconds_{profile}": time for profile, time in evaluation.seconds.items()},
        **{f"joules_{profile}": energy for profile, energy in evaluation.joules.items()},
        "seconds_train": round(seconds, 4),
        "rounds_per_second": round(evaluation.round / seconds, 2) if seconds else "",
    }


def _describe_sample(evaluation: Evaluation) -> dict[str, Any]:
    """Return the columns of a run that may score only some devices; the error is empty if it has scored all."""
    error = "" if evaluation.sampling_error is None else evaluation.sampling_error
    return {"evaluated_devices": len(drop_nan(evaluation.score)), f"{evaluation.metric}_sampling_error": error}


def tabulate_evaluation(experiment: Experiment, evaluation: Evaluation) -> dict:
    """Return the `metrics_row` of an experiment's evaluation."""
    reference = experiment.simulation.count_reference_bytes(evaluation)
    return metrics_row(experiment.record, evaluation, reference, experiment.facts)


def measurement_columns(settings: Record, evaluation: Evaluation, table: str) -> dict[str, Any]:
    """Return column → value for the measurements taken after training, such as the membership-inference attack.

    `table` is `"columns"` for the columns of `metrics.csv`, or `"by_device"` for those of `devices.csv`.
    """
    return {
        column: figure
        for spec, entry, _ in enabled_measurements(settings)
        for column, figure in getattr(entry, table)(evaluation.metric, evaluation.measured.get(spec)).items()
    }


def timeline_rows(state: Any) -> list[dict[str, Any]]:
    """Return the rows of `timeline.csv`, which lists the first jobs of a run.

    The list is empty unless the devices' speeds affect the training, as with asynchronous algorithms or deadlines.
    """
    if not isinstance(activity := getattr(state, "activity", None), Activity):
        return []
    columns = "device", "start", "receiving", "computing", "sending", "used"
    log = to_host(activity.log)[: int(activity.jobs)]
    return [{name: f"{value:.7g}" for name, value in zip(columns, row, strict=True)} for row in log]


def local_test_columns(evaluation: Evaluation) -> dict[str, Any]:
    """Return the columns of `metrics.csv` that summarize the devices' scores on their local test sets, if any."""
    score = evaluation.private_score
    return {} if score is None else score_statistics(evaluation.metric, "private", score)


def device_rows(experiment: Experiment, evaluation: Evaluation) -> list[dict]:
    """Return the rows of `devices.csv` for one evaluation, one per device.

    In centralized training, the single model is listed as device 0.
    """
    settings = experiment.record
    labels = _device_model_labels(settings, experiment.facts)
    rows: list[dict[str, Any]] = [
        {
            "round": evaluation.round,
            "device": device,
            "model": model,
            evaluation.metric: "" if math.isnan(score) else score,
        }
        for device, (model, score) in enumerate(zip(labels, evaluation.score, strict=False))
    ]
    about: dict[str, list[Any]] = {"owner": device_owners(experiment), "epsilon": guarantees.spent_epsilons(experiment)}
    about["node"] = [*experiment.topology.nodes]
    about["updates"] = evaluation.activity.get("updates", [])
    for name, values in about.items():
        for row, value in zip(rows, values, strict=False):
            row[name] = value
    scores = {} if evaluation.private_score is None else {f"{evaluation.metric}_private": evaluation.private_score}
    scores |= evaluation.further_scores
    for column, score in (scores | measurement_columns(settings, evaluation, "by_device")).items():
        for row, value in zip(rows, np.full(len(rows), np.nan) if score is None else score, strict=True):
            row[column] = "" if math.isnan(value) else value
    return rows


def _mean_count(counts: tuple[int, ...]) -> int | float:
    total = sum(counts)
    return total // len(counts) if total % len(counts) == 0 else total / len(counts)


def build_summary(
    experiment: Experiment,
    last: Evaluation,
    state: Any,
    seconds_compile: float,
    rows: Collection[Mapping[str, Any]],
) -> dict:
    """Return the content of `summary.json`.

    Args:
      experiment: the experiment.
      last: last evaluation of the run.
      state: state of the algorithm at that evaluation.
      seconds_compile: seconds spent compiling.
      rows: rows of `metrics.csv`, either computed in this process or read back from the file as strings.
    """
    messages = experiment.simulation.message_bytes
    parameters = experiment.population.parameter_counts()
    return {
        "algorithm": experiment.record.algorithm,
        "dataset": experiment.record.dataset,
        "devices": experiment.record.devices,
        "rounds": last.round,
        "seed": experiment.record.seed,
        "parameters_per_device": parameters if len(parameters) > 1 else parameters[0],
        "spectral_gap": experiment.topology.spectral_gap if messages.peer else None,
        "label_skew": experiment.facts.get("label_skew"),
        "examples_per_step": _count_examples_per_step(experiment, last.steps, state),
        **{
            name: None if value == "" else value
            for name, value in tabulate_evaluation(experiment, last).items()
            if name not in ("round", "seconds_train", "rounds_per_second")
        },
        "learning_rate": None if has_own_learning_rate(experiment.record.optimizer) else experiment.learning_rate,
        "consensus_step_size": experiment.consensus_step_size,
        "message_bytes": {way: kinds for way, kinds in messages._asdict().items() if kinds},
        "target_accuracy": targets_reached(rows, experiment.record.target_accuracies()),
        "seconds_compile": round(seconds_compile, 3),
        "seconds_train": round(last.seconds_train, 3),
        "device_steps_per_second": round(last.steps / last.seconds_train, 1) if last.seconds_train else None,
        **({"privacy": budget} if (budget := guarantees.describe_privacy(experiment)) else {}),
        **({"client_privacy": budget} if (budget := guarantees.describe_client_privacy(experiment)) else {}),
    }


def _count_examples_per_step(experiment: Experiment, steps: int, state: Any) -> float | None:
    """Return the mean number of private examples in one of the `steps` of all devices; `None` without steps."""
    if not steps:
        return None
    if "method" in experiment.record.entry.traits:
        return count_examples(state) / steps
    population = experiment.population
    sizes = to_host(experiment.problem.private_counts).astype(float)
    if not population.batch_size:
        return float(sizes.mean())
    if population.local_epochs:  # the last minibatch of an epoch is smaller
        return float(sizes.sum() / np.ceil(sizes / population.batch_size).sum())
    return float(population.batch_size)


def targets_reached(rows: Collection[Mapping[str, Any]], targets: list[float]) -> dict[str, dict | None]:
    """Map each target accuracy to the round and costs of the first evaluation that reached it, or to `None`."""
    names = ["round", "bytes_sent_total", "bytes_sent_per_device", "bytes_received_per_device", "bytes_reference"]
    names += simulated_cost_labels(next(iter(rows), ()))
    evaluations: dict[str, dict | None] = {}
    for target in targets:
        first = next((row for row in rows if float(row["accuracy_mean"]) >= target), None)
        evaluations[f"{target:g}"] = {name: json.loads(str(first[name])) for name in names} if first else None
    return evaluations


def list_metric_directions(settings: Record) -> dict[str, bool]:
    """Return name → whether higher is better, for the further scores that the user's metrics add to an evaluation."""
    metrics = find_metrics(settings, MEASUREMENTS)
    return {name + end: metrics[name].higher_is_better for name in metrics for end in ("", "_private", "_extra")}
