"""Construction of topologies from their names: static and time-varying graphs with their mixing matrices.

An edge `m → n` of a directed graph means that `m` sends to `n`, and `W[n, m]` is the weight that `n` gives to what it
receives from `m`. Consensus on the average needs a doubly stochastic matrix on a strongly connected graph. Push-sum
needs a column-stochastic matrix. A row-stochastic matrix is enough for mixers that do not have to reach the average,
such as gossip.
"""

from __future__ import annotations  # so that `inspect.signature` needs none of the late imports

import dataclasses
import functools
import math
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import jax
import numpy as np
import scipy.sparse

from ddjax.backend.exclusive import run_exclusively
from ddjax.backend.limits import MOST_DENSE_LINKS, MOST_DEVICES, check_count, check_links
from ddjax.backend.memo import ObjectKey, compute_once
from ddjax.errors import InputError, unknown_name_error
from ddjax.networks import spectrum
from ddjax.networks.base_graph import base_graph
from ddjax.networks.changing import Cycle
from ddjax.networks.checks import check_connected, check_stochastic
from ddjax.networks.complete import Complete, MeanMatrices
from ddjax.networks.faults import Faulty, all_symmetric
from ddjax.networks.hops import hops_if_sparse
from ddjax.networks.links import Links, from_matrices
from ddjax.networks.matrices import Dense
from ddjax.networks.network import MOST_PAIRED_DEVICES, Network
from ddjax.networks.redrawn import ErdosRenyi, Relabeled, SparseErdosRenyi
from ddjax.networks.registry import (
    TOPOLOGIES,
    FileEntry,
    GeneratorEntry,
    RandomEntry,
    Request,
    TopologyEntry,
    parse_graph,
)
from ddjax.networks.weights import (
    MIXING_WEIGHTS,
    Adjacency,
    adjacency_matrix,
    default_weights,
    metropolis_hastings,
    mixing_matrix,
)
from ddjax.registry import Argument, integer_in_range, number_in_range

if TYPE_CHECKING:
    import networkx as nx


class Topology(NamedTuple):
    """Validated communication graph with its mixing matrices.

    Attributes:
      name: the topology's name with its arguments, such as `random_regular:4`.
      weights: name of the rule that computed the mixing weights, such as `metropolis_hastings`.
      network: the `Network` to use as `Problem.network`.
      matrices: sparse float64 arrays `[N, N]`: the mixing matrix of a static graph, the matrices of one period of a
        periodic graph, or a few sampled matrices of a graph that is redrawn in each round.
      note: remark for the user on how the graph was read or drawn; empty if there is nothing to report.
      nodes: name of each device's node in the user's graph; empty if the nodes are the numbers of the devices.
    """

    name: str
    weights: str
    network: Network
    matrices: Sequence[scipy.sparse.csr_array]
    note: str = ""
    nodes: tuple[str, ...] = ()

    @property
    def directed_edges(self) -> float:
        """Number of links that carry a message in a round, averaged over rounds; an undirected edge counts twice."""
        if isinstance(self.matrices, MeanMatrices):
            return self.matrices.devices * (self.matrices.devices - 1.0)
        links = [matrix.count_nonzero() - np.count_nonzero(matrix.diagonal()) for matrix in self.matrices]
        return sum(links) / len(links)

    @property
    def spectral_gap(self) -> float | None:
        """Spectral gap (see `spectrum.spectral_gap`); `None` if messages can be lost or it cannot be computed."""
        if self.network.loses_messages:
            return None
        compute = functools.partial(spectrum.spectral_gap, self.matrices, drawn=self.network.draws)
        return compute_once((spectrum.spectral_gap, ObjectKey(self.matrices)), compute)

    def largest_consensus_step_size(self) -> float:
        """Compute the largest stable consensus step size; see `spectrum.largest_consensus_step_size`."""
        return largest_consensus_step_size(self.network, self.matrices)


