"""Validation of topologies: stochastic weights, connectivity, and the requirements of the algorithm."""

import numpy as np
import scipy.sparse

from ddjax.errors import InputError, unknown_name_error
from ddjax.networks.complete import MeanMatrices
from ddjax.networks.network import Network

STOCHASTIC = {"doubly": (0, 1), "column": (0,), "row": (1,), "links": ()}  # axes along which sums must be 1
_REMEDIES = {
    "doubly": "use metropolis_hastings on an undirected graph, push_sum with column_uniform, or row_average",
    "column": "use column_uniform",
    "row": "use row_uniform",
}


def check_network(network: Network, stochastic: str = "doubly", *, fixed: str = "", lossless: str = "") -> None:
    """Check that a topology is connected, has a stochastic mixing matrix, and suits the algorithm and its mixer.

    The mixer is the rule by which devices average with their neighbours. For a periodic topology, only the union of its
    graphs must be connected. Connectivity is not checked if each round's graph is drawn at random.

    Args:
      network: topology, as in `Problem.network`.
      stochastic: which sums of the mixing matrix must be 1: `row` (each row), `column` (each column), `doubly` (both)
        or `links` (no requirement).
      fixed: name of the algorithm or mixer that needs the same graph in every round; empty if there is none.
      lossless: name of the algorithm or mixer that needs every message to arrive; empty if there is none. Even if a
        name is given, a topology that loses messages passes the check if its mixing preserves the mean over devices.

    Raises:
      InputError: if the topology fails a check; the message says what is wrong, and where.

    Examples:
      >>> from ddjax.networks import as_network, check_network
      >>> check_network(as_network([[0.9, 0.1], [0.5, 0.5]]), stochastic="row")
      >>> check_network(as_network([[0.9, 0.1], [0.5, 0.5]]))
      Traceback (most recent call last):
      ddjax.errors.InputError: the mixing matrix must be doubly stochastic, but column 1 sums to 0.6; ...
    """
    if fixed and network.changes:
        change = "this graph has faults" if network.loses_messages else "this graph changes"
        raise InputError(f"{fixed} needs a fixed graph, on which devices know what others have received; {change}")
    if lossless and network.loses_messages and not network.keeps_mean:
        raise InputError(f"{lossless} needs every message to arrive, but this graph loses messages")
    matrices = network.sample_matrices()
    if isinstance(matrices, MeanMatrices):
        return
    for matrix in matrices:
        check_stochastic(matrix, stochastic)
    if not network.draws:
        check_connected(sum(matrices))


def check_stochastic(matrix: scipy.sparse.csr_array, stochastic: str, remedy: str = "") -> None:
    """Raise `InputError` if a weight is negative or not finite, or if a row or column fails to sum to 1.

    `stochastic` says which sums are checked: `row`, `column`, `doubly` (both) or `links` (none). A `remedy` replaces
    the advice to choose other mixing weights.
    """
    if stochastic not in STOCHASTIC:
        raise unknown_name_error("requirement on the mixing matrix", stochastic, STOCHASTIC)
    if not np.isfinite(matrix.data).all() or matrix.data.min(initial=0) < 0:
        raise InputError(f"mixing weights must be finite and non-negative; the smallest is {matrix.data.min():g}")
    # The user may have normalized the weights in float32.
    tolerance = max(1e-6, 4 * np.finfo(np.float32).eps * np.sqrt(matrix.shape[0]))
    for axis, kind in ((1, "row"), (0, "column")):
        sums = matrix.sum(axis)
        worst = np.abs(sums - 1).argmax()
        if axis in STOCHASTIC[stochastic] and abs(sums[worst] - 1) > tolerance:
            raise InputError(
                f"the mixing matrix must be {stochastic} stochastic, but {kind} {worst} sums to {sums[worst]:.6g}; "
                f"correct the weights, or {remedy or _REMEDIES[stochastic]}"
            )


def check_connected(matrix: scipy.sparse.csr_array, source: str = "") -> None:
    """Raise `InputError` if a graph is not strongly connected; `source` is Python code that builds it, if known."""
    from scipy.sparse.csgraph import connected_components  # slow to import

    count, labels = connected_components(matrix, connection="strong")
    if count == 1:
        return
    sizes = [f"{size:,}" for size in sorted(np.bincount(labels), reverse=True)]
    listing = f"{', '.join(sizes[:-1])} and {sizes[-1]}" if count <= 8 else f"{', '.join(sizes[:8])}, …"
    links = matrix != 0
    function = "strongly_connected_components" if (links != links.T).nnz else "connected_components"
    raise InputError(
        f"the graph is not connected: its {count:,} components have {listing} nodes; add links, or keep the largest "
        f"in Python with topology=graph.subgraph(max(nx.{function}(graph), key=len))"
        + (f", where graph = {source}" if source else "")
    )
