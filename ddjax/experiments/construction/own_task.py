"""Attachment of a user's loss and metrics to a run, with the checks that they fit the models and the targets."""

import itertools
import math
from collections.abc import Callable
from functools import partial
from typing import Any

import jax
import numpy as np

from ddjax.backend.eager import abstract_key
from ddjax.backend.memo import Identity, compute_once
from ddjax.data.dataset import INPUT_FIELDS, TARGET_FIELDS
from ddjax.errors import InputError
from ddjax.experiments.construction.customization import Customization
from ddjax.experiments.construction.own_functions import examine_function, examine_loss, may_broadcast_pairs
from ddjax.experiments.options.functions import find_loss, find_metrics
from ddjax.experiments.options.measurements import MEASUREMENTS
from ddjax.experiments.options.resolution import learns_from_reference, resolve_settings
from ddjax.experiments.options.settings import Settings
from ddjax.learning.batch_axes import LARGER_BATCH, OutputShapes
from ddjax.learning.own_loss import JOINT_LOSS, TEST_MINIBATCH, Metric, Score
from ddjax.learning.pure_model import NEEDS_ONE_ARRAY, make_pure_model, select_logits
from ddjax.learning.tasks import CLASSIFICATION, OWN_TASK, REGRESSION, infer_task
from ddjax.models.build import Constructor
from ddjax.models.flax.examination import TRACED_BATCH, format_arrays
from ddjax.models.packing import Packing
from ddjax.types import Problem, PyTree, working_dtype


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
    metrics = find_metrics(settings, MEASUREMENTS)
    _check_settings(settings, facts)
    if not (loss or metrics):
        return problem, custom
    models = build_models(custom)
    returned = [describe_outputs(model, problem, facts["outputs"], bool(loss)) for model in models]
    if loss:
        problem = _interpret_outputs(settings, problem, facts, [modes[0] for modes in returned], metrics)
        _check_position_mask(settings, facts)
    elif facts["task"] == "regression":
        _check_regression_metrics(facts, metrics)
    targets = _find_packing(facts)
    y = np.asarray(problem.y)
    scores = {}
    if loss:
        score = Score(Identity(loss), targets)
        for outputs in itertools.chain(*returned):
            score = _examine_once(examine_loss, score, outputs, y)
        scores[OWN_TASK.metric] = _fit_joint_loss(settings, problem, facts, score) if score.is_joint else score
    for name, metric in metrics.items():
        scores[name] = Score(Identity(metric.function), targets, is_numpy=metric.numpy)
        for outputs, *_ in returned:
            scores[name] = _examine_once(partial(examine_function, f"the metric {name}"), scores[name], outputs, y)
    for name, score in scores.items():
        if score.is_joint and may_broadcast_pairs(score, returned[0][0], y):  # a mean hides the shape `[B, B]`
            function = "the loss" if name == OWN_TASK.metric else f"the metric {name}"
            _add_note(facts, f"{function} may broadcast the outputs [B, 1] against the targets [B]; use outputs[:, 0]")
    main = scores.get(infer_task(problem.y).metric)
    if settings.personal_steps and main and main.is_joint:
        raise InputError("--personal_steps needs a main score that treats each example alone; leave it out")
    custom = Customization.from_metadata(facts)._replace(position_mask=settings.position_mask)
    return problem, custom._replace(loss=scores.get(OWN_TASK.metric), scores=tuple(scores.items()))


def _examine_once(examine: Callable[..., Score], score: Score, outputs: OutputShapes, y: np.ndarray) -> Score:
    """Examine a function once for all runs of a sweep that give it arrays of these shapes."""
    key = examine is examine_loss, score, str(outputs), y.shape[1:], y.dtype
    return compute_once(key, lambda: examine(score, outputs, y))


def _add_note(facts: Any, note: str) -> None:
    facts["notes"] = [*facts["notes"], note]  # the runs of a sweep share the earlier list


