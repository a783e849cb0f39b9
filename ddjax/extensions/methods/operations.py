"""The operations with which a method computes gradients and sends messages, and the counts that they keep."""

import contextlib
import functools
import math
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from ddjax.algorithms.ledger import Kind, Ledger, normalize_weights
from ddjax.backend.eager import is_eager
from ddjax.errors import InputError, check_number
from ddjax.extensions.message_check.dataflow import Scope
from ddjax.extensions.methods.layout import Layout
from ddjax.extensions.methods.oracle import Answer, Oracle, Query
from ddjax.learning.gradients import is_example
from ddjax.mixing.base import compute_variance
from ddjax.mixing.compression import COMPRESSORS, Compressor
from ddjax.mixing.messages import WHOLE, Message, encode_message
from ddjax.stacked import fill_outside, replicate_tree, soft_threshold, stacked_bytes, weighted_sum
from ddjax.types import PyTree, working_dtype

Arrays = jax.Array | Mapping[str, jax.Array]
# Relative error up to which a number of steps counts as an integer. Constants such as L and μ are computed numerically,
# possibly from data in float32.
_ROUNDING_ERROR = 1e-5
_OF_SHAPE = ", of the shape "


class Plan(NamedTuple):
    """What the operations of a round must know in advance.

    Attributes:
      implicit: for each scope, the messages from the server that the method needs, but does not send.
      results: for each branch and loop, by its scope and its number there, the shapes and dtypes of its results.
      compressors: the compressors that the method names; empty if it uses the setting `compressor`.
      by_device: for a call of `compress`, whether the devices send its result, and not the server.
    """

    implicit: dict[Scope, list[Kind]]
    results: dict[tuple[Scope, int], PyTree]
    compressors: frozenset[str] = frozenset()
    by_device: Mapping[tuple[Scope, int], bool] = {}


class _Compressed(NamedTuple):
    """A result of `Operations.compress`, with the bytes of one message and the text that has named its compressor."""

    array: jax.Array
    compressor: Compressor | None
    name: str | None
    length: int
    site: tuple[Scope, int]
    is_by_device: bool


