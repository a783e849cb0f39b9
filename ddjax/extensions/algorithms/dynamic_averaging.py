"""Dynamic model averaging: devices average only when one of them has moved far from the last common model."""

import functools
import math
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp

from ddjax.algorithms.registry import ALGORITHMS, SENDING, AlgorithmEntry, Preference
from ddjax.backend.exchange import read_rows
from ddjax.backend.sharding import replicate_stacked
from ddjax.errors import InputError
from ddjax.learning import Population, round_keys, single_group
from ddjax.registry import Entry, Registry, find_registry
from ddjax.settings.fields import Role, mixing_setting
from ddjax.stacked import select_devices, stacked_bytes, weighted_sum
from ddjax.theory.convergence import measure_averaging
from ddjax.types import Algorithm, Device, Info, Problem, PyTree, Traffic

_FETCHED = 16  # models that the shards exchange at a time while the coordinator polls devices


class State(NamedTuple):
    """State of dynamic averaging between rounds.

    Attributes:
      round: `[]` number of rounds done.
      devices: a `Device` for each group of devices with one architecture, stacked along a leading device axis.
      reference: `r`, the last parameters that all devices had in common, without a device axis.
      violations: `[]` the coordinator's count of how often a device has reported that it is too far from `r`.
    """

    round: jax.Array
    devices: tuple[Device, ...]
    reference: PyTree
    violations: jax.Array


class Balancing(NamedTuple):
    """Rule that decides how many more devices the coordinator of dynamic averaging asks for their parameters.

    Attributes:
      due: `(N) → float`, the number of violations after which all `N` devices average and the counting restarts. A
        violation is a device's report that it is too far from the last common model.
      grown: `(count, N) → int`, the number of devices to be averaged after the next polls, if `count` devices are being
        averaged so far.
    """

    due: Callable[[int], float]
    grown: Callable[[jax.Array, int], jax.Array | int]


BALANCING: Registry[Entry] = find_registry("balancing")
BALANCING.add(Entry("one", lambda: Balancing(float, lambda count, size: count + 1)))
# All other devices are polled together if the set would otherwise grow to at least half of the devices.
BALANCING.add(
    Entry(
        "hedge",
        lambda: Balancing(lambda size: math.inf, lambda count, size: jnp.where(6 * count >= size, size, 3 * count)),
    )
)
BALANCING.add(Entry("full", lambda: Balancing(lambda size: 1, lambda count, size: size)))


