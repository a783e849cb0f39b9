"""Examination of a user's loss or metric: whether it fits the outputs, and whether it treats each example alone."""

import inspect
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.backend.memo import ObjectKey
from ddjax.backend.mistakes import allow_rank_promotion, explain_mistakes
from ddjax.calls import read_signature
from ddjax.errors import InputError
from ddjax.learning.batch_axes import LARGER_BATCH, OutputShapes, crop_outputs
from ddjax.learning.own_loss import Score
from ddjax.models.flax.examination import TRACED_BATCH, format_arrays
from ddjax.types import PyTree

_SAMPLE = 16  # examples with which a function is tried
LARGE_BATCH = 256
_NEEDS_NUMPY = (jax.errors.TracerArrayConversionError, jax.errors.ConcretizationTypeError)


def examine_loss(loss: Score, outputs: OutputShapes, y: np.ndarray) -> Score:
    """Return the loss with the attributes that say how it must be called; `y` are the problem's private targets.

    Raises:
      InputError: the loss fails, or returns neither a scalar nor values for each example.
    """
    parameter = _find_mask_parameter(loss.function.value)
    is_required = parameter is not None and parameter.default is parameter.empty
    loss = examine_function("the loss", loss._replace(takes_mask=is_required), outputs, y)
    if not (loss.is_joint and parameter and (is_required or parameter.default is None)):
        return loss
    loss = loss._replace(takes_mask=True)
    _trace_result("the loss", loss, outputs, y)
    return loss._replace(ignores_padding=_ignores_padding(loss, outputs, y))


def examine_function(name: str, score: Score, outputs: OutputShapes, y: np.ndarray) -> Score:
    """Return the score with `is_joint` set; the arguments and errors are those of `examine_loss`."""
    score = score._replace(has_separable_outputs=score.has_separable_outputs and outputs.is_separable)
    if score.is_numpy:
        return score._replace(is_joint=True)
    try:
        is_scalar = not _trace_result(name, score, outputs, y)
    except InputError:
        if not _takes_many_examples(score, outputs, y):
            raise
        return score._replace(is_joint=True)
    is_joint = score.is_joint or is_scalar or not outputs.is_separable or _couples_examples(score, outputs, y)
    return score._replace(is_joint=is_joint)


def _find_mask_parameter(function: Callable) -> inspect.Parameter | None:
    try:
        parameters = [*read_signature(function).parameters.values()]
    except ValueError:  # a built-in function
        return None
    # The targets of a segmentation may be called `mask`, too.
    return next((parameter for parameter in parameters[2:] if parameter.name == "mask"), None)


def _trace_result(name: str, score: Score, outputs: OutputShapes, y: np.ndarray) -> tuple[int, ...]:
    """Return the shape of the function's result; raise `InputError` unless it is a scalar or `[B, …]`."""
    small_y, large_y = (jax.ShapeDtypeStruct((size, *y.shape[1:]), y.dtype) for size in (TRACED_BATCH, LARGER_BATCH))
    arguments = f"the outputs {format_arrays(outputs.small)} and the targets {score.targets or format_arrays(small_y)}"
    try:
        with explain_mistakes():
            values = jax.eval_shape(score.compute_values, outputs.small, small_y)
            resized = jax.eval_shape(score.compute_values, outputs.large, large_y)
    except Exception as error:  # of any type, from the user's code
        needs_numpy = any(isinstance(cause, _NEEDS_NUMPY) for cause in (error, error.__context__))
        if needs_numpy and name != "the loss":
            raise InputError(f"{name} is no JAX function; pass it as ddjax.Metric(function, numpy=True)") from error
        reason = " ".join(str(error).split())[:400].removesuffix("; --debug shows the traceback")
        mask = ", with the mask bool[B]" if score.takes_mask else ""
        raise InputError(f"{name} fails for {arguments}{mask}: {reason}") from error
    is_array = isinstance(values, jax.ShapeDtypeStruct) and not jnp.issubdtype(values.dtype, jnp.complexfloating)
    if not is_array or (values.shape and (len(values), len(resized)) != (TRACED_BATCH, LARGER_BATCH)):
        raise InputError(
            f"{name} must return a scalar, or one array of real values for each example, [B] or [B, …], but it returns "
            f"{format_arrays(values) or None}"
        )
    if resized.shape[1:] != values.shape[1:] and outputs.is_separable:
        raise InputError(
            f"{name} returns a value for each pair of examples, because {arguments} broadcast against each other; give "
            "both the same axes"
        )
    return values.shape


def _trace_with_size(score: Score, shapes: OutputShapes, y: np.ndarray, size: int) -> Any:
    targets = jax.ShapeDtypeStruct((size, *y.shape[1:]), y.dtype)
    return jax.eval_shape(score.compute_values, shapes.resize(size), targets)


