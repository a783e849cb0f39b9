"""Builds what a run writes to its files: its settings, the table rows for each evaluation, and a summary."""

import functools
import json
import math
import platform
from collections.abc import Collection, Mapping
from importlib.metadata import version
from typing import Any

import jax
import numpy as np

from ddjax.algorithms import ALGORITHMS
from ddjax.algorithms.consensus.rule import ConsensusRule
from ddjax.algorithms.events import Activity
from ddjax.backend.sharding import to_host
from ddjax.errors import InputError
from ddjax.experiments.construction import execution
from ddjax.experiments.construction.experiment import Experiment, trace_users_code
from ddjax.experiments.construction.inputs import device_groups, group_labels
from ddjax.experiments.construction.profiles import simulated_cost_labels
from ddjax.experiments.descriptions import privacy
from ddjax.experiments.descriptions.weaknesses import describe_weaknesses
from ddjax.experiments.formatting.scores import drop_nan, mean_and_worst, score_statistics
from ddjax.experiments.options.extensions import include_digests
from ddjax.experiments.options.functions import find_metrics
from ddjax.experiments.options.measurements import MEASUREMENTS, enabled_measurements
from ddjax.experiments.options.objects import object_digests, record_identities
from ddjax.experiments.options.parameters import list_selected_entries
from ddjax.experiments.options.resolution import has_own_learning_rate
from ddjax.experiments.options.settings import Settings
from ddjax.experiments.options.titles import algorithm_title
from ddjax.experiments.storage.files import csv_text
from ddjax.experiments.storage.publishing import add_data_digests, record_data_digests, remove_private_facts
from ddjax.experiments.storage.trace_changes import TRACES
from ddjax.mixing import MIXERS
from ddjax.models import MODELS
from ddjax.models.build import resolve_convolution
from ddjax.simulation import Evaluation
from ddjax.version import FORMAT, REVISION, __version__

SECRET_NOISE = "secret_noise"  # key of `config.json`
_NAMED = 100  # devices whose owners `config.json` names; `devices.csv` names all
_find_version = functools.cache(version)


def build_config(experiment: Experiment, is_stored: bool = True) -> dict:
    """Return the content of `config.json`: all settings as run, dataset metadata, versions and backend.

    Only a run that `is_stored` spends time on the fingerprints of the user's code.
    """
    settings = experiment.settings
    metadata = experiment.facts.copy()
    if "owners" in metadata:
        owners = metadata["owners"] = metadata["owners"].copy()
        owners["devices"] = _abbreviate_names(owners["devices"])
        owners["new_devices"] = _abbreviate_names(owners["new_devices"])
    title = "" if ALGORITHMS.is_builtin(experiment.resolved.entry.name) else algorithm_title(settings.algorithm)
    config = {
        "flags": settings.values(),
        **({SECRET_NOISE: True} if experiment.secret is not None else {}),
        **({"title": title} if title not in ("", settings.algorithm) else {}),  # a report never imports the user's code
        **_describe_own_entries(settings),
        **({"scored_server_model": str(name)} if (name := find_scored_server_model(settings)) else {}),
        "picked": automatic_settings(experiment),
        **({"warnings": warnings} if (warnings := [*describe_weaknesses(experiment)]) else {}),
        **({"convolution": convolution} if (convolution := _find_convolution(experiment)) else {}),
        "include": include_digests(settings.include),
        **({"objects": objects} if (objects := object_digests(settings.values())) else {}),
        **({"identities": identities} if (identities := record_identities(settings.values())) else {}),
        **({TRACES: traces} if is_stored and (traces := trace_users_code(experiment)) else {}),
        "data": metadata,
        "revision": REVISION,
        "format": FORMAT,
        **describe_environment(),
    }
    return remove_private_facts(config, experiment)


def build_full_config(experiment: Experiment, is_stored: bool = True) -> dict:
    """Return `build_config` with all digests of the data, for a run in memory or with the known seed of a sweep."""
    return add_data_digests(build_config(experiment, is_stored), record_data_digests(experiment))


def _describe_own_entries(settings: Settings) -> dict[str, Any]:
    """Return the title of a user's consensus rule, and the entry to which each of the user's parameters belongs."""
    entries = [entry for entry, registry in list_selected_entries(vars(settings)) if entry.name not in registry.own]
    owners = {name: entry.name for entry in entries for name in entry.declared}
    titles = [entry.title for entry in entries if isinstance(entry, ConsensusRule) and entry.title]
    return ({"parameter_owners": owners} if owners else {}) | ({"rule_title": titles[0]} if titles else {})


def _abbreviate_names(names: list[str]) -> list[str]:
    if len(names) > _NAMED:
        return [*names[:_NAMED], "…"]
    return list(names)


