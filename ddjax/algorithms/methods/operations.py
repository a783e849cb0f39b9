"""The operations with which a method computes gradients and sends messages, and the counts that they keep."""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import get_opaque_trace_state

from ddjax.errors import InputError, check_number
from ddjax.learning.penalties import soft_threshold
from ddjax.mixing.base import compress_messages
from ddjax.mixing.compression import Compressor, number_bytes
from ddjax.types import PyTree

COMPRESSED = "compressed "  # prefix of the kind of a compressed message
COUNTS = ("minibatch_gradients", "full_gradients", "communications")


class Ledger(NamedTuple):
    """Everything that the operations change during a round, so that branches and loops can carry it.

    Attributes:
      key: the key for the next random draw.
      counts: number of each of the `COUNTS`, per device.
      messages: `(direction, kind)` → number of messages on each link.
      loss: `[N]` private losses, summed over the gradients.
      params: stacked parameters, of which only the running statistics are used.
    """

    key: jax.Array
    counts: dict[str, Any]
    messages: dict[tuple[str, str], Any]
    loss: Any
    params: PyTree


class Operations:
    """What the `N` devices of a `ddjax.method` can do; this is the method's argument `net`.

    Row `n` of an array `[N, P]` belongs to device `n`, and an array `[P]` belongs to the server. The operations count
    gradients, examples, communications and bytes. Anything that you compute across rows yourself, such as `x.mean(0)`,
    is not counted.
    """

    def __init__(
        self,
        ledger: Ledger,
        shape: tuple[int, ...],
        differentiate: Callable[..., tuple[jax.Array, Any, PyTree]],
        multiply: Callable[[jax.Array], jax.Array],
        compressor: Compressor | None,
        l1_penalty: Any,
    ):
        self._ledger, self._shape, self._differentiate, self._multiply = ledger, shape, differentiate, multiply
        self._compressor, self._l1_penalty = compressor, l1_penalty
        self._compressed: list[jax.Array] = []

    def grad(self, x: jax.Array, *points: jax.Array) -> Any:
        """Return the gradients `[N, P]` of the devices' losses at `x` `[N, P]`, on a new minibatch of each device.

        The gradients include `weight_decay`, `nonconvex_penalty` and `gradient_noise`. With further `points`, the
        result is a tuple with the gradients at all points, on the same minibatch and with the same noise.
        """
        return self._take_gradients((x, *points), full=False)

    def full_grad(self, x: jax.Array) -> jax.Array:
        """Return the gradients as `grad` does, but on all examples of each device, whatever the `batch_size`."""
        return self._take_gradients((x,), full=True)

    def prox(self, x: jax.Array, step_size: Any) -> jax.Array:
        """Apply the proximal operator of `step_size · l1_penalty · ‖x‖₁`; without that penalty, return `x`."""
        return soft_threshold(x, step_size * self._l1_penalty)

    def mix(self, x: jax.Array, *arrays: jax.Array) -> Any:
        """Send `x` `[N, …]` to the neighbours, and return `W x` for the mixing matrix `W` of this round.

        Further `arrays` travel in the same communication, and the result is then a tuple.
        """
        return self._send("peer", (x, *arrays), self._multiply)

    def upload(self, x: jax.Array, *arrays: jax.Array) -> Any:
        """Send `x` `[N, …]` to the server, and return its mean over the devices; `arrays` are as in `mix`."""
        return self._send("up", (x, *arrays), lambda x: x.mean(0))

    def broadcast(self, x: jax.Array, *arrays: jax.Array) -> Any:
        """Send the server's `x` `[…]` to all devices, and return `[N, …]`; this adds bytes, but no communication."""
        return self._send("down", (x, *arrays), lambda x: jnp.broadcast_to(x, (self._shape[0], *jnp.shape(x))))

    def average(self, x: jax.Array, *arrays: jax.Array) -> Any:
        """Upload `x` `[N, …]`, and broadcast its mean; `arrays` are as in `mix`."""
        return self.broadcast(*self.upload(x, *arrays)) if arrays else self.broadcast(self.upload(x))

    def compress(self, x: jax.Array) -> jax.Array:
        """Apply the run's `compressor` to each row of `x` `[N, P]` with its own randomness, or to the server's `[P]`.

        Pass the result unchanged to `mix`, `upload`, `broadcast` or `average`, which count its compressed size.
        """
        rows, key = jnp.atleast_2d(x), self.key()
        decoded = compress_messages(self._compressor, key, rows) if self._compressor else rows
        self._compressed.append(decoded.reshape(x.shape).copy())
        return self._compressed[-1]

    @property
    def omega(self) -> float:
        """`ω` of an unbiased compressor `C`, with `E‖C(x) − x‖² ≤ ω ‖x‖²`; any other compressor raises `InputError`."""
        if not self._compressor:
            return 0.0
        if not (variance := getattr(self._compressor, "variance", None)):
            raise InputError("this method needs an unbiased compressor, such as unbiased_random_k")
        return variance(self._shape[1])

    def key(self) -> jax.Array:
        """Return a new key for `jax.random`."""
        key, result = jax.random.split(self._ledger.key)
        self._ledger = self._ledger._replace(key=key)
        return result

    def coin(self, probability: Any) -> jax.Array:
        """Draw one Boolean value for all devices, which share a seed and so need no message for it."""
        check_number("the probability of net.coin", probability, 0, 1)
        return jax.random.uniform(self.key()) < probability

    def cond(self, condition: Any, if_true: Callable[[], Any], if_false: Callable[[], Any]) -> Any:
        """Call one of two functions, which must return arrays of the same shapes; only that function is counted."""
        self._ledger, result = jax.lax.cond(condition, self._carry(if_true), self._carry(if_false), self._ledger)
        return result

    def repeat(self, times: Any, function: Callable[[Any], Any], x: Any) -> Any:
        """Apply `function` to `x` repeatedly; a float `times`, which a study can tune or compute, is rounded up."""
        step, times = self._carry(function), times if isinstance(times, int) else jnp.ceil(times).astype(int)
        self._ledger, x = jax.lax.fori_loop(0, times, lambda _, carried: step(*carried), (self._ledger, x))
        return x

    def _carry(self, function: Callable) -> Callable:
        def call(ledger: Ledger, *arguments: Any) -> tuple[Ledger, Any]:
            self._ledger = ledger
            result = function(*arguments)
            return self._ledger, result

        return call

    def _count(self, name: str, number: int) -> None:
        counts = self._ledger.counts
        self._ledger = self._ledger._replace(counts=counts | {name: counts[name] + number})

    def _take_gradients(self, points: tuple[jax.Array, ...], full: bool) -> Any:
        if wrong := [x for x in points if jnp.shape(x) != self._shape]:
            raise InputError(
                f"a gradient needs a point for each device, {[*self._shape]}, but got {[*jnp.shape(wrong[0])]}; "
                "net.broadcast sends the server's point to the devices"
            )
        ledger = self._ledger
        draw = ledger.counts["minibatch_gradients"] + ledger.counts["full_gradients"]
        gradients, losses, params = zip(
            *(self._differentiate(x, ledger.params, draw, full) for x in points), strict=True
        )
        self._ledger = ledger._replace(loss=ledger.loss + len(points) * losses[0], params=params[0])
        self._count("full_gradients" if full else "minibatch_gradients", len(points))
        return gradients if len(points) > 1 else gradients[0]

    def _send(self, direction: str, arrays: tuple[jax.Array, ...], deliver: Callable) -> Any:
        for x in arrays:
            shape, from_server = jnp.shape(x), direction == "down"
            if from_server and shape == self._shape:
                raise InputError("net.broadcast takes an array of the server, [P], but got one row per device")
            if not from_server and shape[:1] != self._shape[:1]:
                raise InputError(f"a message needs a row for each of the {self._shape[0]} devices, but got {[*shape]}")
            size = math.prod(shape[not from_server :])
            kind, length = "vector" if size == self._shape[1] else f"array of size {size}", size * number_bytes()
            if self._compressor and any(x is array for array in self._compressed):
                kind, length = COMPRESSED + kind, self._compressor.message_bytes((size,))
            self._record_message(x, (direction, kind), length)
        self._count("communications", direction != "down")
        return tuple(map(deliver, arrays)) if len(arrays) > 1 else deliver(arrays[0])

    def _record_message(self, x: jax.Array, kind: tuple[str, str], length: int) -> None:
        messages = self._ledger.messages
        self._ledger = self._ledger._replace(messages=messages | {kind: messages[kind] + 1})


