"""Base-(k + 1) graphs, on which devices reach the exact average after a few sparse rounds.

Takezawa, Sato, Bao, Niwa and Yamada proposed these graphs in "Beyond Exponential Graph" (NeurIPS 2023). Names follow
the paper: `H_k` is the k-peer hyper-hypercube (algorithm 1), the simple base-(k + 1) graph is algorithm 2, and the
base-(k + 1) graph is algorithm 3. A round is a list of links `(i, j, weight)`. The weight that a device gives itself is
1 minus the sum of the weights of its links. The matrices agree with the authors' code (yukiTakezawa/BaseGraph) for 2 to
60 devices and `k` from 1 to 4.
"""

import functools
from collections.abc import Sequence

import numpy as np
import scipy.sparse

Links = list[tuple[int, int, float]]


def base_graph(devices: int, k: int) -> list[scipy.sparse.csr_array]:
    """Build the symmetric, doubly stochastic mixing matrices of one cycle; their product gives the exact average.

    Args:
      devices: number of devices `N`.
      k: largest number of neighbours that a device has in one round.

    Returns:
      At most `2 log_{k+1} N + 2` sparse arrays `[N, N]`.
    """
    nodes = range(devices)
    # N = p q, where p is the largest divisor of N whose prime factors are at most k + 1.
    p = max(d for d in range(1, devices + 1) if devices % d == 0 and _fewest_factors(d, k + 1) is not None)
    q = devices // p
    blocks = [nodes[part * q : (part + 1) * q] for part in range(p)]
    strides = [nodes[place::q] for place in range(q)]
    product_rounds = _disjoint_union([simple_base(part, k) for part in blocks]) + _disjoint_union(
        [hyper_hypercube(part, k) for part in strides]
    )
    rounds = min(product_rounds, simple_base(nodes, k), key=len)
    return [_links_to_matrix(links, devices) for links in rounds or [[]]]


def hyper_hypercube(nodes: Sequence[int], k: int) -> list[Links]:
    """Build the k-peer hyper-hypercube `H_k` on `nodes`, as one list of links per round.

    The number of nodes is written as a product of factors of at most `k + 1`, so it must have no larger prime factor.
    Each node gets a mixed-radix index with one digit per factor. There is one round per digit, in which the nodes whose
    indices differ only in that digit average their values.
    """
    rounds, stride = [], 1
    for factor in _fewest_factors(len(nodes), k + 1) or ():
        links = []
        for place in range(len(nodes)):
            digit = place // stride % factor
            links += [(nodes[place], nodes[place + up * stride], 1 / factor) for up in range(1, factor - digit)]
        rounds.append(links)
        stride *= factor
    return rounds


def simple_base(nodes: Sequence[int], k: int) -> list[Links]:
    """Build the rounds of the simple base-(k + 1) graph on any number of nodes.

    Write the number of nodes in base `k + 1`. Each nonzero digit, starting with the most significant, defines a subset
    of the nodes, called a part. For a digit `a` at position `p`, the part consists of `a` sections, each with
    `(k + 1)^p` nodes. First, the nodes of each part average their values. Then the parts take turns. In the turn of a
    part, every node of the later parts is linked to one node in each section of this part. Afterwards, the mean over
    each of these sections equals the overall mean. Finally, the nodes of each section average their values.
    """
    if _fewest_factors(len(nodes), k + 1) is not None:
        return hyper_hypercube(nodes, k)
    parts, sections = _partition_nodes(nodes, k)
    part_rounds = [hyper_hypercube(part, k) for part in parts]
    section_rounds = [
        # In a part of at most k nodes, each section is a single node and cannot average, so the whole part averages.
        _disjoint_union([hyper_hypercube(section, k) for section in sections[number]])
        if len(part) > k
        else part_rounds[number]
        for number, part in enumerate(parts)
    ]
    first = len(part_rounds[0])
    last = len(parts) - 1
    rounds = []
    for turn in range(first + 1 + len(section_rounds[0])):
        links: Links = []
        for number in range(len(parts)):
            done = turn - first - number  # rounds since this part was linked to the later parts
            if turn < first:
                links += _cyclic_round(part_rounds[number], turn)
            elif done == 0 and number < last:
                links += _link_later_parts(parts[number:], sections[number], k)
            elif done >= 0:
                # Every part but the last has spent one of these rounds on its links to the later parts.
                averaged = done - 1 if number < last else done
                links += _cyclic_round(section_rounds[number], averaged)
        rounds.append(links)
    return rounds


def _partition_nodes(nodes: Sequence[int], k: int) -> tuple[list[Sequence[int]], list[list[Sequence[int]]]]:
    """Divide nodes into parts (see `simple_base`), and parts into sections whose sizes are powers of `k + 1`."""
    parts, sections, start, power = [], [], 0, 1
    while power * (k + 1) <= len(nodes):
        power *= k + 1
    while power:
        if size := (len(nodes) - start) // power * power:
            parts.append(nodes[start : start + size])
            sections.append([nodes[at : at + power] for at in range(start, start + size, power)])
            start += size
        power //= k + 1
    return parts, sections


def _link_later_parts(parts: Sequence[Sequence[int]], sections: list[Sequence[int]], k: int) -> Links:
    """Build the round of `simple_base` in which the first subset of nodes, `parts[0]`, is linked to the other subsets.

    `sections` is a partition of `parts[0]`. Each node of `parts[1:]` is linked to one node in each section. The nodes
    of `parts[0]` that get no such link average among themselves, in groups of at most `k + 1`.
    """
    share = len(parts[0]) / sum(map(len, parts)) / len(sections)
    receivers = [node for part in reversed(parts[1:]) for node in part]
    links = [(node, section[-1 - place], share) for section in sections for place, node in enumerate(receivers)]
    idle = [node for section in sections for node in section[: len(section) - len(receivers)]]
    groups = [idle[at : at + k + 1] for at in range(0, len(idle), k + 1)]
    return links + [
        (i, j, 1 / len(group)) for group in groups for place, i in enumerate(group) for j in group[place + 1 :]
    ]


def _cyclic_round(rounds: list[Links], turn: int) -> Links:
    return rounds[turn % len(rounds)] if rounds else []


def _disjoint_union(graphs: Sequence[list[Links]]) -> list[Links]:
    """Return the union of time-varying graphs that have disjoint nodes and equally many rounds."""
    return [[link for links in turn for link in links] for turn in zip(*graphs, strict=True)]


@functools.cache
def _fewest_factors(number: int, largest: int) -> tuple[int, ...] | None:
    """Factorize `number` into as few factors as possible, none of which exceeds `largest`.

    Return the factors in ascending order, or `None` if there is no such factorization.
    """
    if number == 1:
        return ()
    products = [
        (*prefix, factor)
        for factor in range(2, min(largest, number) + 1)
        if number % factor == 0 and (prefix := _fewest_factors(number // factor, factor)) is not None
    ]
    return min(
        products, key=lambda factors: (len(factors), tuple(-factor for factor in reversed(factors))), default=None
    )


def _links_to_matrix(links: Links, devices: int) -> scipy.sparse.csr_array:
    i, j, weights = (np.array(column) for column in zip(*links, strict=True)) if links else (np.zeros(0, int),) * 3
    half = scipy.sparse.coo_array((weights.astype(float), (i, j)), shape=(devices, devices)).tocsr()
    matrix = half + half.T
    return (matrix + scipy.sparse.diags_array(1 - matrix.sum(1), format="csr")).tocsr()
