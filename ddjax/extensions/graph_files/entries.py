"""The topologies that files define."""

from __future__ import annotations  # so that `inspect.signature` needs none of the late imports

import functools
from typing import Any

from ddjax.errors import InputError
from ddjax.extensions.graph_files.matrix_files import read_matrices
from ddjax.networks.checks import check_stochastic
from ddjax.networks.registry import (
    TOPOLOGIES,
    FileEntry,
    MatrixFileEntry,
    Request,
)
from ddjax.networks.topology import Topology, topology_from_matrices
from ddjax.registry import Argument

_ONLY_LINKS = "use --topology=graph:FILE, which takes only the links from a matrix"


def _read_topology(request: Request, path: str) -> Topology:
    """Read mixing matrices from a file; see `matrix_files.read_matrices`."""
    if request.weights:
        raise InputError(f"the file holds the mixing weights; leave out {request.weights!r}, or {_ONLY_LINKS}")
    matrices = read_matrices(path, request.devices)
    for matrix in matrices:
        check_stochastic(matrix, request.stochastic, _ONLY_LINKS)
    return topology_from_matrices(matrices, request)._replace(weights="matrix")


def _read_graph(devices: int, seed: int, path: str) -> Any:
    from ddjax.extensions.graph_files.graphs import read_graph  # loads NetworkX, which is slow

    return read_graph(path, devices)


def _read_edges(directed: bool, devices: int, seed: int, path: str) -> Any:
    from ddjax.extensions.graph_files.graphs import read_edge_list

    return read_edge_list(path, devices, directed=directed)


def _count_rows(path: str) -> int:
    return read_matrices(path)[0].shape[0]


_FILE = (Argument("FILE"),)
TOPOLOGIES.add(FileEntry("graph", _read_graph, _FILE))
TOPOLOGIES.add(FileEntry("edges", functools.partial(_read_edges, False), _FILE, may_be_partial=True))
TOPOLOGIES.add(FileEntry("directed_edges", functools.partial(_read_edges, True), _FILE, may_be_partial=True))
TOPOLOGIES.add(MatrixFileEntry("matrix", _read_topology, _FILE, whole=True, count_nodes=_count_rows))
