"""A user's own loss per device, presented to ddjax as a model and a dataset."""

import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx
from jax.flatten_util import ravel_pytree

from ddjax.backend.hashing.identity import identify
from ddjax.backend.mistakes import explain_mistakes
from ddjax.backend.precision import prefer_float64_hardware
from ddjax.data import Dataset
from ddjax.errors import InputError
from ddjax.models import MODELS, ModelEntry
from ddjax.registry import BoundSpec, NamedObject

LOSS, CONVEX_LOSS = "device_loss", "convex_device_loss"  # names of the model
_MOST_EXAMPLES = 2**24  # which float32 can number


class DeviceLoss(NamedTuple):
    """Your own objective for `ddjax.convergence`: device `n` has the loss `function(params, data[n])`.

    Gradients are exact, unless you set `gradient_noise` or, for a finite sum, `batch_size`.

    Attributes:
      function: JAX function `(params, data of one device) → scalar`.
      data: a list with one pytree of arrays per device. All devices must have the same shapes, except for their
        numbers of examples in a finite sum.
      start: initial parameters, as a pytree of floating-point arrays.
      convex: whether you vouch that the loss is smooth and convex. Only then does a study compute the optimum.
      device_starts: whether `start` is a list with the initial parameters of each device, as for average consensus.
      finite_sum: whether the first axis of all arrays in `data` lists examples, and `function` is a mean over them,
        plus any term without data. Algorithms can then draw minibatches, and methods can choose examples by their
        places on that axis.

    Examples:
      >>> import numpy as np
      >>> loss = ddjax.DeviceLoss(lambda x, center: ((x - center) ** 2).sum(), list(np.eye(4)), np.zeros(4), True)
      >>> len(loss.data)
      4
    """

    function: Callable[[Any, Any], jax.Array]
    data: Sequence[Any]
    start: Any
    convex: bool = False
    device_starts: bool = False
    finite_sum: bool = False


class _LossModule(nnx.Module):
    """Module whose input is the number of a row of the data, a device or an example, and whose output is its loss."""

    def __init__(self, starts: np.ndarray, compute: Callable[[jax.Array, jax.Array], jax.Array]):
        self.parameters = nnx.Param(jnp.asarray(starts.mean(0)))
        self.compute = compute
        self._ddjax_loss = lambda outputs, y: outputs[:, 0]
        self._ddjax_starts = (lambda: {"parameters": jnp.asarray(starts)}) if len(starts) > 1 else None

    def __call__(self, x: jax.Array) -> jax.Array:
        return jax.vmap(self.compute, (None, 0))(self.parameters[...], x[:, 0].astype(int)).astype(float)


