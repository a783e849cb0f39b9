"""Stored work in which ddjax 0.7 or earlier linked other devices than the user's graph did."""

import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from ddjax.errors import InputError
from ddjax.experiments.migration.defaults import read_conventions
from ddjax.networks import TOPOLOGIES
from ddjax.networks.registry import EarlierRequest, UndeclaredRequest, parse_graph
from ddjax.ordering import sort_names


def describe_misplacements(configs: Iterable[Mapping[str, Any]]) -> list[str]:
    """Return a warning for each way in which stored runs have misplaced their devices on a user's graph."""
    earlier = [
        config for config in configs if _uses_graph(config) and not read_conventions(config).sorts_nodes_by_number
    ]
    distinct = {
        (*map(config["flags"].get, ("dataset", "partition", "topology", "devices")),): config for config in earlier
    }
    faults = dict.fromkeys(fault for config in distinct.values() for fault in _list_misplacements(config))
    return [f"an earlier version of ddjax {fault}; repeat this work in a new folder" for fault in faults]


def _uses_graph(config: Mapping[str, Any]) -> bool:
    return bool("mixing_weights" in config.get("picked", {}) or config.get("flags", {}).get("mixing_weights"))


def _list_misplacements(config: Mapping[str, Any]) -> Iterator[str]:
    topology = config["flags"]["topology"]
    names = [part.partition(":")[0] for part in topology.removeprefix("alternating:").split("+")]
    has_file = bool(re.search("(edges|matrix):", topology))
    is_own = any(name not in TOPOLOGIES.own for name in names) and not has_file
    if not (has_file or is_own):
        return
    owners = _list_first_owners(config)
    if owners != sort_names(owners):
        device = next(n for n, pair in enumerate(zip(owners, sort_names(owners), strict=True)) if pair[0] != pair[1])
        yield f"sorted the owners as texts, so that {owners[device]!r} is on node {device} of {topology!r}"
    if is_own:
        yield f"put '10' before '2', and so linked the wrong devices, if the nodes of {topology!r} are such texts"
    has_snapshots = has_file and topology.startswith("alternating:")
    if has_snapshots and _are_snapshots_shifted(topology, config["flags"]["devices"]):
        yield f"guessed for each file of {topology!r} whether it counts from 0 or from 1, and so shifted links"


def _list_first_owners(config: Mapping[str, Any]) -> list[str]:
    """Return the first owner of each device that `config.json` names."""
    devices = config.get("data", {}).get("owners", {}).get("devices", ())
    names = [re.sub(r"^[\d,]+ owners: (.*?) [+…] .*", r"\1", name) for name in devices if name != "…"]
    return [*dict.fromkeys(names)]


def _are_snapshots_shifted(topology: str, devices: int) -> bool:
    """Return whether a new run would have other links; true if the files can no longer be read."""
    from ddjax.networks.members import draw_members  # loads NetworkX, which is slow

    try:
        choices = [*map(parse_graph, topology.removeprefix("alternating:").split("+"))]
        earlier = draw_members(choices, EarlierRequest(devices))
        present = draw_members(choices, UndeclaredRequest(devices))
    except InputError:
        return True
    return any(first.edges != second.edges for first, second in zip(earlier, present, strict=True))