def largest_consensus_step_size(network: Network, matrices: Sequence[scipy.sparse.csr_array] | None = None) -> float:
    """Compute the largest stable step size `ζ` of the consensus rule `gradient`, `z ← W z + ζ (s − z)`.

    See `spectrum.largest_consensus_step_size`.

    Args:
      network: topology, as in `Problem.network`.
      matrices: mixing matrices in full precision; by default `network.sample_matrices()`.

    Raises:
      InputError: if this step size cannot be computed for the topology.

    Examples:
      >>> from ddjax.networks import build_topology, largest_consensus_step_size
      >>> round(largest_consensus_step_size(build_topology("ring", 32).network), 3)  # 2/3
      0.667
      >>> round(largest_consensus_step_size(build_topology("hypercube", 32).network), 3)  # 2/(5 + 1)
      0.333
    """
    matrices = matrices or network.sample_matrices()
    if network.loses_messages and not network.keeps_mean:  # a lost message only increases a diagonal entry
        return spectrum.gershgorin_step_size(matrices)
    if network.loses_messages and not all_symmetric(matrices):
        raise InputError(
            "the largest stable consensus step size of push_sum is unknown on a directed graph whose links fail; use "
            "consensus tracking, which needs no step size"
        )
    # If links fail in both directions, no eigenvalue of a symmetric matrix decreases.
    return spectrum.largest_consensus_step_size(matrices)


PRODUCTS = ("dense", "gather", "shift")  # see `ExecutionPlan.choose_mixing_strategy`
_FEW_DEVICES = 64  # below this number, a dense matrix is fastest for any graph


def build_topology(
    spec: str, devices: int, weights: str = "", seed: int = 0, stochastic: str = "doubly", product: str = ""
) -> Topology:
    """Build and validate the topology that `spec` names.

    The graph must be connected. If the topology alternates between several graphs, only their union must be connected.
    A random graph is drawn up to 100 times, until it is connected.

    Args:
      spec: name in `TOPOLOGIES` with its arguments, such as `ring`, `erdos_renyi:0.2` or `graph:FILE`.
      devices: number of devices `N`.
      weights: name of the rule that computes the mixing weights, such as `metropolis_hastings`. If empty, a rule is
        chosen that suits the graph and the argument `stochastic`.
      seed: seed of random graphs.
      stochastic: which sums of the mixing matrix `W` must be 1: `column` (each column), `row` (each row), `doubly`
        (both) or `links` (no requirement).
      product: how multiplication by `W` is implemented: `dense`, `gather` or `shift`. If empty, the fastest
        implementation is chosen.

    Raises:
      InputError: if a name is unknown, the arguments in `spec` are invalid, a file cannot be read, or the topology is
        invalid.

    Examples:
      >>> from ddjax.networks import build_topology
      >>> for spec in ("ring", "torus", "hypercube", "complete"):
      ...     print(spec, round(build_topology(spec, 16).spectral_gap, 3))
      ring 0.051
      torus 0.4
      hypercube 0.4
      complete 1.0
    """
    return build_requested_topology(spec, Request(devices, weights, seed, stochastic, product))


def build_requested_topology(spec: str, request: Request) -> Topology:
    """Do what `build_topology` does, with all options in one object."""
    if request.devices < 1:
        raise InputError(f"a topology needs at least one device, got {request.devices}")
    check_count(request.devices, MOST_DEVICES, "devices", "lower --devices")
    if request.product and request.product not in PRODUCTS:
        raise unknown_name_error("mixing product", request.product, PRODUCTS)
    choice = TOPOLOGIES.parse(spec)
    try:
        with run_exclusively():
            if choice.entry.whole:
                return choice.build(request)._replace(name=spec)
            if spec == "complete" and TOPOLOGIES.is_builtin(spec) and request.devices > 1:
                return _build_complete(request)._replace(name=spec)
            return _topology_from_specs([spec], request)._replace(name=spec)
    except InputError as error:
        names_topology = str(error).startswith("topology")
        if names_topology:
            raise error from None
        raise InputError(f"topology {spec!r}: {error}") from None