class DryRun(Operations):
    """Operations that visit every branch of a method once, to find its kinds of messages and its mistakes.

    Attributes:
      sizes: `(direction, kind)` → bytes of one message.
      used: which of the operations `compress`, `mix` and `prox` were called.
    """

    def __init__(self, x: jax.Array, compressor: Compressor | None):
        ledger = Ledger(jax.random.key(0), dict.fromkeys(COUNTS, jnp.int32(0)), {}, 0, ())
        super().__init__(ledger, x.shape, lambda x, *_: (x + 1, 0, ()), jnp.copy, compressor, 0.0)
        self.sizes: dict[tuple[str, str], int] = {}
        self.used: set[str] = set()
        self._sent: list[jax.Array] = []
        self._trace = get_opaque_trace_state()

    def key(self) -> jax.Array:
        """Check where the call is made."""
        self._count("communications", 0)
        return super().key()

    def _count(self, name: str, number: int) -> None:
        if get_opaque_trace_state() != self._trace:
            raise InputError(
                "an operation of net cannot be counted inside jax.lax or jax.vmap; use net.cond or net.repeat"
            )

    def prox(self, x: jax.Array, step_size: Any) -> jax.Array:
        """Note the call."""
        self.used.add("prox")
        return super().prox(x, step_size)

    def cond(self, condition: Any, if_true: Callable[[], Any], if_false: Callable[[], Any]) -> Any:
        """Call both functions."""
        if_false()
        return jax.tree.map(jnp.copy, if_true())

    def repeat(self, times: Any, function: Callable[[Any], Any], x: Any) -> Any:
        """Call the function once."""
        return jax.tree.map(jnp.copy, function(jax.tree.map(jnp.copy, x)))

    def finish(self) -> None:
        """Raise `InputError` if a compressed array was not sent."""
        self.used |= {"compress"} if self._compressed else set()
        if not {*map(id, self._compressed)} <= {*map(id, self._sent)}:
            raise InputError(
                "a result of net.compress is never sent, so its bits cannot be counted; pass it unchanged to net.mix, "
                "net.upload, net.broadcast or net.average, and let the receivers add it to what they know"
            )

    def _record_message(self, x: jax.Array, kind: tuple[str, str], length: int) -> None:
        self.sizes[kind] = length
        self.used |= {"mix"} if kind[0] == "peer" else set()
        self._sent.append(x)