def _fit_joint_loss(settings: Settings, problem: Problem, facts: Any, loss: Score) -> Score:
    """Tell a loss of a whole minibatch which minibatches have no padding, and refuse settings that would split them."""
    if settings.epsilon:
        raise InputError(f"--epsilon clips the gradient of each example alone, but {JOINT_LOSS}")
    if settings.micro_batch:
        raise InputError(f"--micro_batch splits a minibatch, but {JOINT_LOSS}; leave it out")
    _add_note(
        facts, f"{JOINT_LOSS}, so it gets whole minibatches; those of the test set have {TEST_MINIBATCH} examples"
    )
    counts = np.asarray(problem.private_counts)
    batch_size = settings.batch_size
    if "pooled" in resolve_settings(settings).entry.traits:
        batch_size *= len(counts)
        counts = counts.sum(keepdims=True)
    sizes = [size for size in (batch_size, int(counts.max())) if size and not (counts % size).any()]
    return loss._replace(unpadded_sizes=tuple(sizes))


def _check_regression_metrics(facts: Any, metrics: dict[str, Metric]) -> None:
    if REGRESSION.metric in metrics:
        raise InputError(f"a regression always reports {REGRESSION.metric}; give your metric another name")
    if facts["standardized"]["targets"]["how"] != "none":
        remedy = "for the original units, set --standardize=none or give your own --loss"
        _add_note(facts, f"your metrics get standardized predictions and targets; {remedy}")


def _check_position_mask(settings: Settings, facts: Any) -> None:
    """Refuse a `position_mask` that does not fit the outputs, and note an `attention_mask` that goes unused."""
    positions = (facts["own_loss"]["shape"] or [])[:-1]
    fields = facts["inputs"].get(INPUT_FIELDS, ())
    names = [".".join(field["path"]) for field in fields if positions and field["shape"] == positions]
    if settings.position_mask and settings.position_mask not in names:
        raise InputError(
            f"--position_mask={settings.position_mask} must name an input [B, …] for the outputs [B, …, K]; the inputs "
            f"of this shape are: {', '.join(names) or 'none'}"
        )
    entry = resolve_settings(settings).entry
    if "attention_mask" in names and not settings.position_mask and learns_from_reference(entry):
        remedy = "--position_mask=attention_mask leaves them out"
        if "position_mask" not in entry.names:
            remedy = "it cannot use attention_mask"
        _add_note(facts, f"{settings.algorithm} also learns from padded positions; {remedy}")


def _check_settings(settings: Settings, facts: Any) -> None:
    """Raise `InputError` for a setting that would have to interpret packed examples, or to change a user's loss."""
    for name in ("augment", "feature_views") if INPUT_FIELDS in facts["inputs"] else ():
        if getattr(settings, name) != getattr(Settings, name):
            raise InputError(f"--{name} needs inputs that are one array of numbers [examples, …]; leave it out")
    if settings.augment and TARGET_FIELDS in facts["inputs"]:
        pixels = math.prod(sorted(facts["inputs"]["shape"])[-2:])
        shapes = [field["shape"] for field in facts["inputs"][TARGET_FIELDS]]
        if any(len(shape) > 1 or math.prod(shape) % pixels == 0 for shape in shapes):
            raise InputError("--augment would move the images but not their targets, which have positions")
        _add_note(facts, "--augment leaves the targets as they are, so they must not be coordinates in the image")
    if settings.position_mask and not settings.loss_function:
        raise InputError("--position_mask is for outputs [B, …, K] with positions, which need your own --loss")
    if settings.loss_function and settings.logit_adjustment:
        raise InputError(
            "--logit_adjustment changes ddjax's cross-entropy, which --loss replaces; leave out one of them"
        )


def describe_outputs(model: Constructor, problem: Problem, outputs: int, has_own_loss: bool) -> list[OutputShapes]:
    """Return the shapes of what a user's functions get from a model: in evaluation and, if they differ, in training."""
    if not (model.behavior and has_own_loss):
        rows = (jax.ShapeDtypeStruct((size, outputs), working_dtype()) for size in (TRACED_BATCH, LARGER_BATCH))
        return [OutputShapes(*rows)]
    evaluation, training = model.behavior.returned
    x: Any = jax.ShapeDtypeStruct((LARGER_BATCH, *problem.x.shape[1:]), jax.dtypes.canonicalize_dtype(problem.x.dtype))

    def trace() -> list[OutputShapes]:
        pure = make_pure_model(model, classifies=False)
        params = jax.eval_shape(pure.init, abstract_key())
        shapes = [OutputShapes(evaluation, jax.eval_shape(pure.evaluate, params, x))]
        if training != evaluation:
            shapes.append(OutputShapes(training, jax.eval_shape(pure.train, params, x)[0]))
        return shapes

    return compute_once((describe_outputs, Identity(model)), trace)


