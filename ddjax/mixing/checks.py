"""Checks of a graph against the requirements of a mixer, and the limit on the consensus step size."""

from collections.abc import Sequence

import numpy as np
import scipy.sparse

from ddjax.errors import InputError, unknown_name_error
from ddjax.networks import Network, check_network, largest_consensus_step_size
from ddjax.networks.spectrum import gershgorin_step_size
from ddjax.types import NEEDS, TRAITS, Mixer


def check_mixing(mixer: Mixer, network: Network, weights: str = "", lossless: str = "") -> None:
    """Reject a graph that does not meet the requirements of a mixer.

    Args:
      mixer: the mixer, whose attributes state its requirements.
      network: `Problem.network`.
      weights: whether the mixing matrix must be `doubly`, `column` or `row` stochastic; `links` for no requirement. If
        empty, `mixer.weights` applies.
      lossless: name of the algorithm if the algorithm itself needs every message to arrive; otherwise empty.

    Raises:
      InputError: the graph does not meet a requirement, or `mixer.needs` or `mixer.traits` contains an unknown name.

    Examples:
      >>> changing = ddjax.build_topology("random_matching", 4).network
      >>> ddjax.mixing.check_mixing(ddjax.weighted_average(), changing)
      >>> ddjax.mixing.check_mixing(ddjax.choco(compressor, step_size=0.04), changing)
      Traceback (most recent call last):
      ddjax.errors.InputError: choco needs a fixed graph...
    """
    for kind, names, accepted in (("need", mixer.needs, NEEDS), ("trait", mixer.traits, TRAITS)):
        for name in names - accepted.keys():
            raise unknown_name_error(f"{kind} of the mixer {mixer.name}", name, accepted)
    if mixer.fewest > 1:
        values = np.max([(matrix != 0).sum(1) + (matrix.diagonal() == 0) for matrix in network.sample_matrices()], 0)
        if values.min() < mixer.fewest:
            raise InputError(
                f"{mixer.name} needs at least {mixer.fewest} values, but device {values.argmin()} has only "
                f"{values.min()}, its own and those of its neighbours; use a denser graph, or tolerate fewer attackers"
            )
    if "central" not in mixer.traits:
        check_network(
            network,
            weights or mixer.weights,
            fixed=mixer.name if "fixed_graph" in mixer.needs else "",
            lossless=lossless or (mixer.name if "lossless" in mixer.needs else ""),
        )


def largest_step_size(mixer: Mixer, network: Network, matrices: Sequence[scipy.sparse.csr_array]) -> float:
    """Compute the consensus step size `ζ` below which distillation is stable with this mixer.

    The limit applies to the consensus rule named `gradient`. It is 1 for a mixer without the trait `linear`.

    Args:
      mixer: the mixer.
      network: `Problem.network`.
      matrices: mixing matrices of the graph; see `networks.largest_consensus_step_size`.

    Raises:
      InputError: no stability limit is known for this graph.
    """
    if "linear" not in mixer.traits:
        return 1.0
    return gershgorin_step_size(matrices) if "late" in mixer.traits else largest_consensus_step_size(network, matrices)
