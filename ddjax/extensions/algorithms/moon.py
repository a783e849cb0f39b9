"""MOON: federated averaging with a contrastive loss between the features of models."""

import jax
import jax.numpy as jnp
import optax

from ddjax.algorithms.fedavg import CLIENT_SETTINGS, WITH_CLIENTS, Variant, build_fedavg
from ddjax.algorithms.registry import ALGORITHMS, UNTIMED
from ddjax.errors import check_number
from ddjax.learning import LossTerm, Population, single_group
from ddjax.learning.features import feature_width
from ddjax.mixing import Compressor
from ddjax.settings.fields import weight_setting
from ddjax.types import Activations, Algorithm, Problem, PyTree


def moon(
    population: Population,
    *,
    fraction: float = 1.0,
    extra_loss_weight: float = 1.0,
    contrastive_temperature: float = 0.5,
    compressor: Compressor | None = None,
) -> Algorithm:
    """MOON (Li, He, Song, CVPR 2021, algorithm 1): `fedavg` with a model-contrastive loss.

    The loss of an example has the additional term `−μ log(e^(s/τ) / (e^(s/τ) + e^(s'/τ)))`. Here, `s` is the cosine
    similarity between the features of the device's model and of the server's model, and `s'` is the cosine similarity
    between the features of the device's current model and of its previous model. The previous model comes from the last
    round in which the device took part. As in the authors' code, the previous model is initially a separate, randomly
    initialized model. Compared with `fedavg`, a step costs two more forward passes, and each device must store its
    previous model.

    The features are the inputs of the last layer. The paper's models have a projection head of two dense layers before
    the last layer. ddjax adds no layers, so include such a head in your model to match the paper.

    Args:
      population: devices of one architecture.
      fraction: `C` in (0, 1], the fraction of the devices that take part in a round.
      extra_loss_weight: `μ ≥ 0`, the weight of the contrastive term; with 0, the algorithm is `fedavg`.
      contrastive_temperature: `τ > 0`, the temperature of the contrastive term.
      compressor: compression of messages, as in `ServerLink`.

    Raises:
      InputError: the devices have several architectures, or a numeric argument is outside the range given above.
        `Algorithm.check` raises this error if the last layer is not dense.

    Examples:
      >>> ddjax.moon(population).message_bytes(problem).up
      {'parameters': 2600}
    """
    check_number("extra_loss_weight", extra_loss_weight)
    check_number("contrastive_temperature", contrastive_temperature, positive=True)
    learner = single_group(population, "moon").learner

    def contrast(seen: Activations, models: tuple[PyTree, PyTree]) -> jax.Array:
        positive, negative = (
            optax.cosine_similarity(seen.features, learner.features(params, seen.inputs), epsilon=1e-8)
            for params in models
        )
        return extra_loss_weight * jnp.logaddexp(0, (negative - positive) / contrastive_temperature)

    variant = Variant(
        init=lambda key, params, problem: ((), population.init(key)[0].params),
        local=lambda clients: {"term": LossTerm(contrast), "arrays": (clients.received, clients.memory)},
        finish=lambda clients, params, steps: (params, params),
    )
    algorithm = build_fedavg(population, "moon", variant, fraction=fraction, compressor=compressor)

    def check(problem: Problem) -> None:
        algorithm.check(problem)
        feature_width(learner, problem, "moon")

    return algorithm._replace(check=check)


_SETTINGS = CLIENT_SETTINGS | {name: name for name in ("extra_loss_weight", "contrastive_temperature")}
SETTINGS = {
    "contrastive_temperature": weight_setting(0.5, "τ: temperature of the contrastive loss.", positive=True),
}
ALGORITHMS.add(
    WITH_CLIENTS(
        "moon",
        moon,
        settings=_SETTINGS,
        refuses=UNTIMED,
        title="MOON",
        recommended={"local_epochs": 10, "optimizer": "momentum", "learning_rate": 0.01, "weight_decay": 1e-05},
    )
)