def _find_convolution(experiment: Experiment) -> str:
    """Return the name of the implementation of convolutions that runs; empty if no model has a convolution."""
    settings = experiment.resolved.settings
    names = [group.model for group in device_groups(settings)]
    if settings.proxy:
        names.append(settings.proxy)
    with jax.set_mesh(experiment.simulation.mesh), execution.precision_scope(settings):
        return resolve_convolution(settings.convolution) if any(MODELS[name].convolutional for name in names) else ""


def automatic_settings(experiment: Experiment) -> dict[str, Any]:
    """Return setting → value for the settings that ddjax chose: those left at 0 or empty, and autotuned ones."""
    entry, effective, used = experiment.resolved
    examples = experiment.facts["examples"]
    values = {
        "learning_rate": experiment.learning_rate,
        "consensus_step_size": experiment.consensus_step_size,
        "mixing_weights": experiment.topology.weights,
        "task": _name_task(experiment.facts),
        "partition": examples["partition"],
        "reference_size": examples["reference"],
        **MIXERS.parse(effective.mixing).entry.usual.get(entry.mixes, {}),
    }
    picked = {name: value for name, value in values.items() if name in used and not getattr(effective, name)}
    if "choco_step_size" in used and not experiment.settings.choco_step_size:
        numbers = experiment.simulation.hyperparameters
        if step := numbers["choco_step_size"]:
            picked["choco_step_size"] = step
    adjustable = ["views"]
    if "exact_mean" in entry.traits:
        adjustable.append("mixing")
    adjustable += ["clock", "update_clipping_norm"]
    if effective.server_optimizer:
        adjustable.append("server_learning_rate")
    for name in adjustable:
        if getattr(effective, name) != getattr(experiment.settings, name):
            picked[name] = getattr(effective, name)
    return picked | dict(experiment.tuning.strategies if experiment.tuning else {})


def _name_task(metadata: Mapping[str, Any]) -> str:
    """Return the value of the setting `task` that says what a run has assumed."""
    if "own_loss" not in metadata:
        return metadata["task"]
    return "classification" if metadata["own_loss"]["outputs"] == "logits" else "regression"


def list_metric_directions(settings: Settings) -> dict[str, bool]:
    """Return name → whether higher is better, for the further scores that the user's metrics add to an evaluation."""
    metrics = find_metrics(settings, MEASUREMENTS)
    return {name + end: metrics[name].higher_is_better for name in metrics for end in ("", "_private", "_extra")}


def device_owners(experiment: Experiment) -> list[str]:
    """Return a string per device that names the owners of its data, such as users or hospitals.

    The list is empty if the dataset names no owners, or if the algorithm trains centrally on the pooled data.
    """
    owners = experiment.facts.get("owners")
    return owners["devices"] if owners and "pooled" not in experiment.resolved.entry.traits else []


def describe_environment() -> dict:
    """Return the versions of packages, JAX's options for random numbers, and the backend."""
    return {"versions": package_versions(), "prng": read_prng_options(), **execution.backend_metadata()}


def read_prng_options() -> dict[str, Any]:
    """Return the options of JAX that determine which random numbers a seed gives."""
    names = "jax_default_prng_impl", "jax_threefry_partitionable", "jax_random_seed_offset"
    samplers = "jax_random_normal_mode", "jax_high_dynamic_range_gumbel", "jax_legacy_random_uniform"
    return {name: jax.config.values.get(name) for name in (*names, *samplers)}


def check_prng_options(stored: Mapping[str, Any], options: Mapping[str, Any]) -> None:
    """Raise `InputError` if a `stored` run or sweep began with other `options`, if it has recorded any."""
    for name, value in stored.get("prng", {}).items():
        if None not in (value, options[name]) and options[name] != value:  # a version of JAX may lack an option
            raise InputError(
                f"cannot continue with {name}={options[name]}, which gives other random numbers than those of the "
                f"stored results; set the environment variable {name.upper()}={value}, or name a new folder"
            )


def package_versions() -> dict[str, str]:
    """Return the versions of Python and of each package that affects results."""
    packages = ("jax", "jaxlib", "flax", "optax", "numpy", "networkx")
    return {"python": platform.python_version(), "ddjax": __version__} | {
        name: _find_version(name) for name in packages
    }


def find_scored_server_model(settings: Settings) -> str:
    """Return the name of the server's model if it makes all predictions in place of the devices' models."""
    entry = ALGORITHMS.parse(settings.algorithm).entry
    return settings.server_model or entry.defaults["server_model"] if "server_predicts" in entry.traits else ""


def _device_model_labels(settings: Settings, facts: Any) -> np.ndarray:
    """Return the `[N]` names of the scored models, with the feature view (subset of the inputs) if views differ."""
    if server_model := find_scored_server_model(settings):
        return np.full(settings.devices, f"{server_model} of the server")
    return np.repeat(group_labels(settings, facts), [group.size for group in device_groups(settings, facts)])


