"""Proximal D-SGD, an algorithm for ddjax."""

from typing import Any

import jax

import ddjax
from ddjax.types import PyTree


# Each parameter after `net` becomes a flag, as in --pull=0.5.
@ddjax.protocol(reference="none", graph=True, title="Proximal D-SGD")
def proximal_dsgd(state: Any, net: Any, pull: float = 0.1) -> None:
    """D-SGD whose local steps are pulled back to where the round began, as in FedProx (Li et al., MLSys 2020)."""

    # TODO: replace this correction with your idea; help(ddjax.protocol) says what else a round can do
    def toward_start(key: jax.Array, gradient: PyTree, params: PyTree, start: PyTree) -> PyTree:
        return jax.tree.map(lambda g, p, s: g + pull * (p - s), gradient, params, start)

    net.train(correct=toward_start, corrections=[group.params for group in net.devices])
    net.devices = [group._replace(params=net.mix(group.params)) for group in net.devices]
