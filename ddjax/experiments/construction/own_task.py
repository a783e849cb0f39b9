"""Attachment of a user's loss and metrics to a run, with the checks that they fit the models and the targets."""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.backend.memo import Identity
from ddjax.backend.mistakes import explain_mistakes
from ddjax.data.dataset import INPUT_FIELDS, TARGET_FIELDS
from ddjax.errors import InputError
from ddjax.experiments.construction.customization import Customization
from ddjax.experiments.options.functions import find_loss, find_metrics
from ddjax.experiments.options.measurements import MEASUREMENTS
from ddjax.experiments.options.settings import Settings
from ddjax.learning.own_loss import Score
from ddjax.learning.tasks import CLASSIFICATION, OWN_TASK, REGRESSION
from ddjax.models.build import Constructor
from ddjax.models.flax.examination import TRACED_BATCH, format_arrays
from ddjax.models.packing import Packing
from ddjax.types import Problem, PyTree, working_dtype

_OTHER_BATCH = 11  # the shapes for two sizes of a batch show which axes list examples


def attach_own_task(
    settings: Settings, problem: Problem, facts: Any, build_models: Callable[[Customization], list[Constructor]]
) -> tuple[Problem, Customization]:
    """Attach the user's loss and metrics, and record in the metadata `facts` how the models' outputs are understood.

    Args:
      settings: settings of the run.
      problem: the problem; its class labels are packed unless the models return their logits `[B, K]`.
      facts: metadata of the problem.
      build_models: function that builds the constructors of all models of the run.

    Raises:
      InputError: the loss or a metric fails, or a setting does not suit the outputs or the targets.
    """
    custom = Customization.from_metadata(facts)
    loss = find_loss(settings)
    functions = {name: metric.function for name, metric in find_metrics(settings, MEASUREMENTS).items()}
    _check_settings(settings, facts)
    if not (loss or functions):
        return problem, custom
    returned = [_describe_outputs(model, facts["outputs"], bool(loss)) for model in build_models(custom)]
    if loss:
        problem = _interpret_outputs(settings, problem, facts, [shapes for shapes, _ in returned], functions)
        functions = {OWN_TASK.metric: loss} | functions
    elif facts["task"] == "regression" and REGRESSION.metric in functions:
        raise InputError(f"a regression always reports {REGRESSION.metric}; give your metric another name")
    targets = _find_packing(facts)
    scores = {name: Score(Identity(function), targets) for name, function in functions.items()}
    for evaluation, training in returned:
        for name, score in scores.items():
            is_loss = name == OWN_TASK.metric
            _check_score("the loss" if is_loss else f"the metric {name}", score, evaluation, problem.y)
            if is_loss and training != evaluation:
                _check_score("the loss", score, training, problem.y)
    custom = Customization.from_metadata(facts)
    return problem, custom._replace(loss=scores.get(OWN_TASK.metric), scores=tuple(scores.items()))


def _check_settings(settings: Settings, facts: Any) -> None:
    """Raise `InputError` for a setting that would have to interpret packed examples, or to change a user's loss."""
    for name in ("augment", "feature_views") if INPUT_FIELDS in facts["inputs"] else ():
        if getattr(settings, name) != getattr(Settings, name):
            raise InputError(f"--{name} needs inputs that are one array of numbers [examples, …]; leave it out")
    if settings.augment and TARGET_FIELDS in facts["inputs"]:
        raise InputError("--augment would move the images but not their targets, which are no class labels")
    if settings.loss_function and settings.prior_adjustment:
        raise InputError(
            "--logit_adjustment changes ddjax's cross-entropy, which --loss replaces; leave out one of them"
        )


def _describe_outputs(model: Constructor, outputs: int, has_own_loss: bool) -> tuple[PyTree, PyTree]:
    """Return the shapes of what a user's functions get from a model, in evaluation and in training."""
    if model.behavior and has_own_loss:
        return model.behavior.returned
    rows = jax.ShapeDtypeStruct((TRACED_BATCH, outputs), working_dtype())
    return rows, rows


def _find_packing(facts: Any) -> Packing | None:
    fields = facts["inputs"].get(TARGET_FIELDS)
    return Packing.from_json(fields) if fields else None


