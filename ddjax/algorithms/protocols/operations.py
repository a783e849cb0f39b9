"""The operations with which a protocol trains its models and sends messages."""

import dataclasses
import math
from collections.abc import Callable
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp

from ddjax.algorithms.consensus.gathering import deliver
from ddjax.algorithms.methods.operations import Kind, count_bits, fill_outside, open_ledger
from ddjax.backend import unstable
from ddjax.errors import InputError
from ddjax.learning import LossTerm, Population, RoundKeys
from ddjax.learning.reference_phase import Compare, distill_on_reference, draw_reference
from ddjax.learning.teaching import prepare_distillation
from ddjax.mixing.base import compress_messages, compressed_bytes, payload_shape
from ddjax.mixing.compression import Compressor, apply_per_position, is_for_classes
from ddjax.mixing.inboxes import mixer_from_rule
from ddjax.mixing.server import server_mean, split_receiver
from ddjax.stacked import expand_like, fill_missing, replicate_tree
from ddjax.types import Device, MixerState, Problem, PyTree

EXACT = "uncompressed "  # prefix of the kind of a message that the run's compressor does not suit
_INDEX_BYTES = 4


@dataclasses.dataclass(frozen=True)
class Setup:
    """What all rounds of a protocol have in common; a `reference_batch_size` of 0 draws no examples."""

    population: Population
    compressor: Compressor | None = None
    reference_batch_size: int = 0
    has_graph: bool = False
    server: Population | None = None  # with the server's model as its only device
    is_reference_at_server: bool = False
    shares_key: bool = False  # whether all messages of a round are compressed with one random key