class Operations:
    """What the `N` devices of a `ddjax.method` can do; this is the method's argument `net`.

    Row `n` of an array `[N, P]` belongs to device `n`, and an array `[P]` belongs to the server. The operations count
    gradients, examples, communications and bytes. A message takes the bits of its dtype, rounded up to whole bytes; a
    Boolean takes one bit. If the devices use a result of `upload` without `broadcast`, the smallest array that tells it
    to them counts as a broadcast to all. A method is refused if masks or branches make this count uncertain, or if it
    combines rows that were not sent, as `x.mean(0)` does.

    The operations that send also take a dictionary of arrays, such as a result of `to_layers`, in place of an array.

    A `mask` is a Boolean array `[N]`, or one Boolean for all devices. Only its devices compute, send or receive, and
    only their costs count.

    `examples` is an integer array `[N]` or `[N, B]`, which numbers each device's own examples from 0. A number that a
    device does not have is padding, which is left out. A device with nothing but padding has no gradient and no costs.
    """

    def __init__(
        self,
        ledger: Ledger,
        shape: tuple[int, ...],
        differentiate: Oracle,
        multiply: Callable[[Any, Any], tuple[Callable, jax.Array]],
        compressor: Compressor | None,
        l1_penalty: Any,
        *,
        participants: Any = slice(None),
        plan: Plan | None = None,
        layout: Layout | None = None,
    ):
        self._ledger = ledger
        self._shape = shape
        self._layout = layout or Layout.from_size(shape[1])
        self._oracle = differentiate
        self._select_links = multiply
        self._compressor = compressor
        self._l1_penalty = l1_penalty
        self._plan = plan or Plan({}, {})
        self._ids = participants
        self._participants = jnp.zeros(shape[0], bool).at[participants].set(True)
        self._compressed: list[_Compressed] = []
        self._scope: Scope = ()
        self._sites = 0  # branches, loops and compressions so far in this scope

    @property
    def participants(self) -> jax.Array:
        """Mask `[N]` of the devices that the setting `participation` draws for this round, as it does in `fedavg`."""
        return self._participants

    @property
    def num_examples(self) -> jax.Array:
        """Number of examples of each device, `[N]`."""
        return self._oracle.counts

    @property
    def max_examples(self) -> int:
        """Length of a table that has a place for each example of any device; this number also marks padding."""
        return self._oracle.sampling.max_examples

    @property
    def batch_size(self) -> int:
        """The setting `batch_size`, in which 0 stands for all examples."""
        return self._oracle.sampling.batch_size

    @property
    def deterministic(self) -> bool:
        """Whether `grad` has no randomness: no minibatch, `gradient_noise`, augmentation or dropout."""
        return self._oracle.sampling.deterministic

    def grad(self, x: jax.Array, *points: jax.Array, examples: Any = None, mask: Any = None) -> Any:
        """Return the gradients `[N, P]` of the devices' losses at `x` `[N, P]`, on `examples` or on a new minibatch.

        The gradients include `weight_decay`, `nonconvex_penalty` and `gradient_noise`, and are zero outside the `mask`.
        With further `points`, the result is a tuple with the gradients at all points, on the same minibatch and with
        the same noise.
        """
        gradients = tuple(answer.gradients[:, 0] for answer in self._query((x, *points), examples, mask))
        return gradients if points else gradients[0]

    def full_grad(self, x: jax.Array, *, mask: Any = None) -> jax.Array:
        """Return the gradients as `grad` does, but on all examples of each device, whatever the `batch_size`."""
        return self._query((x,), None, mask, full=True)[0].gradients[:, 0]

    def example_grads(self, x: jax.Array, *, examples: Any = None, mask: Any = None) -> jax.Array:
        """Return the gradient of each of the `examples`, `[N, B, P]`, or of all examples, `[N, max_examples, P]`.

        They count as one gradient evaluation per device, and are zero for padding.
        """
        every = jnp.broadcast_to(jnp.arange(self.max_examples), (self._shape[0], self.max_examples))
        return self._query((x,), every if examples is None else examples, mask, per_example=True)[0].gradients

    def value_and_grad(self, x: jax.Array, *, examples: Any = None, mask: Any = None) -> tuple[jax.Array, jax.Array]:
        """Return the losses `[N]` with their smooth penalties, and the result of `grad`, on the same minibatch."""
        (answer,) = self._query((x,), examples, mask)
        return answer.values[:, 0], answer.gradients[:, 0]

    def loss(self, x: jax.Array, *, examples: Any = None, mask: Any = None) -> jax.Array:
        """Return the losses `[N]` with their smooth penalties, on `examples` or on all; no cost counts such values."""
        ledger = self._ledger
        (answer,) = self._query((x,), examples, mask, full=True)
        self._ledger = ledger
        return answer.values[:, 0]

    def sample(self, batch_size: int | None = None) -> jax.Array:
        """Draw a minibatch as `grad` does, with replacement, and return its `examples` `[N, B]`.

        By default, `B` is the setting `batch_size`. With 0, the result lists all examples.
        """
        return self._draw(batch_size, epoch=False)[0]

    def shuffle(self, batch_size: int | None = None) -> jax.Array:
        """Shuffle each device's examples anew, and return the `S` minibatches of that epoch, `[S, N, B]`.

        Each example occurs once, and padding fills the last minibatches. `batch_size` is as in `sample`.
        """
        return self._draw(batch_size, epoch=True)

    def prox(self, x: jax.Array, step_size: Any) -> jax.Array:
        """Apply the proximal operator of `step_size · l1_penalty · ‖x‖₁`; without that penalty, return `x`."""
        return soft_threshold(x, step_size * self._l1_penalty)

    def mix(self, x: Arrays, *arrays: Arrays, mask: Any = None, senders: Any = None) -> Any:
        """Send `x` `[N, …]` to the neighbours, and return `W x` for the mixing matrix `W` of this round.

        Further `arrays` travel in the same communication, and the result is then a tuple.

        With a `mask`, only links between its devices are used, and the weight of any other link goes to the diagonal of
        `W`. This keeps a symmetric `W` doubly stochastic. With the mask `senders`, all devices still receive, but the
        rows of the others count as zero, as when a device skips the update of its public copy.
        """
        mask = self._read_mask(mask)
        senders = self._read_mask(senders)
        multiply, links = self._select_links(mask, senders)
        self._count_communication(True if mask is None and senders is None else links.any())
        return self._send("peer", (x, *arrays), links, lambda x: multiply(fill_outside(senders, _to_float(x), 0)))

    def upload(
        self, x: Arrays, *arrays: Arrays, mask: Any = None, weights: Any = None, fill: float | None = None
    ) -> Any:
        """Send `x` `[N, …]` to the server, and return its mean over the senders; `arrays` are as in `mix`.

        The mean is zero if the `mask` is empty. With `fill`, the mean is over all `N` devices, and those outside the
        `mask` count with this value; `fill=0` thus gives the change of a mean to which only some devices add.
        `weights` `[N]`, such as `num_examples`, make the mean a weighted one; the server must know them.
        """
        mask = self._read_mask(mask)
        shares = None if weights is None else self._read_weights(weights, mask if fill is None else None)

        def receive(x: jax.Array) -> jax.Array:
            x = fill_outside(mask, _to_float(x), 0 if fill is None else fill)
            if shares is not None:
                return weighted_sum(shares, x)
            return x.mean(0) if mask is None or fill is not None else x.sum(0) / jnp.maximum(mask.sum(), 1)

        self._count_communication(True if mask is None else mask.any())
        return self._send("up", (x, *arrays), mask, receive)

    def broadcast(self, x: Arrays, *arrays: Arrays, mask: Any = None) -> Any:
        """Send the server's `x` `[…]` to the devices, and return `[N, …]`; this adds bytes, but no communication.

        The rows outside the `mask` are zero, and `arrays` are as in `mix`.
        """
        mask = self._read_mask(mask)
        size = self._shape[0]
        return self._send("down", (x, *arrays), mask, lambda x: fill_outside(mask, replicate_tree(x, size), 0))

    def average(self, x: Arrays, *arrays: Arrays, mask: Any = None, weights: Any = None) -> Any:
        """Upload `x` `[N, …]`, and broadcast its mean; devices outside the `mask` keep their rows.

        `arrays` are as in `mix`, and `weights` as in `upload`.
        """
        means = self.upload(x, *arrays, mask=mask, weights=weights)
        copies = self.broadcast(*means, mask=mask) if arrays else (self.broadcast(means, mask=mask),)
        keep_own = functools.partial(fill_outside, self._read_mask(mask))
        results = tuple(map_arrays(keep_own, *pair) for pair in zip(copies, (x, *arrays), strict=True))
        return results if arrays else results[0]

    def compress(self, x: Any, compressor: str | None = None) -> Any:
        """Compress each row of the devices' `x` `[N, …]` with its own randomness, or an array of the server as a whole.

        By default, the setting `compressor` applies. A text such as `top_k:0.1`, which may be a parameter of the
        method, selects another compressor, and an empty text selects none. Pass the result unchanged to `mix`,
        `upload`, `broadcast` or `average`, which count its compressed size. A compressor that works per layer, such as
        `low_rank`, finds the model's layers in a vector of `P` numbers, and takes any other message for one layer. Each
        array of a dictionary is compressed on its own.
        """
        if not isinstance(compressor, str | None):
            raise InputError('net.compress takes one array, and a compressor as a text such as "top_k:0.1"')
        if isinstance(x, Mapping):
            return {name: self.compress(array, compressor) for name, array in x.items()}
        chosen = self._choose_compressor(compressor)
        site = self._scope, self._add_site()
        has_row_per_device = jnp.ndim(x) > 1 and len(x) == self._shape[0]  # a guess, which a dry run corrects
        is_by_device = self._plan.by_device.get(site, has_row_per_device)
        rows = x if is_by_device else x[None]
        key = self.key()
        decoded, length = self._compress_rows(chosen, key, _to_float(rows)) if chosen else (rows, 0)
        result = decoded.reshape(x.shape).copy()  # a new object, by whose identity `_send` recognizes it
        self._compressed.append(_Compressed(result, chosen, compressor, length, site, is_by_device))
        return result

    def to_layers(self, x: jax.Array, matrices: bool = False) -> dict[str, jax.Array]:
        """Divide `x` `[N, P]` or `[P]` into the model's arrays `[N, …]` or `[…]`, by their dotted names.

        With `matrices`, an array with more than two axes becomes a matrix, as in `mixing.per_layer.per_layer`.
        """
        return self._layout.split(x, matrices)

    def from_layers(self, layers: Mapping[str, jax.Array]) -> jax.Array:
        """Join a dictionary like the result of `to_layers` into one array `[N, P]` or `[P]`."""
        return self._layout.join(layers)

    @property
    def omega(self) -> float:
        """`ω` of an unbiased compressor `C`, with `E‖C(x) − x‖² ≤ ω ‖x‖²`; any other one raises `InputError`.

        `C` is the setting `compressor` or, if the method does not use that setting, the one compressor that it names.
        """
        names = sorted(self._plan.compressors)
        if len(names) > 1:
            raise InputError(f"net.omega needs a single compressor, but this method uses {' and '.join(names)}")
        compressor = self._choose_compressor(names[0] if names else None)
        if not compressor:
            return 0.0
        variance = compute_variance(compressor, jax.eval_shape(self.to_layers, jnp.zeros((1, self._shape[1]))))
        if variance is None:
            raise InputError("this method needs an unbiased compressor, such as unbiased_random_k")
        return variance

    def key(self) -> jax.Array:
        """Return a new key for `jax.random`."""
        key, result = jax.random.split(self._ledger.key)
        self._update(key=key)
        return result

    def coin(self, probability: Any) -> jax.Array:
        """Draw one Boolean value for all devices, which share a seed and so need no message for it."""
        check_number("the probability of net.coin", probability, 0, 1)
        return jax.random.uniform(self.key()) < probability

    def cond(self, condition: Any, if_true: Callable[[], Any], if_false: Callable[[], Any]) -> Any:
        """Call one of two functions, which must return arrays of the same shapes; only that function is counted."""
        site = self._add_site()
        before = self._ledger
        holds = jnp.asarray(condition, bool)
        calls = {
            side: functools.partial(self._call, before, ("branch", site, side), function)
            for side, function in ((True, if_true), (False, if_false))
        }
        if is_eager():
            self._ledger, result = jax.lax.cond(holds, *calls.values())
            return result
        skipped = before, jax.tree.map(jnp.zeros_like, self._plan.results[self._scope, site])
        # If the runs of a batch had their own conditions, `lax.cond` would compute both sides, on copies of the data.
        sides = [jax.lax.cond(_holds_in_any_run(holds == side), call, lambda: skipped) for side, call in calls.items()]
        self._ledger, result = jax.tree.map(functools.partial(jnp.where, holds), *sides)
        return result

    def repeat(self, times: Any, function: Callable[[Any], Any], x: Any) -> Any:
        """Apply `function` to `x` repeatedly.

        A float `times`, which a study can tune or compute, is rounded up, unless it exceeds an integer only by a
        relative rounding error of at most 10⁻⁵.
        """
        if not isinstance(times, int):
            times = _round_up(times)
        return self._loop(times, lambda _, x: function(x), x)

    def for_each(self, items: jax.Array, function: Callable[[Any, jax.Array], Any], x: Any) -> Any:
        """Compute `x = function(x, item)` for each item along the first axis, such as the minibatches of `shuffle`."""
        return self._loop(len(items), lambda number, x: function(x, jnp.asarray(items)[number]), x)

    def _choose_compressor(self, name: str | None) -> Compressor | None:
        if name is None:
            return self._compressor
        return COMPRESSORS.parse(name).build() if name else None

    def _compress_rows(self, compressor: Compressor, key: jax.Array, rows: jax.Array) -> tuple[jax.Array, int]:
        """Return the decoded messages `rows`, and the bytes of each."""
        has_layers = compressor.view and rows.shape[1:] == self._shape[1:]
        layers = self.to_layers(rows) if has_layers else rows.reshape(len(rows), *rows.shape[1:] or (1,))
        decoded, price = encode_message(compressor, key, layers)
        return self.from_layers(decoded) if has_layers else decoded, price.sizes[WHOLE]

    def _loop(self, times: Any, function: Callable[[Any, Any], Any], x: Any) -> Any:
        site = self._add_site()

        def step(number: jax.Array, carried: tuple[Ledger, Any]) -> tuple[Ledger, Any]:
            return self._call(carried[0], ("loop", site), lambda: function(number, carried[1]))

        self._ledger, x = jax.lax.fori_loop(0, times, step, (self._ledger, self._promote(site, x)))
        return x

    def _call(self, ledger: Ledger, label: tuple, function: Callable[[], Any]) -> tuple[Ledger, Any]:
        """Call a side of a branch or the body of a loop, whose `label` has the kind and the number of that site."""
        self._ledger = ledger
        with self._enter(*label):
            result = function()
        return self._ledger, self._promote(label[1], result)

    def _promote(self, site: int, x: PyTree) -> PyTree:
        """Convert the integers of a branch or a loop if they meet floats there, which JAX would refuse."""
        if is_eager():  # where Python may branch, so that the plan can lack this site
            return x
        shapes = self._plan.results[self._scope, site]
        return jax.tree.map(lambda leaf, like: jnp.asarray(leaf, promote_dtypes(leaf, like)), x, shapes)

    def _add_site(self) -> int:
        self._sites += 1
        return self._sites

    @contextlib.contextmanager
    def _enter(self, *label: Any) -> Iterator[None]:
        """Enter a scope, and count the server's arrays that reach the devices in it without `broadcast`."""
        outer = (self._scope, self._sites)
        self._scope = (*self._scope, label)
        self._sites = 0
        for kind in self._plan.implicit.get(self._scope, ()):
            self._count_messages(kind, None)
        yield
        self._scope, self._sites = outer

    def _update(self, **changes: Any) -> None:
        self._ledger = self._ledger._replace(**changes)

    def _count_communication(self, happens: Any) -> None:
        self._update(communications=self._ledger.communications + happens)

    def _count_messages(self, kind: Kind, links: Any) -> None:
        messages = self._ledger.messages
        self._update(messages=messages | {kind: messages[kind] + (1 if links is None else links)})

    def _read_mask(self, mask: Any) -> Any:
        """Check a mask, and return `None` if it is known to have all devices."""
        all_participate = isinstance(self._ids, slice)
        if mask is None or (mask is self._participants and all_participate):
            return None
        mask = jnp.asarray(mask) if jnp.ndim(mask) else jnp.full(self._shape[0], mask)
        if mask.shape != self._shape[:1] or mask.dtype != bool:
            raise InputError(f"a mask must be a Boolean array [{self._shape[0]}], but got {mask.dtype} {[*mask.shape]}")
        return mask

    def _read_weights(self, weights: Any, mask: Any) -> jax.Array:
        return normalize_weights(weights, self._shape[0], mask)

    def _draw(self, batch_size: int | None, epoch: bool) -> jax.Array:
        if batch_size is not None and not (isinstance(batch_size, int) and batch_size >= 0):
            raise InputError("the size of a minibatch must be a Python integer, and not negative")
        draw = self._ledger.draws
        self._update(draws=draw + 1)
        return self._oracle.draw(draw, self.batch_size if batch_size is None else batch_size, epoch)

    def _query(
        self, points: tuple[jax.Array, ...], examples: Any, mask: Any, full: bool = False, per_example: bool = False
    ) -> list[Answer]:
        """Compute the losses and gradients at the `points` on one minibatch, and count them."""
        for x in points:
            if jnp.shape(x) != self._shape:
                raise InputError(
                    f"a gradient needs a point for each device, {[*self._shape]}, but got {[*jnp.shape(x)]}; "
                    "net.broadcast sends the server's point to the devices"
                )
        ledger = self._ledger
        # The number of participants is fixed, so the other devices can be skipped. Any other mask only hides results.
        ids = self._ids if mask is self._participants else slice(None)
        mask = self._read_mask(mask)
        if examples is None:
            positions = None
            used = self.num_examples if full or not self.batch_size else jnp.full(self._shape[0], self.batch_size)
            used = fill_outside(mask, used, 0)
            needed = None if mask is None else mask[:, None]
        else:
            positions = self._read_examples(examples, per_example)
            valid = fill_outside(mask, is_example(positions, self.num_examples[:, None, None]), False)
            used = valid.sum((1, 2))
            needed = valid.any(2)
        query = Query(ledger.draws, full, positions, needed, ids)
        answers = [self._answer(jnp.asarray(x, working_dtype()), query, mask) for x in points]
        loss = answers[0].losses.sum(1) / (jnp.maximum(used, 1) if per_example else 1)
        self._update(
            draws=ledger.draws + len(points),
            gradients=ledger.gradients + len(points) * (used > 0).astype(jnp.int32),
            examples=ledger.examples + len(points) * used.astype(jnp.int32),
            loss=ledger.loss + len(points) * loss,
            params=answers[0].params,
        )
        return answers

    def _read_examples(self, examples: Any, per_example: bool) -> jax.Array:
        """Check the argument `examples`, and return it as `Query.positions`."""
        size = self._shape[0]
        examples = jnp.asarray(examples)
        has_row_per_device = examples.ndim in (1, 2) and len(examples) == size
        if not has_row_per_device or not jnp.issubdtype(examples.dtype, jnp.integer):
            raise InputError(
                f"examples must be integers [{size}] or [{size}, B], as from net.sample, but got {examples.dtype} "
                f"{[*examples.shape]}"
            )
        return examples.reshape((size, -1, 1) if per_example else (size, 1, -1))

    def _answer(self, x: jax.Array, query: Query, mask: Any) -> Answer:
        return self._oracle(x, self._ledger.params, query)

    def _send(self, direction: str, arrays: tuple[Any, ...], links: Any, deliver: Callable) -> Any:
        results = []
        for x in arrays:
            if isinstance(x, Mapping):
                size = sum(self._describe(part, self._count_entries(part, direction)).size for part in x.values())
                message = Message(size, f"dictionary of {size:,} bytes")
            else:
                message = self._describe(x, self._count_entries(x, direction))
            results.append(self._deliver(x, (direction, _name_kind(message)), message, links, deliver))
        return tuple(results) if len(arrays) > 1 else results[0]

    def _count_entries(self, x: Any, direction: str) -> int:
        """Check the shape of an array to send, and return the number of entries in one message."""
        shape = jnp.shape(x)
        if direction == "down":
            if shape == self._shape:
                raise InputError("net.broadcast takes an array of the server, [P], but got one row per device")
            return math.prod(shape)
        if shape[:1] != self._shape[:1]:
            raise InputError(f"a message needs a row for each of the {self._shape[0]} devices, but got {[*shape]}")
        return math.prod(shape[1:])

    def _describe(self, x: Any, size: int) -> Message:
        """Return the record of one message of `x`, which has `size` entries."""
        message = describe_array(size, jnp.asarray(x).dtype, self._shape[1])
        for array, compressor, name, length, _, is_by_device in self._compressed:
            if array is x and compressor:
                content = message.content
                shape = array.shape[1:] if is_by_device else array.shape
                if compressor.view and len(shape) > 1:  # layers of the same size may differ in their bytes
                    content += f"{_OF_SHAPE}{[*shape]}"
                return Message(length, content, compressor=name)
        return message

    def _deliver(self, x: Any, kind: Kind, message: Message, links: Any, deliver: Callable) -> Any:
        self._count_messages(kind, links)
        return map_arrays(lambda array: deliver(jnp.asarray(array)), x)


