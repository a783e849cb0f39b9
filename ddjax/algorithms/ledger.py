"""The counts that the operations of `net` keep during a round."""

from collections.abc import Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from ddjax.backend import unstable
from ddjax.backend.sharding import to_host
from ddjax.errors import InputError
from ddjax.stacked import fill_outside
from ddjax.types import PyTree, Traffic

Kind = tuple[str, str]  # the direction of a message, which is a field of `Traffic`, and its name


class Ledger(NamedTuple):
    """Everything that the operations change during a round, so that branches and loops can carry it.

    Attributes:
      key: the key for the next random draw.
      draws: number of minibatches drawn.
      gradients: `[N]` number of gradients.
      examples: `[N]` number of examples in these gradients.
      communications: number of communications.
      messages: for each `Kind`, the number of messages on each link.
      loss: `[N]` private losses, summed over the gradients.
      params: stacked parameters, of which a method uses only the running statistics; a protocol's server model.
    """

    key: jax.Array
    draws: jax.Array
    gradients: jax.Array
    examples: jax.Array
    communications: jax.Array
    messages: dict[Kind, jax.Array]
    loss: jax.Array
    params: PyTree


def open_ledger(key: jax.Array, devices: int, messages: dict[Kind, jax.Array], params: PyTree) -> Ledger:
    """Return the ledger at the beginning of a round."""
    zero = jnp.int32(0)
    zeros = jnp.zeros(devices, jnp.int32)
    return Ledger(key, zero, zeros, zeros, zero, messages, jnp.zeros(devices), params)


def as_traffic(values: Mapping[Kind, Any]) -> Traffic:
    """Sort the counts or the records of messages by their direction."""
    return Traffic(*({kind: x for (way, kind), x in values.items() if way == name} for name in Traffic._fields))


def normalize_weights(weights: Any, devices: int, mask: Any, rows: slice = slice(None)) -> jax.Array:
    """Return the shares in a mean of the `rows` of `weights` `[N]`; those outside the `mask` are 0."""
    if jnp.shape(weights) != (devices,):
        raise InputError(f"weights must have the shape {[devices]}, got {[*jnp.shape(weights)]}")
    shares = fill_outside(mask, jnp.asarray(weights, float)[rows], 0)
    return shares / jnp.where(shares.any(), shares.sum(), 1)


class TraceGuard:
    """Refuses operations within a JAX transformation, whose counts could not leave it; `remedy` says what to use."""

    def __init__(self, remedy: str):
        self._remedy = remedy
        self._trace = _identify_trace()

    def check(self) -> None:
        """Raise `InputError` if a transformation has begun since the guard was made."""
        if _identify_trace() != self._trace:
            raise InputError(f"an operation of net cannot be counted inside jax.lax or jax.vmap; use {self._remedy}")


def _identify_trace() -> Any:
    """Return what tells apart JAX's nested transformations; `None` if this version of JAX does not say."""
    get_state = unstable.get_opaque_trace_state.find()
    return get_state() if get_state else None


def count_examples(state: Any) -> int:
    """Return the number of examples in the gradients of all devices so far, for a state that has such `counts`."""
    return sum((high << 32) + low for high, low in to_host(state.counts["examples"]).tolist())
