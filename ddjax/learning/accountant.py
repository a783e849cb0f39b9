"""Privacy accounting: the noise multiplier with which DP-SGD gives each device an `(ε, δ)` guarantee."""

import functools
import math
from typing import Any

import jax.numpy as jnp
import numpy as np

from ddjax.backend.sharding import to_host
from ddjax.errors import InputError, check_number
from ddjax.learning.population import Population
from ddjax.text.phrases import install_hint
from ddjax.types import Problem, Protection, working_dtype

# Uniform float32 numbers are multiples of this number; so are the sampling rates, which are therefore exact.
_RATE_RESOLUTION = 2.0**-23
# With more distinct sampling rates than this, the noise multiplier is interpolated and then verified for each rate.
_NODES = 6
_GROUP_SIZES = 2, 5, 10  # sizes for group privacy: numbers of examples that one person has on a device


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
    return problem._replace(protection=Protection(*(jnp.asarray(array, working_dtype()) for array in arrays)))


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

    Each `ε` is a tight bound over the whole run. It is computed for the device with the largest sampling rate, that is,
    with the fewest examples.

    Args:
      protection: parameters of DP-SGD, from `calibrate_dp_noise`.
      steps: number of steps of a device in the whole run.
      delta: `δ`.

    Returns:
      The `ε` under replace-one adjacency, and a mapping from the group size `k` (2, 5 or 10) to the `ε` of group
      privacy. Group privacy protects `k` examples of a device together, such as those of one person, under zero-out
      adjacency.
    """
    rates, noise, spent = map(to_host, (protection.rate, protection.noise_multiplier, protection.epsilon))
    device = rates.argmax()
    return _other_epsilons(float(rates[device]), float(noise[device]), steps, float(spent[device]), delta)


@functools.lru_cache
def _other_epsilons(
    rate: float, noise: float, steps: int, epsilon: float, delta: float
) -> tuple[float, dict[int, float]]:
    import dp_accounting

    relations = dp_accounting.NeighboringRelation
    interval = _discretization_interval(epsilon, steps)

    def spent_epsilon(event: dp_accounting.DpEvent, relation: dp_accounting.NeighboringRelation, width: float) -> float:
        accountant = dp_accounting.pld.PLDAccountant(relation, width)
        return accountant.compose(dp_accounting.SelfComposedDpEvent(event, steps)).get_epsilon(delta)

    def group(size: int) -> dp_accounting.DpEvent:
        if rate == 1:
            return dp_accounting.GaussianDpEvent(noise / size)
        drawn = range(size + 1)  # each example is drawn independently, and adds at most the clipping norm
        probabilities = [math.comb(size, count) * rate**count * (1 - rate) ** (size - count) for count in drawn]
        return dp_accounting.dp_event.MixtureOfGaussiansDpEvent(noise, [float(count) for count in drawn], probabilities)

    step = dp_accounting.PoissonSampledDpEvent(rate, dp_accounting.GaussianDpEvent(noise))
    groups = {size: spent_epsilon(group(size), relations.REPLACE_SPECIAL, size * interval) for size in _GROUP_SIZES}
    return spent_epsilon(step, relations.REPLACE_ONE, interval), groups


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

    def accountant() -> dp_accounting.pld.PLDAccountant:
        return dp_accounting.pld.PLDAccountant(value_discretization_interval=_discretization_interval(epsilon, steps))

    def event(rate: float, noise: float) -> dp_accounting.DpEvent:
        step = dp_accounting.PoissonSampledDpEvent(rate, dp_accounting.GaussianDpEvent(noise))
        return dp_accounting.SelfComposedDpEvent(step, steps)

    def spent_epsilon(rate: float, noise: float) -> float:
        return accountant().compose(event(rate, noise)).get_epsilon(delta)

    def solve(rate: float) -> float:
        # The central limit theorem for Gaussian differential privacy (Bu et al. 2020) gives a first guess.
        tail = math.sqrt(-2 * math.log(delta))
        low = high = math.log1p((math.sqrt(tail**2 + 2 * epsilon) - tail) ** 2 / (rate**2 * steps)) ** -0.5
        while spent_epsilon(rate, high) > epsilon:
            high *= 1.3
        while spent_epsilon(rate, low) <= epsilon:
            low /= 1.3
        interval = dp_accounting.ExplicitBracketInterval(low, high)
        make = functools.partial(event, rate)
        return dp_accounting.calibrate_dp_mechanism(accountant, make, epsilon, delta, interval, tol=low / 1000)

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
