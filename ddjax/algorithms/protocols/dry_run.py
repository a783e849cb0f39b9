"""A trace of a protocol without training, which finds its kinds of messages, its memory and its mistakes."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from ddjax.algorithms.messages.dataflow import Dataflow, Graph, Role
from ddjax.algorithms.protocols.operations import Devices, ProtocolOperations
from ddjax.algorithms.protocols.sending import Initializer
from ddjax.algorithms.protocols.setup import Setup
from ddjax.errors import InputError
from ddjax.learning import Phase, Population, RoundKeys
from ddjax.learning.reference_phase import Compare
from ddjax.mixing.server import split_receiver
from ddjax.networks import Faulty
from ddjax.types import MixerState, Problem, PyTree


class DryRun(ProtocolOperations):
    """Operations that mark the `flow` of their arrays, and return stand-ins.

    Attributes:
      initializers: the function that starts the memory of each operation that has one.
      has_trained: whether the devices have taken local steps.
    """

    def __init__(self, setup: Setup, keys: RoundKeys, state: Any, problem: Problem, flow: Dataflow):
        super().__init__(setup, keys, state, problem)
        self.initializers: list[Initializer] = []
        self.has_trained = False
        self._flow = flow
        is_attacked = getattr(split_receiver(setup.population.heard)[0], "attack", None)
        self._is_exact = not (setup.compressor or is_attacked or isinstance(problem.network, Faulty))
        if getattr(problem.network, "message_loss", 0):
            flow.mark("reached", self.participants)

    def upload(self, x: PyTree, *, weights: Any = None, **options: Any) -> PyTree:
        """Mark the flow."""
        self._flow.mark("served", weights)
        return self._flow.stand_in("uploaded", super().upload(x, weights=weights, **options))

    def gather(self, x: PyTree, *, mask: Any = None, **options: Any) -> tuple[PyTree, PyTree]:
        """Mark the flow."""
        values, weights = super().gather(x, mask=mask, **options)
        role: Role = "local" if self._setup.has_graph else "uploaded"
        has_own_mask = mask is not None and len(mask) > 1
        return self._flow.stand_in(role, values), self._flow.stand_in(role if has_own_mask else None, weights)

    def mix(self, x: PyTree, *, mask: Any = None, rule: Callable | None = None, name: str = "") -> PyTree:
        """Mark the flow."""
        mixed = super().mix(x, mask=mask, rule=rule, name=name)
        self._flow.mark("needed", x)
        if mask is not None and mask is not self.participants:
            self._flow.mark("needed", jnp.broadcast_to(mask, self.participants.shape))
            self._flow.mark("mask", mask)
        mixer = self._setup.mixer
        agrees = mixer and mixer.traits & {"central", "relayed"} and mask is None
        return self._flow.stand_in(None if agrees else "local", mixed)

    def mark_devices(self, role: Role, devices: Any) -> None:
        """Mark what is stacked for each group."""
        for stacked, (_, members) in zip(devices, self._setup.population.members(), strict=True):
            self._flow.mark(role, stacked, first=members.start)

    def check(self, graph: Graph) -> None:
        """Raise `InputError` if anything travels without a message, or if no private example is read."""
        if self._setup.population.size > 1:
            sends = "net.mix or net.gather" if self._setup.has_graph else "net.average, net.upload or net.gather"
            graph.check_private_values(sends)
        graph.check_server_values("net.broadcast or net.answer")
        graph.check_masks()
        if not (self.has_trained or any(graph.successors[x] for x in graph.find_arrays("examples"))):
            raise InputError("this protocol reads no private example, so it cannot learn; call net.train()")

    def _transmit(
        self, direction: str, x: PyTree, mask: Any, group: int | None, name: str, error_feedback: bool = False
    ) -> tuple[PyTree, Any]:
        result = super()._transmit(direction, x, mask, group, name, error_feedback)
        flow = self._flow
        flow.mark("mask", mask)
        if direction == "down":
            flow.mark("served", x)
            flow.mark("sent", x if self._is_exact else None, mask)
            flow.mark("sent", mask)  # a device sees what it gets
            return result
        flow.mark("needed", x, mask, first=self._find_rows(group).start or 0)
        flow.mark("needed", None if mask is None else self._select_members(mask, None))
        if direction == "up":
            flow.mark("known", (x if self._is_exact else None, mask))
        return result

    def _send_down(self, *arguments: Any) -> PyTree:
        return self._flow.stand_in(None, super()._send_down(*arguments))

    def _recall(self, initialize: Initializer) -> MixerState:
        self.initializers.append(initialize)
        return initialize(self.devices)

    def _predict(self, population: Population, models: Devices, x: Any, logits: bool, width: int) -> jax.Array:
        """Return outputs that depend on what the real ones depend on."""
        rows = jnp.concatenate([_summarize_rows(stacked.params) for stacked in models]) + _summarize(x)
        return jnp.broadcast_to(
            rows[:, None, None], (len(rows), len(x), width or population.outputs_count(self.problem))
        )

    def _train(self, population: Population, **options: Any) -> PyTree:
        self._flow.mark("needed", options.get("arrays"))
        if (corrections := options.get("corrections")) is not None:
            self.mark_devices("needed", corrections)
        term = options.get("term")
        may_close_over_arrays = self._setup.needs_checks and (term or options.get("correct"))
        if may_close_over_arrays or (term and term.collect):
            return super()._train(population, **options)
        self._guard.check()
        self.has_trained = True
        self.devices = self._replace_models(self.devices)
        return None

    def _record_training(self, devices: Devices, trained: tuple[Devices, Phase]) -> tuple[Devices, Phase]:
        new_devices, phase = super()._record_training(devices, trained)
        self.has_trained = True
        replaced = self._replace_models(devices)
        self._flow.mark("consulted", (new_devices, phase.collected))
        gradients = phase.gradients and self._stand_in_groups(phase.gradients)
        stand_in = self._flow.stand_in("local", phase._replace(gradients=None))
        return replaced, stand_in._replace(gradients=gradients, steps=self._flow.stand_in(None, phase.steps))

    def _distill(self, population: Population, x: Any, targets: Any, loss: Compare, epochs: int, active: Any) -> None:
        self._guard.check()
        outputs = jnp.zeros((len(x), population.outputs_count(self.problem)))
        closed_over = loss(outputs, jnp.zeros_like(targets[0]))
        if population is self._setup.server:
            self._flow.mark("served", (x, targets, closed_over))
            self._update(params=self._flow.stand_in("uploaded", self._ledger.params))
            return
        self._flow.mark("needed", (jnp.broadcast_to(_summarize(x), len(targets)), targets))
        self._flow.mark("consulted", closed_over)
        self.devices = self._replace_models(self.devices)

    def _replace_models(self, devices: Devices) -> Devices:
        """Return stand-ins for the models after the devices have trained them."""
        self.mark_devices("needed", devices)
        return self._stand_in_groups(devices)

    def _stand_in_groups(self, stacks: Any) -> Any:
        pairs = zip(stacks, self._setup.population.members(), strict=True)
        return tuple(self._flow.stand_in("local", stacked, members.start) for stacked, (_, members) in pairs)


def _summarize_rows(x: PyTree) -> Any:
    return sum(leaf.sum(tuple(range(1, leaf.ndim)), dtype=float) for leaf in jax.tree.leaves(x))


def _summarize(x: PyTree) -> Any:
    return sum(jnp.sum(leaf, dtype=float) for leaf in jax.tree.leaves(x))
