# ddjax train --include=lookahead.py --algorithm=lookahead --momentum=0.5 --participation=0.25
import jax
import jax.numpy as jnp

from ddjax.algorithms import ALGORITHMS, Variant, build_fedavg
from ddjax.algorithms.fedavg import FEDERATED


def lookahead(population, *, fraction, beta):
    """FedAvg in which the server sends θ + β m, and then sets m ← β m + the mean update of the devices."""

    def init(key, params, problem):
        return jax.tree.map(jnp.zeros_like, params), ()  # the state of the server, and that of the devices

    def broadcast(params, momentum):
        return jax.tree.map(lambda p, m: p + beta * m, params, momentum)

    def remember(momentum, sent, average, answers):
        return jax.tree.map(lambda m, s, a: beta * m + (a - s), momentum, sent, average)

    variant = Variant(init=init, broadcast=broadcast, remember=remember)
    return build_fedavg(population, "lookahead", variant, fraction=fraction)


ALGORITHMS.add(FEDERATED("lookahead", lookahead, settings={"fraction": "client_fraction", "beta": "momentum"}))
