"""Assignment of a graph's nodes to the devices `0 … N − 1`.

A graph carries what the user must know about it in its attributes: `note` is a text, and `nodes` has the name of each
device's node. NetworkX is slow to load, so other modules import this module only where they need it.
"""

from collections.abc import Collection, Sequence
from typing import Any

import networkx as nx

from ddjax.errors import InputError
from ddjax.text import sort_names


def add_note(graph: nx.Graph, note: str) -> None:
    """Append a remark for the user to the note of a graph."""
    graph.graph["note"] = "; ".join(filter(None, [graph.graph.get("note"), note]))


def number_nodes(graph: nx.Graph) -> nx.Graph:
    """Make the sorted nodes of a user's graph devices; the node `2` comes before the node `10`."""
    return _relabel(graph, sort_names(graph))


def number_snapshots(graphs: Sequence[nx.Graph], devices: int, must_cover: bool) -> list[nx.Graph]:
    """Make the nodes of graphs from files devices, so that a node is the same device in all of them.

    Args:
      graphs: graphs with the nodes that their files name.
      devices: number of devices `N`.
      must_cover: whether the files together must name all devices. If they name fewer, their nodes must be numbers of
        devices, which start at 1 if `N` occurs but 0 does not.

    Raises:
      InputError: the nodes do not fit the number of devices.
    """
    nodes = collect_nodes(graphs)
    show_their_start = all(_find_range(graph, devices) and (0 in graph or devices in graph) for graph in graphs)
    if show_their_start and {0, devices} <= nodes:  # some files count from 0, and the others from 1
        return [_relabel(graph, _find_range(graph, devices)) for graph in graphs]
    for graph in graphs:
        _check_announced(graph, devices, len(nodes) if must_cover else devices)
    if len(nodes) == devices:
        are_numbers = all(isinstance(node, int) for node in nodes)
        order: Sequence[Any] = sorted(nodes) if are_numbers else _sort_as_names(nodes)
    elif devices == 1 and not nodes:
        order = [0]
    else:
        order = () if must_cover else _find_range(nodes, devices)
    if not order:
        raise InputError(
            f"the graph has {len(nodes)} nodes, but there are {devices} devices; set --devices={len(nodes)}"
        )
    numbered = [_relabel(graph, order) for graph in graphs]
    if nodes and order[0] == 0 and 0 not in nodes:
        add_note(numbered[0], "the nodes are taken to be numbered from 0")
    return numbered


def collect_nodes(graphs: Sequence[nx.Graph]) -> set[Any]:
    """Return the nodes of graphs from files, after removing from these graphs a first link that is a header.

    Two names in the first line of an edge list are a header if they have no link to any other node.
    """
    for graph in graphs:
        first_link = graph.graph.get("first_link", ())
        names = {*first_link}
        ends = {end for snapshot in graphs for link in _list_links(snapshot, names) for end in link}
        if ends == names and 0 < len(names) < len(graph):
            add_note(graph, f"the first line ({', '.join(map(str, first_link))}) is read as a header")
            graph.remove_nodes_from(names)
            del graph.graph["first_link"]
    return {node for graph in graphs for node in graph}


def _list_links(graph: nx.Graph, nodes: Collection[Any]) -> list[tuple[Any, Any]]:
    return [(node, neighbour) for node in nodes if node in graph for neighbour in nx.all_neighbors(graph, node)]


def _sort_as_names(nodes: Collection[Any]) -> list[Any]:
    by_name = {str(node): node for node in nodes}
    return [by_name[name] for name in sort_names(by_name)]


def _find_range(nodes: Collection[Any], devices: int) -> range:
    """Return the numbers from 0 or from 1 that contain the nodes; otherwise an empty range."""
    first = int(0 not in nodes and devices in nodes)
    numbers = range(first, first + devices)
    fits = all(isinstance(node, int) and node in numbers for node in nodes)
    return numbers if fits else range(0)


def _check_announced(graph: nx.Graph, devices: int, count: int) -> None:
    """Raise `InputError` unless the first line of an edge list announces `count` nodes, or no number."""
    announced = graph.graph.get("announced_nodes", count)
    if announced != count:
        raise InputError(
            f"the first line announces {announced} nodes, but the links name {len(graph)}, and there are {devices} "
            "devices; give each node a link, or correct this line"
        )


def _relabel(graph: nx.Graph, order: Sequence[Any]) -> nx.Graph:
    """Make the node `order[n]` device `n`, and remove self-loops."""
    device_of = {node: device for device, node in enumerate(order)}
    numbered = nx.empty_graph(len(order), create_using=nx.DiGraph if graph.is_directed() else nx.Graph)
    numbered.add_edges_from((device_of[i], device_of[j]) for i, j in graph.edges() if i != j)
    names = tuple(" ".join(str(node).split()) for node in order)
    if names != tuple(map(str, range(len(order)))):
        numbered.graph["nodes"] = names
        rule = "numbered from 1" if [*order] == [*range(1, len(order) + 1)] else "the nodes are sorted"
        add_note(numbered, f"{rule}, so that {names[0]} is device 0 and {names[-1]} is device {len(order) - 1}")
    add_note(numbered, graph.graph.get("note", ""))
    return numbered


IGNORED_WEIGHTS = "the weights of the edges are not used; --mixing_weights determines the matrix"


def copy_links(graph: nx.Graph) -> nx.Graph:
    """Copy a graph without its attributes and parallel links; the copy's note says if weights are lost."""
    links = nx.DiGraph() if graph.is_directed() else nx.Graph()
    links.add_nodes_from(graph)
    links.add_edges_from(graph.edges())
    if any("weight" in attributes for *_, attributes in graph.edges(data=True)):
        add_note(links, IGNORED_WEIGHTS)
    return links
