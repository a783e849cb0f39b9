"""q-FedAvg: a server that gives more weight to the clients with a high loss."""

from typing import Any

import jax
import jax.numpy as jnp
import optax

from ddjax.algorithms.fedavg import CLIENT_SETTINGS, WITH_CLIENTS, build_fedavg
from ddjax.algorithms.registry import ALGORITHMS, UNTIMED
from ddjax.algorithms.variants import Update, Uploads, Variant
from ddjax.errors import check_number
from ddjax.learning import Population
from ddjax.mixing import Compressor
from ddjax.registry import Argument, number_in_range
from ddjax.stacked import norms, scale, subtract, weighted_sum, without_statistics
from ddjax.types import Algorithm, PyTree


def qffl(
    population: Population,
    q: float = 1.0,
    *,
    learning_rate: optax.ScalarOrSchedule,
    fraction: float = 1.0,
    compressor: Compressor | None = None,
) -> Algorithm:
    """q-FedAvg, which minimizes `Σ_n F_n^(q+1)` for fairness (q-FFL; Li, Sanjabi, Beirami, Smith, ICLR 2020).

    Each client uses all its examples to compute the loss `F` of the server's model. It sends `F` and its update `Δ`.
    The server adds `Σ F^q Δ / Σ (F^q + q F^(q−1) ‖Δ‖² / η)` to its model, where the sums are over clients and `η` is
    the local learning rate. To draw clients in proportion to their numbers of examples, as the authors do, use the
    client selection rule `examples`. A robust aggregation rule takes the place of both sums.

    Args:
      population: devices of one architecture, whose optimizer is SGD.
      q: `q ≥ 0`; with 0, the algorithm is `fedavg` with equal weights.
      learning_rate: `η`, as a number or a schedule over rounds.
      fraction: `C` in (0, 1], the fraction of the devices that take part in a round.
      compressor: compression of the updates, as in `ServerLink`.

    Raises:
      InputError: the devices have several architectures, or a number is out of bounds.

    Examples:
      >>> ddjax.qffl(population, learning_rate=0.05).message_bytes(problem).up
      {'parameters': 2600, 'report': 4}
    """
    check_number("q", q)

    def report(clients: Any, params: PyTree, steps: jax.Array) -> jax.Array:
        return clients.compute_losses(clients.received)

    def aggregate(uploads: Uploads, round: jax.Array) -> Update:
        rate = learning_rate(round) if callable(learning_rate) else learning_rate
        losses = uploads.reports + 1e-10
        weights = uploads.answered * (losses / losses.max()) ** q
        updates = subtract(without_statistics(uploads._individual), uploads.model)
        curvatures = weights * (1 + q * norms(updates) ** 2 / (losses * jnp.maximum(rate, 1e-20)))
        if not uploads._rule:
            return Update(weighted_sum(weights / curvatures.sum(), updates))
        update, curvature = jax.tree.map(lambda leaf: leaf[0], uploads._rule((scale(weights, updates), curvatures)))
        return Update(scale(1 / curvature, update))

    variant = Variant(report=report, aggregate=aggregate, equal_weights=True)
    return build_fedavg(population, "qffl", variant, fraction=fraction, compressor=compressor)


ALGORITHMS.add(
    WITH_CLIENTS(
        "qffl",
        qffl,
        (Argument("Q", number_in_range(0, 100), optional=True),),
        settings=CLIENT_SETTINGS | {"learning_rate": "learning_rate"},
        refuses=UNTIMED,
        contents={"report": "the loss before training"},
        title="q-FedAvg",
        recommended={"local_epochs": 1},
    )
)
