"""Communication topologies: graphs and their mixing matrices, static or time-varying, with optional faults."""

from ddjax.networks.changing import Cycle, as_network
from ddjax.networks.checks import check_network
from ddjax.networks.faults import Faulty
from ddjax.networks.links import Links, from_matrices
from ddjax.networks.matrices import Dense
from ddjax.networks.network import MixingMatrix, Network, NetworkRound
from ddjax.networks.redrawn import ErdosRenyi, Relabeled
from ddjax.networks.registry import TOPOLOGIES, Request, TopologyEntry
from ddjax.networks.topology import Topology, build_graph, build_topology, largest_consensus_step_size
from ddjax.networks.weights import MIXING_WEIGHTS, mixing_matrix

__all__ = [
    "MIXING_WEIGHTS",
    "TOPOLOGIES",
    "Cycle",
    "Dense",
    "ErdosRenyi",
    "Faulty",
    "Links",
    "MixingMatrix",
    "Network",
    "NetworkRound",
    "Relabeled",
    "Request",
    "Topology",
    "TopologyEntry",
    "as_network",
    "build_graph",
    "build_topology",
    "check_network",
    "from_matrices",
    "largest_consensus_step_size",
    "mixing_matrix",
]
