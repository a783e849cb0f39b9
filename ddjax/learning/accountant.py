"""Privacy accounting: the noise multiplier with which DP-SGD gives each device an `(ε, δ)` guarantee."""

import functools
import itertools
import math
from typing import Any

import jax.numpy as jnp
import numpy as np

from ddjax.backend.sharding import to_host
from ddjax.errors import InputError, check_number
from ddjax.learning.population import Population
from ddjax.text import install_hint
from ddjax.types import Capacity, Problem, Protection, working_dtype

# Uniform float32 numbers are multiples of this number; so are the sampling rates, which are therefore exact.
_RATE_RESOLUTION = 2.0**-23
# With more distinct sampling rates than this, the noise multiplier is interpolated and then verified for each rate.
_NODES = 6
_GROUP_SIZES = 2, 5, 10  # sizes for group privacy: numbers of examples that one person has on a device
# Below this δ, the truncated tails and the rounding of a privacy loss distribution can favour Rényi's bound.
_TINY_DELTA = 1e-10
_MOST_NOISE = 1e9


def calibrate_dp_noise(
    problem: Problem,
    population: Population,
    *,
    rounds: int,
    epsilon: float,
    delta: float = 1e-5,
    clipping_norm: float = 1.0,
) -> Problem:
    """Calibrate the noise of DP-SGD, so that all steps of a device together are `(ε, δ)`-differentially private.

    The population's learners must have been made with `supervised_learner(…, protected=True)`. In each step, a device
    draws each of its examples with probability `B / n`, where `B` is the batch size and `n` the device's number of
    examples. The device clips the gradient of each drawn example to the norm `C`, adds Gaussian noise with standard
    deviation `σ C` to the sum, and divides by the expected number of drawn examples (DP-SGD; Abadi et al., CCS 2016).
    Google's library `dp-accounting` finds `σ` for each device. Two datasets are adjacent if one results from the other
    by replacing a single example with a null example whose gradient is 0 (zero-out adjacency). The number of examples
    is treated as public, because the sampling rate and the noise depend on it. `other_epsilons` computes `ε` for other
    notions of adjacency.

    By post-processing, the guarantee extends to anything computed from the noisy gradients, public examples and other
    devices' messages. The gradient of the distillation loss therefore needs no noise.

    `ddjax.Simulation` gives each call of the training its own noise. If you call `Population.train` on the result
    yourself, the noise follows from your key, which must then be secret and new in each call.

    Args:
      problem: the problem.
      population: the devices, which must use `local_steps` instead of `local_epochs`.
      rounds: number of times that a device trains in the whole run, with `local_steps` steps each time.
      epsilon: `ε` in (0, 100].
      delta: `δ`, which must be below `1 / n` for the device with the most examples.
      clipping_norm: `C > 0`.

    Returns:
      The problem, with the parameters of DP-SGD in its field `protection`.

    Raises:
      InputError: a number is out of bounds, the devices have `local_epochs`, or `dp-accounting` is not installed.

    Examples:
      >>> protected = ddjax.supervised_learner(model, optax.sgd(0.05), protected=True)
      >>> population = ddjax.Population([ddjax.Group(protected, 8)], batch_size=16)
      >>> noisy = calibrate_dp_noise(problem, population, rounds=100, epsilon=8.0)
      >>> bool((noisy.protection.epsilon <= 8).all())
      True
    """
    check_number("epsilon", epsilon, maximum=100, positive=True)
    check_number("delta", delta, positive=True)
    check_number("clipping_norm", clipping_norm, positive=True)
    counts = np.asarray(problem.private_counts)
    if delta >= 1 / counts.max():
        raise InputError(
            f"delta {delta:g} is too large, because a device has {counts.max():,} examples; it must be below "
            f"{1 / counts.max():.2g}"
        )
    if population.local_epochs:
        raise InputError(
            "epsilon needs steps that draw their examples independently, but local_epochs makes passes over all "
            "examples; use local_steps"
        )
    rates = np.minimum(1, (population.batch_size or np.inf) / counts)
    rates = np.floor(rates / _RATE_RESOLUTION) * _RATE_RESOLUTION
    distinct, rate_indices = np.unique(rates, return_inverse=True)
    steps = max(1, rounds * population.local_steps)
    noise, spent = np.array(_find_noise_multipliers(tuple(distinct.tolist()), steps, epsilon, delta))[:, rate_indices]
    arrays = (rates, noise, np.full(len(counts), clipping_norm), spent)
    protection = Protection(*(jnp.asarray(array, working_dtype()) for array in arrays))  # type: ignore[arg-type]
    if batch := population.batch_size:  # at most 0.4 % of the samples exceed three standard deviations
        protection = protection._replace(capacity=Capacity(batch + math.ceil(3 * math.sqrt(batch))))
    return problem._replace(protection=protection)


