"""A trace of a method without a model, which finds its kinds of messages, its settings and its mistakes."""

import contextlib
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp

from ddjax.algorithms.ledger import Kind, TraceGuard, open_ledger
from ddjax.errors import InputError
from ddjax.extensions.message_check.dataflow import Dataflow, Scope
from ddjax.extensions.methods.layout import Layout
from ddjax.extensions.methods.operations import Operations, Plan, map_arrays
from ddjax.extensions.methods.oracle import Answer, Oracle, Query, Sampling
from ddjax.mixing.compression import Compressor
from ddjax.mixing.messages import Message
from ddjax.stacked import tree_shapes


class DryRun(Operations):
    """Operations that visit every branch and every loop of a method once.

    Attributes:
      messages: the record of each kind of message.
      used: which of the operations that have settings were called.
      flow: marks of what the server receives, and of what the devices need.
      has_read_omega: whether the method has read `omega`.
      masks_links: whether it has passed a `mask` to `mix`.
      by_device: `Plan.by_device`, as the operations that have sent the compressed arrays show it.
    """

    def __init__(
        self,
        shape: tuple[int, int],
        sampling: Sampling,
        compressor: Compressor | None,
        participants: Any = slice(None),
        named_compressors: frozenset[str] = frozenset(),
        layout: Layout | None = None,
        by_device: Mapping[tuple[Scope, int], bool] | None = None,
    ):
        key = jax.random.key(0)
        ones = jnp.ones(shape[0], jnp.int32)
        super().__init__(
            open_ledger(key, shape[0], {}, ()),
            shape,
            Oracle(sampling, sampling.max_examples * ones, key),
            lambda mask, senders: (jnp.copy, ones),
            compressor,
            l1_penalty=0.0,
            participants=participants,
            plan=Plan({}, {}, named_compressors, by_device or {}),
            layout=layout,
        )
        self.messages: dict[Kind, Message] = {}
        self.used: set[str] = set()
        self.flow = Dataflow()
        self.has_read_omega = False
        self.masks_links = False
        self.by_device: dict[tuple[Scope, int], bool] = {}
        self._sent: list[jax.Array] = []
        self._masks: dict[int, tuple[Any, Any]] = {}  # id of an argument → that argument, and its checked mask
        self._guard = TraceGuard("net.cond or net.repeat")

    @property
    def omega(self) -> float:
        """Note the call."""
        self.has_read_omega = True
        return super().omega

    @property
    def participants(self) -> jax.Array:
        """Note the call."""
        self.used.add("participants")
        return super().participants

    def prox(self, x: jax.Array, step_size: Any) -> jax.Array:
        """Note the call."""
        self.used.add("prox")
        return super().prox(x, step_size)

    def compress(self, x: Any, compressor: str | None = None) -> Any:
        """Note whether the run's compressor is used."""
        if compressor is None:
            self.used.add("compress")
        return super().compress(x, compressor)

    def mix(self, x: Any, *arrays: Any, mask: Any = None, senders: Any = None) -> Any:
        """Note whether a mask selects links."""
        self.masks_links |= mask is not None
        return super().mix(x, *arrays, mask=mask, senders=senders)

    def upload(self, x: Any, *arrays: Any, **options: Any) -> Any:
        """Mark the flow."""
        self.flow.mark("served", options.get("fill"))
        return super().upload(x, *arrays, **options)

    def list_named_compressors(self) -> frozenset[str]:
        """Return the compressors that the method has named, unless it also uses the setting `compressor`."""
        if "compress" in self.used:
            return frozenset()
        return frozenset(item.name for item in self._compressed if item.name and item.name != "identity")

    def finish(self) -> None:
        """Raise `InputError` if a compressed array was not sent."""
        sent = {id(x) for x in self._sent}
        if any(id(item.array) not in sent for item in self._compressed):
            raise InputError(
                "a result of net.compress is never sent, so its bits cannot be counted; pass it unchanged to net.mix, "
                "net.upload, net.broadcast or net.average, and let the receivers add it to what they know"
            )

    def cond(self, condition: Any, if_true: Callable[[], Any], if_false: Callable[[], Any]) -> Any:
        """Call both functions."""
        if jnp.ndim(condition):
            raise InputError("net.cond takes one condition for all devices; for one per device, use a mask")
        site = self._add_site()
        results = []
        for side, function in (True, if_true), (False, if_false):
            with self._enter("branch", site, side):
                results.append(function())
        if len({tuple(map(jnp.shape, jax.tree.leaves(result))) for result in results}) > 1:
            shapes = " and ".join(str(jax.tree.map(lambda x: [*jnp.shape(x)], result)) for result in results)
            raise InputError(f"both functions of net.cond must return the same shapes, but they return {shapes}")
        return self._merge(site, condition, *results)

    def _loop(self, times: Any, function: Callable[[Any, Any], Any], x: Any) -> Any:
        site = self._add_site()
        with self._enter("loop", site):
            x = jax.tree.map(jnp.copy, x)  # so that the result is fed back into the loop, and not into earlier code
            result = function(self.flow.stand_in(None, jnp.int32(0)), x)
            self.flow.feed_back(result, x)
        return self._merge(site, times > 0, result, x)

    def _merge(self, site: int, condition: Any, first: Any, second: Any) -> Any:
        self.flow.mark("served", condition)  # it decides the costs of all devices
        result = jax.tree.map(lambda *pair: jnp.where(condition, *pair), first, second)
        self._plan.results[self._scope, site] = tree_shapes(result)
        return result

    @contextlib.contextmanager
    def _enter(self, *label: Any) -> Iterator[None]:
        with super()._enter(*label):
            self.flow.mark_scope(self._scope)
            yield
        self.flow.mark_scope(self._scope)

    def _update(self, **changes: Any) -> None:
        self._guard.check()
        super()._update(**changes)

    def _read_mask(self, mask: Any) -> Any:
        # The same argument must give the same array, because `flow` compares masks by their identity.
        if id(mask) not in self._masks:
            self._masks[id(mask)] = mask, super()._read_mask(mask)
        _, checked = self._masks[id(mask)]
        self.flow.mark("needed", checked)
        return checked

    def _read_weights(self, weights: Any, mask: Any) -> jax.Array:
        self.flow.mark("served", weights)
        return super()._read_weights(weights, mask)

    def _answer(self, x: jax.Array, query: Query, mask: Any) -> Answer:
        self.flow.mark("needed", (x, query.positions), mask)
        return self.flow.stand_in("local", self._oracle(x, (), query))

    def _deliver(self, x: Any, kind: Kind, message: Message, links: Any, deliver: Callable) -> Any:
        self._guard.check()
        self._sent += jax.tree.leaves(x)
        self.messages[kind] = message
        direction, _ = kind
        sites = (item.site for item in self._compressed if any(item.array is leaf for leaf in jax.tree.leaves(x)))
        self.by_device |= dict.fromkeys(sites, direction != "down")
        x = map_arrays(jnp.asarray, x)
        result = map_arrays(deliver, x)
        if direction == "peer":
            self.used.add("mix")
            self.flow.mark("needed", x)
            return map_arrays(partial(self.flow.stand_in, "local"), result)
        if direction == "up":
            self.flow.mark("needed", x, mask=links)
            self.flow.mark_received(x, links)
            return map_arrays(partial(self.flow.stand_in, "uploaded"), result)
        self.flow.mark("served", x)
        self.flow.mark("sent", x, mask=links)
        has_own_rows = links is not None and not any(
            links is x and not jnp.ndim(mask) for mask, x in self._masks.values()
        )
        return map_arrays(partial(self.flow.stand_in, "delivered" if has_own_rows else None), result)
