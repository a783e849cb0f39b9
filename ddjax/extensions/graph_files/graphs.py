"""Readers of graph files; they return the nodes as the files name them, and `numbering.py` makes them devices.

NetworkX is slow to load, so other modules import this module only where they need it.
"""

import io
import re
from collections.abc import Callable
from typing import Any, NamedTuple

import networkx as nx
import numpy as np
import scipy.io
import scipy.sparse

from ddjax.backend.text_files import read_text
from ddjax.errors import InputError
from ddjax.extensions.graph_files.edge_files import OTHER_FORMATS, lists_neighbours, parse_edges
from ddjax.extensions.graph_files.edge_tables import drop_further_columns, has_edge_header
from ddjax.extensions.graph_files.matrix_files import HEADER, is_dense_matrix, parse_labelled_matrix, read_matrices
from ddjax.networks.numbering import IGNORED_WEIGHTS, add_note, copy_links
from ddjax.networks.weights import has_one_way_links

_MOST_BYTES = 250 * 10**6
_MOST_NODES = 10**6  # that a header may announce
_GML_START = r"(?m)^[ \t]*graph\s*\["
_MARKET_BANNER = r"(?i)\A\s*%%? ?MatrixMarket"  # many published files have only one percent sign
# What the first lines of KONECT, SNAP and Gephi say about a list of links.
_DECLARATIONS = {
    "bipartite": r"\A\s*%\s*bip\b",
    "directed": r"\A\s*%\s*asym\b|^#\s*directed graph\b|\A(?=.*\bsource\b).*\btype\b.*\n.*\bdirected\b",
    "undirected": r"\A\s*%\s*sym\b",
}


def read_graph(path: str, devices: int) -> nx.Graph:
    """Read GML, GraphML, Pajek, Matrix Market, an adjacency matrix or an edge list.

    The content determines the format. `devices` is as in `parse_edges`. The graph of an edge list has the attribute
    `declared`, which is a key of `_DECLARATIONS` or empty; the graph is directed only if its file declares that.

    Raises:
      InputError: the file is missing, too large, malformed or in another format.
    """
    if path.lower().endswith((".npy", ".npz")):
        return _simplify(_read_adjacency_matrix(path))
    text = _read_limited(path, "graph file")
    if file_format := _detect_format(text):
        return _simplify(_parse_format(path, text, file_format))
    if lists_neighbours(path, text):
        return parse_edges(path, text, devices, directed=False)
    if labelled := parse_labelled_matrix(path, text):
        names, matrix = labelled
        return _simplify(nx.relabel_nodes(_from_adjacency_matrix(matrix, first=0), dict(enumerate(names))))
    declared = _find_declaration(text)
    if is_dense_matrix(text) and not (declared or has_edge_header(text)):
        graph = _simplify(_read_adjacency_matrix(path))
        if HEADER.match(text):
            add_note(graph, "the rows have no names, so the devices follow their order, and the header is not used")
        return graph
    links, has_weights = drop_further_columns(path, text)
    graph = parse_edges(path, links, devices, directed=declared == "directed")
    if has_weights:
        add_note(graph, IGNORED_WEIGHTS)
    if not has_one_way_links(graph):
        graph = nx.Graph(graph)
    graph.graph["declared"] = declared
    return graph


def read_edge_list(path: str, devices: int, directed: bool) -> nx.Graph:
    """Read an edge list or an adjacency list; see `parse_edges`."""
    text = _read_limited(path, "edge file")
    if file_format := _detect_format(text):
        raise InputError(f"{path} is a {file_format.name} file; use --topology=graph:FILE")
    graph = parse_edges(path, text, devices, directed)
    graph.graph["declared"] = _find_declaration(text)
    if graph.graph["declared"] == "directed" and not directed:
        add_note(graph, "the directions that the file declares are ignored; --topology=graph:FILE keeps them")
    return graph


