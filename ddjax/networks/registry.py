"""The registry of topologies, and the kinds of its entries."""

import dataclasses
from collections.abc import Callable
from typing import NamedTuple

from ddjax.errors import InputError
from ddjax.registry import Choice, Registry, TitledEntry


class Request(NamedTuple):
    """Settings for building a topology, other than the arguments in its name (such as 4 in `random_regular:4`).

    Attributes:
      devices: number of devices `N`.
      weights: name of the rule that computes the mixing weights, such as `metropolis_hastings`. If empty, a rule is
        chosen that suits the graph and the argument `stochastic`.
      seed: seed of random graphs.
      stochastic: which sums of the mixing matrix `W` must be 1: `column` (each column), `row` (each row), `doubly`
        (both) or `links` (no requirement).
      product: how multiplication by `W` is implemented: `dense`, `gather` or `shift`. If empty, the fastest
        implementation is chosen.
    """

    devices: int
    weights: str = ""
    seed: int = 0
    stochastic: str = "doubly"
    product: str = ""


@dataclasses.dataclass(frozen=True)
class TopologyEntry(TitledEntry):
    """Registry entry that builds a graph, or a complete `Topology` with its mixing matrices.

    The function `build` has one of two signatures. `(devices, seed, *arguments) → nx.Graph` makes a directed or
    undirected graph. `(request, *arguments) → Topology` makes a complete topology from a `Request`.

    Attributes:
      whole: whether `build` returns a `Topology` rather than a graph.
    """

    whole: bool = False


@dataclasses.dataclass(frozen=True, kw_only=True)
class GivenEntry(TopologyEntry):
    """Entry for a graph or a topology that a call has passed, with its number of `nodes`."""

    nodes: int


@dataclasses.dataclass(frozen=True)
class FileEntry(TopologyEntry):
    """Entry whose graph has the nodes that a file names; with 0 devices, it reads the file without this knowledge.

    Attributes:
      may_be_partial: whether the file may lack devices that another graph of an `alternating` topology links.
    """

    may_be_partial: bool = False


@dataclasses.dataclass(frozen=True, kw_only=True)
class MatrixFileEntry(TopologyEntry):
    """Entry whose mixing matrices are in a file; `count_nodes(*arguments)` returns their number of rows."""

    count_nodes: Callable[..., int]


class GeneratorEntry(TopologyEntry):
    """Entry for a function of `graphs`, whose names of nodes mean nothing to the user."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class RandomEntry(GeneratorEntry):
    """Entry whose graph is drawn again until it is connected; `advise(devices)` says which arguments would do."""

    advise: Callable[[int], str]


TOPOLOGIES: Registry[TopologyEntry] = Registry("topology")


def parse_graph(spec: str) -> Choice[TopologyEntry]:
    """Parse the specification of a fixed graph; raise `InputError` for any other topology."""
    choice = TOPOLOGIES.parse(spec)
    if choice.entry.whole:
        raise InputError(f"topology {spec!r} is a matrix or changes between rounds, but a fixed graph is needed here")
    return choice
