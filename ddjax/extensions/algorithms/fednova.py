"""FedNova: federated averaging of updates that are normalized by the amount of local work."""

import functools
from typing import Any

import jax
import jax.numpy as jnp

from ddjax.algorithms.fedavg import CLIENT_SETTINGS, WITH_CLIENTS, Clients, Variant, build_fedavg
from ddjax.algorithms.registry import ALGORITHMS, Preference
from ddjax.algorithms.weaknesses import count_local_steps
from ddjax.errors import InputError, check_number
from ddjax.learning import Population, single_group
from ddjax.mixing import Compressor
from ddjax.stacked import expand_like, fill_missing
from ddjax.types import Algorithm, PyTree


def fednova(
    population: Population, *, local_momentum: float, fraction: float = 1.0, compressor: Compressor | None = None
) -> Algorithm:
    """FedNova (Wang et al., NeurIPS 2020, equation 7), for local SGD with or without momentum.

    A device that takes more steps moves further, so `fedavg` favours that device and minimizes a distorted objective.
    After `τ_n` steps with the momentum `β`, a device's update is a weighted sum of gradients, whose weights add up to
    `a_n = (τ_n − β (1 − β^τ_n) / (1 − β)) / (1 − β)`. As in the authors' code, the device sends `a_n`, receives the
    weighted mean `ā` of all `a_n`, and scales its update by `ā / a_n`; the server then averages as in `fedavg`. If all
    devices take the same number of steps, the algorithm is `fedavg`. This is the case when `local_epochs` is not set.

    Args:
      population: devices of one architecture, whose optimizer is SGD.
      local_momentum: `β` in [0, 0.9999], the momentum of that optimizer.
      fraction: `C` in (0, 1], the fraction of the devices that take part in a round.
      compressor: compression of the updates, as in `ServerLink`.

    Raises:
      InputError: the devices have several architectures, or a numeric argument is outside the range given above.

    Examples:
      >>> ddjax.fednova(population, local_momentum=0.0).message_bytes(problem).up  # 650 parameters and `a_n`
      {'parameters': 2604}
    """
    check_number("local_momentum", local_momentum, 0, 0.9999)
    trained, beta = single_group(population, "fednova").learner.trained, local_momentum

    def finish(clients: Clients, params: PyTree, steps: jax.Array) -> tuple[PyTree, PyTree]:
        work = (steps - beta * (1 - beta ** steps.astype(float)) / (1 - beta)) / (1 - beta)
        scale = (clients.weights * work).sum() / jnp.maximum(work, 1)  # an absent device has done none
        scaled = jax.tree.map(
            lambda x, y: x + expand_like(scale, x) * (y - x), trained(clients.received), trained(params)
        )
        return fill_missing(scaled, params), clients.memory

    variant = Variant(finish=finish, extra_numbers=1)
    return build_fedavg(population, "fednova", variant, fraction=fraction, compressor=compressor)


@functools.wraps(fednova)
def _build_for_optimizer(population: Population, optimizer: str, **settings: Any) -> Algorithm:
    if optimizer not in (momenta := {"sgd": 0.0, "momentum": 0.9}):
        raise InputError("fednova normalizes the updates of SGD, so it needs --optimizer=sgd or --optimizer=momentum")
    return fednova(population, local_momentum=momenta[optimizer], **settings)


def _warn_of_equal_steps(run: Any) -> str:
    if len({*count_local_steps(run)}) > 1:
        return ""
    return (
        "all devices take equally many steps, so fednova equals fedavg; use --local_epochs with a partition of unequal "
        "sizes, such as class_shares"
    )


ALGORITHMS.add(
    WITH_CLIENTS(
        "fednova",
        _build_for_optimizer,
        settings=CLIENT_SETTINGS | {"optimizer": "optimizer"},
        contents={"parameters": "parameters and an amount of local work"},
        title="FedNova",
        recommended={"local_epochs": 2},
        prefers={"local_epochs": Preference(1, "with equally many local steps, it equals fedavg")},
        warnings=(_warn_of_equal_steps,),
    )
)
