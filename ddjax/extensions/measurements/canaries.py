"""Empirical test of a differential privacy guarantee: detection of canaries that are planted in DP-SGD training."""

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.backend import sharding
from ddjax.learning import CLASSIFICATION, Population
from ddjax.learning.reference_phase import map_devices
from ddjax.settings.record import Record
from ddjax.simulation import Simulation
from ddjax.theory.membership import evaluate_attack
from ddjax.types import Device, Learner, Problem

_MAX_PER_DEVICE, _MAX_TOTAL = 256, 16_384  # canaries per device and in total; more would hardly tighten the bound
_ITERATIONS, _RIDGE = 50, 1e-2  # conjugate-gradient iterations and penalty of the attacker's ridge regression


def canary_epsilon_bound(settings: Record, simulation: Simulation, population: Population) -> float:
    """Compute a lower bound on the `ε` of the devices' DP-SGD steps from canaries, with 95 % confidence.

    All devices are retrained from initialization without communication, with the run's number of rounds, noise and
    clipping. They hold only canaries: private examples with random labels, as in the audit of Steinke, Nasr, Jagielski
    (NeurIPS 2023). An independent fair coin decides whether a canary is replaced by a null example, whose gradient is
    0; this replacement is exactly how neighbouring datasets differ in the differential privacy guarantee. The attacker
    knows the initial and final models and all canaries. The attacker fits the parameter change as a linear combination
    of the canaries' initial gradients (ridge regression), and guesses that the canaries with the largest coefficients
    are members. A device that diverges contributes no evidence.

    Args:
      settings: settings of a run with DP-SGD.
      simulation: simulation of the run, whose task must be classification.
      population: devices of the run.
    """
    problem = simulation.problem
    rng = np.random.default_rng([settings.seed, 3])
    indices, counts = map(sharding.to_host, (problem.private_indices, problem.private_counts))
    numbers = count_canaries(counts, population)
    is_example = np.arange(indices.shape[1]) < counts[:, None]
    places = np.where(is_example, rng.random(indices.shape), 1).argsort(1)[:, : numbers.max()]
    planted = np.arange(places.shape[1]) < numbers[:, None]
    rows = np.where(planted, np.take_along_axis(indices, places, 1), len(problem.y))  # others are out of range
    labels = np.where(planted, rng.integers(population.outputs_count(problem), size=rows.shape), -1)
    members = rng.random(planted.shape) < 0.5

    def weigh(problem: Problem, rows: jax.Array, labels: jax.Array, members: jax.Array, key: jax.Array) -> jax.Array:
        targets = jnp.where(members, labels, -1)  # no class has this label, so the example has no gradient
        y = jax.tree.map(lambda leaf: jnp.full_like(leaf, -1).at[rows].set(targets, mode="drop"), problem.y)
        canaries = problem._replace(y=y)

        def train(round: jax.Array, devices: tuple[Device, ...]) -> tuple[Device, ...]:
            return population.train(jax.random.fold_in(key, round), round, devices, canaries)[0]

        devices = jax.lax.fori_loop(0, settings.rounds, train, population.init(key))
        return map_devices(population, _regress_on_gradients, (key,), devices, problem.x[rows], labels)[1]

    with jax.set_mesh(simulation.mesh):
        program = jax.jit(weigh, out_shardings=sharding.replicated_sharding(simulation.mesh))
        weights = np.asarray(program(problem, rows, labels, members, jax.random.key(settings.seed)))
    order = rng.permutation(planted.sum())
    return evaluate_attack(np.nan_to_num(weights)[planted][order], members[planted][order], settings.delta).epsilon


def count_canaries(counts: np.ndarray, population: Population) -> np.ndarray:
    """Return the number of canaries (examples with random labels for the privacy audit) for each device, `[N]`.

    The number is capped, because canaries are detectable only if a model has far more parameters than canaries.

    Args:
      counts: `[N]` numbers of private examples.
      population: the devices.
    """
    most = min(_MAX_PER_DEVICE, _MAX_TOTAL // len(counts), min(population.parameter_counts()) // 4)
    return np.minimum(counts, max(1, most))


def _regress_on_gradients(
    learner: Learner, shared: tuple[jax.Array], device: Device, n: jax.Array, x: jax.Array, y: jax.Array
) -> tuple[Device, jax.Array]:
    """Regress device `n`'s parameter change on the initial gradients of its `m` examples, giving `m` coefficients."""
    (key,) = shared
    start = learner.init(jax.random.fold_in(key, n)).params  # as `Population.init` draws it
    losses, pull = jax.vjp(lambda params: CLASSIFICATION.loss(learner.outputs(params, x), y), start)

    def combined(weights: jax.Array):
        return pull(weights)[0]

    def products(change) -> jax.Array:
        return jax.linear_transpose(combined, losses)(change)[0]

    signs = jax.random.rademacher(key, losses.shape, losses.dtype)
    square = sum(jnp.sum(leaf**2) for leaf in jax.tree.leaves(combined(signs))) / len(losses)  # mean squared norm
    moved = products(jax.tree.map(jnp.subtract, start, device.params))
    weights, _ = jax.scipy.sparse.linalg.cg(
        lambda weights: products(combined(weights)) + _RIDGE * square * weights, moved, maxiter=_ITERATIONS
    )
    return device, weights
