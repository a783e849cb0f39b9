"""The number of devices that a user's graph implies."""

import functools
from collections.abc import Sequence

from ddjax.backend.memo import compute_once
from ddjax.errors import InputError
from ddjax.networks.registry import TOPOLOGIES, FileEntry, GivenEntry, MatrixFileEntry, TopologyEntry, parse_graph
from ddjax.networks.topology import alternating
from ddjax.registry import Choice


def count_nodes(spec: str) -> int | None:
    """Return the number of nodes if files or a given object fix it for a topology; otherwise `None`.

    An edge list that alternates with a generated graph need not name all devices, so it fixes no number.

    Raises:
      InputError: the specification is invalid, or a file cannot be read.
    """
    choice = TOPOLOGIES.parse(spec)
    if isinstance(choice.entry, GivenEntry):
        return choice.entry.nodes
    try:
        return compute_once((count_nodes, spec), functools.partial(_count_in_files, choice))
    except InputError as error:
        if str(error).startswith("topology"):
            raise
        raise InputError(f"topology {spec!r}: {error}") from None


def _count_in_files(choice: Choice[TopologyEntry]) -> int | None:
    if isinstance(choice.entry, MatrixFileEntry):
        return choice.entry.count_nodes(*choice.arguments)
    members = [choice]
    if choice.entry.build is alternating:
        members = [parse_graph(spec) for spec in choice.arguments[0].split("+")]
    files = [member for member in members if isinstance(member.entry, FileEntry)]
    is_open = len(files) < len(members) and all(getattr(member.entry, "may_be_partial", False) for member in files)
    return None if is_open else _count_snapshot_nodes(files)


def _count_snapshot_nodes(files: Sequence[Choice[TopologyEntry]]) -> int:
    """Count the nodes of all files; a first line that can be the numbers of nodes and links is read as such."""
    from ddjax.networks.numbering import collect_nodes  # loads NetworkX, which is slow

    graphs = [member.build(0, 0) for member in files]
    possible = max(graph.graph.get("possible_nodes", 0) for graph in graphs)
    if possible and possible == len(collect_nodes([member.build(possible, 0) for member in files])):
        return possible
    return len(collect_nodes(graphs))