def _takes_many_examples(score: Score, shapes: OutputShapes, y: np.ndarray) -> bool:
    """Return whether a function works for a large batch, which a recall among the best ten needs."""
    try:
        values = _trace_with_size(score, shapes, y, LARGE_BATCH)
        return values.shape in ((), (LARGE_BATCH,)) and values.dtype.kind != "c"
    except Exception:  # of any type, from the user's code
        return False


def broadcasts_pairs(score: Score, shapes: OutputShapes, y: np.ndarray) -> bool:
    """Return whether a function broadcasts arguments `[B]` against arguments `[B, 1]`.

    It then combines arrays of different ranks, but does not if the arguments `[B]` become `[B, 1]`, or if the targets
    `[B, 1]` become `[B]`. A loss that forms pairs on purpose, as a ranking loss does, combines them in any case.
    """
    if score.is_numpy:
        return False

    def call_with_columns(*arguments: Any, **keywords: Any) -> Any:
        columns = jax.tree.map(lambda leaf: leaf[:, None] if leaf.ndim == 1 else leaf, (arguments, keywords))
        return score.function.value(*columns[0], **columns[1])

    def call_with_flat_targets(outputs: PyTree, targets: PyTree, **keywords: Any) -> Any:
        flat = jax.tree.map(lambda leaf: leaf[:, 0] if leaf.shape[1:] == (1,) else leaf, targets)
        return score.function.value(outputs, flat, **keywords)

    def keeps_ranks(function: Callable) -> bool:
        try:
            with jax.numpy_rank_promotion("raise"), allow_rank_promotion():  # so only the user's function raises
                _trace_with_size(score._replace(function=ObjectKey(function)), shapes, y, LARGE_BATCH)
        except Exception:  # of any type, from the user's code
            return False
        return True

    return not keeps_ranks(score.function.value) and any(map(keeps_ranks, (call_with_columns, call_with_flat_targets)))


def _couples_examples(score: Score, shapes: OutputShapes, y: np.ndarray) -> bool:
    """Return whether the values of a batch change if its examples are scored two at a time."""

    @jax.jit
    def score_both_ways(outputs: PyTree, y: jax.Array) -> tuple[jax.Array, jax.Array]:
        def score_pair(rows: jax.Array) -> jax.Array:  # a single example would lose its axis in `squeeze`
            return score(shapes.map_rows(lambda leaf: leaf[rows], outputs), y[rows])

        return score(outputs, y), jax.lax.map(score_pair, jnp.arange(_SAMPLE).reshape(-1, 2)).ravel()

    try:
        return not _agree(score_both_ways, shapes.resize(_SAMPLE), _draw_targets(y, _SAMPLE))
    except TypeError, ValueError, IndexError:  # it needs more examples, as a recall among the best five does
        return True


def _ignores_padding(loss: Score, shapes: OutputShapes, y: np.ndarray) -> bool:
    """Return whether the loss of a padded minibatch with its mask is that of the minibatch alone."""
    mask = np.arange(LARGER_BATCH) < TRACED_BATCH

    @jax.jit
    def score_both_ways(outputs: PyTree, y: jax.Array) -> tuple[jax.Array, jax.Array]:
        alone = loss(crop_outputs(outputs, shapes.small), y[:TRACED_BATCH])
        return alone.mean(), loss(outputs, y, jnp.asarray(mask)).mean(where=mask)

    return _agree(score_both_ways, shapes.large, _draw_targets(y, LARGER_BATCH))


def _agree(score_both_ways: Callable, shapes: PyTree, y: np.ndarray) -> bool:
    """Return whether the two results of a function are equal for random outputs, apart from rounding."""
    rng = np.random.default_rng(0)
    floats = [leaf.dtype for leaf in jax.tree.leaves(shapes) if jnp.issubdtype(leaf.dtype, jnp.floating)]
    tolerance = max([1e-4, *(4 * float(jnp.finfo(dtype).eps) for dtype in floats)])

    def agree_between(low: float, high: float) -> bool:
        outputs = jax.tree.map(lambda leaf: rng.uniform(low, high, leaf.shape).astype(leaf.dtype), shapes)
        with jax.default_matmul_precision("highest"), jax.debug_nans(False):
            first, second = map(np.asarray, score_both_ways(outputs, y))
        scale = abs(first).max(initial=0, where=np.isfinite(first))
        return np.allclose(first, second, rtol=0, atol=tolerance * scale, equal_nan=True)

    return agree_between(0.05, 0.95) and agree_between(-2, 2)  # for functions of probabilities, and of logits


def _draw_targets(y: Any, count: int) -> np.ndarray:
    """Draw targets that differ as far as possible, so that rare classes occur."""
    rng = np.random.default_rng(0)
    distinct = {y[row].tobytes(): row for row in rng.integers(len(y), size=64 * count)}
    return y[rng.permutation(np.resize([*distinct.values()], count))]
