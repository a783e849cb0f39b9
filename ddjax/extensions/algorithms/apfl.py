"""APFL: each device predicts with a learned mixture of a local model and the global model."""

from typing import Any

import jax
import jax.numpy as jnp
import optax

from ddjax.algorithms.fedavg import CLIENT_SETTINGS, PERSONALIZED, build_fedavg
from ddjax.algorithms.registry import ALGORITHMS
from ddjax.algorithms.variants import Clients, Variant
from ddjax.errors import check_number
from ddjax.learning import LocalStep, Population, single_group
from ddjax.mixing import Compressor
from ddjax.registry import Argument, number_in_range
from ddjax.stacked import add, fill_missing, replicate_tree, scale, subtract, without_statistics
from ddjax.types import Algorithm, Device, PyTree


def apfl(
    population: Population,
    alpha: float = 0.5,
    adaptation: float = 1.0,
    *,
    learning_rate: optax.ScalarOrSchedule,
    fraction: float = 1.0,
    compressor: Compressor | None = None,
) -> Algorithm:
    """Adaptive personalized federated learning (APFL; Deng, Kamani, Mahdavi 2020, algorithm 1).

    The global model `w` is trained by FedAvg with equal weights. Each device also keeps a local model `v` and a weight
    `α`, and predicts with `v̄ = α v + (1 − α) w`. After each step on `w`, the device updates `v` and `α` by a gradient
    step on the loss of `v̄`, with the same minibatch. The mixture `v̄` takes its running statistics, as in BatchNorm,
    from `v`.

    The authors' code mixes the outputs of the two models instead of their parameters, which is equivalent for linear
    models. That code also changes `α` only once per round. The library PFLlib trains `v` on the loss of `v` instead of
    `v̄`, and mixes the two models after the round.

    Args:
      population: devices of one architecture.
      alpha: the initial `α` in [0, 1].
      adaptation: step size of `α`, relative to the learning rate; 0 keeps `α` fixed.
      learning_rate: the learning rate of the devices, as a number or a schedule over rounds.
      fraction: `C` in (0, 1], the fraction of the devices that take part in a round.
      compressor: compression of messages, as in `ServerLink`.

    Raises:
      InputError: the devices have several architectures, or a number is out of bounds.

    Examples:
      >>> ddjax.apfl(population, learning_rate=0.05).message_bytes(problem).up
      {'parameters': 2600}
    """
    check_number("alpha", alpha, maximum=1)
    learner = single_group(population, "apfl").learner

    def mix(weight: jax.Array, local: PyTree, common: PyTree) -> PyTree:
        return fill_missing(add(common, scale(weight, subtract(without_statistics(local), common))), local)

    def step(tools: LocalStep, device: Device, carried: tuple) -> tuple[Device, tuple]:
        personal, weight, rate = carried
        device = tools.update(device, tools.gradient)
        gradient = tools.gradient_at(mix(weight, personal.params, device.params))
        trained = without_statistics(gradient)
        slope = optax.tree.vdot(trained, subtract(without_statistics(personal.params), device.params))
        personal = tools.update(personal, fill_missing(scale(weight, trained), gradient))
        return device, (personal, jnp.clip(weight - rate * slope, 0, 1), rate)

    def local(clients: Clients, round: jax.Array) -> dict[str, Any]:
        models, weights = clients.memory
        rate = adaptation * (learning_rate(round) if callable(learning_rate) else learning_rate)
        return {"step": step, "carried": (jax.vmap(learner.restart)(models), weights, jnp.full_like(weights, rate))}

    variant = Variant(
        init=lambda key, params, problem: ((), replicate_tree((params, jnp.asarray(alpha, float)), population.size)),
        local=local,
        finish=lambda clients, params, steps, carried: (params, (carried[0].params, carried[1])),
        personalize=lambda params, server, memory: mix(memory[1], memory[0], params),
        equal_weights=True,
    )
    return build_fedavg(population, "apfl", variant, fraction=fraction, compressor=compressor)


_ARGUMENTS = (
    Argument("ALPHA", number_in_range(0, 1), optional=True),
    Argument("ADAPTATION", number_in_range(0), optional=True),
)
ALGORITHMS.add(
    PERSONALIZED(
        "apfl",
        apfl,
        _ARGUMENTS,
        settings=CLIENT_SETTINGS | {"learning_rate": "learning_rate"},
        title="APFL",
        recommended={"local_steps": 10},
    )
)
