"""Exact diffusion, also known as D²: D-SGD with a correction that removes the bias caused by non-IID data."""

from typing import NamedTuple

import jax
import jax.numpy as jnp

from ddjax.algorithms.registry import ALGORITHMS, AVERAGING
from ddjax.errors import InputError
from ddjax.learning import Population, round_keys, single_group
from ddjax.mixing import check_mixing
from ddjax.networks.faults import all_symmetric, check_faultless
from ddjax.stacked import fill_missing, without_statistics
from ddjax.types import Algorithm, Device, Info, Mixer, MixerState, Problem, PyTree, Traffic


class State(NamedTuple):
    """State of exact diffusion between rounds.

    Attributes:
      round: `[]` number of rounds done.
      devices: a `Device` for each group of devices with one architecture, stacked along a leading device axis.
      adapted: `ψ_n`, the stacked parameters after the local steps of the last round, before they were corrected and
        mixed.
      mixer: state of the mixer, the operation that combines the values of the devices.
    """

    round: jax.Array
    devices: tuple[Device, ...]
    adapted: PyTree
    mixer: MixerState


def exact_diffusion(population: Population, mixer: Mixer) -> Algorithm:
    """Exact diffusion (Yuan, Ying, Zhao, Sayed, IEEE Transactions on Signal Processing 2019): adapt, correct, combine.

    In a round, device `n` first *adapts* its parameters by a gradient step: `ψ_n ← θ_n − η g_n`. It then *corrects* the
    result: `φ_n = ψ_n + θ_n − ψ_n^last`. Finally, it *combines* its `φ_n` with those of its neighbours:
    `θ_n ← Σ_m W̄[n, m] φ_m`. Here, `W̄ = (I + W) / 2` for the mixing matrix `W`. `ψ_n^last` is the previous round's
    `ψ_n`, or `θ_n` in the first round. Together, the three operations are equivalent to D² (Tang, Lian, Yan, Zhang,
    Liu, ICML 2018) with the matrix `W̄`: `θ_n ← Σ_m W̄[n, m] (2 θ_m − θ_m^last − η (g_m − g_m^last))`. The paper on D²
    uses `W` itself, and therefore needs all eigenvalues of `W` to be above −1/3. A ring with an even number of devices
    and `metropolis_hastings` weights does not meet this condition, whereas `W̄` has no eigenvalue below 0. `W` must be
    symmetric and must not change. Otherwise, the recursion can grow without bound for any step size.

    With another optimizer or several local steps, `ψ_n` is the result of all local steps of the round, starting from
    `θ_n`. The correction is applied once per round, not after each step. With several steps, the devices therefore
    converge to a point where the sum of their per-round updates is zero, but the sum of their gradients need not be
    zero. Optimizer state is not sent. All devices start from common parameters. A message contains the corrected
    parameters `φ_n`.

    The mixer must preserve the mean and be stateless: `weighted_average()` and `server()` qualify. Compressed messages
    make the recursion diverge.

    Args:
      population: devices of one architecture.
      mixer: operation that mixes the parameters with the matrix `W`.

    Raises:
      InputError: the devices have several architectures, or the mixer is unsuitable. `Algorithm.check` raises this
        error if the graph changes, loses messages, or is not symmetric.

    Examples:
      >>> algorithm = ddjax.exact_diffusion(population, ddjax.weighted_average())
      >>> algorithm.message_bytes(problem).peer  # 650 parameters of 4 bytes
      {'value': 2600}
      >>> ddjax.exact_diffusion(population, ddjax.push_sum())
      Traceback (most recent call last):
      ddjax.errors.InputError: exact_diffusion needs a mixer that applies one matrix and keeps the mean, but ...
    """
    single_group(population, "exact_diffusion")
    if "running" in mixer.needs or mixer.traits & {"compressed", "biased"}:
        raise InputError(
            f"exact_diffusion needs a mixer that applies one matrix and keeps the mean, but {mixer.name} "
            f"{'with a compressor ' if 'compressed' in mixer.traits else ''}is not such a mixer; use average or "
            "server, without a compressor"
        )

    def init(key: jax.Array, problem: Problem) -> State:
        devices = population.init(key, common=True)
        params = devices[0].params
        adapted = jax.tree.map(jnp.copy, params)  # two buffers, because both are donated
        return State(jnp.zeros((), jnp.int32), devices, adapted, mixer.init(params, 1))

    def round(key: jax.Array, state: State, problem: Problem) -> tuple[State, Info]:
        keys = round_keys(key)
        (devices,), phase = population.train(keys.train, state.round, state.devices, problem)
        adapted, start = devices.params, state.devices[0].params
        corrected = jax.tree.map(lambda psi, theta, last: psi + theta - last, adapted, start, state.adapted)
        corrected = fill_missing(without_statistics(corrected), adapted)  # a corrected variance could be negative
        network = problem.network.at_round(keys.graph, state.round)
        mixed, mixer_state, sent = mixer.mix(keys.mix, corrected, state.mixer, network)
        params = jax.tree.map(lambda phi, mixed: (phi + mixed) / 2, corrected, mixed)
        state = State(state.round + 1, (devices._replace(params=params),), adapted, mixer_state)
        return state, Info(phase.loss, phase.distillation_loss, phase.steps, sent)

    def message_bytes(problem: Problem) -> Traffic:
        return mixer.message_bytes(population.parameters, 1)

    def check(problem: Problem) -> None:
        reason = "exact_diffusion can grow without bound if a device or a message is missing"
        check_faultless(problem.network, reason)
        population.check(problem)
        check_mixing(mixer, problem.network, lossless="exact_diffusion")
        if "central" in mixer.traits:
            return
        if problem.network.changes:
            raise InputError("exact_diffusion needs a fixed graph, but this graph changes; use gradient_tracking")
        if not all_symmetric(problem.network.sample_matrices()):
            raise InputError(
                "exact_diffusion needs a symmetric mixing matrix; use an undirected graph, or gradient_tracking"
            )

    return Algorithm(init, round, lambda state, x: population.predict(state.devices, x), message_bytes, check)


ALGORITHMS.add(
    AVERAGING("exact_diffusion", exact_diffusion, contents={"value": "corrected parameters"}, title="Exact diffusion")
)