def dynamic_averaging(
    population: Population, *, threshold: float, check_every: int = 1, balancing: str = "one"
) -> Algorithm:
    """Dynamic model averaging (Kamp et al., ECML-PKDD 2018, algorithm 1).

    Every `check_every` rounds, each device checks the local condition `‖θ_n − r‖² ≤ Δ`, where `θ_n` are its parameters
    and `r` is the last model that all devices had in common. A device that violates this condition sends its parameters
    to the coordinator. Let `B` be the set of devices whose parameters the coordinator has received. The coordinator
    averages these parameters. As long as this average also violates the condition, the coordinator polls other,
    uniformly drawn devices for their parameters. Finally, the devices in `B` receive the average. Whenever `B` contains
    all devices, their average becomes the new `r`. All devices have equal weights. They start from common parameters,
    which are also the initial value of `r`. Optimizer state is not sent.

    The paper leaves open how many devices are polled at a time. `balancing` selects one of these rules:

    - `one`: one device. Once the count of violations reaches `N`, `B` becomes the set of all devices, and the count
      restarts, as in the paper.
    - `hedge`: two devices for each device in `B`, or all the other devices if `B` would otherwise grow to at least half
      of the devices. Violations are not counted.
    - `full`: all the other devices, as soon as there is a violation.

    `hedge` and `full` are the two methods of the authors' library, DLplatform. In that library, violations arrive one
    after another, and a later violating device joins the existing set `B`. Here, all violations of a round arrive
    together.

    DLplatform compares the squared distance with `Δ`, as ddjax does. Its early versions compare the distance itself; to
    reproduce their results, use the square of their `Δ`.

    There are four kinds of messages. A `violation` (from a device that violates the condition) and an `answer` (from a
    polled device) go to the coordinator and contain parameters. A `poll` asks a device for its parameters and has one
    byte. An `average`, which the coordinator sends to the devices in `B`, contains parameters and one byte, which says
    whether these parameters are the new `r`.

    Args:
      population: devices of one architecture.
      threshold: `Δ ≥ 0`, the largest allowed squared distance from `r`. With 0, all devices average at every check
        (periodic averaging); with infinity, they never average.
      check_every: number of rounds between two checks.
      balancing: how many devices are polled at a time: `one`, `hedge`, `full` or another name in `BALANCING`.

    Raises:
      InputError: the devices have several architectures, `Δ` is negative, `check_every` is below 1, or `balancing` is
        unknown.

    Examples:
      >>> algorithm = ddjax.dynamic_averaging(population, threshold=0.5, check_every=5)
      >>> algorithm.message_bytes(problem).down
      {'poll': 1, 'average': 2601}
    """
    single_group(population, "dynamic_averaging")
    if isinstance(threshold, int | float) and not threshold >= 0:
        raise InputError(f"divergence_threshold must be at least 0, got {threshold}")
    if check_every < 1:
        raise InputError(f"check_every must be at least 1, got {check_every}")
    due, grown = BALANCING.parse(balancing).build()

    def init(key: jax.Array, problem: Problem) -> State:
        devices = population.init(key, common=True)
        reference = jax.tree.map(lambda leaf: leaf[0], devices[0].params)
        return State(jnp.zeros((), jnp.int32), devices, reference, jnp.zeros((), jnp.int32))

    def distance(params: PyTree, reference: PyTree) -> jax.Array:
        squares = [
            jnp.sum((a - b) ** 2, axis=tuple(range(a.ndim - b.ndim, a.ndim)))
            for a, b in zip(jax.tree.leaves(params), jax.tree.leaves(reference), strict=True)
        ]
        return functools.reduce(jnp.add, squares)

    def check(key: jax.Array, params: PyTree, state: State, reached: jax.Array | None):
        reference = state.reference
        far = replicate_stacked(distance(params, reference) > threshold)
        violating, reachable = (far, population.size) if reached is None else (far & reached, reached.sum())
        violations = state.violations + violating.sum(dtype=jnp.int32)
        full = violations >= due(population.size)
        # Violating devices come first, then the other devices in the order of polling.
        priorities = jax.random.uniform(key, (population.size,))
        if reached is not None:  # the last devices in this order are never polled
            priorities = jnp.where(reached, priorities, 2.0)
        order = jnp.argsort(jnp.where(violating, -1.0, priorities))
        rank = jnp.zeros_like(order).at[order].set(jnp.arange(population.size))

        def mean(total: PyTree, count: jax.Array) -> PyTree:
            return jax.tree.map(lambda leaf: leaf / jnp.maximum(count, 1), total)

        def unbalanced(carry) -> jax.Array:
            count, quota, total = carry
            far = (count < quota) | (distance(mean(total, count), reference) > threshold)
            return (count > 0) & (count < reachable) & far

        def poll(carry):
            start = carry[0]
            answers = replicate_stacked(read_rows(params, read_rows(order, start + jnp.arange(_FETCHED))))

            def add_answer(carry):
                count, quota, total = carry
                quota = jnp.where(count < quota, quota, grown(count, population.size))
                return count + 1, quota, jax.tree.map(lambda sum, leaf: sum + leaf[count - start], total, answers)

            def continues(carry) -> jax.Array:
                # The first answer is always added, so that the two loops cannot disagree forever by rounding.
                return (carry[0] == start) | ((carry[0] < start + _FETCHED) & unbalanced(carry))

            return jax.lax.while_loop(continues, add_answer, carry)

        first = violating | full if reached is None else (violating | full) & reached
        total = jax.tree.map(lambda leaf: weighted_sum(first.astype(leaf.dtype), leaf), params)
        count, _, total = jax.lax.while_loop(unbalanced, poll, (first.sum(), first.sum(), total))
        members = rank < count
        average = mean(total, count)
        synchronized = members.all()
        params = select_devices(members, jax.tree.map(lambda leaf: leaf[None], average), params)
        reference = jax.tree.map(lambda new, old: jnp.where(synchronized, new, old), average, reference)
        violations = jnp.where(full, 0, violations)
        polled = (members & ~violating).astype(jnp.int32)
        sent = Traffic(
            up={"violation": far.astype(jnp.int32), "answer": polled},
            down={"poll": polled, "average": members.astype(jnp.int32)},
        )
        return params, reference, violations, sent

    def skip_check(key: jax.Array, params: PyTree, state: State, reached: jax.Array | None):
        zeros = jnp.zeros(population.size, jnp.int32)
        sent = Traffic(up={"violation": zeros, "answer": zeros}, down={"poll": zeros, "average": zeros})
        return params, state.reference, state.violations, sent

    def round(key: jax.Array, state: State, problem: Problem) -> tuple[State, Info]:
        keys = round_keys(key)
        (devices,), phase = population.train(keys.train, state.round, state.devices, problem)
        due = (state.round + 1) % check_every == 0
        reached = problem.network.at_round(keys.graph, state.round).reached
        params, reference, violations, sent = jax.lax.cond(
            due, check, skip_check, keys.mix, devices.params, state, reached
        )
        state = State(state.round + 1, (devices._replace(params=params),), reference, violations)
        return state, Info(phase.loss, phase.distillation_loss, phase.steps, sent)

    def message_bytes(problem: Problem) -> Traffic:
        size = stacked_bytes(population.parameters)
        return Traffic(up={"violation": size, "answer": size}, down={"poll": 1, "average": size + 1})

    def predict(state: State, x: jax.Array) -> jax.Array:
        return population.predict(state.devices, x)

    shared = {"shared": ("reference", "violations")}
    return Algorithm(init, round, predict, message_bytes, population.check, shared)


SETTINGS = {
    "divergence_threshold": mixing_setting(
        1.0,
        "Δ: threshold of dynamic averaging. A device reports a violation if its squared distance from the last common "
        "parameters exceeds Δ.",
        role=Role.HYPERPARAMETER,
        minimum=0,
        maximum=math.inf,
    ),
    "balancing": mixing_setting(
        "one",
        "How many devices the coordinator of dynamic averaging polls at a time after a violation.",
        registry=BALANCING,
    ),
    "check_every": mixing_setting(
        10, "Rounds between two checks of --divergence_threshold.", unit="rounds", minimum=0, positive=True
    ),
}
ALGORITHMS.add(
    AlgorithmEntry(
        "dynamic_averaging",
        dynamic_averaging,
        family="parameters through a server",
        settings={"threshold": "divergence_threshold", "check_every": "check_every", "balancing": "balancing"},
        uses=SENDING,
        contents={
            "violation": "parameters of a device that violates the condition",
            "answer": "parameters of a polled device",
            "poll": "request for parameters",
            "average": "average parameters, and whether they are the new reference",
        },
        measure=measure_averaging,
        offers="parameters",
        title="Dynamic averaging",
        prefers={"divergence_threshold": Preference(0.1, "a higher threshold can cost many points of accuracy")},
    )
)
