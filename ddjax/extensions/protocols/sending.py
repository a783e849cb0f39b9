"""The operations with which a protocol sends messages."""

import math
from collections.abc import Callable
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp

from ddjax.algorithms.consensus.gathering import check_gathering, deliver
from ddjax.algorithms.ledger import Kind, TraceGuard, as_traffic, normalize_weights, open_ledger
from ddjax.algorithms.stages import Reply, Transfer, Work
from ddjax.backend.offsets import Offsets
from ddjax.errors import InputError
from ddjax.extensions.protocols.neighborhoods import find_neighborhoods, list_outgoing
from ddjax.extensions.protocols.setup import Setup
from ddjax.learning import RoundKeys
from ddjax.mixing.base import renew_rows
from ddjax.mixing.compression import Compressor, require_contraction
from ddjax.mixing.inboxes import mixer_from_rule
from ddjax.mixing.layers import replace_layer
from ddjax.mixing.messages import (
    ROW,
    WHOLE,
    Message,
    Price,
    encode_message,
    encode_with_feedback,
    price_mixing,
    split_kinds,
)
from ddjax.mixing.predictions import ANSWER_BITS, adapt_compression, choose_answer_compressor
from ddjax.mixing.server import server_mean, split_receiver
from ddjax.networks import NetworkRound
from ddjax.stacked import (
    expand_like,
    fill_missing,
    fill_outside,
    replicate_tree,
    select_devices,
    select_floats,
    tree_shapes,
    weighted_sum,
)
from ddjax.types import Device, Mixer, MixerState, Problem, PyTree, working_dtype

EARLY_MESSAGES = "messages before the first round would not be counted; send them in round 0, with a mask"
_NO_GROUP = "a message to neighbours needs a row for each device, so it takes no `group`"
Initializer = Callable[[tuple[Device, ...]], MixerState]  # makes an operation's first state from the initial devices


