"""Proximal D-SGD, an algorithm for ddjax."""

import jax

from ddjax.algorithms import ALGORITHMS, AlgorithmEntry, dsgd
from ddjax.algorithms.registry import MIXING, TRAINING
from ddjax.learning import Population, round_keys
from ddjax.registry import Parameter
from ddjax.types import Algorithm, Info, Mixer, Problem, PyTree


def proximal_dsgd(population: Population, mixer: Mixer, pull: float = 0.1) -> Algorithm:
    """D-SGD whose local steps are pulled back to where the round began, as in FedProx (Li et al., MLSys 2020)."""

    # TODO: replace this correction with your idea; it can change the gradients, or anything else in a round
    def toward_start(key: jax.Array, gradient: PyTree, params: PyTree, start: PyTree) -> PyTree:
        return jax.tree.map(lambda g, p, s: g + pull * (p - s), gradient, params, start)

    def round(key: jax.Array, state: dsgd.State, problem: Problem) -> tuple[dsgd.State, Info]:
        keys = round_keys(key)
        starts = tuple(group.params for group in state.devices)
        (devices,), phase = population.train(
            keys.train, state.round, state.devices, problem, correct=toward_start, corrections=starts
        )
        network = problem.network.at_round(keys.graph, state.round)
        params, memory, sent = mixer.mix(keys.mix, devices.params, state.mixer, network)
        state = dsgd.State(state.round + 1, (devices._replace(params=params),), memory)
        return state, Info(phase.loss, phase.distillation_loss, phase.steps, sent)

    return dsgd.dsgd(population, mixer)._replace(round=round)


# Each parameter becomes a flag, as in --pull=0.5. Its default is that in the signature of the function.
ALGORITHMS.add(
    AlgorithmEntry(
        "proximal_dsgd",
        proximal_dsgd,
        parameters={"pull": Parameter("Weight of the pull toward the start of the round.", minimum=0)},
        uses=(*TRAINING, *MIXING),
        mixes="parameters",
    )
)