def check_no_dp_sgd(population: Population, name: str, reason: str) -> None:
    """Raise an error if the devices use DP-SGD.

    An algorithm calls this check if it uses private examples in a way that the privacy accountant does not cover.

    Args:
      population: the devices.
      name: name of the algorithm.
      reason: why the privacy guarantee would not hold; it follows "because" in the error message.

    Raises:
      InputError: a learner uses DP-SGD.
    """
    if any(group.learner.protected for group in population.groups):
        raise InputError(f"the privacy guarantee epsilon does not hold for {name}, because {reason}")


def other_epsilons(protection: Protection, steps: int, delta: float) -> tuple[float, dict[int, float]]:
    """Compute the `ε` that the calibrated DP-SGD noise gives under replace-one adjacency, and for group privacy.

    Each `ε` holds for the whole run, and on every device. It is tight unless `δ` is below 1e-10.

    Args:
      protection: parameters of DP-SGD, from `calibrate_dp_noise`.
      steps: number of steps of a device in the whole run.
      delta: `δ`.

    Returns:
      The `ε` under replace-one adjacency, and a mapping from the group size `k` (2, 5 or 10) to the `ε` of group
      privacy. Group privacy protects `k` examples of a device together, such as those of one person, under zero-out
      adjacency.
    """
    arrays = [to_host(array) for array in (protection.rate, protection.noise_multiplier, protection.epsilon)]
    devices = np.unique(np.stack(arrays, 1), axis=0).tolist()
    replaced, *groups = np.max([_other_epsilons(*device, steps, delta) for device in devices], 0).tolist()
    return replaced, dict(zip(_GROUP_SIZES, groups, strict=True))


@functools.lru_cache(4096)
def _other_epsilons(rate: float, noise: float, epsilon: float, steps: int, delta: float) -> list[float]:
    """Return one device's `ε` for a replaced example, followed by that for each size of a group."""
    from scipy import special, stats

    if delta < _TINY_DELTA:  # as if a replaced example were always drawn, and the examples of a group together
        mechanisms = [(1, noise / 2), *((1 - (1 - rate) ** size, noise / size) for size in _GROUP_SIZES)]
        return [_compute_renyi_epsilon(_make_event(*mechanism, steps), delta) for mechanism in mechanisms]
    outputs = np.linspace(-1 - 10 * noise, max(_GROUP_SIZES) + 10 * noise, 2001)

    def log_density(size: int, direction: int = 1) -> np.ndarray:
        """Each of `size` examples is drawn independently, and moves the output by the clipping norm."""
        drawn = np.arange(size + 1)[:, None]
        terms = stats.binom.logpmf(drawn, size, rate) - ((outputs - direction * drawn) / noise) ** 2 / 2
        return special.log_softmax(special.logsumexp(terms, 0))

    interval = _discretization_interval(epsilon, steps)
    epsilons = [_compose_losses(log_density(1), log_density(1, -1), interval, steps, delta)]
    for size in _GROUP_SIZES:
        orders = itertools.permutations([log_density(size), log_density(0)])
        epsilons.append(max(_compose_losses(p, q, size * interval, steps, delta) for p, q in orders))
    return epsilons


def _compose_losses(log_p: np.ndarray, log_q: np.ndarray, interval: float, steps: int, delta: float) -> float:
    """Return the `ε` of `steps` steps whose outputs have the distribution `p`, instead of `q`, on a fine grid.

    The mass of each privacy loss is divided between two multiples of `interval` in the way that keeps both
    distributions normalized, which can only raise `ε` (Doroshenko et al., PETS 2022). `dp-accounting` does the same for
    mixtures of Gaussians, but takes about a second for each device.
    """
    from dp_accounting.pld.pld_pmf import DensePLDPmf

    is_possible = log_p > math.log(1e-30)
    masses = np.exp(log_p[is_possible])
    places, excess = np.divmod((log_p - log_q)[is_possible], interval)
    upper = masses * np.expm1(-excess) / math.expm1(-interval)
    bins = (places - places.min()).astype(int)
    probabilities = np.bincount(np.r_[bins, bins + 1], np.r_[masses - upper, upper])
    losses = DensePLDPmf(interval, int(places.min()), probabilities, infinity_mass=0, pessimistic_estimate=True)
    return losses.self_compose(steps).get_epsilon_for_delta(delta)


def _make_event(rate: float, noise: float, steps: int) -> Any:
    import dp_accounting

    step = dp_accounting.PoissonSampledDpEvent(rate, dp_accounting.GaussianDpEvent(noise))
    return dp_accounting.SelfComposedDpEvent(step, steps)


def _compute_renyi_epsilon(event: Any, delta: float) -> float:
    from dp_accounting.rdp import RdpAccountant

    return RdpAccountant([*range(2, 65), 96, 128, 256, 512, 1024]).compose(event).get_epsilon(delta)


def _discretization_interval(epsilon: float, steps: int) -> float:
    """Return the grid spacing with which the accountant discretizes the privacy loss distribution.

    A finer grid changes the computed `ε` by less than 0.01.
    """
    return epsilon / math.sqrt(steps) / 30