def _find_packing(facts: Any) -> Packing | None:
    fields = facts["inputs"].get(TARGET_FIELDS)
    return Packing.from_json(fields) if fields else None


def _interpret_outputs(
    settings: Settings, problem: Problem, facts: Any, returned: list[OutputShapes], metrics: dict[str, Metric]
) -> Problem:
    """Record what the outputs are, and add the accuracy to the `metrics` if it needs a function."""
    distills = learns_from_reference(resolve_settings(settings).entry)
    has_other_outputs = distills and any(select_logits(outputs.small) is not outputs.small for outputs in returned)
    if has_other_outputs:
        returned = [OutputShapes(*map(select_logits, outputs)) for outputs in returned]
    shape = _find_common_shape(returned)
    if distills and not all(outputs.has_rows is True for outputs in returned):
        raise InputError(NEEDS_ONE_ARRAY)
    labels = _find_labels(problem, facts, shape)
    if settings.task == "classification" and not (shape and shape[-1] > 1):
        texts = dict.fromkeys(format_arrays(outputs.small) for outputs in returned)
        raise InputError(
            "--task=classification says that all models return one array [B, …, K] with the logits of at least two "
            f"classes, but they return {'; '.join(texts)}; leave it out"
        )
    has_logits = settings.task == "classification" if settings.task else labels is not None
    kind = "logits" if has_logits else "values"
    facts["own_loss"] = {"outputs": "several" if shape is None else kind, "shape": None if shape is None else [*shape]}
    if has_other_outputs:
        facts["own_loss"]["has_other_outputs"] = True
    has_accuracy = False
    if has_logits and shape and labels is not None:
        has_accuracy = labels.min() >= 0 and labels.max() < shape[-1]
        if labels.max() >= shape[-1] and not settings.task:
            mismatch = f"the targets reach {labels.max()}, but the outputs are taken for logits of {shape[-1]} classes"
            _add_note(facts, f"{mismatch}; if they are plain values, set --task=regression")
        if has_accuracy and labels.ndim > 1 and CLASSIFICATION.metric not in metrics:
            _add_note(
                facts,
                "accuracy compares the output and the target at each position, so it counts padding, and is wrong if "
                "your loss shifts the labels; a metric named accuracy replaces it",
            )
    # With other outputs, the main score is the test loss, as it is for the algorithms that do not distill.
    if facts["task"] == "classification" and has_accuracy and not has_other_outputs:
        return problem
    if has_accuracy:
        metrics.setdefault(CLASSIFICATION.metric, Metric(_is_correct))
    if facts["task"] != "classification":
        return problem
    packing = Packing.from_examples(np.asarray(problem.y))
    facts["task"] = "own"
    facts["inputs"] = {**facts["inputs"], TARGET_FIELDS: packing.to_json()}
    return _pack_labels(problem, packing)


def _find_common_shape(returned: list[OutputShapes]) -> tuple[int, ...] | None:
    """Return the shape of one example's output if all models return one array of this shape; otherwise `None`."""
    shapes = {outputs.small.shape[1:] if outputs.has_rows is True else None for outputs in returned}
    return shapes.pop() if len(shapes) == 1 else None


def _find_labels(problem: Problem, facts: Any, shape: tuple[int, ...] | None) -> np.ndarray | None:
    """Return the targets if they are one array of integers `[M, …]` for the outputs `[M, …, K]`; otherwise `None`."""
    if not shape or shape[-1] < 2:
        return None
    y = np.concatenate([problem.y, problem.y_test])
    if packing := _find_packing(facts):
        y = packing.unpack(y)
    return y if isinstance(y, np.ndarray) and y.dtype.kind in "iu" and y.shape[1:] == shape[:-1] else None


def _is_correct(outputs: PyTree, y: jax.Array) -> jax.Array:
    return select_logits(outputs).argmax(-1) == y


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
