"""The accuracy of logits `[B, …, K]` at those positions, such as tokens or pixels, that a user's loss scores."""

import functools
from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.learning.batch_axes import OutputShapes
from ddjax.learning.own_loss import Score
from ddjax.learning.pure_model import select_logits
from ddjax.types import PyTree

Accuracy = Callable[[PyTree, jax.Array], jax.Array]
_SAMPLE = 16  # examples on which the loss is differentiated


@functools.cache  # runs share a compiled program only if they have the same function
def make_accuracy(shift: int = 0, padding: tuple[int, ...] = ()) -> Accuracy:
    """Make the metric that compares the output at position `t` with the label at `t + shift`.

    Its values have the shape of the labels, and are NaN for the labels in `padding` and for those without an output.
    """

    def is_correct(outputs: PyTree, y: jax.Array) -> jax.Array:
        predicted = select_logits(outputs).argmax(-1)
        if not (shift or padding):
            return predicted == y
        is_counted = ~jnp.isin(y, jnp.array(padding, y.dtype))
        is_counted = is_counted.at[:, :shift].set(False)
        return jnp.where(is_counted, jnp.roll(predicted, shift, 1) == y, jnp.nan)

    return is_correct


def align_with_loss(loss: Score, outputs: OutputShapes, y: np.ndarray) -> tuple[int, tuple[int, ...]] | None:
    """Return the arguments of `make_accuracy` for a loss; `None` if the loss aligns outputs and labels in another way.

    At nearly equal logits, the gradient of a loss is lowest for the class that it rewards, and zero where it scores
    nothing. `y` are the packed targets.
    """
    assert loss.targets
    labels = loss.targets.unpack(y)
    flat = labels.reshape(len(y), -1)
    rows = np.linspace(0, len(y) - 1, _SAMPLE).astype(int)
    rows[:2] = flat.min(1).argmin(), flat.max(1).argmax()  # padding is usually the smallest or the largest label
    gradient = _differentiate(loss, outputs.resize(_SAMPLE), y[rows])
    for shift in (0, 1):
        targets = labels[rows, shift:]
        aligned = gradient[:, : targets.shape[1]]
        is_scored = aligned.any(-1)
        padding = np.unique(targets[~is_scored])
        rewards_labels = is_scored.any() and (aligned.argmin(-1) == targets)[is_scored].all()
        if rewards_labels and not np.isin(targets[is_scored], padding).any():
            return shift, tuple(padding.tolist())
    return None


def _differentiate(loss: Score, shapes: PyTree, y: np.ndarray) -> np.ndarray:
    """Return the gradient of the summed loss with respect to the logits, which may also be read as probabilities."""
    shape = select_logits(shapes).shape
    logits = np.random.default_rng(0).uniform(1, 1.01, shape) / shape[-1]

    def sum_losses(logits: jax.Array) -> jax.Array:
        def fill(leaf: jax.ShapeDtypeStruct) -> jax.Array:
            return logits if leaf is select_logits(shapes) else jnp.ones(leaf.shape, leaf.dtype)

        return jnp.nansum(loss(jax.tree.map(fill, shapes), jnp.asarray(y)))

    with jax.debug_nans(False):
        return np.nan_to_num(jax.jit(jax.grad(sum_losses))(logits))