def _find_declaration(text: str) -> str:
    start = text[:2000]
    return next((kind for kind, sign in _DECLARATIONS.items() if re.search(sign, start, re.I | re.M)), "")


def _read_limited(path: str, kind: str) -> str:
    text = read_text(path, kind, most=_MOST_BYTES, remedy="give a part of the graph")
    return text.replace("\r\n", "\n").replace("\r", "\n")


def _simplify(graph: nx.Graph) -> nx.Graph:
    """Keep only the links of a graph; names such as `"7"` become numbers, as they are in an edge list."""
    if not graph:
        raise InputError("the file has no nodes")
    links = copy_links(graph)
    if repeated := graph.number_of_edges() - links.number_of_edges():
        add_note(links, f"repeated links: {repeated}")
    if loops := nx.number_of_selfloops(links):
        add_note(links, f"ignored links from a device to itself: {loops}")
    if has_one_way_links(links):
        add_note(links, graph.graph.get("direction", "the graph is directed"))
    else:
        links = nx.Graph(links)
    numbers = {node: int(node) for node in links if re.fullmatch("0|[1-9][0-9]{0,29}", str(node))}
    return nx.relabel_nodes(links, numbers)


def _read_adjacency_matrix(path: str) -> nx.Graph:
    try:
        matrices = read_matrices(path)
    except InputError as error:
        raise InputError(f"{error}; {OTHER_FORMATS}") from None
    if len(matrices) > 1:
        raise InputError(
            f"{path} holds {len(matrices)} matrices; save each in its own file, and use "
            "--topology=alternating:graph:FILE+graph:FILE"
        )
    return _from_adjacency_matrix(matrices[0], first=0)


def _from_adjacency_matrix(matrix: Any, first: int) -> nx.DiGraph:
    """Link `i` to `j` wherever row `i` has a nonzero in column `j`; the nodes are numbered from `first`."""
    entries = scipy.sparse.coo_array(matrix)
    entries.eliminate_zeros()
    if not np.isfinite(entries.data).all():
        raise InputError("the adjacency matrix has a missing or infinite entry; write 0 where there is no link")
    graph = nx.empty_graph(range(first, first + entries.shape[0]), create_using=nx.DiGraph)
    links = zip((entries.row + first).tolist(), (entries.col + first).tolist(), strict=True)
    weight = {} if (entries.data == 1).all() else {"weight": None}
    graph.add_edges_from(links, **weight)
    graph.graph["direction"] = "the matrix is not symmetric, so each row's node sends to the nodes of its entries"
    return graph


def _check_node_count(count: int) -> None:
    if count > _MOST_NODES:
        raise ValueError(f"it announces {count:,} nodes, but the limit is {_MOST_NODES:,}")


def _use_labels(graph: nx.Graph, labels: dict[Any, Any]) -> nx.Graph:
    """Name the nodes by their labels, as NetworkX does, unless a label is missing or repeated."""
    names = {node: str(label) for node, label in labels.items() if label is not None}
    return nx.relabel_nodes(graph, names) if len({*names.values()}) == len(graph) else graph


def _parse_gml(text: str) -> nx.Graph:
    # Many published files repeat links without declaring a multigraph, which NetworkX refuses.
    declared = re.sub(_GML_START, r"\g<0> multigraph 1 ", text, count=1)
    graph = nx.parse_gml(declared, label="id")
    return _use_labels(graph, dict(graph.nodes(data="label")))


def _parse_graphml(text: str) -> nx.Graph:
    if "<!ENTITY" in text:
        raise ValueError("it defines XML entities")
    if len(re.findall(r"<graph[\s>]", text)) > 1:  # NetworkX would silently leave out all but the first
        raise ValueError("it holds several or nested graphs")
    return nx.parse_graphml(text.lstrip())