def convert_device_loss(loss: DeviceLoss) -> dict[str, Any]:
    """Return the keywords that stand for a loss; raise `InputError` if its data or its result are unsuitable."""
    if not (isinstance(loss, DeviceLoss) and isinstance(loss.data, list) and loss.data):
        raise InputError("loss takes ddjax.DeviceLoss(function, data, start), where data is a list over devices")
    data, devices = _stack_rows(loss)
    if any(map(np.iscomplexobj, jax.tree.leaves(loss.start))):
        raise InputError("the parameters must be real; give the real and the imaginary part of complex ones separately")
    starts = jax.tree.map(lambda leaf: np.asarray(leaf, float), loss.start if loss.device_starts else [loss.start])
    is_list = isinstance(starts, list) and len({str(jax.tree.map(np.shape, start)) for start in starts}) == 1
    if loss.device_starts and not (is_list and len(starts) == len(loss.data)):
        raise InputError(f"with device_starts, start must be a list of {len(loss.data)} parameters of the same shapes")
    rows = np.array([np.concatenate([leaf.ravel() for leaf in jax.tree.leaves(start)]) for start in starts])
    start = starts[0]
    flat = rows[0]

    def evaluate(flat: jax.Array, part: Any) -> jax.Array:
        _, unflatten = ravel_pytree(jax.tree.map(lambda leaf: leaf.astype(flat.dtype), start))
        return loss.function(unflatten(flat), part())

    # JAX remembers the dtype with which it has first seen a NumPy array, so each precision gets its own arrays.
    converted: dict[bool, Any] = {}

    def compute(flat: jax.Array, row: jax.Array) -> jax.Array:
        if (is_double := jax.enable_x64.value) not in converted:
            converted[is_double] = jax.tree.map(lambda x: np.asarray(x, jax.dtypes.canonicalize_dtype(x.dtype)), data)
        return evaluate(flat, lambda: jax.tree.map(lambda leaf: jnp.asarray(leaf)[row], converted[is_double]))

    with jax.enable_x64(True), explain_mistakes():
        result = jax.eval_shape(lambda *inputs: compute(*inputs), flat, 0)
    if getattr(result, "shape", None) != ():
        raise InputError(f"the loss must return a scalar, got {jax.tree.map(lambda leaf: [*leaf.shape], result)}")
    if jnp.issubdtype(result.dtype, jnp.complexfloating):
        raise InputError("the loss must return a real number, but it is complex")
    if loss.finite_sum:
        _check_mean(lambda flat: evaluate(flat, lambda: loss.data[0]), compute, flat, np.flatnonzero(devices == 0))
    name = CONVEX_LOSS if loss.convex else LOSS
    entry = ModelEntry(name, lambda *arguments: _LossModule(rows, compute), activates=False, scales=False)
    identity = identify(loss)
    x = np.arange(len(devices), dtype=float)[:, None]
    return {
        "models": BoundSpec(name, [NamedObject(MODELS, entry, identity.digest, identity)]),
        "dataset": Dataset(
            x, x, x, x, 1, devices, scaled=True, source={"keeps_order": True} if loss.finite_sum else {}
        ),
        **{"devices": len(loss.data), "partition": "natural", "reference_dataset": "none"},
        **({} if loss.finite_sum else {"batch_size": 0}),
    }


def _stack_rows(loss: DeviceLoss) -> tuple[Any, np.ndarray]:
    """Stack the data of the devices, or the minibatches of their single examples; also return each row's device."""
    counts = [1] * len(loss.data)
    if loss.finite_sum:
        lengths = [{np.shape(leaf)[:1] for leaf in jax.tree.leaves(part)} for part in loss.data]
        counts = [math.prod(*shapes) if len(shapes) == 1 and () not in shapes else 0 for shapes in lengths]
        if not all(counts):
            raise InputError(
                f"with finite_sum, all arrays of device {counts.index(0)} must list the same examples, at least one, "
                "along their first axis"
            )
        if sum(counts) > _MOST_EXAMPLES:
            raise InputError(f"a finite sum can have at most {_MOST_EXAMPLES:,} examples")

    def stack(*leaves: Any) -> np.ndarray:
        return np.concatenate(leaves)[:, None] if loss.finite_sum else np.stack(leaves)

    try:
        return jax.tree.map(stack, *loss.data), np.repeat(np.arange(len(counts)), counts)
    except ValueError:
        raise InputError(
            "the data of all devices must have the same structure and shapes; pad them, with a mask, or set "
            "finite_sum if only the numbers of examples differ"
        ) from None


@jax.enable_x64(True)
def _check_mean(of_device: Callable, of_example: Callable, start: np.ndarray, rows: np.ndarray) -> None:
    """Raise `InputError` unless a device's loss is the mean over its examples `rows`, at a point near the start."""
    point = start + 0.01 * np.random.default_rng(0).random(len(start))
    with prefer_float64_hardware(), explain_mistakes():
        total, parts = jax.jit(lambda x: (of_device(x), jax.vmap(of_example, (None, 0))(x, rows)))(point)
    if abs(float(total) - (mean := np.mean(np.asarray(parts)))) > 1e-4 * np.abs(parts).mean():
        raise InputError(
            f"with finite_sum, the loss must be a mean over the examples, but it is {total:.4g} on all examples of "
            f"device 0, and {mean:.4g} on average over single ones"
        )
