"""Graphs and mixing matrices in the files that other programs write."""

import networkx as nx
import numpy as np
import pandas as pd
import pytest

from ddjax.errors import InputError
from ddjax.networks import build_topology, mixing_matrix

GRAPH = nx.random_regular_graph(3, 8, seed=1)
WEIGHTS = mixing_matrix(GRAPH).toarray()


def weighted(itself=True):
    graph = nx.from_numpy_array(WEIGHTS)
    if not itself:
        graph.remove_edges_from(list(nx.selfloop_edges(graph)))
    return graph


def metis(path):
    """As the manual of METIS describes it."""
    neighbours = [" ".join(str(other + 1) for other in sorted(GRAPH[device])) for device in range(8)]
    path.write_text("\n".join(["% a comment", "8 12", *neighbours]) + "\n")


FORMS = {
    "adjacency list": lambda path: nx.write_adjlist(GRAPH, path),
    "all neighbours": lambda path: path.write_text("".join(f"{i} {' '.join(map(str, GRAPH[i]))}\n" for i in range(8))),
    "METIS": metis,
    "header": lambda path: nx.to_pandas_edgelist(GRAPH).to_csv(path, index=False),
    "semicolons": lambda path: nx.to_pandas_edgelist(GRAPH).to_csv(path, index=False, sep=";"),
    "number of devices": lambda path: path.write_text("8\n" + "".join(f"{i} {j}\n" for i, j in GRAPH.edges)),
    "numbers of devices and links": lambda path: path.write_text(
        "8 12\n" + "".join(f"{i} {j}\n" for i, j in GRAPH.edges)
    ),
    "UTF-16": lambda path: path.write_bytes("".join(f"{i} {j}\r\n" for i, j in GRAPH.edges).encode("utf-16")),
}


@pytest.mark.parametrize("form", FORMS)
def test_a_graph_is_the_same_in_every_form(tmp_path, form):
    FORMS[form](tmp_path / "graph")
    built = build_topology(f"edges:{tmp_path}/graph", 8)
    np.testing.assert_allclose(built.network.dense(), WEIGHTS, atol=1e-7)
    assert "repeated" not in built.note


@pytest.mark.parametrize("first", [0, 1])
@pytest.mark.parametrize("gap", ["\n", "\n\n"])
def test_a_ring_in_metis_format_is_no_list_of_links(tmp_path, first, gap):
    lines = ["5 5", *(f"{(n - 1) % 5 + first} {(n + 1) % 5 + first}" for n in range(5))]
    (tmp_path / "graph").write_text(gap.join(lines))
    built = build_topology(f"edges:{tmp_path}/graph", 5)
    np.testing.assert_allclose(built.network.dense(), build_topology("ring", 5).network.dense())
    with pytest.raises(InputError, match="METIS file with 5 nodes, but there are 6 devices"):
        build_topology(f"edges:{tmp_path}/graph", 6)


def test_weights_in_metis_format_are_refused(tmp_path):
    (tmp_path / "graph").write_text("3 2 001\n2 7\n1 7 3 9\n2 9\n")
    with pytest.raises(InputError, match="METIS file with weights"):
        build_topology(f"edges:{tmp_path}/graph", 3)


def excel(path):
    pd.DataFrame(WEIGHTS).to_csv(path, sep=";", decimal=",", header=False, index=False, encoding="utf-8-sig")


MATRICES = {
    "a.npy": lambda path: np.save(path, WEIGHTS),
    "a.txt": lambda path: np.savetxt(path, WEIGHTS),
    "a.csv": lambda path: np.savetxt(path, WEIGHTS, delimiter=","),
    "pandas.csv": lambda path: pd.DataFrame(WEIGHTS).to_csv(path),
    "without_index.csv": lambda path: pd.DataFrame(WEIGHTS).to_csv(path, index=False),
    "excel.csv": excel,
    "weighted.edges": lambda path: nx.write_weighted_edgelist(weighted(), path),
    "attributes.edges": lambda path: nx.write_edgelist(weighted(), path),
    "links_alone.edges": lambda path: nx.write_weighted_edgelist(weighted(itself=False), path),
    "links.csv": lambda path: nx.to_pandas_edgelist(weighted()).to_csv(path, index=False),
}


