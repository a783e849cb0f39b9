"""IFCA: the server keeps several models, and each device trains the one that fits its data best."""

from typing import Any

import jax
import jax.numpy as jnp

from ddjax.algorithms.fedavg import PERSONALIZED, build_fedavg
from ddjax.algorithms.registry import ALGORITHMS, SAMPLING
from ddjax.algorithms.variants import Clients, Uploads, Variant
from ddjax.errors import check_number
from ddjax.learning import Population, single_group
from ddjax.registry import Argument, integer_in_range
from ddjax.stacked import replicate_tree, select_devices, weighted_sum
from ddjax.types import Algorithm, Problem, PyTree


def ifca(population: Population, clusters: int = 2, *, fraction: float = 1.0) -> Algorithm:
    """Federated learning with clusters (IFCA; Ghosh et al., NeurIPS 2020, algorithm 1, option II).

    The server sends all `k` models, which start from different random parameters. Each drawn device trains the model
    with the lowest loss on its examples, and the server averages the trained copies of each model with equal weights. A
    device predicts with the model that it chose last, or with the first model if the device has never been drawn. As in
    the authors' code, a model that no device chooses stays as it is, so a run may use fewer than `k` models.

    Args:
      population: devices of one architecture.
      clusters: `k ≥ 2`, the number of models.
      fraction: `C` in (0, 1], the fraction of the devices that take part in a round.

    Raises:
      InputError: the devices have several architectures, or a number is out of bounds.

    Examples:
      >>> ddjax.ifca(population, 3).message_bytes(problem).down
      {'parameters': 2600, 'shared arrays': 5200}
    """
    check_number("clusters", clusters, 2)
    learner = single_group(population, "ifca").learner

    def join(first: PyTree, rest: PyTree) -> PyTree:
        """Stack all models: FedAvg's own is the first, and the others are the server's additional state."""
        return jax.tree.map(lambda a, b: jnp.concatenate([a[None], b]), first, rest)

    def pick(models: PyTree, index: Any) -> PyTree:
        return jax.tree.map(lambda leaf: leaf[index], models)

    def init(key: jax.Array, params: PyTree, problem: Problem) -> tuple[PyTree, jax.Array]:
        keys = jax.random.split(jax.random.fold_in(key, population.size), clusters - 1)
        return jax.vmap(learner.init)(keys).params, jnp.zeros(population.size, jnp.int32)

    def local(clients: Clients) -> dict[str, Any]:
        models, count = join(pick(clients.received, 0), clients.shared), len(clients.ids)
        losses = jax.lax.map(lambda model: clients.compute_losses(replicate_tree(model, count)), models)
        choices = losses.argmin(0).astype(jnp.int32)
        return {"start": pick(models, choices), "carried": choices}

    def aggregate(uploads: Uploads) -> tuple[PyTree, PyTree]:
        members = (uploads.reports == jnp.arange(clusters)[:, None]) & uploads.answered
        means = weighted_sum(members / jnp.maximum(members.sum(1, keepdims=True), 1), uploads.parameters)
        models = select_devices(members.any(1), means, join(uploads.model, uploads.server))
        return pick(models, 0), pick(models, slice(1, None))

    variant = Variant(
        init=init,
        share=lambda params, server: server,
        local=local,
        finish=lambda clients, params, steps, carried: (params, carried),
        report=lambda clients, params, steps, carried: carried,
        aggregate=aggregate,
        personalize=lambda params, server, memory: pick(join(params, server), memory),
    )
    return build_fedavg(population, "ifca", variant, fraction=fraction)


ALGORITHMS.add(
    PERSONALIZED(
        "ifca",
        ifca,
        (Argument("CLUSTERS", integer_in_range(2, 1000), optional=True),),
        settings={"fraction": "client_fraction"},
        uses=tuple(name for name in SAMPLING if name != "mixing"),
        contents={"report": "the number of a model", "shared arrays": "the other models"},
    )
)