@functools.lru_cache
def _find_noise_multipliers(
    rates: tuple[float, ...], steps: int, epsilon: float, delta: float
) -> tuple[list[float], list[float]]:
    """For each sampling rate, find the noise multiplier with which `steps` steps of DP-SGD meet `(epsilon, delta)`.

    Return the noise multipliers, and the `ε` that each of them actually gives. `rates` must be in ascending order.
    """
    try:
        import dp_accounting  # an optional extra
    except ImportError:
        raise InputError(f"epsilon needs dp-accounting, which is not installed; {install_hint('privacy')}") from None
    from scipy.optimize import brentq

    def spent_epsilon(rate: float, noise: float) -> float:
        event = _make_event(rate, noise, steps)
        interval = _discretization_interval(epsilon, steps)
        spent = (
            dp_accounting.pld.PLDAccountant(value_discretization_interval=interval).compose(event).get_epsilon(delta)
        )
        return min(spent, _compute_renyi_epsilon(event, delta)) if delta < _TINY_DELTA else spent

    def solve(rate: float) -> float:
        # The central limit theorem for Gaussian differential privacy (Bu et al. 2020) gives a first guess.
        tail = math.sqrt(-2 * math.log(delta))
        low = high = math.log1p((math.sqrt(tail**2 + 2 * epsilon) - tail) ** 2 / (rate**2 * steps)) ** -0.5
        while spent_epsilon(rate, high) > epsilon:
            high *= 1.3
            if high > _MOST_NOISE:
                raise InputError(f"the accountant cannot certify epsilon {epsilon:g}; raise epsilon or delta")
        while spent_epsilon(rate, low) <= epsilon:
            low /= 1.3
        root = brentq(lambda noise: spent_epsilon(rate, noise) - epsilon, low, high, xtol=low / 10_000)
        return root * 1.0002  # beyond the tolerance, on the safe side

    logs = np.log(rates)
    if len(rates) <= _NODES:
        solved = [solve(rate) for rate in rates]
    else:
        curve = np.polynomial.Chebyshev.interpolate(
            lambda nodes: np.log([solve(rate) for rate in np.exp(nodes).tolist()]), _NODES - 1, (logs[0], logs[-1])
        )
        solved = np.exp(curve(logs)).tolist()
    multipliers, costs = [], []
    for rate, noise in zip(rates, solved, strict=True):
        while (spent := spent_epsilon(rate, noise)) > epsilon:
            noise *= 1.002
        multipliers.append(noise)
        costs.append(spent)
    return multipliers, costs


@functools.lru_cache
def calibrate_client_noise(devices: int, drawn: int, rounds: int, epsilon: float, delta: float) -> float:
    """Find the noise multiplier with which a run of DP-FedAvg is `(ε, δ)`-differentially private for each client.

    The multiplier is the noise's standard deviation divided by the clipping norm. In each round, the server samples
    exactly `drawn` out of `devices` clients, uniformly and without replacement, and keeps the sample secret. The Rényi
    accountant of `dp-accounting` covers this sampling (Wang, Balle, Kasiviswanathan, AISTATS 2019). Two populations are
    adjacent if one results from the other by replacing all data of one client. This replacement moves the sum of the
    clipped updates by up to twice the clipping norm.

    Raises:
      InputError: a number is out of bounds, or `dp-accounting` is not installed.
    """
    check_number("client_epsilon", epsilon, maximum=100, positive=True)
    if not 0 < delta < 1 / devices:
        raise InputError(f"delta must be positive, and below {1 / devices:.2g} for {devices:,} clients, got {delta:g}")
    try:
        import dp_accounting  # an optional extra
    except ImportError:
        raise InputError(f"client_epsilon needs dp-accounting; {install_hint('privacy')}") from None

    orders = [*np.arange(1.25, 5, 0.25), *range(5, 33), 40, 48, 64, 96, 128, 256, 512, 1024]
    relations = dp_accounting.NeighboringRelation

    def calibrate(sampled: bool) -> float:
        # The event has the doubled sensitivity. With `REPLACE_ONE` and no sampling, dp-accounting 0.7 doubles it again.
        relation = relations.REPLACE_ONE if sampled else relations.ADD_OR_REMOVE_ONE
        accountant = functools.partial(dp_accounting.rdp.RdpAccountant, orders, relation)

        def event(noise: float) -> dp_accounting.DpEvent:
            step: Any = dp_accounting.GaussianDpEvent(noise / 2)
            step = dp_accounting.SampledWithoutReplacementDpEvent(devices, drawn, step) if sampled else step
            return dp_accounting.SelfComposedDpEvent(step, max(rounds, 1))

        interval = dp_accounting.ExplicitBracketInterval(0.02, 1e5)
        try:
            return dp_accounting.calibrate_dp_mechanism(accountant, event, epsilon, delta, interval, tol=1e-3)
        except ValueError:  # no noise suffices for this bound
            return math.inf

    # For large fractions, the bound for sampling is weaker than the bound that ignores it.
    if math.isinf(noise := min(calibrate(False), calibrate(True) if drawn < devices else math.inf)):
        raise InputError(f"the accountant cannot certify client_epsilon {epsilon:g}; choose a larger value")
    return noise
