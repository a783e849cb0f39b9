"""A user's own loss per device, presented to ddjax as a model and a dataset."""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx
from jax.flatten_util import ravel_pytree

from ddjax.backend.mistakes import explain_mistakes
from ddjax.data import Dataset
from ddjax.errors import InputError
from ddjax.experiments.options.code_digests import digest_code, fingerprint_contents
from ddjax.models import MODELS, ModelEntry
from ddjax.registry import BoundSpec, NamedObject

LOSS, CONVEX_LOSS = "device_loss", "convex_device_loss"  # names of the model


class DeviceLoss(NamedTuple):
    """Your own objective for `ddjax.convergence`: device `n` has the loss `function(params, data[n])`.

    Gradients are exact; the setting `gradient_noise` makes them stochastic.

    Attributes:
      function: JAX function `(params, data of one device) → scalar`.
      data: a list with one pytree of arrays per device. All devices must have the same shapes.
      start: initial parameters, as a pytree of floating-point arrays.
      convex: whether you vouch that the loss is smooth and convex. Only then does a study compute the optimum.
      device_starts: whether `start` is a list with the initial parameters of each device, as for average consensus.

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


class _LossModule(nnx.Module):
    """Module whose input is the number of a device, and whose output is the loss of that device."""

    def __init__(self, starts: np.ndarray, compute: Callable[[jax.Array, jax.Array], jax.Array]):
        self.parameters, self.compute = nnx.Param(jnp.asarray(starts.mean(0))), compute
        self._ddjax_loss = lambda outputs, y: outputs[:, 0]
        self._ddjax_starts = (lambda: {"parameters": jnp.asarray(starts)}) if len(starts) > 1 else None

    def __call__(self, x: jax.Array) -> jax.Array:
        return jax.vmap(self.compute, (None, 0))(self.parameters[...], x[:, 0].astype(int)).astype(float)


def convert_device_loss(loss: DeviceLoss) -> dict[str, Any]:
    """Return the keywords that stand for a loss; raise `InputError` if its data or its result are unsuitable."""
    if not (isinstance(loss, DeviceLoss) and isinstance(loss.data, list) and loss.data):
        raise InputError("loss takes ddjax.DeviceLoss(function, data, start), where data is a list over devices")
    try:
        data = jax.tree.map(lambda *leaves: np.stack(leaves), *loss.data)
    except ValueError:
        raise InputError(
            "the data of all devices must have the same structure and shapes; pad them, with a mask"
        ) from None
    if any(map(np.iscomplexobj, jax.tree.leaves(loss.start))):
        raise InputError("the parameters must be real; give the real and the imaginary part of complex ones separately")
    starts = jax.tree.map(lambda leaf: np.asarray(leaf, float), loss.start if loss.device_starts else [loss.start])
    is_list = isinstance(starts, list) and len({str(jax.tree.map(np.shape, start)) for start in starts}) == 1
    if loss.device_starts and not (is_list and len(starts) == len(loss.data)):
        raise InputError(f"with device_starts, start must be a list of {len(loss.data)} parameters of the same shapes")
    rows = np.array([np.concatenate([leaf.ravel() for leaf in jax.tree.leaves(start)]) for start in starts])
    start, flat = starts[0], rows[0]

    def compute(flat: jax.Array, device: jax.Array) -> jax.Array:
        _, unflatten = ravel_pytree(jax.tree.map(lambda leaf: leaf.astype(flat.dtype), start))
        return loss.function(unflatten(flat), jax.tree.map(lambda leaf: jnp.asarray(leaf)[device], data))

    with jax.enable_x64(True), explain_mistakes():
        program, result = jax.make_jaxpr(compute, return_shape=True)(flat, 0)
    if getattr(result, "shape", None) != ():
        raise InputError(f"the loss must return a scalar, got {jax.tree.map(lambda leaf: [*leaf.shape], result)}")
    if jnp.issubdtype(result.dtype, jnp.complexfloating):
        raise InputError("the loss must return a real number, but it is complex")
    name, devices = CONVEX_LOSS if loss.convex else LOSS, np.arange(len(loss.data))
    entry = ModelEntry(name, lambda *arguments: _LossModule(rows, compute), activates=False, scales=False)
    digest = digest_code((loss.function, str(program), rows.ravel(), [*map(np.asarray, program.consts)]))
    x = devices[:, None].astype(float)
    return {
        "models": BoundSpec(name, [NamedObject(MODELS, entry, digest, contents=fingerprint_contents(loss))]),
        "dataset": Dataset(x, x, x, x, 1, devices, scaled=True),
        **{"devices": len(x), "partition": "natural", "reference_dataset": "none", "batch_size": 0},
    }
