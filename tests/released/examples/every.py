# ddjax train --include=every.py --topology=every:3:ring --algorithm=dsgd
import dataclasses

import jax
import scipy.sparse

from ddjax.networks import TOPOLOGIES, MixingMatrix, Network, NetworkRound, TopologyEntry, build_graph, build_topology
from ddjax.registry import Argument, integer_in_range


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class Every(Network):
    inner: MixingMatrix
    period: int = dataclasses.field(metadata={"static": True})
    changes = True
    devices = property(lambda self: self.inner.devices)

    def at_round(self, key, round):
        matrix = self.inner.thinned(self.inner.links() * (round % self.period == 0))
        return NetworkRound(matrix, matrix)

    def sample_matrices(self):
        return [*self.inner.sample_matrices(), *[scipy.sparse.eye_array(self.devices).tocsr()] * (self.period - 1)]


def every(request, period, spec):
    """A fixed graph whose links exist only in every `period`-th round."""
    build_graph(spec, request.devices)  # refuses a graph that itself changes
    topology = build_topology(spec, *request._replace(product="dense"))
    network = Every(topology.network, period)
    return topology._replace(network=network, matrices=network.sample_matrices())


TOPOLOGIES.add(TopologyEntry("every", every, (Argument("K", integer_in_range(1)), Argument("SPEC")), whole=True))
