"""Graph generators, one for each named static topology; most of them call NetworkX.

Each generator takes the number of devices and a seed, then its own arguments. An edge `m → n` of a directed graph means
that `m` sends to `n`. NetworkX is slow to load, so other modules import this module only where they need it.
"""

import math
import random

import networkx as nx

from ddjax.backend.limits import check_links
from ddjax.errors import InputError
from ddjax.networks.numbering import add_note

MOST_DRAWS = 100  # of a random graph that must be connected
SEED_STRIDE = 2**64  # between the seeds of these draws, so that no two runs share one


def circulant(n: int, offsets: list[int], directed: bool) -> nx.Graph:
    """Link each device `i` to `i + offset` modulo `n`, for each offset."""
    if not directed:
        return nx.circulant_graph(n, offsets)
    graph = nx.empty_graph(n, create_using=nx.DiGraph)
    graph.add_edges_from((i, (i + k) % n) for i in range(n) for k in offsets)
    return graph


def powers_of_two(n: int) -> list[int]:
    """List the powers of two below `n`: 1, 2, 4, …."""
    return [2**j for j in range(max(n - 1, 0).bit_length())]


def ring(n: int, seed: int) -> nx.Graph:
    """Link the devices in a circle, each to the next."""
    return nx.cycle_graph(n)


def path(n: int, seed: int) -> nx.Graph:
    """Link the devices in a line, each to the next."""
    return nx.path_graph(n)


def binary_tree(n: int, seed: int) -> nx.Graph:
    """Link each device `i` to `i // 2`, as in the tree of Vogels et al. 2021; a device has at most three neighbours."""
    graph = nx.empty_graph(n)
    graph.add_edges_from((i, i // 2) for i in range(1, n))
    return graph


def complete(n: int, seed: int) -> nx.Graph:
    """Link each device to every other device."""
    check_links(n * (n - 1))
    return nx.complete_graph(n)


def star(n: int, seed: int) -> nx.Graph:
    """Link device 0 to all others."""
    return nx.star_graph(n - 1)


def exponential(n: int, seed: int) -> nx.Graph:
    """Link each device `i` to every `i ± 2^j`.

    This graph is undirected. For the directed graph of Assran et al. 2019 and Ying et al. 2021, use
    `directed_exponential`.
    """
    return circulant(n, powers_of_two(n), directed=False)


def directed_ring(n: int, seed: int) -> nx.Graph:
    """Make each device send to the next."""
    return circulant(n, [1], directed=True)


def directed_exponential(n: int, seed: int) -> nx.Graph:
    """Make each device `i` send to every `i + 2^j`."""
    return circulant(n, powers_of_two(n), directed=True)


def torus(n: int, seed: int) -> nx.Graph:
    """Arrange `n` devices in a two-dimensional grid that wraps around, with sides as close to equal as possible."""
    rows = max((d for d in range(1, math.isqrt(n) + 1) if n % d == 0), default=1)
    if rows < 2:
        raise InputError(f"torus needs a number of devices that is a product of two numbers above 1, got {n}")
    return nx.grid_2d_graph(rows, n // rows, periodic=True)


def hypercube(n: int, seed: int) -> nx.Graph:
    """Make the hypercube of `n` devices, where `n` is a power of two."""
    if n & (n - 1):
        below = 2 ** (n.bit_length() - 1)
        raise InputError(
            f"hypercube needs a number of devices that is a power of two, got {n}; the nearest are {below} and "
            f"{2 * below}"
        )
    return nx.hypercube_graph(n.bit_length() - 1) if n > 1 else nx.empty_graph(1)


def erdos_renyi(n: int, seed: int, p: float) -> nx.Graph:
    """Draw a graph in which each link exists with probability `p`."""
    check_links(p * n * (n - 1))
    # The plain generator takes N²/2 steps, too many for a large graph or for many draws. From the same seed, the fast
    # one draws another graph.
    is_plain = n <= 2000 and seed < SEED_STRIDE
    return (nx.gnp_random_graph if is_plain else nx.fast_gnp_random_graph)(n, p, seed=seed)


def watts_strogatz(n: int, seed: int, k: int, p: float) -> nx.Graph:
    """Make a ring in which each device has `k` neighbours, and rewire each link with probability `p`."""
    check_links(n * min(k, n))
    graph = nx.watts_strogatz_graph(n, k, p, seed=seed)
    if k % 2 and k != n:
        add_note(graph, f"K is odd, so the ring has {k - 1} neighbours per device, as with K = {k - 1}")
    return graph


def random_regular(n: int, seed: int, d: int) -> nx.Graph:
    """Draw a graph in which each device has `d` neighbours."""
    if d >= n:
        raise nx.NetworkXError(f"{d} neighbours need at least {d + 1} devices")
    check_links(n * d)
    return nx.random_regular_graph(d, n, seed=seed)


def barabasi_albert(n: int, seed: int, m: int) -> nx.Graph:
    """Draw a graph with hubs: each new device links to `m` earlier devices."""
    check_links(2 * n * min(m, n))
    return nx.barabasi_albert_graph(n, m, seed=seed)


def random_geometric(n: int, seed: int, r: float) -> nx.Graph:
    """Place devices at random in a square of side 1, and link those at most `r` apart.

    If the graph is not connected, the positions are resampled, up to 100 times.
    """
    check_links(min(1, math.pi * r * r) * n * (n - 1))
    rng = random.Random(seed)
    for draw in range(1, MOST_DRAWS + 1):
        if nx.is_connected(graph := nx.random_geometric_graph(n, r, seed=rng)):
            add_note(graph, describe_draws(draw))
            return graph
    radius = math.sqrt(2 * math.log(n) / (math.pi * n))  # twice the area at which a large graph becomes connected
    raise InputError(f"none of {MOST_DRAWS} draws was connected; raise R to {max(radius, 1.5 * r):.2g}")


def describe_draws(count: int) -> str:
    """Say how many draws a connected graph has taken; an empty text for the first."""
    return f"it took {count} draws to get a connected graph" if count > 1 else ""


def normalize_graph(graph: nx.Graph) -> nx.Graph:
    """Renumber the nodes as `0 … N − 1`, and remove self-loops."""
    graph = nx.convert_node_labels_to_integers(graph, ordering="sorted")
    graph.remove_edges_from(list(nx.selfloop_edges(graph)))
    return graph
