"""The devices of new runs follow the numbers of a graph's nodes; stored runs keep their places, with a warning."""

import dataclasses
from pathlib import Path

import networkx as nx
import numpy as np
import pandas as pd
import pytest

import ddjax
from ddjax.experiments import build
from ddjax.experiments.migration.corrections import describe_corrections
from ddjax.experiments.migration.defaults import read_conventions
from ddjax.experiments.overview import describe_graph_notes
from ddjax.networks.registry import EarlierRequest
from ddjax.networks.topology import build_requested_topology

TINY = {"algorithm": "dsgd", "dataset": "synthetic_classification", "models": "linear", "rounds": 1}
PATH = nx.relabel_nodes(nx.path_graph(12), str)


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def list_links(matrix):
    return np.argwhere(np.triu(matrix.toarray(), 1)).tolist()


def warn(topology, owners=(), release="0.7", **flags):
    flags = {"dataset": "digits", "topology": topology, "devices": 4, "mixing_weights": "lazy_uniform"} | flags
    config = {"flags": flags, "revision": 7, "defaults_of": release, "data": {"owners": {"devices": owners}}}
    return "".join(describe_corrections("folder", [config]))


def test_only_stored_work_sorts_nodes_as_texts():
    experiment = build(**TINY, topology=PATH)
    assert list_links(experiment.topology.matrices[0]) == [[n, n + 1] for n in range(11)]
    stored = dataclasses.replace(experiment.settings, _conventions=read_conventions({"defaults_of": "0.7"}))
    assert build(stored).topology.nodes == tuple(sorted(PATH))
    assert "'10' before '2'" in warn("networkx")


def test_stored_snapshots_stay_shifted():
    Path("a").write_text("1 2\n2 3\n3 4\n", "utf-8")
    Path("b").write_text("1 3\n", "utf-8")
    spec = "alternating:edges:a+edges:b"
    assert list_links(build_requested_topology(spec, EarlierRequest(4)).matrices[1]) == [[1, 3]]
    assert "shifted links" in warn(spec)
    Path("b").write_text("1 4\n", "utf-8")
    assert not warn(spec)


def test_misplaced_owners_matter_only_on_a_graph_of_the_user():
    owners = ["c1", "2 owners: c10 + c11", "c2"]
    assert "'c10' is on node 1" in warn("matrix:a.npy", owners)
    assert not warn("ring", owners)
    assert not warn("edges:a", owners, "0.8")
    assert not warn("edges:a", ["1", "2", "10"])


@pytest.mark.parametrize(
    ("algorithm", "cores", "revision", "is_warned"),
    [("fedavg", 2, 7, True), ("fedavg", 1, 7, False), ("dsgd", 2, 7, False), ("fedavg", 2, 8, False)],
)
def test_the_score_of_a_sharded_server_model_gets_a_warning(algorithm, cores, revision, is_warned):
    flags = {"algorithm": algorithm, "models": "Net"}
    config = {"flags": flags, "revision": revision, "objects": "Net:0", "accelerators": ["cpu"] * cores}
    assert ("too low a score" in "".join(describe_corrections("folder", [config]))) == is_warned


def test_an_owner_on_the_node_of_another_owner_gets_a_warning():
    clients = dict.fromkeys(["west", "east"], (np.eye(20), [0, 1] * 10))
    experiment = build(**TINY | {"dataset": clients}, topology=nx.path_graph(["east", "west"]))
    assert "the owner 'west' is on the node 'east'" in "".join(describe_graph_notes(experiment))


@pytest.mark.slow
@pytest.mark.usefixtures("sketched")
def test_a_sweep_describes_its_graph_and_no_unused_reference_set(capsys):
    graph = nx.cycle_graph(["n10", "n9", "=1+1", "n11"])
    nx.set_edge_attributes(graph, 0.1, "weight")
    ddjax.sweep(**TINY, topology=graph, output_dir="sweep")
    printed = "".join(capsys.readouterr())
    assert "the weights of the edges are not used" in printed
    assert "to distribute" not in printed
    (devices,) = Path("sweep").glob("cells/*/devices.csv")
    assert pd.read_csv(devices)["node"].tolist() == ["“=1+1”", "n9", "n10", "n11"]


@pytest.mark.parametrize(
    ("changes", "runs", "warns"),
    [
        ({}, 2, True),
        ({}, 1, False),
        ({"revision": 9}, 2, False),
        ({"objects": "clients:3f2a"}, 2, False),
        ({"data": {"files": {"clients": "3f2a"}}}, 2, False),
    ],
)
def test_an_earlier_sweep_on_a_registered_dataset_warns_of_global_generators(changes, runs, warns):
    config = {"revision": 8, "defaults_of": "0.8", "flags": {"dataset": "clients"}} | changes
    assert any("np.random.seed" in text for text in describe_corrections("runs", [config] * runs)) == warns
