"""Compression of each array of a model on its own.

The name `weight` marks a kernel whose first axis has the output channels. PyTorch and Equinox fix this name, whereas
shapes are ambiguous for few channels.
"""

import math
import re
from typing import get_args

import jax

from ddjax.calls import record_call
from ddjax.errors import InputError, unknown_name_error
from ddjax.mixing.compression import COMPRESSORS, Compressor, View
from ddjax.registry import Argument, TitledEntry
from ddjax.types import PyTree

Shape = tuple[int, ...]
_OUTPUTS_FIRST = re.compile(r"(^|\.)weight(_[a-z]+)?(\.|$)")  # the names of kernels in PyTorch and Equinox
_INTO_HEADS = re.compile(
    r"(^|\.)(query|key|value)\.kernel(\.|$)"
)  # Flax's attention: [features, heads, size of a head]


@record_call
def per_layer(compressor: Compressor, view: View = "vectors") -> Compressor:
    """Apply a compressor to each array of a model, with its own random key, instead of to one vector of all of them.

    A message costs the sum of the bytes of its arrays. Soft decisions `[b, K]` are a single array, and keep their
    shape.

    Args:
      compressor: compression of one array.
      view: what the compressor gets: flat `vectors`; `arrays` with their own shapes; or `matrices`, in which an array
        with more than two axes is reshaped to two, and a vector stays a vector. One side of such a matrix is the axis
        of the output channels. That is the first axis of an array named `weight`, as in PyTorch, and otherwise the last
        axis, as in Flax. In the kernels `query`, `key` and `value` of Flax's attention, the last two axes are outputs.

    Raises:
      InputError: the view is unknown.

    Examples:
      >>> signs = ddjax.mixing.per_layer.per_layer(ddjax.mixing.compression.sign())
      >>> model = {"kernel": jnp.zeros((4, 64, 10)), "bias": jnp.zeros((4, 10))}
      >>> ddjax.server(signs).message_bytes(model, 1).up  # 80 and 2 bytes of signs, and two scales
      {'value': 90}
    """
    if view not in get_args(View):
        raise unknown_name_error("view", view, get_args(View))
    if not isinstance(compressor, Compressor):
        raise InputError(f"per_layer takes a Compressor, got a {type(compressor).__name__}")
    if compressor.view:
        return compressor
    return compressor._replace(view=view, is_entrywise=False, is_for_classes=False, unchecked=None)


def sees_shapes(compressor: Compressor) -> bool:
    """Return whether a compressor gets each array with its axes, as it must to exploit a low rank."""
    return compressor.view in ("arrays", "matrices")


def unwrap_layers(compressor: Compressor) -> Compressor:
    """Undo the default view of `per_layer`, which does nothing to a message that is a single array."""
    return compressor._replace(view=None) if compressor.view == "vectors" else compressor


def matrix_shape(name: str, shape: Shape) -> Shape:
    """Return the shape of the parameter with this dotted name in the view `matrices`."""
    if name.endswith("bias"):  # in Flax's attention, it has an axis of heads
        return (math.prod(shape),)
    if len(shape) <= 2:
        return shape or (1,)
    if _OUTPUTS_FIRST.search(name):
        return shape[0], math.prod(shape[1:])
    if len(shape) == 3 and _INTO_HEADS.search(name):
        return shape[0], shape[1] * shape[2]
    return math.prod(shape[:-1]), shape[-1]


def list_layer_shapes(view: View, x: PyTree) -> list[Shape]:
    """Return the shapes in which a compressor gets the arrays of one device, given those of all devices, `[N, …]`."""
    leaves = jax.tree.leaves_with_path(x)
    if view == "matrices":
        return [matrix_shape(_name_path(path), leaf.shape[1:]) for path, leaf in leaves]
    if view == "arrays" or len(leaves) == 1:
        return [leaf.shape[1:] for _, leaf in leaves]
    return [(math.prod(leaf.shape[1:]),) for _, leaf in leaves]


def _name_path(path: tuple) -> str:
    return ".".join(re.findall(r"\w+", jax.tree_util.keystr(path)))


def _build_from_spec(spec: str) -> Compressor:
    return per_layer(COMPRESSORS.parse(spec).build())


COMPRESSORS.add(TitledEntry("per_layer", _build_from_spec, (Argument("SPEC"),), title="layer-wise {}"))
