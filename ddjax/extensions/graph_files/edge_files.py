"""Reader of edge lists and adjacency lists.

NetworkX is slow to load, so other modules import this module only where they need it.
"""

import csv
import re
import unicodedata
from typing import NamedTuple

import networkx as nx

from ddjax.errors import InputError
from ddjax.extensions.graph_files.matrix_files import HEADER
from ddjax.networks.numbering import add_note

OTHER_FORMATS = "for another format, build a NetworkX graph from the file, and pass it as ddjax.train(topology=graph)"
# Python refuses to parse thousands of digits. NetworkX writes `{}` after a link without data.
_LINK = re.compile(r"\s*([0-9]{1,30})(?:\s*[,;]\s*|\s+)([0-9]{1,30})[\s,;]*(?:\{\}\s*)?(?:[#%].*)?")
_EXTRA_COLUMNS = re.compile(r"\s*[0-9.e+]+[\s,;]+[0-9.e+]+[\s,;]+[^\s,;]")
BLANK_OR_COMMENT = re.compile(r"""[\s,;"]*(?:(?!#N/A|#[A-Z/0]+!)[#%].*)?""")  # but no error of a spreadsheet
_NUMBER = re.compile(r"[0-9]{1,30}")
_NAME = re.compile(r"[^{}<>\[\]\0]{1,200}")

Node = int | str
Lines = list[tuple[int, str]]  # with their numbers


class _Content(NamedTuple):
    """The `links` of a file, the `nodes` that it lists besides, the number that it `announces`, and `notes`."""

    links: list[tuple[Node, Node]]
    nodes: tuple[int, ...] = ()
    announces: int | None = None
    notes: tuple[str, ...] = ()


def parse_edges(path: str, text: str, devices: int, directed: bool) -> nx.Graph:
    """Make a graph from a text with one link `i j` per line, or with the neighbours of each node.

    Spaces, tabs, commas or semicolons separate the two nodes, which are numbers or names. Blank lines and comments
    after `#` or `%` are skipped. So is a header with two column names, with the number of nodes, or with the numbers of
    nodes and links. The text may also be a NetworkX adjacency list or a METIS file.

    Args:
      path: path of the file, for error messages.
      text: its content.
      devices: number of devices, which tells a header of two numbers from a link; 0 if it is unknown.
      directed: whether a line `i j` means only that `i` sends to `j`.

    Returns:
      A graph whose nodes are those of the file. Besides `note`, it may have the attributes `announced_nodes`,
      `first_link`, with two names that may be a header, and `possible_nodes`, with the number of `devices` for which
      the first link would be a header.

    Raises:
      InputError: a line is no link, or the file has no links.
    """
    lines = [*enumerate(text.split("\n"), 1)]
    content = _parse_adjacency_list(path, lines, devices) or _parse_links(path, lines)
    links = content.links
    if not links and devices != 1:
        raise InputError(f"the edge file {path!r} contains no links; write one line `i j` per link")
    graph = nx.DiGraph() if directed else nx.Graph()
    for note in content.notes:
        add_note(graph, note)
    if content.announces is not None:
        graph.graph["announced_nodes"] = content.announces
    elif links and not content.nodes:
        links = _interpret_first_link(graph, content, devices)
    graph.add_nodes_from(content.nodes)
    graph.add_edges_from(links)
    loops = sum(i == j for i, j in links)
    distinct = graph.number_of_edges() - nx.number_of_selfloops(graph)
    repeated = len(links) - loops - distinct
    if loops:
        add_note(graph, f"ignored links from a device to itself: {loops}")
    if repeated not in (0, distinct):  # a list of neighbours has every link in both directions
        add_note(graph, f"repeated links: {repeated}")
    return graph


def lists_neighbours(path: str, text: str) -> bool:
    """Return whether a text is an adjacency list or a METIS file."""
    return _parse_adjacency_list(path, [*enumerate(text.split("\n"), 1)], 0) is not None


def _interpret_first_link(graph: nx.Graph, content: _Content, devices: int) -> list[tuple[Node, Node]]:
    """Return the links without a header that counts the nodes and the links; record any doubt in `graph`."""
    (nodes, count), *remainder = content.links
    if isinstance(nodes, str) or isinstance(count, str):
        graph.graph["first_link"] = nodes, count
        return content.links
    ends = {end for link in remainder for end in link}
    may_be_header = count == len(remainder) and (count > nodes or 0 in ends)
    counts_links = len(remainder) in (count, 2 * count)  # each may be listed in both directions
    is_no_link = counts_links and nodes == len(ends) < count - 1 and ends <= {*range(nodes + 1)}
    if is_no_link or (may_be_header and nodes == devices > 1):
        add_note(graph, "the first line is read as the numbers of nodes and links")
        return remainder
    if may_be_header:
        graph.graph["possible_nodes"] = nodes
    if (nodes, count) == (devices, len(remainder)) and devices > 1:
        add_note(graph, "the first line is read as a link, not as the numbers of devices and links")
    return content.links


