"""Reader of edge lists and adjacency lists.

NetworkX is slow to load, so other modules import this module only where they need it.
"""

import re

import networkx as nx

from ddjax.errors import InputError
from ddjax.networks.matrix_files import HEADER
from ddjax.text_files import read_text

# Ten digits suffice for any device number, and Python refuses to parse thousands of digits. NetworkX writes `{}` after
# a link without data.
_LINK = re.compile(r"\s*([0-9]{1,10})(?:\s*[,;]\s*|\s+)([0-9]{1,10})[\s,;]*(?:\{\}\s*)?(?:[#%].*)?")
_EXTRA_COLUMNS = re.compile(r"\s*[0-9]+[\s,;]+[0-9]+[\s,;]")
_BLANK_OR_COMMENT = re.compile(r"[\s,;]*(?:[#%].*)?")
_DEVICE = re.compile(r"[0-9]{1,10}")


def read_edges(path: str, devices: int, directed: bool) -> nx.Graph:
    """Read a graph from a text file with one link `i j` per line, or with the neighbours of each device.

    Spaces, tabs, commas or semicolons separate the two numbers. Blank lines and comments after `#` or `%` are skipped.
    A header line with two column names or with the number of devices is skipped too. The file may also be a NetworkX
    adjacency list or a METIS file.

    The file may number the devices from 0 or from 1. Numbering from 1 is assumed if the file contains the number
    `devices` but not 0. For the returned graph `G`, the string `G.graph["note"]` tells the user if devices were
    renumbered or links were dropped.

    Raises:
      InputError: if the file cannot be read, a line is not a link between two of the devices, or the file has no links.
    """
    links = _parse_links(path, devices)
    if not links and devices > 1:
        raise InputError(f"the edge file {path!r} contains no links; write one line `i j` per link")
    remainder = links[1:]
    counts = devices > 1 and links[0][0] == (devices, len(remainder))  # may be a header of counts
    if counts and (len(remainder) > devices or any(0 in link for link, _ in remainder)):
        links, counts = remainder, False
    ends = {end for link, _ in links for end in link}
    first = int(0 not in ends and devices in ends)
    for link, number in links:
        if max(link) >= devices + first:
            raise InputError(
                f"{path}:{number}: device {max(link)} is not one of the {devices} devices, which are numbered from 0 "
                f"to {devices - 1}, or from 1 to {devices} in a file without a 0; change the file, or increase "
                "--devices"
            )
    graph = nx.empty_graph(devices, create_using=nx.DiGraph if directed else nx.Graph)
    proper = [(i - first, j - first) for (i, j), _ in links if i != j]
    graph.add_edges_from(proper)
    loops = len(links) - len(proper)
    repeated = len(proper) - graph.number_of_edges()
    notes = {
        f"numbered from 1, so that 1 is device 0 and {devices} is device {devices - 1}": first,
        "the first line is read as a link, not as the numbers of devices and links": counts,
        f"ignored links from a device to itself: {loops}": loops,
        # A list of neighbours has every link in both directions.
        f"repeated links: {repeated}": repeated not in (0, graph.number_of_edges()),
    }
    graph.graph["note"] = "; ".join(note for note, holds in notes.items() if holds)
    return graph


def _parse_links(path: str, devices: int) -> list[tuple[tuple[int, int], int]]:
    """Return `((i, j), line number)` for each link of a file, with devices numbered as in the file."""
    lines = list(enumerate(re.split(r"\r\n|\r|\n", read_text(path, "edge file")), 1))
    if (neighbours := _parse_adjacency_list(path, lines, devices)) is not None:
        return neighbours
    links = []
    lines = [(number, line) for number, line in lines if not _BLANK_OR_COMMENT.fullmatch(line)]
    if lines and (HEADER.match(lines[0][1]) or lines[0][1].strip() == str(devices)):
        del lines[0]  # names of the two columns, or the number of devices
    for number, line in lines:
        if link := _LINK.fullmatch(line):
            links.append(((int(link[1]), int(link[2])), number))
            continue
        quotation = repr(line.strip() if len(line) < 60 else f"{line.strip()[:60]}…")
        expected = f"two device numbers from 0 to {devices - 1}"
        if _EXTRA_COLUMNS.match(line):
            expected = "only two device numbers"
            quotation += "; weights come from --mixing_weights, or from a file that --topology=matrix:FILE names"
        raise InputError(f"{path}:{number}: expected {expected}, got {quotation}")
    return links


def _parse_adjacency_list(
    path: str, lines: list[tuple[int, str]], devices: int
) -> list[tuple[tuple[int, int], int]] | None:
    """Return the links of a file that lists the neighbours of each device; `None` for a file in another format.

    In a NetworkX adjacency list, each line has a device, followed by its neighbours.
    """
    rows = [(number, texts) for number, line in lines if (texts := re.split("[#%]", line)[0].split())]
    if not rows or not all(_DEVICE.fullmatch(text) for _, texts in rows for text in texts):
        return None
    numbers = [(number, [int(text) for text in texts]) for number, texts in rows]
    if links := _parse_metis(path, numbers, devices):
        return links
    widths = {len(row) for _, row in numbers}
    if widths <= {2} or not len({row[0] for _, row in numbers}) == len(numbers) == devices:
        return None
    links = [((row[0], neighbour), number) for number, row in numbers for neighbour in row[1:]]
    return links if widths != {3} or _is_bidirectional(links) else None  # otherwise, the third number may be a weight


def _parse_metis(path: str, rows: list[tuple[int, list[int]]], devices: int) -> list[tuple[tuple[int, int], int]]:
    """Return the links of a METIS file, given its lines of numbers; an empty list for a file in another format.

    The first line has the numbers of devices and links, and may have a code that announces weights. The `i`-th line
    after it lists the neighbours of device `i`. METIS numbers the devices from 1, and some other tools from 0.

    Raises:
      InputError: it is a METIS file with weights, or with another number of devices.
    """
    (_, head), *body = rows
    if not 2 <= len(head) <= 4 or head[0] != len(body):
        return []
    if len(head) > 2 and head[2] in (1, 10, 11, 100, 101, 110, 111) and sum(len(row) for _, row in body) > 2 * head[1]:
        if {len(row) for _, row in rows} == {3}:  # more likely a list of links with weights
            return []
        raise InputError(f"{path} is a METIS file with weights; remove them, or use --topology=matrix:FILE")
    for first in (1, 0):
        links = [((device, end), number) for device, (number, row) in enumerate(body, first) for end in row]
        if len(links) == 2 * head[1] and _is_bidirectional(links):
            if head[0] != devices:
                raise InputError(f"{path} is a METIS file with {head[0]} nodes, but there are {devices} devices")
            return links
    return []


def _is_bidirectional(links: list[tuple[tuple[int, int], int]]) -> bool:
    return {link for link, _ in links} == {(j, i) for (i, j), _ in links}