class MessageOperations:
    """The operations of `ProtocolOperations` that send; that class describes their common arguments."""

    def __init__(self, setup: Setup, keys: RoundKeys, state: Any, problem: Problem):
        size = setup.population.size
        self.devices: tuple[Device, ...] = state.devices
        self._problem = problem
        self._network = problem.network.at_round(keys.graph, state.round)
        self._reached = self._network.reached
        self.participants = jnp.ones(size, bool) if self._reached is None else jnp.copy(self._reached)
        self._setup = setup
        self._keys = keys
        self._round = state.round
        # The keys up to `fold_in(keys.mix, size)` belong to the devices and to the attack of the built-in algorithms.
        ledger_key = jax.random.fold_in(keys.mix, size + 2)
        self._ledger = open_ledger(ledger_key, size, {}, getattr(state, "server_model", ()))
        self._messages: dict[Kind, Message] = {}
        self._unused_keys = {"train": keys.train, "mix": keys.mix}
        self._earlier_memory = getattr(state, "memory", ())
        self._memory: list[MixerState] = []  # of the mixers and of error feedback, in the order of the operations
        self._has_read_reference = False
        self._operations: list[tuple[Work | Transfer, Any]] = []  # each with its entry of `Info.operations`
        self._guard = TraceGuard("its `mask`, or a Python loop")

    @property
    def problem(self) -> Problem:
        """The data of all devices; under differential privacy, its private arrays have only shapes."""
        indices = self._problem.private_indices
        if self._setup.needs_checks and isinstance(indices, Offsets):  # a user may index any array with them
            return self._problem._replace(private_indices=jnp.asarray(indices))
        return self._problem

    @property
    def neighbors(self) -> jax.Array:
        """The devices `[N, d]` at the places of `gather` and `answer`; the first and any empty place name the owner."""
        if not self._setup.has_graph:
            raise InputError("net.neighbors needs a graph; write @ddjax.protocol(graph=True)")
        return find_neighborhoods(self._network).neighbors

    def key(self) -> jax.Array:
        """Return a new key for `jax.random`."""
        key, result = jax.random.split(self._ledger.key)
        self._update(key=key)
        return result

    def upload(
        self,
        x: PyTree,
        *arrays: PyTree,
        mask: Any = None,
        weights: Any = None,
        fill: float | None = None,
        group: int | None = None,
        name: str = "",
        error_feedback: bool = False,
    ) -> PyTree:
        """Send `x` `[N, …]` to the server; return the mean of what arrives (or zero), or a robust rule's result.

        `weights` `[N]`, such as `net.problem.private_counts`, make the mean a weighted one; the server must know them.
        With `fill`, the mean is over all devices, and those whose message does not arrive count with this value.
        """
        x = _join(x, arrays)
        values, arrived = self._transmit("up", x, self._read_mask(mask, 1), group, name, error_feedback)
        values = jax.tree.map(lambda leaf: leaf.astype(working_dtype()), values)
        if rule := split_receiver(self._setup.population.heard)[1]:
            reached = self._spread(True if arrived is None else arrived, group, bool)
            values = rule(self.key(), self._round, values, reached, self._find_rows(group))
        if fill is not None:
            values = jax.tree.map(lambda leaf: fill_outside(arrived, leaf, fill), values)
            arrived = None
        if weights is None:
            return jax.tree.map(lambda leaf: server_mean(leaf, arrived), values)
        shares = normalize_weights(weights, len(self.participants), arrived, self._find_rows(group))
        return weighted_sum(shares, jax.tree.map(lambda leaf: fill_outside(arrived, leaf, 0), values))

    def broadcast(
        self,
        x: PyTree,
        *arrays: PyTree,
        mask: Any = None,
        group: int | None = None,
        name: str = "",
        error_feedback: bool = False,
    ) -> PyTree:
        """Send the server's `x` `[…]` to the devices, and return `[N, …]`, with zeros where nothing arrives."""
        message = replicate_tree(_join(x, arrays), 1)
        return self._send_down(message, self._read_mask(mask, 1), group, name, error_feedback)

    def average(
        self,
        x: PyTree,
        *arrays: PyTree,
        mask: Any = None,
        weights: Any = None,
        group: int | None = None,
        name: str = "",
        error_feedback: bool = False,
    ) -> PyTree:
        """Upload `x` `[N, …]`, and broadcast its mean; a device that receives nothing keeps its row."""
        x = _join(x, arrays)
        options: dict[str, Any] = {"mask": mask, "group": group, "name": name, "error_feedback": error_feedback}
        means = self.broadcast(self.upload(x, weights=weights, **options), **options)
        return jax.tree.map(partial(fill_outside, self._mark_arrivals(self._read_mask(mask, 1), group)), means, x)

    def gather(self, x: PyTree, mask: Any = None, *, group: int | None = None, name: str = "") -> tuple[PyTree, PyTree]:
        """Send `x` `[N, …]`, and return the single messages with their weights, as `ConsensusOperations.gather` does.

        At the server, the messages are `[1, N, …]`. With a graph, they go to the neighbours, and are `[N, d, …]`, where
        `d − 1` is at least the largest number of neighbours. The weights broadcast against them. What was not sent or
        did not arrive has the value 0 and the weight 0.
        """
        has_graph = self._setup.has_graph
        if has_graph:
            self._check_plain_links("net.gather")
        elif split_receiver(self._setup.population.heard)[1]:
            raise InputError("net.gather would bypass the robust aggregation rule; use net.upload, or omit --mixing")
        decoded, arrived = self._transmit("peer" if has_graph else "up", x, self._read_mask(mask, 2), group, name)
        inboxes = find_neighborhoods(self._network) if has_graph else None

        def receive(exact: jax.Array, leaf: jax.Array) -> tuple[jax.Array, jax.Array]:
            marks = jnp.ones(len(leaf), bool) if arrived is None else arrived
            if not has_graph:
                weights = marks / jnp.maximum(marks.sum(0), 1)
                return fill_outside(arrived, leaf, 0)[None], expand_like(weights, leaf)[None]
            shape = len(leaf), marks[0].size, -1
            rows = exact.reshape(shape), leaf.reshape(shape), marks.reshape(shape)
            values, weights = deliver(self._network, False, *rows, inboxes)
            values = values.reshape(*values.shape[:2], *leaf.shape[1:])
            return values, expand_like(weights.reshape(*values.shape[:2], *marks.shape[1:]), values)

        return jax.tree.transpose(jax.tree.structure(x), None, jax.tree.map(receive, x, decoded))

    def answer(
        self, x: PyTree, mask: Any = None, *, group: int | None = None, name: str = "", server: bool = False
    ) -> PyTree:
        """Send a separate message to each device from which `gather` receives; no call of `gather` need precede this.

        Without a graph, or with `server`, the server sends `x` `[N, …]`, or `[1, …]` for all devices, and the result is
        `[N, …]`, as in `broadcast`. Otherwise, device `n` sends `x[n, j]` to `neighbors[n, j]`. The result is then a
        pair of values `[N, d, …]` and weights, as in `gather`: place `j` has what that neighbour has sent to `n`, and
        place 0 has `x[n, 0]`. The weight of a message that is lost or not sent moves to place 0. A mask of rows also
        applies to place 0, and moves no weight. The graph must be undirected, and the mixer `average`.
        """
        if server or not self._setup.has_graph:
            return self._send_down(x, self._read_mask(mask, 2), group, name)
        if group is not None:
            raise InputError(_NO_GROUP)
        return self._answer_neighbors(jax.tree.map(jnp.asarray, x), None if mask is self.participants else mask, name)

    def mix(self, x: PyTree, *arrays: PyTree, mask: Any = None, rule: Callable | None = None, name: str = "") -> PyTree:
        """Send `x` `[N, …]` to the neighbours, and combine the messages with the run's mixer; by default, return `W x`.

        Args:
          x: the devices' values. Parameters are compressed as in D-SGD, and other arrays as in a consensus rule.
          *arrays: further values.
          mask: Booleans `[N]`, the devices whose links are used, or one Boolean that says whether anything is sent.
            The other devices keep their rows. A mixer that needs a fixed graph or a server takes only one Boolean.
          rule: an aggregation rule as in `mixer_from_rule`, which takes the place of the mixer.
          name: what a run calls the message.
        """
        x = _join(x, arrays)
        mixer = self._setup.mixer
        if not self._setup.has_graph:
            raise InputError("net.mix needs neighbours; write @ddjax.protocol(graph=True), or use net.average")
        if rule or not mixer:
            return self._mix_by_rule(x, mask, rule, name)
        x = jax.tree.map(jnp.asarray, x)
        self._check_rows("peer", x, self.participants.shape)
        mask = self._read_mask(mask, 1) if mask is None or jnp.ndim(mask) else jnp.asarray(mask, bool)
        compresses = self._setup.compressor or "copies" in mixer.traits
        for kind in split_kinds(x, self._setup.is_model) if compresses else [x]:
            x = fill_missing(self._mix_kind(mixer, kind, mask, name or _describe_arrays(kind)), x)
        return x

    def _answer_neighbors(self, x: PyTree, mask: Any, name: str) -> tuple[PyTree, PyTree]:
        self._check_plain_links("net.answer")
        places = find_neighborhoods(self._network)
        marks = places.read_mask(mask)
        if (shapes := {leaf.shape[: marks.ndim] for leaf in jax.tree.leaves(x)}) != {marks.shape}:
            raise InputError(
                f"answers need a row for each entry of net.neighbors, so their axes must begin with {[*marks.shape]}, "
                f"but got {', '.join(str([*shape]) for shape in shapes)}; for answers of the server, give server=True"
            )
        outgoing = jax.tree.map(list_outgoing, x)
        sent = list_outgoing(marks)
        decoded, price = self._encode("peer", outgoing, sent if sent.ndim > 1 else None)
        messages = price.describe(name or _describe_arrays(outgoing))
        for form, counts in price.count_forms(sent).items():
            received = places.is_link * places.exchange(jnp.zeros((len(marks), 1), counts.dtype), counts)
            self._count("peer", messages[form], self._network.sent.count_by_link(places.neighbors, received), Reply)
        decoded = self._apply_attack(decoded, places.list_senders())
        arrived, weights = places.weigh_arrivals(marks)

        def receive(exact: jax.Array, leaf: jax.Array) -> jax.Array:
            return fill_outside(arrived, places.exchange(exact[:, :1], leaf), 0)

        values = jax.tree.map(receive, x, decoded)
        return values, jax.tree.map(partial(expand_like, weights), values)

    def _mix_by_rule(self, x: PyTree, mask: Any, rule: Any, name: str) -> PyTree:
        self._check_plain_links("net.mix with a rule")
        if mask is not None:
            raise InputError("net.mix takes a mask or a rule, not both; net.gather takes a mask for your own rule")
        decoded, _ = self._transmit("peer", x, None, None, name)
        floats = jax.tree.map(lambda leaf: leaf.astype(float), decoded)
        return mixer_from_rule(rule).mix(None, floats, MixerState(), self._network)[0]

    def _mix_kind(self, mixer: Mixer, x: PyTree, mask: Any, name: str) -> PyTree:
        """Mix a model, an array, or a whole message that is not compressed; other places of `x` are `None`."""
        parts, structure = jax.tree.flatten(x, is_leaf=self._setup.is_model)
        value = parts[0] if len(parts) == 1 else parts
        mixer = self._adapt_mixer(mixer, value)
        floats = jax.tree.map(lambda leaf: leaf.astype(working_dtype()), value)
        is_model = self._setup.is_model(value)
        is_fresh = not is_model and self._are_examples_fresh(floats)
        if is_fresh and "running" in mixer.needs:
            raise InputError(
                f"the mixer {mixer.name} needs values that last from round to round, but each round draws other "
                "reference examples; set --reference_batch_size=0, or use another mixer"
            )
        leading = 2 if is_fresh else 1
        before = self._recall(self._make_initializer(mixer, value, leading))
        if is_fresh:
            before = renew_rows(mixer, floats, before.rest)
        key = self._choose_key("mix") if is_model else self.key()
        mixed, after, counts = mixer.mix(key, floats, before, self._restrict_links(mixer, mask))
        if mask is not None:
            is_active = jnp.broadcast_to(mask, self.participants.shape)
            mixed, rows = select_devices(is_active, (mixed, after.rows), (floats, before.rows))
            after = after._replace(rows=rows)
            counts = counts if mask.ndim else jax.tree.map(lambda count: mask * count, counts)
        self._memory.append(after)
        for direction, messages in price_mixing(mixer, value, leading, name)._asdict().items():
            for form, message in messages.items():
                self._count(direction, message, getattr(counts, direction)[form])
        return jax.tree.unflatten(structure, [mixed] if len(parts) == 1 else mixed)

    def _adapt_mixer(self, mixer: Mixer, x: PyTree) -> Mixer:
        """Return the mixer with the compression that suits a model or an array."""
        if self._setup.is_model(x):
            return mixer
        if sum(leaf[0].size for leaf in jax.tree.leaves(select_floats(x))) < 2:
            return replace_layer(mixer, "compression", lambda layer: layer.inner)

        def fit(layer: Any) -> Mixer:
            return layer.wrap(layer.inner, self._setup.fit_to_outputs(layer.arguments[0], self._problem))

        return adapt_compression(replace_layer(mixer, "compression", fit), keeps_mean=False)

    def _are_examples_fresh(self, x: PyTree) -> bool:
        """Return whether `x` has a row for each of the round's reference examples, which change between rounds."""
        count = self._setup.reference_batch_size
        is_drawn = self._has_read_reference and count < self._problem.reference.shape[0]
        return is_drawn and all(leaf.shape[1:2] == (count,) for leaf in jax.tree.leaves(x))

    def _make_initializer(self, mixer: Mixer, x: PyTree, leading: int) -> Initializer:
        """Let a mixer start from the initial parameters if `x` is the devices' parameters, and otherwise from zeros."""
        first_array = jax.tree.leaves(x)[0]
        is_parameters = jax.tree.leaves(self.devices[0].params)[0] is first_array and self._setup.is_model(x)
        shapes = jax.tree.map(lambda leaf: jax.ShapeDtypeStruct(leaf.shape, working_dtype()), x)
        return lambda devices: mixer.init(devices[0].params if is_parameters else _make_zeros(shapes), leading)

    def _restrict_links(self, mixer: Mixer, mask: Any) -> NetworkRound:
        if mask is None or not mask.ndim:
            return self._network
        if "fixed_graph" in mixer.needs or mixer.traits & {"central", "relayed"}:
            raise InputError(f"the mixer {mixer.name} needs all devices, so the mask of net.mix must be one Boolean")
        receivers, senders = self._network.sent.pairs()
        is_used = mask[receivers] & mask[senders]
        return NetworkRound(*(matrix.thinned(is_used, mixer.weights == "column") for matrix in self._network))

    def _check_plain_links(self, operation: str) -> None:
        if mixer := self._setup.mixer:
            check_gathering(mixer, operation)
            if "central" in mixer.traits:
                raise InputError(f"{operation} sends to neighbours; for a server, leave out graph=True and --mixing")

    def _send_down(self, x: PyTree, mask: Any, group: int | None, name: str, error_feedback: bool = False) -> PyTree:
        decoded, arrived = self._transmit("down", x, mask, group, name, error_feedback)
        copies = _broadcast_rows(decoded, self._count_members(group))
        return jax.tree.map(lambda leaf: fill_outside(arrived, leaf, 0), copies)

    def _transmit(
        self, direction: str, x: PyTree, mask: Any, group: int | None, name: str, error_feedback: bool = False
    ) -> tuple[PyTree, Any]:
        """Count the messages `x`; return them as decoded, and a mask of those that arrive, or `None` if all do."""
        if direction == "peer" and group is not None:
            raise InputError(_NO_GROUP)
        x = jax.tree.map(jnp.asarray, x)
        sent = self._select_members(mask, group)
        self._check_rows(direction, x, sent.shape)
        arrived = self._mark_arrivals(mask, group)
        has_feedback = error_feedback and self._setup.compressor
        if sent.ndim > 1:
            decoded, price = self._encode_rows(direction, x, sent, is_shared=len(mask) < len(self.participants))
        elif has_feedback:
            decoded, price = self._encode_with_feedback(x, None if direction == "down" else arrived)
        else:
            decoded, price = self._encode(direction, x)
        is_more_precise = not has_feedback and self._choose_compressor(direction, x) is not self._setup.compressor
        messages = price.describe(name or _describe_arrays(x), f"bits:{ANSWER_BITS}" if is_more_precise else None)
        for form, counts in price.count_forms(sent).items():
            self._count(direction, messages[form], self._route(direction, self._spread(counts, group, jnp.int32)))
        if direction == "down":
            return decoded, arrived
        if direction == "peer":  # the mixing matrix drops what is lost
            arrived = None if mask is None else sent
        return self._apply_attack(decoded, self._find_rows(group)), arrived

    def _check_rows(self, direction: str, x: PyTree, leading: tuple[int, ...]) -> None:
        shapes = {leaf.shape[: len(leading)] for leaf in jax.tree.leaves(x)}
        if shapes == {leading} or (direction, shapes) == ("down", {(1, *leading[1:])}):
            return
        text = f"the arrays of this message must begin with the axes {[*leading]}, got {[*map(list, shapes)]}"
        if len(self.devices) > 1:
            text += "; send the parameters of each architecture to the server on their own, with group=0, group=1, …"
        raise InputError(text)

    def _choose_compressor(self, direction: str, x: PyTree) -> Compressor | None:
        """Return the run's compressor, or a more precise one for the server's arrays, as in a consensus rule."""
        compressor = self._setup.compressor
        parts = jax.tree.leaves(x, is_leaf=self._setup.is_model)
        if direction != "down" or not (compressor and compressor.variance) or any(map(self._setup.is_model, parts)):
            return compressor
        return choose_answer_compressor(compressor, max(leaf[0].size for leaf in parts))

    def _encode(self, direction: str, x: PyTree, rows: Any = None, **options: Any) -> tuple[PyTree, Price]:
        setup = self._setup
        compressor = self._choose_compressor(direction, x)
        compressor = compressor and setup.fit_to_outputs(compressor, self._problem)
        key = self.key() if compressor and not setup.shares_key else self._keys.mix
        defaults: dict[str, Any] = {"shares_key": setup.shares_key}
        if setup.needs_checks:  # each message of a built-in protocol is of one kind
            defaults["is_model"] = setup.is_model
        return encode_message(compressor, key, x, rows, **defaults | options)

    def _encode_rows(self, direction: str, x: PyTree, rows: jax.Array, is_shared: bool) -> tuple[PyTree, Price]:
        """Encode the marked rows; if the mask `is_shared` by all devices, they need not send it."""
        if direction != "down":
            return self._encode(direction, x, rows, sends_mask=not is_shared)
        count = len(jax.tree.leaves(x)[0]) if is_shared else len(rows)
        # With one key, equal answers stay equal.
        return self._encode(direction, _broadcast_rows(x, count), rows[:count], shares_key=True)

    def _encode_with_feedback(self, x: PyTree, arrived: Any) -> tuple[PyTree, Price]:
        setup = self._setup
        compressor = setup.fit_to_outputs(require_contraction(setup.compressor), self._problem)
        shapes = jax.tree.map(lambda leaf: leaf.update(dtype=working_dtype()), select_floats(tree_shapes(x)))
        before = self._recall(lambda devices: MixerState(rest=_make_zeros(shapes))).rest
        decoded, after, price = encode_with_feedback(compressor, self.key(), x, before, is_model=setup.is_model)
        self._memory.append(MixerState(rest=after if arrived is None else select_devices(arrived, after, before)))
        return decoded, price

    def _recall(self, initialize: Initializer) -> MixerState:
        """Return what the present operation has kept from the last round."""
        if not self._earlier_memory:
            raise InputError(EARLY_MESSAGES)
        return self._earlier_memory[len(self._memory)]

    def _apply_attack(self, x: PyTree, senders: slice | jax.Array) -> PyTree:
        attack, _ = split_receiver(self._setup.population.heard)
        floats = select_floats(x)
        if getattr(attack, "attack", None) and not jax.tree.leaves(floats):
            raise InputError("this attack cannot forge a message of whole numbers; use --byzantine=label_flip")
        return fill_missing(attack(self.key(), self._round, floats, self._reached, senders), x)

    def _route(self, direction: str, counts: jax.Array) -> jax.Array:
        """Return the counts on each link, given those `[N]` of each sender or of each receiver of the server."""
        return self._network.sent.broadcasts(counts) if direction == "peer" else counts

    def _count(self, direction: str, message: Message, counts: jax.Array, stage: type[Transfer] = Transfer) -> None:
        """Count messages under the name of their kind."""
        name = message.content if message.form in (WHOLE, ROW) else f"{message.content} ({message.form})"
        if self._messages.setdefault((direction, name), message).size != message.size:
            name += f" of {message.size:,} bytes"
            self._messages[direction, name] = message
        messages = self._ledger.messages
        self._update(messages=messages | {(direction, name): messages.get((direction, name), 0) + counts})
        self._operations.append((stage(direction, name), as_traffic({(direction, name): counts})))

    def _read_mask(self, mask: Any, most_axes: int) -> Any:
        if mask is None or mask is self.participants:  # only participants send anyway, and lost messages count
            return None
        size = len(self.participants)
        mask = jnp.asarray(mask) if jnp.ndim(mask) else jnp.full(size, mask)
        if mask.shape[2:] == (1,):  # as in a consensus rule
            mask = mask[..., 0]
        lengths = [(size,), (1,)] if mask.ndim == 2 else [(size,)]
        if mask.dtype != bool or mask.shape[:1] not in lengths or mask.ndim > most_axes:
            hint = "only net.gather and net.answer take a second axis, and they take several arrays as one tuple"
            raise InputError(f"a mask must be Booleans [{size}], but got {mask.dtype} {[*mask.shape]}; {hint}")
        return mask

    def _select_members(self, mask: Any, group: int | None) -> jax.Array:
        """Return the rows of a mask for the devices of a group."""
        shape = len(self.participants), *(() if mask is None else mask.shape[1:])
        return jnp.broadcast_to(True if mask is None else mask, shape)[self._find_rows(group)]

    def _mark_arrivals(self, mask: Any, group: int | None) -> Any:
        if mask is None and self._reached is None:
            return None
        reached = None if self._reached is None else self._reached[self._find_rows(group)]
        return fill_outside(reached, self._select_members(mask, group), False)

    def _find_rows(self, group: int | None) -> slice:
        members = self._setup.population.members()
        if group is not None and group not in range(-len(members), len(members)):
            raise InputError(f"group must be an index into net.devices, which has {len(members)}; got {group!r:.40}")
        return slice(None) if group is None else members[group][1]

    def _count_members(self, group: int | None) -> int:
        return len(range(len(self.participants))[self._find_rows(group)])

    def _spread(self, values: Any, group: int | None, dtype: Any) -> jax.Array:
        """Return an array `[N]` that has the `values` for the devices of a group, and zero for the others."""
        return jnp.zeros(len(self.participants), dtype).at[self._find_rows(group)].set(jnp.asarray(values, dtype))

    def _choose_key(self, purpose: str) -> jax.Array:
        """Return the round's key for its first use, so that a protocol draws what its built-in twin draws."""
        self._guard.check()
        return self._unused_keys.pop(purpose) if purpose in self._unused_keys else self.key()

    def _update(self, **changes: Any) -> None:
        self._guard.check()
        self._ledger = self._ledger._replace(**changes)


def _join(x: PyTree, arrays: tuple[PyTree, ...]) -> PyTree:
    return (x, *arrays) if arrays else x


def _make_zeros(shapes: PyTree) -> PyTree:
    return jax.tree.map(lambda leaf: jnp.zeros(leaf.shape, leaf.dtype), shapes)


def _broadcast_rows(x: PyTree, count: int) -> PyTree:
    return jax.tree.map(lambda leaf: jnp.broadcast_to(leaf, (count, *leaf.shape[1:])), x)


def _describe_arrays(x: PyTree) -> str:
    leaves = jax.tree.leaves(x)
    if len(leaves) > 1:
        return f"{len(leaves)} arrays with {sum(math.prod(leaf.shape[1:]) for leaf in leaves):,} numbers"
    return f"{leaves[0].dtype} array {[*leaves[0].shape[1:]]}"