@pytest.mark.parametrize("name", MATRICES)
def test_a_matrix_is_the_same_in_every_form(tmp_path, name):
    MATRICES[name](tmp_path / name)
    built = build_topology(f"matrix:{tmp_path}/{name}", 8)
    np.testing.assert_allclose(built.network.dense(), WEIGHTS, atol=1e-7)
    assert built.directed_edges == 24


def test_a_stack_of_matrices_is_used_in_turn(tmp_path):
    np.save(tmp_path / "pairs.npy", [np.kron(np.eye(2), np.ones((2, 2)) / 2), np.kron(np.ones((2, 2)) / 2, np.eye(2))])
    built = build_topology(f"matrix:{tmp_path}/pairs.npy", 4)
    np.testing.assert_allclose(built.matrices[0] @ built.matrices[1].toarray(), np.full((4, 4), 0.25))


def test_three_links_of_three_devices_are_not_the_rows_of_a_matrix(tmp_path):
    (tmp_path / "a").write_text("0 1 0.25\n1 2 0.25\n0 2 0.25\n")
    expected = np.full((3, 3), 0.25) + np.eye(3) / 4
    np.testing.assert_allclose(build_topology(f"matrix:{tmp_path}/a", 3).network.dense(), expected)
    (tmp_path / "a").write_text("0 1 0.25\n1 2 half\n0 2 0.25\n")
    with pytest.raises(InputError, match=":2: the weight must be a number, got 'half'"):
        build_topology(f"matrix:{tmp_path}/a", 3)


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("0.5 0.5\n0.4 0.5\n", "row 1 sums to 0.9; correct the weights"),
        ("0.5 0.5\n0.5\n", r":2: expected the 2 numbers of a row of the matrix, or a link `n m weight`, got '0.5'"),
        ("0 1 0.5\n0 1 0.5\n", ":2: the link 0 1 is listed twice"),
        ("0 7 0.5\n", ":1: the link 0 7 has a device that is not one of 0 to 1"),
        ("0 1 half\n", ":1: the weight must be a number, got 'half'"),
        ("0 1 1.5\n", "the weights that device 0 gives to others sum to 1.5, more than 1"),
        ("", r"must hold a matrix \[2, 2\]"),
    ],
)
def test_a_mistake_in_a_matrix_is_named(tmp_path, content, message):
    (tmp_path / "a").write_text(content)
    with pytest.raises(InputError, match=message):
        build_topology(f"matrix:{tmp_path}/a", 2)


@pytest.mark.parametrize("separator", [",", " ", ";"])
@pytest.mark.parametrize("devices", [3, 4, 5])
def test_an_adjacency_matrix_is_no_list_of_links(tmp_path, devices, separator):
    ring = np.roll(np.eye(devices, dtype=int), 1, 1)
    np.savetxt(tmp_path / "a", ring, "%d", separator)
    np.testing.assert_array_equal(build_topology(f"matrix:{tmp_path}/a", devices).network.dense(), ring)
    np.savetxt(tmp_path / "a", ring + ring.T, "%d", separator)
    with pytest.raises(InputError, match="row 0 sums to 2"):
        build_topology(f"matrix:{tmp_path}/a", devices)


def test_weights_have_one_source(tmp_path):
    np.save(tmp_path / "a.npy", np.full((2, 2), 0.5))
    with pytest.raises(InputError, match="leave out 'uniform'"):
        build_topology(f"matrix:{tmp_path}/a.npy", 2, "uniform")
    (tmp_path / "a").write_text("0 1 0.5\n")
    with pytest.raises(InputError, match="--topology=matrix:FILE"):
        build_topology(f"edges:{tmp_path}/a", 2)