def _interpret_outputs(
    settings: Settings, problem: Problem, facts: Any, returned: list[PyTree], functions: dict[str, Callable]
) -> Problem:
    """Record what the outputs are, and add the accuracy to the metrics `functions` if it needs a function."""
    shape = _find_common_shape(returned)
    labels = _find_labels(problem, facts, shape)
    if settings.task == "classification" and not (shape and shape[-1] > 1):
        raise InputError(
            "--task=classification says that all models return one array [B, …, K] with the logits of at least two "
            f"classes, but they return {'; '.join(dict.fromkeys(map(format_arrays, returned)))}; leave it out"
        )
    has_logits = settings.task == "classification" if settings.task else labels is not None
    kind = "logits" if has_logits else "values"
    facts["own_loss"] = {"outputs": "several" if shape is None else kind, "shape": None if shape is None else [*shape]}
    has_accuracy = False
    if has_logits and shape and labels is not None:
        has_accuracy = labels.min() >= 0 and labels.max() < shape[-1]
    if facts["task"] == "classification" and has_accuracy:
        return problem
    if has_accuracy:
        functions.setdefault(CLASSIFICATION.metric, _is_correct)
    if facts["task"] != "classification":
        return problem
    packing = Packing.from_examples(np.asarray(problem.y))
    facts["task"] = "own"
    facts["inputs"] = {**facts["inputs"], TARGET_FIELDS: packing.to_json()}
    return _pack_labels(problem, packing)


def _find_common_shape(returned: list[PyTree]) -> tuple[int, ...] | None:
    """Return the shape of one example's output if all models return one array of this shape; otherwise `None`."""
    shapes = {getattr(outputs, "shape", ()) for outputs in returned}
    shape = shapes.pop()
    return shape[1:] if shape[:1] == (TRACED_BATCH,) and not shapes else None


def _find_labels(problem: Problem, facts: Any, shape: tuple[int, ...] | None) -> np.ndarray | None:
    """Return the targets if they are one array of integers `[M, …]` for the outputs `[M, …, K]`; otherwise `None`."""
    if not shape or shape[-1] < 2:
        return None
    y = np.concatenate([problem.y, problem.y_test])
    if packing := _find_packing(facts):
        y = packing.unpack(y)
    return y if isinstance(y, np.ndarray) and y.dtype.kind in "iu" and y.shape[1:] == shape[:-1] else None


def _is_correct(outputs: jax.Array, y: jax.Array) -> jax.Array:
    return outputs.argmax(-1) == y


def _pack_labels(problem: Problem, packing: Packing) -> Problem:
    """Pack the class labels of a problem, so that no algorithm takes the outputs for their logits."""

    def pack(y: Any) -> np.ndarray:
        return packing.pack(np.asarray(y), "y")

    changes: dict[str, Any] = {"y": pack(problem.y), "y_test": pack(problem.y_test)}
    if problem.reference_labels is not None:
        changes["reference_labels"] = pack(problem.reference_labels)
    for name in ("private_test", "new_devices", "extra_test"):
        if examples := getattr(problem, name):
            changes[name] = examples[0], pack(examples[1]), *examples[2:]
    return problem._replace(**changes)


def _check_score(name: str, score: Score, outputs: PyTree, y: Any) -> None:
    """Raise `InputError` unless a user's function returns values `[B, …]` for `outputs` and targets like `y`."""

    def trace(size: int) -> Any:
        batch = jax.tree.map(functools.partial(_resize_batch, size), outputs)
        return jax.eval_shape(score.compute_values, batch, jax.ShapeDtypeStruct((size, *y.shape[1:]), y.dtype))

    targets = score.targets or format_arrays(jax.ShapeDtypeStruct((TRACED_BATCH, *y.shape[1:]), y.dtype))
    arguments = f"the outputs {format_arrays(outputs)} and the targets {targets}"
    try:
        with explain_mistakes():
            values = trace(TRACED_BATCH)
            resized = trace(_OTHER_BATCH)
    except Exception as error:  # of any type, from the user's code
        reason = " ".join(str(error).split())[:400].removesuffix("; --debug shows the traceback")
        raise InputError(f"{name} fails for {arguments}: {reason}") from error
    is_array = isinstance(values, jax.ShapeDtypeStruct) and not jnp.issubdtype(values.dtype, jnp.complexfloating)
    if not is_array or values.shape[:1] != (TRACED_BATCH,):
        raise InputError(
            f"{name} must return one array of real values for each example, [B] or [B, …], but it returns "
            f"{format_arrays(values) or None}; ddjax takes the mean itself"
        )
    if resized.shape[1:] != values.shape[1:]:
        raise InputError(
            f"{name} returns a value for each pair of examples, because {arguments} broadcast against each other; give "
            "both the same axes"
        )


def _resize_batch(size: int, leaf: jax.ShapeDtypeStruct) -> jax.ShapeDtypeStruct:
    return leaf.update(shape=(size, *leaf.shape[1:])) if leaf.shape[:1] == (TRACED_BATCH,) else leaf
