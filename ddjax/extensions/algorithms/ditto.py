"""Ditto: each device trains a global model, and a personalized model that is regularized toward the global one."""

from typing import Any

import jax
import jax.numpy as jnp

from ddjax.algorithms.fedavg import add_proximal_term
from ddjax.errors import check_number
from ddjax.extensions.algorithms.personal import build_personalized, register_personalized
from ddjax.learning import Phase, Population, single_group
from ddjax.mixing import Compressor
from ddjax.types import Algorithm, Device, Mixer, Problem, PyTree


def ditto(
    population: Population,
    mixer: Mixer | None = None,
    *,
    fraction: float = 1.0,
    proximal_weight: float,
    compressor: Compressor | None = None,
) -> Algorithm:
    """Ditto (Li, Hu, Beirami, Smith, ICML 2021, algorithm 1): personalized models, regularized toward a global model.

    In a round, a device receives the global model `w`, and trains two models on the same minibatches. The first model
    starts from `w` with a fresh optimizer, and the server averages it as in `fedavg`. The second is the personalized
    model `v_n`, which stays on the device. Its training continues from the previous `v_n`, and minimizes
    `F_n(v) + λ/2 ‖v − w‖²`, where `F_n` is the private loss. Devices predict with `v_n`. A message contains the
    parameters of one model. A round reports the steps and the losses summed over both models.

    With a mixer, there is no server: neighbours mix their global models as in `dsgd`, and `w` differs from device to
    device (`--algorithm=ditto_neighbors`).

    The authors' code has the same local training, but its server draws devices in proportion to their numbers of
    examples and weights them equally. Here, the server draws devices uniformly and weights them by their numbers of
    examples. The authors' code can also pick `λ` on each device with validation data.

    Args:
      population: devices of one architecture.
      mixer: operation that mixes the global models; `None` for a server.
      fraction: `C` in (0, 1], the fraction of the devices that the server draws in a round. It must be 1 if a mixer is
        given.
      proximal_weight: `λ ≥ 0`, the strength of the pull toward the global model; with 0, the personalized models are
        trained purely locally.
      compressor: compression of messages to and from the server, as in `ServerLink`; a mixer has its own compressor.

    Raises:
      InputError: the devices have several architectures, `C` is outside (0, 1], or `λ` is negative.

    Examples:
      >>> algorithm = ddjax.ditto(population, fraction=0.25, proximal_weight=0.1)
      >>> algorithm.message_bytes(problem).up  # 650 parameters of 4 bytes
      {'parameters': 2600}
    """
    group = single_group(population, "ditto")
    check_number("proximal_weight", proximal_weight)

    def train(
        key: jax.Array, round: jax.Array, personal: Device, received: PyTree, problem: Problem, ids: Any
    ) -> tuple[Device, PyTree, Phase]:
        fresh = jax.vmap(group.learner.restart)(received)
        common, common_phase = population.train_group(group, key, round, fresh, problem, ids)
        weights = jnp.full(len(jax.tree.leaves(received)[0]), proximal_weight, float)
        personal, phase = population.train_group(
            group, key, round, personal, problem, ids, correct=add_proximal_term, corrections=(received, weights)
        )
        return personal, common.params, jax.tree.map(jnp.add, common_phase, phase._replace(gradients=None))

    return build_personalized(population, mixer, fraction, train, compressor=compressor, passes=2)


_SETTINGS = {"proximal_weight": "proximal_weight"}
register_personalized("ditto", ditto, _SETTINGS, ("ditto_neighbors", "Ditto on a graph"), title="Ditto")