def describe_array(size: int, dtype: Any, parameters: int) -> Message:
    """Return the record of an uncompressed array, in a run whose model has `parameters` numbers."""
    text = "vector" if size == parameters else f"array of size {size}"
    if dtype != working_dtype():
        text += f" as {dtype}"
    return Message(stacked_bytes(jax.ShapeDtypeStruct((1, size), dtype)), text)


def _name_kind(message: Message) -> str:
    """Return the name under which checkpoints and `links.csv` count a message."""
    if message.compressor is None:
        return f"compressed {message.content}"
    array, separator, shape = message.content.partition(_OF_SHAPE)
    return f"{array}, compressed by {message.compressor}{separator}{shape}" if message.compressor else array


def _round_up(number: Any) -> jax.Array:
    nearest = jnp.round(number)
    is_integer = jnp.abs(number - nearest) <= _ROUNDING_ERROR * nearest
    return jnp.where(is_integer, nearest, jnp.ceil(number)).astype(int)


def promote_dtypes(first: Any, second: Any) -> Any:
    """Return the dtype that can hold two arrays, which may be random keys."""
    return second.dtype if hasattr(first, "dtype") and first.dtype == second.dtype else jnp.result_type(first, second)


def map_arrays(function: Callable, x: Any, *rest: Any) -> Any:
    """Apply a function to an array, or to each array of a dictionary, with the same entries of `rest`."""
    if isinstance(x, Mapping):
        return {name: function(x[name], *(arrays[name] for arrays in rest)) for name in x}
    return function(x, *rest)


def _to_float(x: jax.Array) -> jax.Array:
    return x if jnp.iscomplexobj(x) else x.astype(working_dtype())


@jax.custom_batching.custom_vmap
def _holds_in_any_run(condition: jax.Array) -> jax.Array:
    return condition


@_holds_in_any_run.def_vmap
def _reduce_over_runs(size: int, is_batched: Any, conditions: jax.Array) -> tuple[jax.Array, bool]:
    return _holds_in_any_run(conditions.any(0)), False
