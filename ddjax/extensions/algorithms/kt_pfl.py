"""KT-pFL: a server learns how much each device should learn from the soft decisions of every device."""

from typing import NamedTuple

import jax
import jax.numpy as jnp

from ddjax.algorithms.registry import ALGORITHMS, ATTACKABLE, AlgorithmEntry
from ddjax.algorithms.weaknesses import warn_of_fewer_than_two_bits, warn_of_public_statistics
from ddjax.errors import check_number
from ddjax.extensions.protocols.algorithm import build_protocol
from ddjax.extensions.protocols.operations import ProtocolOperations
from ddjax.extensions.protocols.setup import Setup
from ddjax.learning import Population
from ddjax.learning.reference_phase import (
    check_reference_training,
    soft_cross_entropy,
)
from ddjax.mixing import Compressor
from ddjax.settings.fields import strength_setting
from ddjax.types import Algorithm, Device, Problem


class State(NamedTuple):
    """State of KT-pFL between rounds.

    Attributes:
      round: `[]` number of rounds done.
      devices: a `Device` for each group of devices with one architecture, stacked along a leading device axis.
      coefficients: `[N, N]` `c[n, m]`, the weight with which device `n` learns from device `m`; initially `1 / N`.
    """

    round: jax.Array
    devices: tuple[Device, ...]
    coefficients: jax.Array


def kt_pfl(
    population: Population,
    *,
    reference_batch_size: int,
    distillation_epochs: int = 1,
    knowledge_step_size: float = 0.1,
    knowledge_penalty: float = 0.5,
    compressor: Compressor | None = None,
) -> Algorithm:
    """KT-pFL, parameterized knowledge transfer (Zhang et al., NeurIPS 2021, algorithm 1).

    In a round, devices take their local steps and send their soft decisions `s_n` on `b` public examples. The server
    then takes one gradient step on the knowledge coefficients `c[n, m]`, the weights with which device `n` learns from
    device `m`. For each device, the objective is `mean_b ‖s_n − Σ_m c[n, m] s_m‖² + ρ Σ_m (c[n, m] − 1 / N)²`. The
    server sets negative coefficients to 0 and divides the coefficients of each device by their sum. It sends device `n`
    the mixture `z_n = Σ_m c[n, m] s_m`. The devices train on these public examples to minimize the cross-entropy
    `−Σ z_n log s_n`. Soft decisions are computed at temperature 1, in evaluation mode.

    In the authors' code, the distances are means over classes, the server's step size adapts from round to round, and
    the new coefficients are `softmax(5 c)`. That code also distills before the local steps, and uses a temperature.

    Args:
      population: the devices; their architectures may differ.
      reference_batch_size: `b`, number of public examples drawn without replacement in each round.
      distillation_epochs: number of epochs for which devices train on these examples in each round.
      knowledge_step_size: step size of the server's gradient step; with 0, `z_n` is the unweighted mean of all soft
        decisions.
      knowledge_penalty: `ρ ≥ 0`; a larger value keeps the coefficients nearer to `1 / N`.
      compressor: compression of the messages in both directions, without error feedback.

    Raises:
      InputError: the step size or the penalty is negative.

    Examples:
      >>> algorithm = ddjax.kt_pfl(population, reference_batch_size=32)
      >>> algorithm.message_bytes(problem).down  # 32 soft decisions over 10 classes
      {'mixture': 1280}
    """
    check_number("knowledge_step_size", knowledge_step_size)
    check_number("knowledge_penalty", knowledge_penalty)

    def start(net: ProtocolOperations) -> State:
        coefficients = jnp.full((population.size, population.size), 1 / population.size)
        return State(jnp.zeros((), jnp.int32), net.devices, coefficients)

    def normalize(coefficients: jax.Array) -> jax.Array:
        sums = coefficients.sum(1, keepdims=True)
        return jnp.where(sums > 0, coefficients / jnp.where(sums > 0, sums, 1), 1 / population.size)

    def mix(coefficients: jax.Array, s: jax.Array) -> jax.Array:
        return jnp.einsum("nm,mbk->nbk", coefficients, s, precision=jax.lax.Precision.HIGHEST)

    def knowledge_loss(coefficients: jax.Array, s: jax.Array) -> jax.Array:
        distances = jnp.sum((s - mix(coefficients, s)) ** 2, axis=-1).mean(1)
        return distances.sum() + knowledge_penalty * jnp.sum((coefficients - 1 / population.size) ** 2)

    def step(state: State, net: ProtocolOperations) -> dict[str, jax.Array]:
        net.train()
        (s,), _ = net.gather(jax.nn.softmax(net.predict(logits=True)), name="soft decisions")
        reached = net._reached

        def among_reached(coefficients: jax.Array) -> jax.Array:
            return coefficients if reached is None else normalize(jnp.where(reached, coefficients, 0))

        change = knowledge_step_size * jax.grad(knowledge_loss)(among_reached(state.coefficients), s)
        coefficients = jnp.maximum(state.coefficients - change, 0)
        if reached is not None:
            coefficients = jnp.where(reached[:, None] & reached, coefficients, state.coefficients)
        coefficients = normalize(coefficients)
        targets = net.answer(mix(among_reached(coefficients), s), name="mixture")
        net.distill(targets, soft_cross_entropy, distillation_epochs)
        return {"coefficients": coefficients}

    def check(problem: Problem) -> None:
        check_reference_training(problem, "kt_pfl", reference_batch_size)

    return build_protocol(Setup(population, compressor, reference_batch_size), step, start, ["coefficients"], check)


_OWN = ("reference_batch_size", "distillation_epochs", "knowledge_step_size", "knowledge_penalty", "compressor")
SETTINGS = {
    "knowledge_step_size": strength_setting(
        0.1,
        "Step size of KT-pFL's knowledge coefficients, which say how much each device learns from each other.",
        destabilizes=True,
    ),
    "knowledge_penalty": strength_setting(
        0.5, "Weight of the penalty that keeps the knowledge coefficients near 1 / N."
    ),
}
ALGORITHMS.add(
    AlgorithmEntry(
        "kt_pfl",
        kt_pfl,
        settings={name: name for name in _OWN},
        uses=ATTACKABLE,
        sends="soft_decisions",
        contents={
            "soft decisions": "{batch} {decisions}",
            "mixture": "{batch} {decisions}, mixed with weights for this device",
        },
        traits={"staged"},
        title="KT-pFL",
        recommended={"local_epochs": 20},
        warnings=(warn_of_public_statistics, warn_of_fewer_than_two_bits),
    )
)
