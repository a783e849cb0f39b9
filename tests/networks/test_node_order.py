"""The devices follow the numbers of a graph's nodes."""

from pathlib import Path

import networkx as nx
import numpy as np
import pandas as pd
import pytest

import ddjax
from ddjax.experiments import build

TINY = {"algorithm": "dsgd", "dataset": "synthetic_classification", "models": "linear", "rounds": 1}
PATH = nx.relabel_nodes(nx.path_graph(12), str)


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def list_links(matrix):
    return np.argwhere(np.triu(matrix.toarray(), 1)).tolist()


def test_nodes_are_sorted_by_their_numbers():
    experiment = build(**TINY, topology=PATH)
    assert list_links(experiment.topology.matrices[0]) == [[n, n + 1] for n in range(11)]


def test_an_owner_sits_on_the_node_that_has_its_name():
    clients = dict.fromkeys(["west", "east"], (np.eye(20), [0, 1] * 10))
    experiment = build(**TINY | {"dataset": clients}, topology=nx.path_graph(["east", "west"]))
    assert experiment.facts["owners"]["devices"] == [*experiment.topology.nodes] == ["east", "west"]


@pytest.mark.second_tier("training")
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
