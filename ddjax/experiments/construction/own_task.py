"""Attachment of a user's loss and metrics to a run, with the checks that they fit the models and the targets.

With a user's loss, class labels and logits `[B, K]` remain a classification, whose main score is the accuracy. All
algorithms for classes then work, and runs with and without label smoothing share a report.

A loss of a whole minibatch is tested on minibatches of 64 examples, whatever `batch_size` is. A contrastive loss grows
with its batch, so a sweep would otherwise always select the smallest batch size.

Only algorithms that distill take the entry `logits` of a dictionary for soft decisions. Other algorithms need no soft
decisions, so `predict` returns the whole dictionary.
"""

import itertools
import math
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import jax
import numpy as np

from ddjax.backend.eager import abstract_key
from ddjax.backend.memo import ObjectKey, compute_once
from ddjax.data.dataset import INPUT_FIELDS, TARGET_FIELDS
from ddjax.errors import InputError
from ddjax.experiments.construction.customization import Customization
from ddjax.experiments.construction.own_functions import broadcasts_pairs, examine_function, examine_loss
from ddjax.learning.accuracy import align_with_loss, make_accuracy
from ddjax.learning.batch_axes import LARGER_BATCH, OutputShapes
from ddjax.learning.own_loss import JOINT_LOSS, TEST_MINIBATCH, Score
from ddjax.learning.pure_model import NEEDS_ONE_ARRAY, make_pure_model, select_logits
from ddjax.learning.tasks import CLASSIFICATION, OWN_TASK, REGRESSION, infer_task
from ddjax.models.build import Constructor
from ddjax.models.flax.examination import TRACED_BATCH, format_arrays
from ddjax.models.packing import Packing
from ddjax.settings.functions import find_loss, find_metrics
from ddjax.settings.measurements import MEASUREMENTS
from ddjax.settings.record import DEFAULTS, Record
from ddjax.settings.usage import learns_from_reference
from ddjax.types import Problem, working_dtype