def _build_complete(request: Request) -> Topology:
    """Build the complete graph from arrays; NetworkX would need Python objects for each of its `N²` links."""
    is_plain = request.weights in ("", "metropolis_hastings") and MIXING_WEIGHTS.is_builtin("metropolis_hastings")
    if is_plain and request.product in ("", "dense"):
        return _build_mean(request)
    check_links(request.devices * (request.devices - 1), MOST_DENSE_LINKS // 4)
    links = scipy.sparse.csr_array(~np.eye(request.devices, dtype=bool), dtype=float)
    links.indices = links.indices.astype(np.int64)  # as from NetworkX; the digests of stored runs cover these arrays
    links.indptr = links.indptr.astype(np.int64)
    degrees = links.sum(1)
    weights = request.weights or "metropolis_hastings"
    matrix = MIXING_WEIGHTS.parse(weights).build(Adjacency(links, degrees, degrees, directed=False))
    return topology_from_matrices([matrix], request)._replace(weights=weights)


def _build_mean(request: Request) -> Topology:
    """Build the complete graph with Metropolis-Hastings weights, which are all equal."""
    matrices = MeanMatrices(request.devices)
    if request.devices >= _FEW_DEVICES and not request.product:
        return Topology("", "metropolis_hastings", Complete(request.devices), matrices)
    (matrix,) = matrices
    return Topology("", "metropolis_hastings", Dense(matrix.toarray(), hops_if_sparse(matrix)), [matrix])


def build_idle_ring(devices: int, stochastic: str, product: str) -> Topology:
    """Build a placeholder ring for an algorithm that does not use the graph.

    This function avoids importing NetworkX, which takes half a second.
    """
    if not 3 <= devices <= MOST_DEVICES or (product and product not in PRODUCTS):
        return build_topology("ring", devices, "", 0, stochastic, product)
    offsets = [1 - devices, -1, 1, devices - 1]
    degrees = np.full(devices, 2.0)
    links = scipy.sparse.diags_array([1.0] * 4, offsets=offsets, shape=(devices, devices), format="csr")
    links.indices = links.indices.astype(np.int64)
    links.indptr = links.indptr.astype(np.int64)
    matrix = metropolis_hastings(Adjacency(links, degrees, degrees, directed=False))
    request = Request(devices, "metropolis_hastings", 0, stochastic, product)
    return _store_matrices([matrix], request)._replace(name="ring")


def build_graph(spec: str, devices: int, seed: int = 0) -> nx.Graph:
    """Build the graph that `spec` names on nodes `0 … devices − 1`, without self-loops.

    A random graph is the one that `build_topology` uses. If none of its draws is connected, the first is returned.

    Raises:
      InputError: if no fixed graph has this name, the arguments in `spec` are invalid, or a file cannot be read.

    Examples:
      >>> from ddjax.networks import build_graph
      >>> build_graph("torus", 12)
      <networkx.classes.graph.Graph object ...>
      >>> sorted(build_graph("torus", 12)[0])  # neighbours of device 0 in the grid of 3 × 4
      [1, 3, 4, 8]
    """
    from ddjax.networks import members  # loads NetworkX, which is slow

    choices = [parse_graph(spec)]
    request = Request(devices, seed=seed)
    try:
        return members.draw_connected_members(choices, request)[0]
    except members.NoConnectedDrawError:
        return members.draw_members(choices, request)[0]


def _topology_from_specs(specs: Sequence[str], request: Request) -> Topology:
    """Make a topology from the fixed graphs that `specs` name, which are used in turn."""
    from ddjax.networks.members import draw_connected_members

    choices = [*map(parse_graph, specs)]
    are_files = all(isinstance(choice.entry, FileEntry) for choice in choices)
    members = draw_connected_members(choices, request, must_cover=are_files)
    source = f"ddjax.networks.build_graph({str(specs[0])!r}, {request.devices})"
    return topology_from_graphs(members, request, source if are_files and len(specs) == 1 else "")


def topology_from_graphs(members: Sequence[nx.Graph], request: Request, source: str = "") -> Topology:
    """Make a topology from one graph, or from several graphs that are used in turn.

    `source` is as in `check_connected`.
    """
    if sizes := {len(graph) for graph in members} - {request.devices}:
        raise InputError(f"the graph has {sizes.pop()} nodes, but there are {request.devices} devices")
    # Advice on the weights would be of no use for a graph that is not connected.
    check_connected(sum(map(adjacency_matrix, members)), source)
    names = [request.weights or default_weights(graph, request.stochastic) for graph in members]
    matrices = [mixing_matrix(graph, name) for graph, name in zip(members, names, strict=True)]
    remarks = (remark for graph in members for remark in graph.graph.get("note", "").split("; ") if remark)
    return topology_from_matrices(matrices, request)._replace(
        weights="+".join(dict.fromkeys(names)),
        note="; ".join(dict.fromkeys(remarks)),
        nodes=next((graph.graph["nodes"] for graph in members if "nodes" in graph.graph), ()),
    )


def topology_from_matrices(matrices: Sequence[scipy.sparse.csr_array], request: Request) -> Topology:
    """Make a topology from one mixing matrix, or from several matrices that are used in turn."""
    for matrix in matrices:
        check_stochastic(matrix, request.stochastic)
    check_connected(sum(matrices))  # graphs that alternate need to be connected only together
    return _store_matrices(matrices, request)


def _store_matrices(matrices: Sequence[scipy.sparse.csr_array], request: Request) -> Topology:
    """Store the matrices in the format that `request.product` asks for, or else in the faster one."""
    union = sum(matrices)
    is_periodic = len(matrices) > 1
    stores_links = is_sparse(union)
    if request.product:
        stores_links = request.product != "dense"
    network: Any
    if stores_links:
        network = from_matrices(*matrices, form=request.product)
    elif is_periodic:
        network = Dense(np.stack([matrix.toarray() for matrix in matrices]))
    else:
        # With the hops of a circulant graph, a product can shift rows, which a request for `dense` rules out.
        hops = () if request.product else hops_if_sparse(union)
        network = Dense(matrices[0].toarray(), hops)
    if is_periodic:
        network = Cycle(network, len(matrices))
    return Topology("", request.weights, network, matrices)


def is_sparse(matrix: scipy.sparse.csr_array) -> bool:
    """Decide whether to store a mixing matrix in the sparse format `Links`.

    The sparse format is used if there are at least 64 devices and at most an eighth of the entries are nonzero. On a
    CPU, a sum over the links of such a matrix was measured to be faster than a dense matrix multiplication.
    """
    return _has_few_entries(matrix.shape[0], matrix.nnz)


def _has_few_entries(devices: int, entries: float) -> bool:
    return devices >= _FEW_DEVICES and entries <= devices**2 / 8


def _drawn_weights(request: Request) -> str:
    if request.product == "shift":
        raise InputError("a graph that is drawn in each round needs mixing product 'dense' or 'gather', got 'shift'")
    if request.weights not in ("", "metropolis_hastings"):
        raise InputError(
            f"a graph that is drawn in each round needs mixing weights 'metropolis_hastings', got {request.weights!r}"
        )
    return "metropolis_hastings"


def _relabeled_topology(base: nx.Graph, request: Request) -> Topology:
    weights = _drawn_weights(request)
    matrix = mixing_matrix(base, weights)
    stores_links = request.product == "gather" if request.product else is_sparse(matrix)
    if not stores_links:
        check_links(request.devices * (request.devices - 1), MOST_DENSE_LINKS)
        return Topology("", weights, Relabeled(Dense(matrix.toarray())), [matrix])
    # These properties of the first graph do not hold for the others, and would tell the programs of seeds apart.
    links = dataclasses.replace(from_matrices(matrix, form=request.product), by_hop=None, hops=(), reach=0)
    return Topology("", weights, Relabeled(links), [matrix])


def one_peer_exponential(request: Request) -> Topology:
    """Make each device `i` send to `i + 2^(t mod ⌈log₂ N⌉)` in round `t` (Assran et al., ICML 2019)."""
    from ddjax.networks.graphs import circulant, complete, powers_of_two

    devices = request.devices
    members = [circulant(devices, [hop], directed=True) for hop in powers_of_two(devices)]
    return topology_from_graphs(members or [complete(devices, 0)], request)


def base_k_plus_one(request: Request, k: int) -> Topology:
    """Make the Base-(k+1) graph, a periodic sequence of sparse graphs that reaches the exact average in one period.

    The construction works for any number of devices, and prescribes its own mixing weights. A device has at most `k`
    neighbours in a round (Takezawa et al., NeurIPS 2023).
    """
    if request.weights:
        raise InputError(f"this topology has its own mixing weights; leave out {request.weights!r}")
    return topology_from_matrices(base_graph(request.devices, k), request)._replace(weights="base_k_plus_one")


def random_matching(request: Request) -> Topology:
    """Sample a new perfect matching of the devices in each round."""
    if request.devices % 2:
        raise InputError(f"a perfect matching needs an even number of devices, got {request.devices}")
    from networkx import from_edgelist  # slow to import

    return _relabeled_topology(from_edgelist((i, i + 1) for i in range(0, request.devices, 2)), request)


def fresh_random_regular(request: Request, degree: int) -> Topology:
    """Draw one random regular graph, and randomly reassign the devices to its nodes in each round."""
    from ddjax.networks.members import draw_members

    (base,) = draw_members([parse_graph(f"random_regular:{degree}")], request)
    if not base.number_of_edges():
        raise InputError("a graph without links cannot average; use a degree D of at least 1")
    return _relabeled_topology(base, request)


def fresh_erdos_renyi(request: Request, probability: float) -> Topology:
    """Sample a new Erdős-Rényi graph in each round; each link exists with the given `probability`."""
    weights = _drawn_weights(request)
    devices = request.devices
    pairs = devices * (devices - 1)
    stores_links = devices > MOST_PAIRED_DEVICES and _has_few_entries(devices, probability * pairs)
    network: ErdosRenyi | SparseErdosRenyi
    if stores_links and request.product != "dense":
        check_links(probability * pairs)
        network = SparseErdosRenyi(probability, devices, request.product)
    elif request.product == "gather":
        raise InputError(
            f"mixing product 'gather' needs more than {MOST_PAIRED_DEVICES} devices and a P of at most 1/8 here"
        )
    else:
        check_links(pairs, MOST_DENSE_LINKS // 4)
        network = ErdosRenyi(np.float64(probability), devices)
    return Topology("", weights, network, network.sample_matrices(request.seed))


def alternating(request: Request, specs: str) -> Topology:
    """Cycle through several static graphs, one per round."""
    return _topology_from_specs(specs.split("+"), request)


def _register_graph(name: str, *arguments: Argument, kind: type[TopologyEntry] = GeneratorEntry, **fields: Any) -> None:
    """Register the function `graphs.<name>` as the topology `name`, in an entry of this `kind`."""

    def build(devices: int, seed: int, *values: Any) -> nx.Graph:
        from ddjax.networks import graphs  # loads NetworkX, which is slow

        return getattr(graphs, name)(devices, seed, *values)

    if not arguments:
        fields.setdefault("title", name.replace("_", " "))
    TOPOLOGIES.add(kind(name, build, arguments, **fields))


def _register_topology(name: str, build: Callable[..., Topology], *arguments: Argument, title: str = "") -> None:
    TOPOLOGIES.add(TopologyEntry(name, build, arguments, whole=True, title=title))


def _advise_probability(devices: int) -> str:
    """Suggest `(ln N + 1) / N`, with which two in three large graphs are connected (Erdős and Rényi 1960)."""
    return f"raise P to {min(1, (math.log(devices) + 1) / devices):.2g}"


_probability = Argument("P", number_in_range(0, 1))
_neighbours = Argument("K", integer_in_range())
for _name in ("ring", "path", "binary_tree", "complete", "star", "torus", "hypercube", "exponential", "directed_ring"):
    _register_graph(_name)
_register_graph("directed_exponential")
_register_graph("erdos_renyi", _probability, kind=RandomEntry, advise=_advise_probability, title="Erdős–Rényi (p = {})")
_register_graph(
    "watts_strogatz",
    _neighbours,
    _probability,
    kind=RandomEntry,
    advise=lambda _: "raise K",
    title="Watts–Strogatz (k = {}, p = {})",
)
_register_graph(
    "random_regular",
    Argument("D", integer_in_range()),
    kind=RandomEntry,
    advise=lambda _: "raise D",
    title="random {}-regular",
)
_register_graph("barabasi_albert", Argument("M", integer_in_range()), title="Barabási–Albert (m = {})")
_register_graph("random_geometric", Argument("R", number_in_range(0, positive=True)), title="random geometric (r = {})")
_register_topology("one_peer_exponential", one_peer_exponential, title="one-peer exponential")
_register_topology("base_k_plus_one", base_k_plus_one, Argument("K", integer_in_range(1)), title="Base-({} + 1)")
_register_topology("random_matching", random_matching, title="random matching")
_register_topology(
    "fresh_random_regular",
    fresh_random_regular,
    Argument("D", integer_in_range()),
    title="time-varying random {}-regular",
)
_register_topology(
    "fresh_erdos_renyi",
    fresh_erdos_renyi,
    Argument("P", number_in_range(0, 1, positive=True)),
    title="time-varying Erdős–Rényi (p = {})",
)
_register_topology("alternating", alternating, Argument("SPEC+SPEC"))


def state_largest_degree(topology: Topology) -> Topology:
    """Give a dense matrix its `most_neighbors`, so that an array of all its messages needs no place for each pair."""

    def is_dense(node: Any) -> bool:
        return isinstance(node, Dense)

    def state(matrix: Any) -> Any:
        if not is_dense(matrix):
            return matrix
        is_link = (np.asarray(matrix.weights) != 0) & ~np.eye(matrix.devices, dtype=bool)
        degrees = is_link.sum(-1)
        step = 4 if np.ptp(degrees) else 1  # so that the seeds of a random graph mostly share their programs
        return dataclasses.replace(matrix, most_neighbors=step * math.ceil(degrees.max() / step))

    if not isinstance(topology.network, Dense | Cycle | Relabeled):  # a user's graph may draw further links
        return topology
    return topology._replace(network=jax.tree.map(state, topology.network, is_leaf=is_dense))


def count_listed_links(network: Any) -> int:
    """Return the length `E` of the list of links that all rounds share; 0 if the graph is dense or redrawn."""
    matrix = _find_stored_matrix(network)
    return matrix.senders.shape[0] if isinstance(matrix, Links) else 0


def _find_stored_matrix(network: Any) -> Any:
    network = network.inner if isinstance(network, Faulty) else network
    return network.matrices if isinstance(network, Cycle) else network


def name_mixing_strategy(network: Any) -> str | None:
    """Say how a product with the matrix is computed on the current mesh; `None` if each round draws a new graph."""
    network = _find_stored_matrix(network)
    if isinstance(network, Links):
        return network.picked(network.own)
    if isinstance(network, Complete):
        return "mean"
    return network.picked if isinstance(network, Dense) else None
