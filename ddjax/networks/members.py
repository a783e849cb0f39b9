"""The members of a topology: one fixed graph, or several that are used in turn, on the nodes `0 … N − 1`.

NetworkX is slow to load, so other modules import this module only where they need it.
"""

from collections.abc import Sequence

import networkx as nx

from ddjax.errors import InputError
from ddjax.networks import numbering
from ddjax.networks.graphs import MOST_DRAWS, SEED_STRIDE, describe_draws, normalize_graph
from ddjax.networks.registry import (
    FileEntry,
    GeneratorEntry,
    RandomEntry,
    Request,
    TopologyEntry,
)
from ddjax.registry import Choice

Choices = Sequence[Choice[TopologyEntry]]


class NoConnectedDrawError(InputError):
    """No draw of a random graph was connected."""


def draw_connected_members(choices: Choices, request: Request, must_cover: bool = False) -> list[nx.Graph]:
    """Call `draw_members`; if a graph is random, draw again until the union of the graphs is connected."""
    random_entries = [choice.entry for choice in choices if isinstance(choice.entry, RandomEntry)]
    if not random_entries:
        return draw_members(choices, request, must_cover)
    for draw in range(MOST_DRAWS):
        members = draw_members(choices, request._replace(seed=int(request.seed) + draw * SEED_STRIDE))
        if _is_union_connected(members):
            numbering.add_note(members[0], describe_draws(draw + 1))
            return members
    advice = random_entries[0].advise(request.devices)
    raise NoConnectedDrawError(f"the graph is not connected in any of {MOST_DRAWS} draws; {advice}")


def draw_members(choices: Choices, request: Request, must_cover: bool = False) -> list[nx.Graph]:
    """Generate or read each graph, and give its nodes device numbers; for `must_cover`, see `number_snapshots`."""
    members = {}
    snapshots = {}
    for turn, choice in enumerate(choices):
        graph = _build_member(choice, request.devices, request.seed + turn)
        if isinstance(choice.entry, FileEntry):
            snapshots[turn] = _apply_declaration(graph, choice)
        elif isinstance(choice.entry, GeneratorEntry):
            members[turn] = normalize_graph(graph)
        else:
            members[turn] = numbering.number_nodes(graph)
    if snapshots:
        numbered = numbering.number_snapshots([*snapshots.values()], request.devices, must_cover)
        members |= dict(zip(snapshots, numbered, strict=True))
    return [members[turn] for turn in range(len(choices))]


def _build_member(choice: Choice[TopologyEntry], devices: int, seed: int) -> nx.Graph:
    try:
        return choice.build(devices, seed)
    except InputError:
        raise
    except (ValueError, nx.NetworkXException) as error:
        raise InputError(
            f"topology {choice.spec!r} on {devices} devices: {error}; expected {choice.entry.usage!r}"
        ) from None


def _apply_declaration(graph: nx.Graph, choice: Choice[TopologyEntry]) -> nx.Graph:
    """Refuse a file that is declared bipartite, and note declared directions."""
    declared = graph.graph.get("declared")
    if declared == "bipartite":
        raise InputError(
            "the file is bipartite, and each of its two columns numbers other nodes from 1; give the nodes of the "
            "second column their own numbers, and remove the first line"
        )
    if declared == "directed" and choice.entry.name == "graph" and graph.is_directed():
        numbering.add_note(graph, "the file declares directed links")
    return graph


def _is_union_connected(members: Sequence[nx.Graph]) -> bool:
    if len(members) == 1:  # the random graphs are undirected
        return nx.is_connected(members[0])
    return nx.is_strongly_connected(nx.compose_all(nx.DiGraph(graph) for graph in members))
