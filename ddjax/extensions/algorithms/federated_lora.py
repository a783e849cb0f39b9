"""FFA-LoRA and FedSA-LoRA, which send only one of LoRA's two matrices.

LoRA's weight update is the product `B A`. Averaging both matrices distorts this update, because the product of the
means is not the mean of the products.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import optax

from ddjax.algorithms.fedavg import CLIENT_SETTINGS, WITH_CLIENTS, build_fedavg
from ddjax.algorithms.registry import ALGORITHMS
from ddjax.algorithms.variants import Variant
from ddjax.errors import InputError
from ddjax.extensions.algorithms.personal import keep_local_layers
from ddjax.learning import Population, single_group
from ddjax.mixing import Compressor
from ddjax.models import by_name, from_names
from ddjax.types import Algorithm


def ffa_lora(
    population: Population,
    *,
    fraction: float = 1.0,
    compressor: Compressor | None = None,
    server_optimizer: optax.GradientTransformation | None = None,
    aggregate: Callable[..., Any] | None = None,
) -> Algorithm:
    """FFA-LoRA (Sun, Li, Li, Ding, ICLR 2024): `fedavg` in which the matrices `A` keep their random initial values.

    The devices train and send the matrices `B`, and any layer that is trained in full, such as a new classifier. The
    arguments are those of `fedavg`.

    Raises:
      InputError: the devices have several architectures, or no parameter has `lora_A` in its name.

    Examples:
      >>> from flax import nnx
      >>> def model(rngs):
      ...     return nnx.Sequential(lambda x: x.reshape(-1, 64), nnx.LoRA(64, 2, 10, rngs=rngs))
      >>> adapters = ddjax.Population([ddjax.Group(ddjax.supervised_learner(model, optax.sgd(0.1)), 8)], batch_size=32)
      >>> ddjax.ffa_lora(adapters).message_bytes(problem).up  # 20 parameters of 4 bytes
      {'parameters': 80}
    """
    _check_adapters(population, "ffa_lora")
    variant = Variant(is_frozen=_is_matrix_a, aggregate=aggregate)
    return build_fedavg(
        population, "ffa_lora", variant, fraction=fraction, compressor=compressor, server_optimizer=server_optimizer
    )


def fedsa_lora(population: Population, *, fraction: float = 1.0, compressor: Compressor | None = None) -> Algorithm:
    """FedSA-LoRA (Guo et al., ICLR 2025): the server averages the matrices `A`, and each device keeps its own `B`.

    As in the authors' experiments on GLUE, the classifier also stays on the device. The arguments are those of
    `fedavg`.

    Raises:
      InputError: the devices have several architectures, or no parameter has `lora_A` in its name.

    Examples:
      >>> from flax import nnx
      >>> def model(rngs):
      ...     return nnx.Sequential(lambda x: x.reshape(-1, 64), nnx.LoRA(64, 2, 10, rngs=rngs))
      >>> adapters = ddjax.Population([ddjax.Group(ddjax.supervised_learner(model, optax.sgd(0.1)), 8)], batch_size=32)
      >>> ddjax.fedsa_lora(adapters).message_bytes(problem).up  # 128 parameters of 4 bytes
      {'parameters': 512}
    """
    _check_adapters(population, "fedsa_lora")
    stays = from_names({name: not _is_matrix_a(name) for name in by_name(population.parameters)}, population.parameters)
    return keep_local_layers(population, lambda problem: stays, fraction, compressor)


def _is_matrix_a(name: str) -> bool:
    return "lora_a" in name.lower()


def _check_adapters(population: Population, name: str) -> None:
    single_group(population, name)
    if not any(map(_is_matrix_a, by_name(population.parameters))):
        raise InputError(f"{name} needs a model with LoRA's matrices; use a pretrained model with --adapters=lora:8")


ALGORITHMS.add(
    replace(
        ALGORITHMS["fedavg"],
        name="ffa_lora",
        build=ffa_lora,
        contents={"parameters": "parameters other than LoRA's matrices A"},
        title="FFA-LoRA",
        recommended={"local_steps": 10},
    )
)
ALGORITHMS.add(
    WITH_CLIENTS(
        "fedsa_lora",
        fedsa_lora,
        settings=CLIENT_SETTINGS,
        offers="",
        traits={"personal"},
        family="personalized models",
        contents={"parameters": "LoRA's matrices A"},
        title="FedSA-LoRA",
        recommended={"local_steps": 10},
    )
)
