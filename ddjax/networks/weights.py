"""Weights that turn a graph into a mixing matrix.

ddjax does not search for a doubly stochastic matrix on an irregular directed graph. The search needs the whole graph,
whereas push-sum needs only each device's own out-degree.
"""

from __future__ import annotations  # so that `inspect.signature` needs none of the late imports

from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import scipy.sparse

from ddjax.errors import InputError
from ddjax.registry import Entry, Registry

if TYPE_CHECKING:
    import networkx as nx


class Adjacency(NamedTuple):
    """Adjacency matrix and degrees of a graph, from which mixing weights are computed.

    Attributes:
      matrix: sparse `[N, N]`; `A[n, m] = 1` where `n` receives from `m`.
      in_degree: `[N]` number of in-neighbours.
      out_degree: `[N]` number of out-neighbours.
      directed: whether a link lacks its reverse.
    """

    matrix: scipy.sparse.csr_array
    in_degree: np.ndarray
    out_degree: np.ndarray
    directed: bool


Weights = Callable[[Adjacency], scipy.sparse.csr_array]

MIXING_WEIGHTS: Registry[Entry] = Registry("mixing weights")


def default_weights(graph: nx.Graph, stochastic: str = "doubly") -> str:
    """Return the name of the default rule for computing the mixing weights of a graph.

    The default is `metropolis_hastings` on an undirected graph and `uniform` on a directed graph. However, a directed
    graph that is not regular gets `column_uniform` if `stochastic` is `column`, and `row_uniform` if it is `row` or
    `links`. If it must be `doubly` stochastic, and has all its links in both directions, it gets `metropolis_hastings`.
    """
    if not graph.is_directed():
        return "metropolis_hastings"
    degrees = {degree for _, degree in (*graph.in_degree(), *graph.out_degree())}
    if len(degrees) == 1:
        return "uniform"
    if stochastic == "doubly":
        return "uniform" if has_one_way_links(graph) else "metropolis_hastings"
    return "column_uniform" if stochastic == "column" else "row_uniform"


def has_one_way_links(graph: nx.Graph) -> bool:
    """Return whether a graph is directed and lacks the reverse of a link."""
    return graph.is_directed() and not all(graph.has_edge(j, i) for i, j in graph.edges())


def mixing_matrix(graph: nx.Graph, weights: str = "") -> scipy.sparse.csr_array:
    """Compute the mixing matrix of a graph, as a sparse float64 array `[N, N]`.

    Args:
      graph: directed or undirected graph on nodes `0 … N − 1`.
      weights: name of the rule in `MIXING_WEIGHTS` that computes the weights; empty for `default_weights(graph)`.

    Raises:
      InputError: if the rule is unknown, or if a rule for doubly stochastic matrices cannot produce one on this graph.

    Examples:
      >>> from ddjax.networks import build_graph, mixing_matrix
      >>> mixing_matrix(build_graph("star", 4)).toarray()
      array([[0.25, 0.25, 0.25, 0.25],
             [0.25, 0.75, 0.  , 0.  ],
             [0.25, 0.  , 0.75, 0.  ],
             [0.25, 0.  , 0.  , 0.75]])
    """
    choice = MIXING_WEIGHTS.parse(weights or default_weights(graph))
    matrix = adjacency_matrix(graph)
    return choice.build(Adjacency(matrix, matrix.sum(1), matrix.sum(0), has_one_way_links(graph)))


def adjacency_matrix(graph: nx.Graph) -> scipy.sparse.csr_array:
    """Return `A` `[N, N]` for a graph on the nodes `0 … N − 1`; `A[n, m] = 1` where `n` receives from `m`."""
    import networkx as nx  # slow to import

    nodes = graph.number_of_nodes()
    if not graph.number_of_edges():
        return scipy.sparse.csr_array((nodes, nodes))
    # In NetworkX, the sender is the row.
    return nx.to_scipy_sparse_array(graph, nodelist=range(nodes), weight=None, dtype=float).T.tocsr()


def metropolis_hastings(adjacency: Adjacency) -> scipy.sparse.csr_array:
    """Compute `W[n, m] = 1 / (1 + max(d_n, d_m))`, doubly stochastic on undirected graphs (Xiao, Boyd, Lall 2005)."""
    if adjacency.directed:
        raise InputError("mixing weights 'metropolis_hastings' need an undirected graph; use uniform on a directed one")
    edges = adjacency.matrix.tocoo()
    degree = adjacency.in_degree
    edges.data /= 1 + np.maximum(degree[edges.row], degree[edges.col])
    return _fill_diagonal(edges.tocsr())


def uniform(adjacency: Adjacency) -> scipy.sparse.csr_array:
    """Give each in-neighbour, and the device itself, the weight `1 / (d + 1)`, where `d` is the in-degree.

    The matrix is doubly stochastic if every device has `d` in-neighbours and `d` out-neighbours.
    """
    into, out = adjacency.in_degree, adjacency.out_degree
    if np.unique(np.concatenate([into, out])).size > 1:
        remedy = (
            "use column_uniform with --algorithm=push_sum, or with distillation and --mixing=push_sum; your own "
            'method needs stochastic="column"'
            if adjacency.directed
            else "use metropolis_hastings"
        )
        raise InputError(
            "mixing weights 'uniform' are doubly stochastic only if all devices have equally many in-neighbours and "
            f"out-neighbours; here they have {into.min():.0f} to {into.max():.0f} in-neighbours and {out.min():.0f} to "
            f"{out.max():.0f} out-neighbours; {remedy}"
        )
    return _fill_diagonal((adjacency.matrix / (1 + into[0])).tocsr())


def column_uniform(adjacency: Adjacency) -> scipy.sparse.csr_array:
    """Let each device share its value evenly among its out-neighbours and itself, so that columns sum to 1."""
    return (adjacency.matrix + _identity_matrix(adjacency)).multiply(1 / (1 + adjacency.out_degree)).tocsr()


def row_uniform(adjacency: Adjacency) -> scipy.sparse.csr_array:
    """Let each device weight its in-neighbours and itself equally, so that rows sum to 1."""
    return (adjacency.matrix + _identity_matrix(adjacency)).multiply(1 / (1 + adjacency.in_degree)[:, None]).tocsr()


def lazy(weights: Weights) -> Weights:
    """Turn a rule that computes the mixing matrix `W` into one that computes the lazy matrix `(I + W) / 2`.

    No eigenvalue of the lazy matrix has a negative real part.
    """
    return lambda adjacency: (_identity_matrix(adjacency) + weights(adjacency)) / 2


def _identity_matrix(adjacency: Adjacency) -> scipy.sparse.csr_array:
    return scipy.sparse.eye_array(len(adjacency.in_degree), format="csr")


def _fill_diagonal(matrix: scipy.sparse.csr_array) -> scipy.sparse.csr_array:
    """Increase the diagonal so that each row sums to 1."""
    return matrix + scipy.sparse.diags_array(1 - matrix.sum(1), format="csr")


MIXING_WEIGHTS.add(Entry("metropolis_hastings", metropolis_hastings))
MIXING_WEIGHTS.add(Entry("uniform", uniform))
MIXING_WEIGHTS.add(Entry("column_uniform", column_uniform))
MIXING_WEIGHTS.add(Entry("row_uniform", row_uniform))
MIXING_WEIGHTS.add(Entry("lazy_metropolis_hastings", lazy(metropolis_hastings)))
MIXING_WEIGHTS.add(Entry("lazy_uniform", lazy(uniform)))