def scores_by_model(settings: Settings, score: np.ndarray, facts: Any = None) -> dict[str, np.ndarray]:
    """Group the devices' non-NaN scores by architecture and by feature view (the input columns that a device sees).

    The result is empty if all devices have the same architecture and view.
    """
    labels = _device_model_labels(settings, facts)
    names = list(dict.fromkeys(labels.tolist()))
    scores = {name: drop_nan(score[labels == name]) for name in names} if len(names) > 1 else {}
    return {name: values for name, values in scores.items() if len(values)}


def metrics_row(settings: Settings, evaluation: Evaluation, reference: int = 0, facts: Any = None) -> dict:
    """Return the row of `metrics.csv` for one evaluation.

    Args:
      settings: settings of the run.
      evaluation: the evaluation.
      reference: bytes of the reference sets that devices received before the first round.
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
        "bytes_link_max": traffic.busiest_link,
        "bytes_reference": reference,
        "device_steps": evaluation.steps,
        **{f"seconds_{profile}": time for profile, time in evaluation.seconds.items()},
        **{f"joules_{profile}": energy for profile, energy in evaluation.joules.items()},
        "seconds_train": round(seconds, 4),
        "rounds_per_second": round(evaluation.round / seconds, 2) if seconds else "",
    }


def measurement_columns(settings: Settings, evaluation: Evaluation, table: str) -> dict[str, Any]:
    """Return column → value for the measurements taken after training, such as the membership-inference attack.

    `table` is `"columns"` for the columns of `metrics.csv`, or `"by_device"` for those of `devices.csv`.
    """
    return {
        column: figure
        for spec, entry, _ in enabled_measurements(settings)
        for column, figure in getattr(entry, table)(evaluation.metric, evaluation.measured.get(spec)).items()
    }


def measurement_tables(experiment: Experiment, last: Evaluation) -> dict[str, str]:
    """Return file name → CSV text for each measurement after training that writes a table of its own."""
    return {
        f"{entry.name}.csv": csv_text(entry.table(experiment, last.measured[spec]))
        for spec, entry, _ in enabled_measurements(experiment.settings)
        if entry.table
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
    settings = experiment.settings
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
    about: dict[str, list[Any]] = {"owner": device_owners(experiment), "epsilon": privacy.spent_epsilons(experiment)}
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
    seconds_compile: float,
    rows: Collection[Mapping[str, Any]],
    reference: int = 0,
) -> dict:
    """Return the content of `summary.json`.

    Args:
      experiment: the experiment.
      last: last evaluation of the run.
      seconds_compile: seconds spent compiling.
      rows: rows of `metrics.csv`, either computed in this process or read back from the file as strings.
      reference: bytes of the reference sets that devices received before the first round.
    """
    messages = experiment.simulation.message_bytes
    parameters = experiment.population.parameter_counts()
    return {
        "algorithm": experiment.settings.algorithm,
        "dataset": experiment.settings.dataset,
        "devices": experiment.settings.devices,
        "rounds": last.round,
        "seed": experiment.settings.seed,
        "parameters_per_device": parameters if len(parameters) > 1 else parameters[0],
        "spectral_gap": experiment.topology.spectral_gap if messages.peer else None,
        **{
            name: None if value == "" else value
            for name, value in metrics_row(experiment.settings, last, reference, experiment.facts).items()
            if name not in ("round", "seconds_train", "rounds_per_second")
        },
        "learning_rate": None if has_own_learning_rate(experiment.settings.optimizer) else experiment.learning_rate,
        "consensus_step_size": experiment.consensus_step_size,
        "message_bytes": {way: kinds for way, kinds in messages._asdict().items() if kinds},
        "target_accuracy": targets_reached(rows, experiment.settings.target_accuracies()),
        "seconds_compile": round(seconds_compile, 3),
        "seconds_train": round(last.seconds_train, 3),
        "device_steps_per_second": round(last.steps / last.seconds_train, 1) if last.seconds_train else None,
        **({"privacy": budget} if (budget := privacy.describe_privacy(experiment)) else {}),
        **({"client_privacy": budget} if (budget := privacy.describe_client_privacy(experiment)) else {}),
    }


def targets_reached(rows: Collection[Mapping[str, Any]], targets: list[float]) -> dict[str, dict | None]:
    """Map each target accuracy to the round and costs of the first evaluation that reached it, or to `None`."""
    names = ["round", "bytes_sent_total", "bytes_sent_per_device", "bytes_received_per_device", "bytes_reference"]
    names += simulated_cost_labels(next(iter(rows), ()))
    evaluations: dict[str, dict | None] = {}
    for target in targets:
        first = next((row for row in rows if float(row["accuracy_mean"]) >= target), None)
        evaluations[f"{target:g}"] = {name: json.loads(str(first[name])) for name in names} if first else None
    return evaluations
