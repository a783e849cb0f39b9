"""Representation of recorded PyTorch operations, so that JAX can replay them."""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from ddjax.errors import InputError
from ddjax.extensions.pytorch.layers import WITH_TOOLS, Tools, with_channels_last
from ddjax.extensions.pytorch.values import ChannelsLast, to_torch_order


class Value(NamedTuple):
    """Reference to an input or intermediate result of a `Graph`; the graph identifies each of these by a number."""

    number: int


class Region(NamedTuple):
    """Location of a tensor in PyTorch's memory: the id of its storage, and its offset, shape and strides there.

    Regions identify the tensors that a module's constructor creates.
    """

    storage: int
    start: int
    shape: tuple[int, ...]
    strides: tuple[int, ...]

    @property
    def places(self) -> Any:
        """Indices of the tensor's elements in the storage; a slice if they are contiguous, as is usual."""
        size = int(np.prod(self.shape, dtype=int))
        ordered = [int(np.prod(self.shape[axis + 1 :], dtype=int)) for axis in range(len(self.shape))]
        if all(a == b or n == 1 for a, b, n in zip(ordered, self.strides, self.shape, strict=True)):
            return slice(self.start, self.start + size)
        numbers = np.indices(self.shape).reshape(len(self.shape), -1)
        return self.start + np.asarray(self.strides) @ numbers


class Step(NamedTuple):
    """One recorded PyTorch operation, which JAX can replay.

    Its tensor arguments are stored as references (`Value` or `Region`). `line` is the line of the user's code that led
    to the operation. If the operation was recorded from a constructor, `line` is the operation's name instead.
    """

    function: Callable
    arguments: list[Any]
    options: dict[str, Any]
    result: Any
    line: str

    def run(self, find: Callable[[Any], Any], tools: Tools) -> Any:
        """Run the recorded operation; `find` is a function that returns the array for a `Value` or `Region`."""
        extra = (tools,) if self.function in WITH_TOOLS else ()
        try:
            return self.function(
                *extra, *substitute_values(self.arguments, find), **substitute_values(self.options, find)
            )
        except (TypeError, ValueError, AttributeError, LookupError, NotImplementedError) as error:
            if isinstance(error, InputError):
                raise
            raise InputError(f"{self.line}: ddjax cannot run this: {' '.join(str(error).split())}") from error


def with_custom_gradient(
    backward: list[Step],
    cotangents: list[Value],
    gradients: list[Value],
    saved: list[Value],
) -> Callable:
    """Make a JAX function that applies the custom backward pass of a PyTorch `autograd.Function`.

    The JAX function takes three arguments: the outputs of the forward pass, the inputs of the forward pass, and the
    values to which `saved` refers. It returns the outputs unchanged, but its gradient with respect to the inputs is
    computed by `backward`.

    Args:
      backward: recorded operations of the backward pass, which compute `gradients`.
      cotangents: references to the gradients with respect to the outputs, which `backward` reads.
      gradients: references to the gradients with respect to the inputs.
      saved: references to the values of the forward pass that `backward` reads.
    """

    def apply(outputs: list[Any], inputs: list[Any], values: list[Any]) -> list[jax.Array]:
        by_place = dict(zip(saved, values, strict=True))
        arrays = {place: value for place, value in by_place.items() if isinstance(value, jax.Array | ChannelsLast)}
        sizes = {place: value for place, value in by_place.items() if place not in arrays}

        def run_backward(arrays: dict[Value, Any], incoming: list[jax.Array]) -> tuple:
            values = sizes | arrays | dict(zip(cotangents, incoming, strict=True))
            for step in backward:
                values[step.result] = step.run(
                    values.__getitem__, Tools(with_channels_last(lax.conv_general_dilated), _no_key)
                )
            return None, [to_torch_order(values[place]) for place in gradients], None

        identity = jax.custom_vjp(lambda outputs, inputs, arrays: outputs)
        identity.defvjp(lambda outputs, inputs, arrays: (outputs, arrays), run_backward)
        return identity(to_torch_order(outputs), to_torch_order(inputs), arrays)

    return apply


def _no_key() -> jax.Array:
    raise NotImplementedError("the backward of an autograd.Function draws random numbers; draw them in its forward")


def substitute_values(tree: Any, find: Callable[[Any], Any]) -> Any:
    """Replace each `Value` or `Region` in nested lists and dicts by the result of `find`."""
    if isinstance(tree, Value | Region):
        return find(tree)
    if isinstance(tree, dict):
        return {name: substitute_values(part, find) for name, part in tree.items()}
    return [substitute_values(part, find) for part in tree] if isinstance(tree, list) else tree


def to_working_dtype(constant: np.ndarray) -> jax.Array:
    """Convert a constant to a JAX array, casting floating-point values to the precision that the simulation uses.

    If all elements are equal, the array is built by broadcasting one scalar, so that only this scalar is stored.
    """
    dtype = float if np.issubdtype(constant.dtype, np.floating) else jax.dtypes.canonicalize_dtype(constant.dtype)
    if constant.size and (constant == (first := constant.flat[0])).all():
        return jnp.full(constant.shape, first, dtype)
    return jnp.asarray(constant, dtype)
