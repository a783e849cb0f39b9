"""Decentralized SGD: devices of one architecture mix their parameters."""

from dataclasses import replace
from typing import NamedTuple

import jax
import jax.numpy as jnp

from ddjax.algorithms.registry import ALGORITHMS, AVERAGING
from ddjax.learning import Population, round_keys, single_group
from ddjax.mixing import check_mixing
from ddjax.types import Algorithm, Device, Info, Mixer, MixerState, Problem, Traffic


class State(NamedTuple):
    """State of D-SGD between rounds.

    Attributes:
      round: `[]` number of rounds done.
      devices: a `Device` for each group of devices with one architecture, stacked along a leading device axis.
      mixer: state of the mixer, the operation that combines the values of the devices.
    """

    round: jax.Array
    devices: tuple[Device, ...]
    mixer: MixerState


def dsgd(population: Population, mixer: Mixer) -> Algorithm:
    """Decentralized SGD (Lian et al., NeurIPS 2017, algorithm 1): local steps, then `θ_n ← Σ_m W[n, m] θ_m`.

    `θ_n` are the parameters of device `n`, and `W` is the mixing matrix. This order of the two operations is known as
    adapt-then-combine: devices mix the parameters after this round's local steps. Lian et al. use combine-then-adapt,
    `θ_n ← Σ_m W[n, m] θ_m − η g_n`, with the gradient `g_n` at the unmixed `θ_n`. They note that both orders work. All
    devices start from common parameters, and optimizer state is not sent. A message contains the parameters. Different
    mixers and kinds of local training give different published algorithms:

    - `weighted_average()` gives D-SGD.
    - `tree(compressor)` gives FedAvg without a server (`--algorithm=tree_dsgd`): tree all-reduce gives all devices the
      exact average.
    - `choco(compressor, γ)` gives CHOCO-SGD (Koloskova, Stich, Jaggi, ICML 2019, algorithm 2).
    - `push_sum()` gives stochastic gradient push (Assran et al., ICML 2019, algorithm 1, synchronous). Every device
      trains and predicts with its de-biased parameters, which are its parameters divided by its push-sum weight.
    - One local epoch per round gives local D-SGD (`--algorithm=local_dsgd`).
    - Learners from `learning.with_sharpness_awareness` give DFedSAM (Shi et al., ICML 2023, algorithm 1).

    Args:
      population: devices of one architecture.
      mixer: operation that mixes the parameters.

    Raises:
      InputError: the devices have several architectures.

    Examples:
      >>> algorithm = ddjax.dsgd(population, ddjax.weighted_average())
      >>> algorithm.message_bytes(problem).peer  # 650 parameters of 4 bytes
      {'value': 2600}
    """
    single_group(population, "decentralized SGD")  # not "dsgd", because the algorithm has several registered names

    def init(key: jax.Array, problem: Problem) -> State:
        devices = population.init(key, common=True)
        return State(jnp.zeros((), jnp.int32), devices, mixer.init(devices[0].params, 1))

    def round(key: jax.Array, state: State, problem: Problem) -> tuple[State, Info]:
        keys = round_keys(key)
        (devices,), phase = population.train(keys.train, state.round, state.devices, problem)
        network = problem.network.at_round(keys.graph, state.round)
        params, mixer_state, sent = mixer.mix(keys.mix, devices.params, state.mixer, network)
        state = State(state.round + 1, (devices._replace(params=params),), mixer_state)
        return state, Info(phase.loss, phase.distillation_loss, phase.steps, sent)

    def message_bytes(problem: Problem) -> Traffic:
        return mixer.message_bytes(population.parameters, 1)

    def check(problem: Problem) -> None:
        population.check(problem)
        check_mixing(mixer, problem.network)

    return Algorithm(init, round, lambda state, x: population.predict(state.devices, x), message_bytes, check)


_ENTRY = AVERAGING("dsgd", dsgd, title="D-SGD")
ALGORITHMS.add(_ENTRY)
ALGORITHMS.add(replace(_ENTRY.named("local_dsgd", local_epochs=1), title="Local D-SGD"))
ALGORITHMS.add(replace(_ENTRY.named("tree_dsgd", mixing="tree"), title="Tree all-reduce"))
ALGORITHMS.add(replace(_ENTRY.named("choco", mixing="choco"), title="CHOCO-SGD"))
ALGORITHMS.add(replace(_ENTRY.named("push_sum", mixing="push_sum"), title="SGP"))
ALGORITHMS.add(
    AVERAGING("dfedsam", dsgd, defaults={"sam_radius": 0.01}, title="DFedSAM", recommended={"local_epochs": 5})
)