def attach_own_task(
    settings: Record, problem: Problem, facts: Any, build_models: Callable[[Customization], list[Constructor]]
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
    has_accuracy = False
    position_mask = ""
    if loss:
        problem, has_accuracy = _interpret_outputs(settings, problem, facts, [modes[0] for modes in returned])
        position_mask = _choose_position_mask(settings, facts)
    elif facts["task"] == "regression" and REGRESSION.metric in metrics:
        raise InputError(f"a regression always reports {REGRESSION.metric}; give your metric another name")
    targets = _find_packing(facts)
    y = np.asarray(problem.y)
    scores = {}
    if loss:
        score = Score(ObjectKey(loss), targets)
        for outputs in itertools.chain(*returned):
            score = _examine_once(examine_loss, score, outputs, y)
        scores[OWN_TASK.metric] = _fit_joint_loss(settings, problem, facts, score) if score.is_joint else score
    for name, metric in metrics.items():
        scores[name] = Score(ObjectKey(metric.function), targets, is_numpy=metric.numpy)
        for outputs, *_ in returned:
            scores[name] = _examine_once(partial(examine_function, f"the metric {name}"), scores[name], outputs, y)
    _refuse_broadcasting(scores, returned[0][0], y)
    if has_accuracy and CLASSIFICATION.metric not in metrics:
        scores |= _make_accuracy_score(scores[OWN_TASK.metric], returned[0][0], y, facts, position_mask)
    if not loss and facts["task"] == "regression":
        scores = _restore_target_units(scores, facts["standardized"]["targets"])
    main = scores.get(infer_task(problem.y).metric)
    if settings.personal_steps and main and main.is_joint:
        raise InputError("--personal_steps needs a main score that treats each example alone; leave it out")
    custom = Customization.from_metadata(facts)
    if position_mask and (settings.position_mask or learns_from_reference(settings.entry)):
        custom = custom._replace(position_mask=position_mask)
        _add_note(facts, f"distillation leaves out the positions at which {position_mask} is 0")
    return problem, custom._replace(loss=scores.get(OWN_TASK.metric), scores=tuple(scores.items()))


def _examine_once(examine: Callable[..., Score], score: Score, outputs: OutputShapes, y: np.ndarray) -> Score:
    """Examine a function once for all runs of a sweep that give it arrays of these shapes."""
    key = examine is examine_loss, score, str(outputs), y.shape[1:], y.dtype
    return compute_once(key, lambda: examine(score, outputs, y))


def _add_note(facts: Any, note: str) -> None:
    facts["notes"] = [*facts["notes"], note]  # the runs of a sweep share the earlier list


def _fit_joint_loss(settings: Record, problem: Problem, facts: Any, loss: Score) -> Score:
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
    if "pooled" in settings.entry.traits:
        batch_size *= len(counts)
        counts = counts.sum(keepdims=True)
    sizes = [size for size in (batch_size, int(counts.max())) if size and not (counts % size).any()]
    return loss._replace(unpadded_sizes=tuple(sizes))


def _refuse_broadcasting(scores: Mapping[str, Score], outputs: OutputShapes, y: np.ndarray) -> None:
    for name, score in scores.items():
        if score.is_joint and broadcasts_pairs(score, outputs, y):  # a mean hides the shape `[B, B]`
            function = "the loss" if name == OWN_TASK.metric else f"the metric {name}"
            raise InputError(
                f"{function} broadcasts an array [B, 1] against an array [B], which compares all pairs of examples; "
                "remove the last axis, as in outputs[:, 0], or ask for pairs with y[None, :]"
            )


def _make_accuracy_score(
    loss: Score, outputs: OutputShapes, y: np.ndarray, facts: Any, position_mask: str
) -> dict[str, Score]:
    """Return the accuracy under its name; the result is empty if it is unknown which label belongs to an output."""
    has_positions = len(facts["own_loss"]["shape"]) > 1
    alignment = align_with_loss(loss, outputs, y) if has_positions else (0, ())
    if alignment is None:
        _add_note(facts, "there is no accuracy, because the loss does not score each position against its label")
        return {}
    shift, padding = alignment
    if shift:
        _add_note(facts, "like the loss, the accuracy compares each output with the label at the next position")
    if padding:
        _add_note(facts, f"like the loss, the accuracy leaves out the label {' and '.join(map(str, padding))}")
    score = Score(ObjectKey(make_accuracy(shift, padding)), loss.targets, skips_padding=True)
    score = _examine_once(partial(examine_function, "the accuracy"), score, outputs, y)
    if position_mask:
        score = score._replace(position_mask=(Packing.from_json(facts["inputs"][INPUT_FIELDS]), position_mask))
    return {CLASSIFICATION.metric: score}


def _restore_target_units(scores: dict[str, Score], scaling: Mapping[str, Any]) -> dict[str, Score]:
    if scaling["how"] == "none":
        return scores
    moments = tuple(scaling["offset"]), tuple(scaling["scale"])
    return {name: score._replace(target_scaling=moments) for name, score in scores.items()}


def _choose_position_mask(settings: Record, facts: Any) -> str:
    """Return the name of the input that is 0 at padded positions, which is `attention_mask` by default.

    Raises:
      InputError: the given name does not fit the outputs.
    """
    positions = (facts["own_loss"]["shape"] or [])[:-1]
    fields = facts["inputs"].get(INPUT_FIELDS, ())
    names = [".".join(field["path"]) for field in fields if positions and field["shape"] == positions]
    if settings.position_mask and settings.position_mask not in names:
        raise InputError(
            f"--position_mask={settings.position_mask} must name an input [B, …] for the outputs [B, …, K]; the inputs "
            f"of this shape are: {', '.join(names) or 'none'}"
        )
    name = settings.position_mask or "attention_mask"
    return name if name in names else ""


def _check_settings(settings: Record, facts: Any) -> None:
    """Raise `InputError` for a setting that would have to interpret packed examples, or to change a user's loss."""
    for name in ("augment", "feature_views") if INPUT_FIELDS in facts["inputs"] else ():
        if getattr(settings, name) != DEFAULTS[name]:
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

    return compute_once((describe_outputs, ObjectKey(model)), trace)


def _find_packing(facts: Any) -> Packing | None:
    fields = facts["inputs"].get(TARGET_FIELDS)
    return Packing.from_json(fields) if fields else None


def _interpret_outputs(
    settings: Record, problem: Problem, facts: Any, returned: list[OutputShapes]
) -> tuple[Problem, bool]:
    """Record what the outputs are; also return whether they have an accuracy that needs a function."""
    distills = learns_from_reference(settings.entry)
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
    # With other outputs, the main score is the test loss, as it is for the algorithms that do not distill.
    if facts["task"] == "classification" and has_accuracy and not has_other_outputs:
        return problem, False
    if facts["task"] != "classification":
        return problem, has_accuracy
    packing = Packing.from_examples(np.asarray(problem.y))
    facts["task"] = "own"
    facts["inputs"] = {**facts["inputs"], TARGET_FIELDS: packing.to_json()}
    return _pack_labels(problem, packing), has_accuracy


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
