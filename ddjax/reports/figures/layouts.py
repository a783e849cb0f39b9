"""Positions of devices in a drawing of their communication graph."""

import math

import networkx as nx
import numpy as np

_MAX_PER_CIRCLE = 60  # largest number of devices on one circle, so that their markers do not get too small
_MAX_KAMADA_KAWAI = 100  # largest number of devices for which the Kamada-Kawai layout is fast


def graph_layout(devices: int, links: np.ndarray, topology: str = "", server: bool = False) -> np.ndarray:
    """Lay out a communication graph.

    Args:
      devices: number of devices `N`.
      links: `[E, 2]` pairs of linked devices; links to the server may be left out.
      topology: specification of the graph, such as `torus`.
      server: whether a server is in the middle.

    Returns:
      Positions in the square from -1 to 1: `[N, 2]`, or `[N + 1, 2]` with the server last.
    """
    if server:
        return np.append(_circular_layout(devices), [[0.0, 0.0]], 0)
    graph = nx.empty_graph(devices)
    graph.add_edges_from(links[(links < devices).all(1)])
    edges = graph.number_of_edges()
    degrees = np.array([degree for _, degree in graph.degree])
    if not edges:
        root = math.ceil(math.sqrt(devices))
        return grid_layout(devices, next((c for c in range(root, 2 * root) if devices % c == 0), root))
    if topology == "torus":
        return grid_layout(devices, devices // max(d for d in range(1, math.isqrt(devices) + 1) if devices % d == 0))
    if edges == devices - 1 == degrees.max() > 1:  # a star
        hub = int(degrees.argmax())
        return np.insert(_circular_layout(devices - 1), hub, 0.0, axis=0)
    if edges == devices - 1 and degrees.max() <= 2:  # a path, as a circle with a gap
        order = list(nx.dfs_preorder_nodes(graph, int(degrees.argmin())))
        return _circular_layout(devices + 1)[:devices][np.argsort(order)]
    if _is_circulant(graph) or degrees.mean() > devices / 4 or not nx.is_connected(graph):
        return _circular_layout(devices)
    if devices <= _MAX_KAMADA_KAWAI:
        layout = nx.kamada_kawai_layout(graph)
    else:
        layout = nx.spring_layout(graph, seed=0, k=2 / math.sqrt(devices), iterations=100)
    positions = np.array([layout[device] for device in range(devices)])
    positions = positions - (positions.max(0) + positions.min(0)) / 2
    return positions / np.abs(positions).max(0).clip(1e-9)


def grid_layout(devices: int, columns: int) -> np.ndarray:
    """Return positions on a grid, row by row: `[N, 2]` in the square from -1 to 1."""
    rows = math.ceil(devices / columns)
    row, column = np.divmod(np.arange(devices), columns)
    step = 2 / max(columns, rows)
    return np.stack([(column - (columns - 1) / 2) * step, ((rows - 1) / 2 - row) * step], 1)


def _circular_layout(devices: int) -> np.ndarray:
    """Place the devices clockwise from the top, alternating between concentric circles if one is too crowded."""
    angle = math.pi / 2 - 2 * math.pi * np.arange(devices) / max(devices, 1)
    circles = math.ceil(devices / _MAX_PER_CIRCLE)
    turn = np.arange(devices) % max(2 * circles - 2, 1)  # inwards and back, so that neighbours stay close
    radius = 1 - np.minimum(turn, 2 * circles - 2 - turn) * 0.55 / max(circles, 5)
    return np.stack([radius * np.cos(angle), radius * np.sin(angle)], 1)


def _is_circulant(graph: nx.Graph) -> bool:
    """Return whether the graph is circulant, like a ring: all devices have their neighbours at the same offsets."""
    devices = len(graph)
    hops = {frozenset((neighbour - device) % devices for neighbour in graph[device]) for device in graph}
    return len(hops) == 1