class ProtocolOperations:
    """The argument `net` of a `ddjax.protocol`, for `N` devices, `b` reference examples per round, and `K` outputs.

    A message is an array or a pytree of arrays. Its floats are compressed together, without error feedback. An integer
    costs the bits of its type, and a Boolean one bit. Whatever you compute across rows yourself, such as `x.mean(0)`,
    is not counted. The operations that send share these arguments:

    - `mask`: Booleans `[N]`, the devices that send to the server or the neighbours, or that receive from the server. In
      `gather` and `answer`, Booleans `[N, M]` mark rows of arrays `[N, M, …]`. Each marked row is then a message of
      its own, with an index of four bytes.
    - `group`: an index into `devices`. The arrays then have rows only for the devices of that architecture.
    - `name`: what a run and its `links.csv` call the message.

    Attributes:
      devices: the present `params` and `optimizer` state, stacked for each architecture; you may assign to it.
      participants: Booleans `[N]`, the devices that the server reaches in this round.
      reference: `[b, …]`, the round's reference examples; `None` without a reference set.
      reference_labels: their targets, if the protocol asks for them; otherwise `None`.
      population: the learners of the devices.
      problem: the data of all devices.
    """

    def __init__(self, setup: Setup, keys: RoundKeys, state: Any, problem: Problem, is_dry_run: bool = False):
        size = setup.population.size
        self.devices: tuple[Device, ...] = state.devices
        self.population = setup.population
        self.problem = problem
        self.reference: Any = None
        self.reference_labels: Any = None
        if count := setup.reference_batch_size:
            self.reference = draw_reference(keys.reference, problem, count)
        if count and (labels := problem.reference_labels) is not None:
            self.reference_labels = draw_reference(keys.reference, problem._replace(reference=labels), count)
        self._network = problem.network.at_round(keys.graph, state.round)
        self._reached = self._network.reached
        self.participants = jnp.ones(size, bool) if self._reached is None else self._reached
        self._setup = setup
        self._keys = keys
        self._round = state.round
        self._is_dry_run = is_dry_run  # which only finds the `_sizes`, and so need not trace the models
        self._ledger = open_ledger(keys.mix, size, {}, getattr(state, "server_model", ()))
        self._sizes: dict[Kind, int] = {}
        self._unused_keys = {"train": keys.train, "distill": keys.mix, "attack": keys.mix}
        self._term_loss = self._distillation_loss = jnp.zeros(size)
        self._trace = unstable.get_opaque_trace_state()

    def key(self) -> jax.Array:
        """Return a new key for `jax.random`."""
        key, result = jax.random.split(self._ledger.key)
        self._update(key=key)
        return result

    def predict(self, logits: bool = False, *, x: Any = None, devices: Any = None, server: bool = False) -> jax.Array:
        """Compute the soft decisions `[N, b, K]` on the round's examples, in evaluation mode.

        Args:
          logits: whether to return the models' outputs instead.
          x: other inputs `[b, …]`.
          devices: other models in the format of the attribute `devices`, such as those that the server has received.
          server: whether the server's model predicts; the result is then `[b, K]`.
        """
        population, models = self._select_models(server)
        x = self._read_inputs(x, is_at_server=server or devices is not None)
        if self._is_dry_run:
            outputs = jnp.zeros((population.size, len(x), population.outputs_count(self.problem)))
        else:
            outputs = (population.outputs if logits else population.predict)(tuple(devices or models), x)
        return outputs[0] if server else outputs

    def train(self, *, term: LossTerm | None = None, arrays: PyTree = None) -> PyTree:
        """Take the local steps; return what the loss `term` has collected. `arrays` are as in `Population.train`."""
        return self._train(self.population, None, term, arrays)

    def distill(
        self,
        targets: jax.Array,
        loss: Compare | None = None,
        epochs: int = 1,
        mask: Any = None,
        *,
        x: Any = None,
        server: bool = False,
    ) -> None:
        """Train on the round's examples alone, as `ConsensusOperations.distill` does; `predict` has the keywords."""
        population, _ = self._select_models(server)
        x = self._read_inputs(x, is_at_server=server)
        shape = population.size, len(x), population.outputs_count(self.problem)
        if jnp.shape(targets) != (expected := shape[1:] if server else shape):
            raise InputError(f"net.distill needs targets {[*expected]}, got {[*jnp.shape(targets)]}")
        targets = jnp.reshape(targets, shape).astype(float)
        weights = active = None
        if mask is not None:
            weights = jnp.broadcast_to(mask, (*shape[:2], 1))[..., 0].astype(float)
            targets = fill_outside(weights != 0, targets, 1 / shape[-1])
            active = weights.any(1)
        if self._reached is not None and not self._setup.has_graph:
            reached = self._reached.any(keepdims=True) if server else self._reached
            active = reached if active is None else active & reached
        self._distill(population, x, *prepare_distillation(population, targets, loss, weights), epochs, active)

    def upload(self, x: PyTree, *, mask: Any = None, group: int | None = None, name: str = "") -> PyTree:
        """Send `x` `[N, …]` to the server; return the mean of what arrives (or zero), or a robust rule's result."""
        values, arrived = self._transmit("up", x, self._read_mask(mask, 1), group, name)
        if rule := split_receiver(self.population.heard)[1]:
            reached = self._spread(True if arrived is None else arrived, group, bool)
            values = rule(self.key(), self._round, values, reached, self._find_rows(group))
        return jax.tree.map(lambda leaf: server_mean(leaf, arrived), values)

    def broadcast(self, x: PyTree, *, mask: Any = None, group: int | None = None, name: str = "") -> PyTree:
        """Send the server's `x` `[…]` to the devices, and return `[N, …]`, with zeros where nothing arrives."""
        return self.answer(replicate_tree(x, 1), mask=self._read_mask(mask, 1), group=group, name=name)

    def average(self, x: PyTree, *, mask: Any = None, group: int | None = None, name: str = "") -> PyTree:
        """Upload `x` `[N, …]`, and broadcast its mean; a device that receives nothing keeps its row."""
        means = self.broadcast(self.upload(x, mask=mask, group=group, name=name), mask=mask, group=group, name=name)
        return jax.tree.map(partial(fill_outside, self._mark_arrivals(mask, group)), means, x)

    def gather(self, x: PyTree, *, mask: Any = None, group: int | None = None, name: str = "") -> tuple[PyTree, PyTree]:
        """Send `x` `[N, …]`, and return the single messages with their weights, as `ConsensusOperations.gather` does.

        At the server, the messages are `[1, N, …]`. With a graph, they go to the neighbours, and are `[N, d, …]`. The
        weights broadcast against them. What was not sent or did not arrive has the value 0 and the weight 0.
        """
        if split_receiver(self.population.heard)[1]:
            raise InputError("net.gather would bypass the robust aggregation rule; use net.upload, or omit --mixing")
        has_graph = self._setup.has_graph
        decoded, arrived = self._transmit("peer" if has_graph else "up", x, self._read_mask(mask, 2), group, name)

        def receive(exact: jax.Array, leaf: jax.Array) -> tuple[jax.Array, jax.Array]:
            marks = jnp.ones(len(leaf), bool) if arrived is None else arrived
            if not has_graph:
                weights = marks / jnp.maximum(marks.sum(0), 1)
                return fill_outside(arrived, leaf, 0)[None], expand_like(weights, leaf)[None]
            rows = [array.reshape(len(leaf), marks[0].size, -1) for array in (exact, leaf, marks)]
            values, weights = deliver(self._network, False, *rows)
            values = values.reshape(*values.shape[:2], *leaf.shape[1:])
            return values, expand_like(weights.reshape(*values.shape[:2], *marks.shape[1:]), values)

        return jax.tree.transpose(jax.tree.structure(x), None, jax.tree.map(receive, x, decoded))

    def answer(self, x: PyTree, *, mask: Any = None, group: int | None = None, name: str = "") -> PyTree:
        """Send the server's `x` `[N, …]`, or `[1, …]` for all devices; return `[N, …]` as `broadcast` does."""
        decoded, arrived = self._transmit("down", x, self._read_mask(mask, 2), group, name)
        count = len(self.participants[self._find_rows(group)])
        copies = jax.tree.map(lambda leaf: jnp.broadcast_to(leaf, (count, *leaf.shape[1:])), decoded)
        return jax.tree.map(lambda leaf: fill_outside(arrived, leaf, 0), copies)

    def mix(self, x: PyTree, *, rule: Callable | None = None, name: str = "") -> PyTree:
        """Send `x` `[N, …]` to the neighbours, and return `W x`, or the result of a `rule` as in `mixer_from_rule`."""
        if not self._setup.has_graph:
            raise InputError("net.mix needs neighbours; write @ddjax.protocol(graph=True), or use net.average")
        decoded = jax.tree.map(lambda leaf: leaf.astype(float), self._transmit("peer", x, None, None, name)[0])
        if rule:
            return mixer_from_rule(rule).mix(None, decoded, MixerState(), self._network)[0]
        matrix = self._network.received

        def multiply(exact: jax.Array, sent: jax.Array) -> jax.Array:
            return matrix.product(sent) + expand_like(matrix.own_weights, sent) * (exact - sent)

        return jax.tree.map(multiply, x, decoded)

    def _transmit(self, direction: str, x: PyTree, mask: Any, group: int | None, name: str) -> tuple[PyTree, Any]:
        """Count the messages `x`; return them as decoded, and a mask of those that arrive, or `None` if all do."""
        rows = self._find_rows(group)
        x = jax.tree.map(jnp.asarray, x)
        leading = self.participants[rows].shape if mask is None else mask[rows].shape
        shapes = {leaf.shape[: len(leading)] for leaf in jax.tree.leaves(x)}
        if shapes != {leading} and (direction, shapes) != ("down", {(1, *leading[1:])}):
            raise InputError(f"the arrays of this message must begin with the axes {[*leading]}, got {[*shapes]}")
        if direction == "peer" and group is not None:
            raise InputError("a message to neighbours needs a row for each device, so it takes no `group`")
        attack_key = None if direction == "down" else self._choose_key("attack")
        decoded, size, prefix = self._encode(x, by_row=len(leading) > 1)
        counts = 1 if mask is None else mask[rows].reshape(leading[0], -1).sum(1)
        name = name or ("a row of " if len(leading) > 1 else "") + _describe_arrays(x)
        self._count(direction, prefix + name, size, self._spread(counts, group, jnp.int32))
        if attack_key is not None:
            attack, _ = split_receiver(self.population.heard)
            floats = _select_floats(decoded)
            if getattr(attack, "attack", None) and not jax.tree.leaves(floats):
                raise InputError("this attack cannot forge a message of whole numbers; use --byzantine=label_flip")
            decoded = fill_missing(attack(attack_key, self._round, floats, self._reached, rows), decoded)
        return decoded, mask if direction == "peer" else self._mark_arrivals(mask, group)

    def _encode(self, x: PyTree, by_row: bool) -> tuple[PyTree, int, str]:
        """Return the decoded messages, the bytes of one, and the prefix of their kind."""
        if by_row:
            rows, size, prefix = self._encode(jax.tree.map(lambda a: a.reshape(-1, 1, a[0, 0].size), x), by_row=False)
            return jax.tree.map(lambda new, old: new.reshape(old.shape), rows, x), size + _INDEX_BYTES, prefix
        compressor = self._setup.compressor
        floats = jax.tree.map(lambda leaf: leaf.astype(float), _select_floats(x))
        if not compressor:
            return x, _count_bytes(x), ""
        classes = self.population.outputs_count(self.problem)
        if not jax.tree.leaves(floats) or (is_for_classes(compressor) and payload_shape(floats)[1:] != (classes,)):
            return x, _count_bytes(x), EXACT
        compressor = apply_per_position(compressor, self.population.groups[0].learner.task.width)
        size = compressed_bytes(compressor, floats) + _count_bytes(x) - _count_bytes(_select_floats(x))
        shares_key = self._setup.shares_key
        key = self._keys.mix if shares_key else self.key()
        return fill_missing(compress_messages(compressor, key, floats, shares_key=shares_key), x), size, ""

    def _count(self, direction: str, name: str, size: int, counts: jax.Array) -> None:
        """Add messages of `size` bytes; `counts` `[N]` has their number for each sender, or each server's receiver."""
        if direction == "peer":
            counts = self._network.sent.links() * counts[self._network.sent.pairs()[1]]
        if self._sizes.setdefault((direction, name), size) != size:
            name += f" of {size:,} bytes"
            self._sizes[direction, name] = size
        messages = self._ledger.messages
        self._update(messages=messages | {(direction, name): messages.get((direction, name), 0) + counts})

    def _read_mask(self, mask: Any, most_axes: int) -> Any:
        mask = None if mask is None else jnp.asarray(mask)
        size = self.population.size
        if mask is not None and (mask.dtype != bool or mask.shape[:1] != (size,) or mask.ndim > most_axes):
            hint = "only net.gather and net.answer take a second axis"
            raise InputError(f"a mask must be Booleans [{size}], but got {mask.dtype} {[*mask.shape]}; {hint}")
        return mask

    def _mark_arrivals(self, mask: Any, group: int | None) -> Any:
        if self._reached is not None:
            mask = self._reached if mask is None else fill_outside(self._reached, jnp.asarray(mask), False)
        return None if mask is None else jnp.asarray(mask)[self._find_rows(group)]

    def _find_rows(self, group: int | None) -> slice:
        return slice(None) if group is None else self.population.members()[group][1]

    def _spread(self, values: Any, group: int | None, dtype: Any) -> jax.Array:
        """Return an array `[N]` that has the `values` for the devices of a group, and zero for the others."""
        return jnp.zeros(self.population.size, dtype).at[self._find_rows(group)].set(jnp.asarray(values, dtype))

    def _choose_key(self, purpose: str) -> jax.Array:
        """Return the round's key for its first use, so that all algorithms see the same minibatches."""
        self._update()
        return self._unused_keys.pop(purpose) if purpose in self._unused_keys else self.key()

    def _update(self, **changes: Any) -> None:
        if unstable.get_opaque_trace_state() != self._trace:
            raise InputError("an operation of net cannot be counted inside jax.lax or jax.vmap; use its `mask`")
        self._ledger = self._ledger._replace(**changes)

    def _select_models(self, server: bool) -> tuple[Population, tuple[Device, ...]]:
        if not server:
            return self.population, self.devices
        if not self._setup.server:
            raise InputError('the server has no model; name one, as in @ddjax.protocol(server_model="mlp")')
        return self._setup.server, self._ledger.params

    def _read_inputs(self, x: Any, is_at_server: bool) -> jax.Array:
        if x is None and (self.reference is None or (self._setup.is_reference_at_server and not is_at_server)):
            raise InputError("these models have no reference set; pass x, or change the decorator's `reference`")
        return self.reference if x is None else x

    def _train(self, population: Population, active: Any, term: LossTerm | None, arrays: PyTree) -> PyTree:
        key = self._choose_key("train")
        if self._is_dry_run and not (term and term.collect):
            return None
        arguments = key, self._round, self.devices, self.problem
        self.devices, phase = population.train(*arguments, active=active, term=term, arrays=arrays)
        self._term_loss += phase.distillation_loss
        self._count_steps(phase.steps, phase.loss)
        return phase.collected

    def _count_steps(self, steps: jax.Array, loss: jax.Array) -> None:
        self._update(gradients=self._ledger.gradients + steps, loss=self._ledger.loss + loss)

    def _distill(self, population: Population, x: Any, targets: Any, loss: Compare, epochs: int, active: Any) -> None:
        key = self._choose_key("distill")
        if self._is_dry_run:
            return
        is_server = population is self._setup.server
        arguments = key, self._round, self._select_models(is_server)[1], self.problem
        models, mean_loss = distill_on_reference(population, *arguments, x, targets, loss, epochs, active)
        if is_server:
            self._update(params=models)
        else:
            self.devices = models
            self._distillation_loss += mean_loss


def _select_floats(x: PyTree) -> PyTree:
    return jax.tree.map(lambda leaf: leaf if jnp.issubdtype(leaf.dtype, jnp.floating) else None, x)


def _count_bytes(x: PyTree) -> int:
    return sum(math.ceil(math.prod(leaf.shape[1:]) * count_bits(leaf.dtype) / 8) for leaf in jax.tree.leaves(x))


def _describe_arrays(x: PyTree) -> str:
    leaves = jax.tree.leaves(x)
    if len(leaves) > 1:
        return f"{len(leaves)} arrays with {sum(math.prod(leaf.shape[1:]) for leaf in leaves):,} numbers"
    return f"{leaves[0].dtype} array {[*leaves[0].shape[1:]]}"
