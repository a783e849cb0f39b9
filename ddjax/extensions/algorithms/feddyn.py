"""FedDyn: federated averaging with a dynamic regularizer on each device."""

from typing import Any

import jax
import jax.numpy as jnp

from ddjax.algorithms.fedavg import WITH_CLIENTS, Clients, Variant, build_fedavg, replicate_tree
from ddjax.algorithms.registry import ALGORITHMS
from ddjax.errors import check_number
from ddjax.learning import Population, single_group
from ddjax.stacked import fill_missing
from ddjax.types import Algorithm, Problem, PyTree

_MAX_NORM = 10.0  # of a gradient, as in the authors' code


def feddyn(population: Population, *, fraction: float = 1.0, proximal_weight: float = 0.1) -> Algorithm:
    """FedDyn (Acar et al., ICLR 2021, algorithm 1), as in the authors' code.

    Device `n` keeps `h_n`, the sum of all its past updates. The device receives the parameters `x`, takes its local
    steps along `g_n + α_n (θ − x + h_n)`, and sends its trained parameters `θ`. Here, `g_n` is the gradient of the
    private loss, and `α_n = α m̄ / m_n`, where `m_n` is the device's number of examples and `m̄` is the mean of these
    numbers over all devices. The server's model is the unweighted mean of the trained parameters. To form the next `x`,
    the server adds to this model the mean of `h_n` over all devices. At a fixed point, `x` minimizes the loss on the
    pooled data. In a local step, `g_n + α_n (h_n − x)` is clipped to the norm 10 before `α_n θ` is added. Every device
    predicts with the server's model.

    Args:
      population: devices of one architecture.
      fraction: `C` in (0, 1], the fraction of the devices that take part in a round.
      proximal_weight: `α > 0`, the weight of the dynamic regularizer.

    Raises:
      InputError: the devices have several architectures, or a numeric argument is outside the range given above.

    Examples:
      >>> ddjax.feddyn(population, fraction=0.25).message_bytes(problem).up
      {'parameters': 2600}
    """
    check_number("proximal_weight", proximal_weight, positive=True)
    trained = single_group(population, "feddyn").learner.trained

    def subtract(a: PyTree, b: PyTree) -> PyTree:
        return jax.tree.map(jnp.subtract, trained(a), trained(b))

    def init(key: jax.Array, params: PyTree, problem: Problem) -> tuple[PyTree, PyTree]:
        zeros = subtract(params, params)
        return zeros, replicate_tree(zeros, population.size)

    def correct(key: jax.Array, gradient: PyTree, params: PyTree, correction: tuple[PyTree, jax.Array]) -> PyTree:
        center, weight = correction
        linear = jax.tree.map(lambda g, x: g - weight * x, trained(gradient), center)
        norm = jnp.sqrt(sum(jnp.square(leaf).sum() for leaf in jax.tree.leaves(linear)))
        scale = jnp.minimum(_MAX_NORM / (norm + 1e-6), 1)
        return fill_missing(jax.tree.map(lambda g, p: scale * g + weight * p, linear, trained(params)), gradient)

    def local(clients: Clients) -> dict[str, Any]:
        weights = proximal_weight * clients.mean_examples / clients.examples
        return {"correct": correct, "corrections": (subtract(clients.received, clients.memory), weights)}

    def finish(clients: Clients, params: PyTree, steps: jax.Array) -> tuple[PyTree, PyTree]:
        return params, jax.tree.map(jnp.add, clients.memory, subtract(params, clients.received))

    def remember(mean: PyTree, sent: PyTree, average: PyTree, arrived: jax.Array) -> PyTree:
        return jax.tree.map(lambda h, step: h + arrived / population.size * step, mean, subtract(average, sent))

    def broadcast(params: PyTree, mean: PyTree) -> PyTree:
        return fill_missing(jax.tree.map(jnp.add, trained(params), mean), params)

    variant = Variant(init, broadcast, local, finish, remember, equal_weights=True)
    return build_fedavg(population, "feddyn", variant, fraction=fraction)


_SETTINGS = {"fraction": "participation", "proximal_weight": "proximal_weight"}
ALGORITHMS.add(
    WITH_CLIENTS(
        "feddyn",
        feddyn,
        settings=_SETTINGS,
        title="FedDyn",
        recommended={"local_epochs": 5, "proximal_weight": 0.01, "weight_decay": 0.001},
    )
)