def _parse_matrix_market(text: str) -> nx.Graph:
    content = re.sub(_MARKET_BANNER, "%%MatrixMarket", f"{text.strip()}\n").encode()
    rows, columns, entries, *_ = scipy.io.mminfo(io.BytesIO(content))
    if rows != columns:
        raise ValueError(f"an adjacency matrix must be square, but this one has {rows} rows and {columns} columns")
    _check_node_count(rows)
    if entries > len(content):  # SciPy would reserve their memory
        raise ValueError(f"it announces {entries:,} entries, but has only {len(content):,} bytes")
    return _from_adjacency_matrix(scipy.io.mmread(io.BytesIO(content), spmatrix=False), first=1)


def _parse_pajek(text: str) -> nx.Graph:
    """Give NetworkX one section at a time, because it reads all further lines like those of the first section."""
    lines = [stripped for line in text.split("\n") if (stripped := line.strip()) and stripped[0] != "%"]
    _, *sections = re.split(r"^\*", "\n".join(lines), flags=re.MULTILINE)
    graph = nx.DiGraph()
    labels: dict[str, str] = {}
    for section in sections:
        head, *body = section.strip().split("\n")
        kind, *arguments = head.lower().split()
        if kind == "vertices" and not graph:
            _check_node_count(count := int(arguments[0]))
            graph.add_nodes_from(map(str, range(1, count + 1)))
            labels = dict(filter(None, map(_parse_pajek_label, body)))
        elif kind != "network":
            part = _parse_pajek_links(kind, body, len(graph))
            if unknown := [node for node in part if node not in graph]:
                raise ValueError(f"*{kind} has the vertex {unknown[0]!r}, but there are {len(graph)} vertices")
            graph.add_edges_from(part.to_directed().edges(data=True))
    return _use_labels(graph, {node: labels.get(node) for node in graph})


def _parse_pajek_label(line: str) -> tuple[str, str] | None:
    """Return the number and the label of a vertex; `None` if it has no readable label."""
    try:
        ((label, number),) = nx.parse_pajek(["*vertices 1", line]).nodes(data="id")
    except ValueError:
        return None
    return number, label


def _parse_pajek_links(kind: str, lines: list[str], count: int) -> nx.Graph:
    if kind in ("arcs", "edges"):
        graph = nx.parse_pajek(["*vertices 0", f"*{kind}", *lines])
        for *_, attributes in graph.edges(data=True):
            if attributes.get("weight") == 1:  # which Pajek writes for links without weights
                del attributes["weight"]
        return graph
    if kind in ("arcslist", "edgeslist"):
        return nx.parse_adjlist(lines, create_using=nx.DiGraph if kind == "arcslist" else nx.Graph)
    if kind != "matrix":
        raise ValueError(f"its section *{kind} is no part of a single graph")
    matrix = np.loadtxt(lines, ndmin=2)
    if matrix.shape != (count, count):
        raise ValueError(f"its matrix has the shape {[*matrix.shape]}, but there are {count} vertices")
    return nx.relabel_nodes(_from_adjacency_matrix(matrix, first=1), str)


class _Format(NamedTuple):
    """A format with its `name`, a `sign` that only its files contain, and its parser."""

    name: str
    sign: str
    parse: Callable[[str], nx.Graph]


_FORMATS = (
    _Format("Matrix Market", _MARKET_BANNER, _parse_matrix_market),
    _Format("GraphML", r"<graphml[\s>]", _parse_graphml),
    _Format("Pajek", r"(?im)^[ \t]*\*vertices[ \t]+\d", _parse_pajek),
    _Format("GML", _GML_START, _parse_gml),
)


def _detect_format(text: str) -> _Format | None:
    start = text[:1_000_000]
    return next((file_format for file_format in _FORMATS if re.search(file_format.sign, start)), None)


def _parse_format(path: str, text: str, file_format: _Format) -> nx.Graph:
    try:
        return file_format.parse(text)
    except RecursionError:
        reason = "it is nested too deeply"
    except Exception as error:  # of any type, because the parsers of NetworkX assume a valid file
        reason = " ".join(str(error).split())[:200] or type(error).__name__
    raise InputError(f"{path} is not a readable {file_format.name} file: {reason}")
