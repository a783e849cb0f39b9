"""Lines that tell the user how a run has understood their own loss, metrics, inputs and frozen parameters."""

from collections.abc import Iterator, Mapping
from typing import Any

from ddjax.data.dataset import INPUT_FIELDS, TARGET_FIELDS
from ddjax.data.labels import join_names
from ddjax.experiments.construction.experiment import Experiment
from ddjax.models.packing import Packing
from ddjax.settings.functions import find_metrics
from ddjax.settings.measurements import MEASUREMENTS


def describe_own_loss(experiment: Experiment) -> Iterator[str]:
    """Yield the lines on the task of a user's loss: its targets, and what ddjax takes the models' outputs for."""
    settings, metadata = experiment.record, experiment.facts
    record = metadata["own_loss"]
    targets = f"class labels from 0 to {metadata['outputs'] - 1}"
    if metadata["classes"] is None:
        targets = str(Packing.from_json(metadata["inputs"][TARGET_FIELDS]))
    yield f"task       your loss {settings.loss_function}; its targets are {targets}"
    if record["shape"] is None:
        yield "outputs    not one array of the same shape in all models, so there are no soft decisions and no ensemble"
        return
    sizes = ", ".join(map(str, ("B", *record["shape"])))
    shape = f"the entry logits [{sizes}]" if record.get("has_other_outputs") else f"[{sizes}]"
    if record["outputs"] == "logits":
        meaning = f"logits of {record['shape'][-1]:,} classes"
        alternative = "--task=regression says plain values"
    else:
        meaning, alternative = "plain values", "--task=classification says logits of classes"
    yield (
        f"outputs    {shape}, {meaning}"
        if settings.without_implied().task or record["shape"][-1:] in ([], [1])
        else f"outputs    {shape}, assumed to be {meaning}; {alternative}"
    )


def describe_packed_inputs(metadata: Mapping[str, Any]) -> str:
    """Return the line on inputs that are a dictionary of arrays."""
    return f"inputs     {Packing.from_json(metadata['inputs'][INPUT_FIELDS])}, taken as they are"


def describe_own_metrics(experiment: Experiment) -> Iterator[str]:
    """Yield the line on the user's metrics and their directions, if there are any."""
    metrics = find_metrics(experiment.record, MEASUREMENTS)
    texts = [
        f"{name} ({'higher' if metric.higher_is_better else 'lower'} is better)" for name, metric in metrics.items()
    ]
    if any(metric.higher_is_better for metric in metrics.values()):
        yield f"metrics    {', '.join(texts)}; ddjax.Metric(function, higher_is_better=False) says the opposite"
    elif metrics:
        yield f"metrics    {', '.join(texts)}"
    if joint := [name for name, score in experiment.customization.scores if score.is_joint and name in metrics]:
        yield f"note       these metrics get the outputs on a whole test set at once: {', '.join(joint)}"


def describe_frozen_parameters(experiment: Experiment) -> Iterator[str]:
    """Yield a line for each model that has constant tables, or parameters which the setting `frozen` selects."""
    for (model, _), frozen in experiment.customization.frozen:
        count = sum(array.size for array in frozen.arrays.values())
        names = join_names([*frozen.arrays], 4)
        yield f"frozen     {count:,} constants of {model}, which all devices share and never send: {names}"
