"""IFCA: the server keeps several models, and each device trains the one that fits its data best."""

from typing import Any

import jax
import jax.numpy as jnp
import optax

from ddjax.algorithms.fedavg import PERSONALIZED, build_fedavg
from ddjax.algorithms.registry import ALGORITHMS, SAMPLING
from ddjax.algorithms.variants import Clients, Parameters, Uploads, Variant
from ddjax.errors import check_number
from ddjax.learning import Population, single_group
from ddjax.registry import Argument, integer_in_range
from ddjax.stacked import fill_missing, replicate_tree, select_devices, weighted_sum, without_statistics
from ddjax.types import Algorithm, Problem, PyTree

_NOISE = 0.01


def ifca(population: Population, clusters: int = 2, *, fraction: float = 1.0) -> Algorithm:
    """Federated learning with clusters (IFCA; Ghosh et al., NeurIPS 2020, algorithm 1, option II).

    The server sends all `k` models, which start from different random parameters. Each drawn device trains the model
    with the lowest loss on its examples, and the server averages the trained copies of each model with equal weights. A
    device predicts with the model that it chose last, or with the first model if the device has never been drawn. As in
    the authors' code, a model that no device chooses stays as it is, so a run may use fewer than `k` models.

    If the initial parameters are not random, as in a constructed or pretrained module, all models except the first
    start from copies with Gaussian noise of 1 % of each array's root mean square.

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
        starts = jax.vmap(lambda key: _separate(key, learner.init(key).params, params))(keys)
        return starts, jnp.zeros(population.size, jnp.int32)

    def local(clients: Clients) -> dict[str, Any]:
        models = join(pick(clients.received, 0), clients.shared)
        count = len(clients.ids)
        losses = jax.lax.map(lambda model: clients.compute_losses(replicate_tree(model, count)), models)
        choices = losses.argmin(0).astype(jnp.int32)
        return {"start": pick(models, choices), "carried": choices}

    def aggregate(uploads: Uploads) -> Parameters:
        members = (uploads.reports == jnp.arange(clusters)[:, None]) & uploads.answered
        means = weighted_sum(members / jnp.maximum(members.sum(1, keepdims=True), 1), uploads.parameters)
        models = select_devices(members.any(1), means, join(uploads.model, uploads.server))
        return Parameters(pick(models, 0), pick(models, slice(1, None)))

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


def _are_equal(first: PyTree, second: PyTree) -> jax.Array:
    return jnp.all(jnp.array(jax.tree.leaves(jax.tree.map(jnp.array_equal, first, second))))


def _separate(key: jax.Array, params: PyTree, first: PyTree) -> PyTree:
    """Add noise to `params` if they equal `first`, because no device would ever choose the second of equal models."""
    trained = without_statistics(params)
    amount = _NOISE * _are_equal(params, first)

    def perturb(leaf: jax.Array, noise: jax.Array) -> jax.Array:
        return leaf + amount * jnp.maximum(jnp.sqrt(jnp.mean(leaf**2)), _NOISE) * noise

    return fill_missing(jax.tree.map(perturb, trained, optax.tree.random_like(key, trained)), params)


def _warn_of_given_weights(run: Any) -> str:
    init = run.population.groups[0].learner.init
    if not jax.jit(lambda: _are_equal(*(init(jax.random.key(seed)).params for seed in (0, 1))))():
        return ""
    return (
        "the model brings its own weights, so the models of ifca differ only by noise at the start, and all devices "
        "may choose the same one; try several seeds"
    )


ALGORITHMS.add(
    PERSONALIZED(
        "ifca",
        ifca,
        (Argument("CLUSTERS", integer_in_range(2, 1000), optional=True),),
        settings={"fraction": "participation"},
        uses=tuple(name for name in SAMPLING if name != "mixing"),
        contents={"report": "the number of a model", "shared arrays": "the other models"},
        title="IFCA",
        recommended={"local_steps": 10},
        warnings=(_warn_of_given_weights,),
    )
)
