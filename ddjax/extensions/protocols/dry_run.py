"""A trace of a protocol without training, which finds its kinds of messages, its memory and its mistakes."""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.algorithms.stages import Transfer, Work
from ddjax.backend.mistakes import locate_function
from ddjax.errors import InputError
from ddjax.extensions.message_check.dataflow import Dataflow, Graph, Role
from ddjax.extensions.message_check.private_values import check_private_values
from ddjax.extensions.protocols.neighborhoods import find_neighborhoods
from ddjax.extensions.protocols.operations import Devices, ProtocolOperations
from ddjax.extensions.protocols.sending import Initializer
from ddjax.extensions.protocols.setup import Setup
from ddjax.learning import Phase, Population, RoundKeys
from ddjax.learning.reference_phase import Compare
from ddjax.mixing.server import split_receiver
from ddjax.networks import Faulty
from ddjax.networks.faults import can_miss_server
from ddjax.types import MixerState, Problem, PyTree


class DryRun(ProtocolOperations):
    """Operations that mark the `flow` of their arrays, and return stand-ins.

    Attributes:
      initializers: the function that starts the memory of each operation that has one.
    """

    def __init__(self, setup: Setup, keys: RoundKeys, state: Any, problem: Problem, flow: Dataflow):
        super().__init__(setup, keys, state, problem)
        self.initializers: list[Initializer] = []
        self._flow = flow
        self._common_masks: list[Any] = []  # which are the same for all devices
        is_attacked = getattr(split_receiver(setup.population.heard)[0], "attack", None)
        self._is_exact = not (setup.compressor or is_attacked or isinstance(problem.network, Faulty))
        self._may_miss = can_miss_server(problem.network)
        if getattr(problem.network, "message_loss", 0):
            flow.mark("reached", self.participants)

    @property
    def stages(self) -> list[Work | Transfer]:
        """What the devices compute and send, in its order."""
        return [stage for stage, _ in self._operations]

    def upload(self, x: PyTree, *arrays: PyTree, **options: Any) -> PyTree:
        """Mark the flow."""
        self._flow.mark("served", (options.get("weights"), options.get("fill")))
        return self._flow.stand_in("uploaded", super().upload(x, *arrays, **options))

    def gather(self, x: PyTree, mask: Any = None, **options: Any) -> tuple[PyTree, PyTree]:
        """Mark the flow."""
        values, weights = super().gather(x, mask=mask, **options)
        role: Role = "local" if self._setup.has_graph else "uploaded"
        has_own_mask = np.ndim(mask) > 0 and len(mask) > 1
        return self._flow.stand_in(role, values), self._flow.stand_in(role if has_own_mask else None, weights)

    def mix(self, x: PyTree, *arrays: PyTree, mask: Any = None, **options: Any) -> PyTree:
        """Mark the flow."""
        mixed = super().mix(x, *arrays, mask=mask, **options)
        self._flow.mark("needed", (x, arrays))
        if mask is not None and mask is not self.participants:
            self._flow.mark("needed", jnp.broadcast_to(mask, self.participants.shape))
            self._flow.mark("mask", mask)
        mixer = self._setup.mixer
        agrees = mixer and mixer.traits & {"central", "relayed"} and mask is None
        return self._flow.stand_in(None if agrees and not self._may_miss else "local", mixed)

    def mark_devices(self, role: Role, devices: Any) -> None:
        """Mark what is stacked for each group."""
        for stacked, first in zip(devices, self._list_first_devices(devices), strict=True):
            self._flow.mark(role, stacked, first=first)

    def check(self, graph: Graph) -> None:
        """Raise `InputError` if anything travels without a message, or if no private example is read."""
        if (size := self._setup.population.size) > 1:
            sends = "net.mix or net.gather" if self._setup.has_graph else "net.average, net.upload or net.gather"
            check_private_values(graph, size, sends)
        graph.check_server_values("net.broadcast or net.answer")
        graph.check_masks()
        has_trained = any(item.stage == "steps" for item in self.stages)
        if not (has_trained or any(graph.successors[x] for x in graph.find_arrays("examples"))):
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
            flow.mark("told", x if self._is_exact else None)
            flow.mark("sent", mask)  # a device sees what it gets
            flow.mark("told", mask)
            return result
        first = self._find_rows(group).start or 0
        flow.mark("needed", x, mask, first)
        flow.mark("needed", None if mask is None else self._select_members(mask, None))
        if direction == "up":
            flow.mark_received(x if self._is_exact else None, mask, first)
        return result

    def _answer_neighbors(self, x: PyTree, mask: Any, name: str) -> tuple[PyTree, PyTree]:
        values, weights = super()._answer_neighbors(x, mask, name)
        self._flow.mark("needed", x)
        if mask is None:
            return self._flow.stand_in("local", values), self._flow.stand_in(None, weights)
        self._flow.mark("mask", mask)
        self._flow.mark("needed", find_neighborhoods(self._network).read_mask(mask))
        return self._flow.stand_in("local", (values, weights))

    def _mix_by_rule(self, x: PyTree, mask: Any, rule: Any, name: str) -> PyTree:
        mixed = super()._mix_by_rule(self._flow.stand_in(None, x), mask, rule, name)
        self._flow.mark("consulted", mixed)  # the rule may close over arrays
        return mixed

    def _read_mask(self, mask: Any, most_axes: int) -> Any:
        checked = super()._read_mask(mask, most_axes)
        if np.shape(mask)[:1] in ((), (1,)):
            self._common_masks.append(checked)
        return checked

    def _send_down(self, x: PyTree, mask: Any, group: int | None, *arguments: Any) -> PyTree:
        received = super()._send_down(x, mask, group, *arguments)
        has_common_mask = mask is None or any(mask is common for common in self._common_masks)
        is_personal = self._may_miss or not has_common_mask or any(len(leaf) > 1 for leaf in jax.tree.leaves(x))
        if not is_personal and self._count_members(group) == len(self.participants):
            return self._flow.stand_in(None, received)
        return self._flow.stand_in(
            "delivered" if is_personal else "shared", received, self._find_rows(group).start or 0
        )

    def _recall(self, initialize: Initializer) -> MixerState:
        self.initializers.append(initialize)
        return initialize(self.devices)

    def _predict(self, population: Population, models: Devices, x: Any, logits: bool, width: int) -> jax.Array:
        """Return outputs that depend on what the real ones depend on."""
        rows = jnp.concatenate([_summarize_rows(stacked.params) for stacked in models]) + _summarize(x)
        return jnp.broadcast_to(rows[:, None, None], (len(rows), len(x), width or self._count_outputs()))

    def _train(self, population: Population, **options: Any) -> PyTree:
        term = options.get("term")
        may_close_over_arrays = self._setup.needs_checks and (term or options.get("correct"))
        if may_close_over_arrays or (term and term.collect):
            return super()._train(population, **options)
        self._guard.check()
        self._note_work(Work("steps", population))
        self._mark_training(population, devices=self._get_models(population), **options)
        self._set_models(population, self._stand_in_groups(self._get_models(population)))
        return None

    def _mark_training(self, population: Population, **arguments: Any) -> None:
        self.mark_devices("needed", arguments["devices"])
        if (corrections := arguments.get("corrections")) is not None:
            self.mark_devices("needed", corrections)
        self._flow.mark("needed", [arguments.get(name) for name in ("arrays", "targets", "mask", "active")])
        self._flow.mark("consulted", [arguments.get(name) for name in ("key", "reference")])

    def _run_training(self, population: Population, **arguments: Any) -> tuple[Devices, Phase]:
        """Train on stand-ins, so that the results depend only on the arrays that the user's functions close over."""
        problem = arguments["problem"]
        if problem.protection is not None and (term := arguments.get("term")):
            remedy = "add terms of the parameters with `correct`, and terms of the reference set with net.distill"
            raise InputError(
                f"{locate_function(term.loss)}: epsilon does not cover a term in the private loss; {remedy}"
            )
        self._mark_training(population, **arguments)
        names = arguments.keys() & {"devices", "arrays", "corrections", "targets", "mask", "active", "options"}
        stand_ins = self._flow.stand_in(None, {name: arguments[name] for name in sorted(names)})
        if problem.protection is None:
            data = {name: getattr(problem, name) for name in ("x", "y", "private_indices")}
            stand_ins["problem"] = problem._replace(**self._flow.stand_in(None, data))
        devices, phase = super()._run_training(population, **arguments | stand_ins)
        self._flow.mark("consulted", (devices, phase.collected))
        results = self._flow.stand_in("local", phase._replace(gradients=None))
        gradients = phase.gradients and self._stand_in_groups(phase.gradients)
        steps = self._flow.stand_in(None, phase.steps)
        return self._stand_in_groups(devices), results._replace(gradients=gradients, steps=steps)

    def _distill(self, population: Population, x: Any, targets: Any, loss: Compare, epochs: int, active: Any) -> None:
        self._guard.check()
        closed_over = self._flow.try_loss(loss, jnp.zeros((len(x), self._count_outputs())), targets[0])
        models = self._get_models(population)
        if population is self._setup.server:
            self._flow.mark("served", (x, targets, closed_over, models))
            self._set_models(population, self._flow.stand_in("uploaded", models))
            return
        self._flow.mark("needed", (jnp.broadcast_to(_summarize(x), len(targets)), targets))
        self._flow.mark("consulted", closed_over)
        self.mark_devices("needed", models)
        self._set_models(population, self._stand_in_groups(models))

    def _stand_in_groups(self, stacks: Any) -> Any:
        pairs = zip(stacks, self._list_first_devices(stacks), strict=True)
        return tuple(self._flow.stand_in("local", stacked, first) for stacked, first in pairs)

    def _list_first_devices(self, stacks: Any) -> list[int]:
        """Return the device of each stack's first row; the second models are one stack, whatever the groups are."""
        return [members.start for _, members in self._setup.population.members()][: len(stacks)]


def _summarize_rows(x: PyTree) -> Any:
    return sum(leaf.sum(tuple(range(1, leaf.ndim)), dtype=float) for leaf in jax.tree.leaves(x))


def _summarize(x: PyTree) -> Any:
    return sum(jnp.sum(leaf, dtype=float) for leaf in jax.tree.leaves(x))