def _parse_links(path: str, lines: Lines) -> _Content:
    """Parse one link per line; if most nodes are numbers, all must be, so that a typing error makes no new node."""
    lines = [(number, line) for number, line in lines if not BLANK_OR_COMMENT.fullmatch(line)]
    rows = [split_fields(line) for _, line in lines]
    titles = 0
    if rows and len(rows[-1]) == 2:
        titles = next(n for n, row in enumerate(rows) if len(row) == 2 or not HEADER.match(lines[n][1]))
    notes = (f"what is above line {lines[titles][0]} is not read",) if titles else ()
    del lines[:titles], rows[:titles]
    announces = None
    if rows and len(rows[0]) == 1 and isinstance(rows[0][0], int):
        announces = rows[0][0]
    body = rows[1:] or rows
    are_numbers = 2 * sum(isinstance(node, int) for row in body for node in row) > sum(map(len, body))
    has_header = bool(rows and HEADER.match(lines[0][1]) and are_numbers)
    start = int(has_header or announces is not None)
    links = []
    for (number, line), row in zip(lines[start:], rows[start:], strict=True):
        if len(row) != 2 or not all(_is_node(node, are_numbers) for node in row):
            raise _explain_line(f"{path}:{number}", line.strip())
        links.append((row[0], row[1]))
    return _Content(links, (), announces, notes)


def split_fields(line: str) -> list[Node]:
    """Split a line at its tabs, semicolons, commas or spaces; whole numbers become integers."""
    if link := _LINK.fullmatch(line):
        return [int(link[1]), int(link[2])]
    line = re.split(r"\s[#%]", line, maxsplit=1)[0].strip().removesuffix("{}").rstrip(" \t,;")
    separator = next((sign for sign in "\t;," if sign in line), " ")
    try:
        fields = next(csv.reader([line], delimiter=separator, skipinitialspace=True))
    except csv.Error:
        return []
    return [_parse_node(" ".join(field.split())) for field in fields]


def _parse_node(text: str) -> Node:
    if _NUMBER.fullmatch(text):
        return int(text)
    is_float = re.fullmatch(r"[0-9]{1,10}\.0|[0-9](\.[0-9]+)?[eE]\+0[0-9]", text)  # as `np.savetxt` writes
    return int(float(text)) if is_float and float(text).is_integer() else unicodedata.normalize("NFC", text)


def _is_node(node: Node, must_be_number: bool) -> bool:
    if isinstance(node, int):
        return True
    if must_be_number or not _NAME.fullmatch(node):
        return False
    is_other_number = re.fullmatch(r"[-+−]?[0-9]*[.,]?[0-9]*([eE][-+][0-9]+)?", node)
    return not is_other_number


def _explain_line(place: str, line: str) -> InputError:
    quotation = repr(line if len(line) < 60 else f"{line[:60]}…")
    if _EXTRA_COLUMNS.match(line):
        return InputError(
            f"{place}: expected only two nodes, got {quotation}; remove the further columns; --topology=graph:FILE "
            "reads an adjacency matrix, or any columns below a header with the names source and target, and "
            "--topology=matrix:FILE reads mixing weights"
        )
    return InputError(f"{place}: expected two nodes (whole numbers from 0, or names), got {quotation}; {OTHER_FORMATS}")


def _parse_adjacency_list(path: str, lines: Lines, devices: int) -> _Content | None:
    """Parse a file that lists the neighbours of each node; return `None` for a file in another format.

    In a NetworkX adjacency list, each line has a node, followed by its neighbours.
    """
    texts = [row for _, line in lines if (row := re.split("[#%]", line)[0].split())]
    if not texts or not all(_NUMBER.fullmatch(text) for row in texts for text in row):
        return None
    rows = [[int(text) for text in row] for row in texts]
    if links := _parse_metis(path, rows, devices):
        return _Content(links, announces=rows[0][0])
    widths = {len(row) for row in rows}
    nodes = tuple(row[0] for row in rows)
    links = [(row[0], neighbour) for row in rows for neighbour in row[1:]]
    ends = {end for link in links for end in link}
    if widths <= {2} or len({*nodes}) < len(nodes) or not ends <= {*nodes}:
        return None
    announces_nodes = len(rows[0]) == 1 and nodes[0] == len(ends) and nodes[0] not in ends
    is_matrix = len(widths) == 1 and any(len({*row}) < len(row) for row in rows)
    has_weights = widths == {3} and not _is_bidirectional(links)
    if is_matrix or has_weights or (announces_nodes and {*map(len, rows[1:])} == {2}):
        return None
    return _Content(links, nodes)


def _parse_metis(path: str, rows: list[list[int]], devices: int) -> list[tuple[Node, Node]]:
    """Return the links of a METIS file, given its lines of numbers; an empty list for a file in another format.

    The first line has the numbers of devices and links, and may have a code that announces weights. The `i`-th line
    after it lists the neighbours of device `i`. METIS numbers the devices from 1, and some other tools from 0.

    Raises:
      InputError: it is a METIS file with weights, or with another number of devices.
    """
    head, *body = rows
    if not 2 <= len(head) <= 4 or head[0] != len(body):
        return []
    if len(head) > 2 and head[2] in (1, 10, 11, 100, 101, 110, 111) and sum(map(len, body)) > 2 * head[1]:
        if {*map(len, rows)} == {3}:  # more likely a list of links with weights
            return []
        raise InputError(f"{path} is a METIS file with weights; remove them")
    for first in (1, 0):
        links: list[tuple[Node, Node]] = [(node, end) for node, row in enumerate(body, first) for end in row]
        if len(links) == 2 * head[1] and _is_bidirectional(links):
            if devices not in (0, head[0]):
                raise InputError(f"{path} is a METIS file with {head[0]} nodes, but there are {devices} devices")
            return links
    return []


def _is_bidirectional(links: list[tuple[Node, Node]]) -> bool:
    return {*links} == {(j, i) for i, j in links}
