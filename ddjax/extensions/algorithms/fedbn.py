"""FedBN: devices share their models, except for the normalization layers."""

import jax

from ddjax.algorithms.fedavg import CLIENT_SETTINGS
from ddjax.algorithms.registry import ALGORITHMS, SAMPLING, AlgorithmEntry
from ddjax.errors import InputError
from ddjax.extensions.algorithms.personal import keep_local_layers
from ddjax.learning import Population, single_group
from ddjax.mixing import Compressor
from ddjax.models import by_name, from_names
from ddjax.types import Algorithm, Learner, Problem, PyTree


def fedbn(population: Population, *, fraction: float = 1.0, compressor: Compressor | None = None) -> Algorithm:
    """FedBN (Li, Jiang, Zhang, Kamp, Dou, ICLR 2021, algorithm 1): `fedavg` with local normalization layers.

    A device keeps the scales, biases and running statistics of its normalization layers. The server averages all other
    parameters as in `fedavg`. As in the authors' code, each round begins with a fresh optimizer. In that code, all
    devices take part in every round, and have equal weights. A device predicts with the averaged parameters and its own
    normalization layers.

    Normalization layers are recognized by the ending of their class name, or of a base class name, as in `BatchNorm2d`,
    `GroupNorm` or `RMSNorm`. A layer also counts as a normalization layer if it has running statistics and all its
    parameters are vectors. The paper has only BatchNorm.

    Args:
      population: devices of one architecture with normalization layers.
      fraction: `C` in (0, 1], the fraction of the devices that take part in a round.
      compressor: compression of messages, as in `ServerLink`.

    Raises:
      InputError: the devices have several architectures, or `C` is outside (0, 1]. `Algorithm.check` raises this error
        if the model has no normalization layer.

    Examples:
      >>> resnet = ddjax.supervised_learner(ddjax.build_model("resnet8", (8, 8), 10), optax.sgd(0.1))
      >>> algorithm = ddjax.fedbn(ddjax.Population([ddjax.Group(resnet, 8)], batch_size=32))
      >>> algorithm.message_bytes(problem).up  # without 480 of 77,562 parameters, of 4 bytes
      {'parameters': 308328}
    """
    group = single_group(population, "fedbn")
    stays = _mark_normalization(group.learner)
    algorithm = keep_local_layers(population, lambda problem: stays, fraction, compressor)

    def check(problem: Problem) -> None:
        algorithm.check(problem)
        if not any(jax.tree.leaves(stays)):
            raise InputError(
                "fedbn keeps normalization layers on the devices, but this model has none; use fedavg, or a model such "
                "as resnet8"
            )

    return algorithm._replace(check=check)


def _mark_normalization(learner: Learner) -> PyTree:
    """Return a pytree of bool, shaped like the parameters, that is true for the parameters of normalization layers.

    If the learner does not list its normalization layers, every layer whose parameters are all vectors counts as one.
    """
    params = jax.eval_shape(learner.init, jax.random.key(0)).params
    leaves = by_name(params)
    trained = by_name(learner.trained(params))
    layer_of = {name: name.rpartition(".")[0] for name in leaves}
    layers = {*layer_of.values()} - {layer_of[name] for name, leaf in leaves.items() if leaf.ndim != 1}
    if learner.normalization is not None:
        layers = layers & {layer_of[name] for name in leaves.keys() - trained.keys()} | learner.normalization
    return from_names({name: layer in layers for name, layer in layer_of.items()}, params)


ALGORITHMS.add(
    AlgorithmEntry(
        "fedbn",
        fedbn,
        settings=CLIENT_SETTINGS,
        uses=SAMPLING,
        sends="parameters",
        offers="",
        traits={"personal"},
        family="personalized models",
        contents={"parameters": "parameters of all layers except those that normalize"},
        title="FedBN",
        recommended={"local_epochs": 1},
    )
)
