"""Graphs and mixing matrices in the files that other programs write."""

import gzip
import re
from pathlib import Path

import networkx as nx
import numpy as np
import pandas as pd
import pytest
import scipy.io

import ddjax
from ddjax.errors import InputError
from ddjax.networks import build_topology, mixing_matrix
from ddjax.networks.node_counts import count_nodes
from ddjax.settings.objects import ObjectNames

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
    path.write_text("\n".join(["% a comment", "8 12", *neighbours]) + "\n", "utf-8")


FORMS = {
    "adjacency list": lambda path: nx.write_adjlist(GRAPH, path),
    "all neighbours": lambda path: path.write_text(
        "".join(f"{i} {' '.join(map(str, GRAPH[i]))}\n" for i in range(8)), "utf-8"
    ),
    "METIS": metis,
    "header": lambda path: nx.to_pandas_edgelist(GRAPH).to_csv(path, index=False),
    "semicolons": lambda path: nx.to_pandas_edgelist(GRAPH).to_csv(path, index=False, sep=";"),
    "number of devices": lambda path: path.write_text("8\n" + "".join(f"{i} {j}\n" for i, j in GRAPH.edges), "utf-8"),
    "numbers of devices and links": lambda path: path.write_text(
        "8 12\n" + "".join(f"{i} {j}\n" for i, j in GRAPH.edges), "utf-8"
    ),
    "UTF-16": lambda path: path.write_bytes("".join(f"{i} {j}\r\n" for i, j in GRAPH.edges).encode("utf-16")),
}


@pytest.mark.parametrize("form", FORMS)
def test_a_graph_is_the_same_in_every_form(tmp_path, form):
    FORMS[form](tmp_path / "graph")
    built = build_topology(f"edges:{tmp_path}/graph", 8)
    np.testing.assert_allclose(built.network.dense(), WEIGHTS, atol=1e-7)
    assert "repeated" not in built.note
    assert count_nodes(f"edges:{tmp_path}/graph") == count_nodes(f"graph:{tmp_path}/graph") == 8


@pytest.mark.parametrize("first", [0, 1])
@pytest.mark.parametrize("gap", ["\n", "\n\n"])
def test_a_ring_in_metis_format_is_no_list_of_links(tmp_path, first, gap):
    lines = ["5 5", *(f"{(n - 1) % 5 + first} {(n + 1) % 5 + first}" for n in range(5))]
    (tmp_path / "graph").write_text(gap.join(lines), "utf-8")
    built = build_topology(f"edges:{tmp_path}/graph", 5)
    np.testing.assert_allclose(built.network.dense(), build_topology("ring", 5).network.dense())
    with pytest.raises(InputError, match="METIS file with 5 nodes, but there are 6 devices"):
        build_topology(f"edges:{tmp_path}/graph", 6)


def test_weights_in_metis_format_are_refused(tmp_path):
    (tmp_path / "graph").write_text("3 2 001\n2 7\n1 7 3 9\n2 9\n", "utf-8")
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
    assert count_nodes(f"matrix:{tmp_path}/{name}") == 8


def test_a_stack_of_matrices_is_used_in_turn(tmp_path):
    np.save(tmp_path / "pairs.npy", [np.kron(np.eye(2), np.ones((2, 2)) / 2), np.kron(np.ones((2, 2)) / 2, np.eye(2))])
    built = build_topology(f"matrix:{tmp_path}/pairs.npy", 4)
    np.testing.assert_allclose(built.matrices[0] @ built.matrices[1].toarray(), np.full((4, 4), 0.25))


def test_three_links_of_three_devices_are_not_the_rows_of_a_matrix(tmp_path):
    (tmp_path / "a").write_text("0 1 0.25\n1 2 0.25\n0 2 0.25\n", "utf-8")
    expected = np.full((3, 3), 0.25) + np.eye(3) / 4
    np.testing.assert_allclose(build_topology(f"matrix:{tmp_path}/a", 3).network.dense(), expected)
    (tmp_path / "a").write_text("0 1 0.25\n1 2 half\n0 2 0.25\n", "utf-8")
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
    (tmp_path / "a").write_text(content, "utf-8")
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
    (tmp_path / "a").write_text("0 1 0.5\n", "utf-8")
    with pytest.raises(InputError, match="--topology=matrix:FILE"):
        build_topology(f"edges:{tmp_path}/a", 2)


LOLLIPOP = nx.lollipop_graph(5, 7)  # twelve nodes with unequal degrees
LINKS = nx.to_numpy_array(LOLLIPOP)
NAMED = nx.relabel_nodes(nx.Graph([*LOLLIPOP.edges][::-1]), "site {}".format)


@pytest.fixture
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def metropolis(links):
    weights = links / (1 + np.maximum.outer(links.sum(1), links.sum(1)))
    return weights + np.diag(1 - weights.sum(1))


def write(path, links, first=0, head="", step=1):
    Path(path).write_text(head + "".join(f"{step * i + first} {step * j + first}\n" for i, j in links), "utf-8")


def load(spec, **options):
    return build_topology(spec, count_nodes(spec), **options)


def list_links(matrix):
    return [tuple(link) for link in np.argwhere(np.triu(matrix.toarray(), 1)).tolist()]


def gml_with_a_repeated_link(path):
    nodes = "".join(f'node [ id {node} label "None" ]\n' for node in LOLLIPOP)
    edges = "".join(f"edge [ source {i} target {j} ]\n" for i, j in [*LOLLIPOP.edges, (0, 1)])
    Path(path).write_text(f'Creator "a program"\ngraph\n[\n{nodes}{edges}]\n', "utf-8")


def pajek_lists(path):
    rows = [" ".join(str(end + 1) for end in (node, *LOLLIPOP[node])) for node in LOLLIPOP]
    Path(path).write_text("*Vertices 12\n*Arcslist\n" + "\n".join(rows), "utf-8")


def edge_table(graph, **columns):
    return nx.to_pandas_edgelist(graph).rename(columns=str.title).assign(**columns)


ONE_PERCENT = "%MatrixMarket matrix coordinate pattern symmetric\n"
WEIGHTED = nx.from_numpy_array(2.5 * LINKS)
SAME_LABELS = "% a comment\n*Vertices 12\n" + "".join(f'{n + 1} "a town"\n' for n in range(12))
GRAPH_FILES = {
    "names.gml": lambda path: nx.write_gml(NAMED, path),
    "names.gml.gz": lambda path: nx.write_gml(NAMED, path),
    "repeated.gml": gml_with_a_repeated_link,
    "names.graphml": lambda path: nx.write_graphml(NAMED, path),
    "both_directions.xml": lambda path: nx.write_graphml(LOLLIPOP.to_directed(), path),
    "names.net": lambda path: nx.write_pajek(NAMED, path),
    "no_arcs.net": lambda path: write(path, LOLLIPOP.edges, 1, f"{SAME_LABELS}*Arcs\n*Edges\n"),
    "lists.net": pajek_lists,
    "matrix.net": lambda path: np.savetxt(path, LINKS, "%d", header="*Vertices 12\n*Matrix", comments=""),
    "sparse.mtx": lambda path: scipy.io.mmwrite(path, nx.to_scipy_sparse_array(LOLLIPOP), field="pattern"),
    "dense.mtx": lambda path: scipy.io.mmwrite(path, LINKS),
    "links.npy": lambda path: np.save(path, LINKS.astype(bool)),
    "links.txt": lambda path: np.savetxt(path, LINKS, "%d"),
    "weights.csv": lambda path: pd.DataFrame(2.5 * LINKS).to_csv(path),
    "gaps.txt": lambda path: write(path, LOLLIPOP.edges, 10**12, "# From To\n", step=7),
    "counts.txt": lambda path: write(path, LOLLIPOP.to_directed().edges, 1, "12 17\n"),
    "floats.txt": lambda path: np.savetxt(path, [*LOLLIPOP.edges]),
    "names.csv": lambda path: nx.to_pandas_edgelist(NAMED).to_csv(path, index=False),
    "titled.csv": lambda path: write(path, LOLLIPOP.edges, head="Links of the sites\nfrom to\n"),
    "names.tsv": lambda path: nx.write_edgelist(NAMED, path, delimiter="\t"),
    "weights.edges": lambda path: nx.write_weighted_edgelist(WEIGHTED, path),
    "weights_as_attributes.edges": lambda path: nx.write_edgelist(WEIGHTED, path),
    "weights_as_floats.txt": lambda path: np.savetxt(path, [*WEIGHTED.edges(data="weight")]),
    "weights_with_index.csv": lambda path: nx.to_pandas_edgelist(WEIGHTED).to_csv(path, sep=";", decimal=","),
    "weights_and_times.konect": lambda path: Path(path).write_text(
        "% sym positive\n% 17 12 12\n" + "".join(f"{i + 1} {j + 1} 3 1247658439\n" for i, j in LOLLIPOP.edges), "utf-8"
    ),
    "names_of_gephi.csv": lambda path: edge_table(NAMED, Type="Undirected", Label="a, b").to_csv(path, index=False),
    "index.tsv": lambda path: nx.to_pandas_edgelist(LOLLIPOP).to_csv(path, sep="\t"),
    "weights_as_in_r.txt": lambda path: nx.to_pandas_edgelist(WEIGHTED).to_csv(path, sep=" ", index_label=False),
    "weights_in_the_middle.csv": lambda path: edge_table(WEIGHTED).iloc[:, [0, 2, 1]].to_csv(path, index=False),
    "weights_below_a_title.csv": lambda path: Path(path).write_text(
        f"My links\n{edge_table(WEIGHTED).to_csv()}", "utf-8"
    ),
    "index.csv": lambda path: pd.DataFrame([*LOLLIPOP.edges]).to_csv(path),
    "one_percent.mtx": lambda path: write(path, LOLLIPOP.edges, 1, f"{ONE_PERCENT}12 12 17\n"),
    "names_in_table.csv": lambda path: nx.to_pandas_adjacency(NAMED).to_csv(path),
    "names_reversed.tsv": lambda path: nx.to_pandas_adjacency(NAMED)[::-1].to_csv(path, sep="\t", index_label="id"),
    "names_as_in_r.txt": lambda path: nx.to_pandas_adjacency(NAMED).to_csv(path, sep=" ", index_label=False),
    "from_one.csv": lambda path: pd.DataFrame(LINKS, range(1, 13), range(1, 13)).to_csv(path, sep=";", decimal=","),
}


@pytest.mark.usefixtures("in_folder")
@pytest.mark.parametrize("name", GRAPH_FILES)
def test_a_graph_file_gives_its_size_and_its_links(name):
    GRAPH_FILES[name](name)
    built = load(f"graph:{name}")
    np.testing.assert_allclose(built.matrices[0].toarray(), metropolis(LINKS))
    assert ("weights of the edges" in built.note) == name.startswith("weights")
    if name.startswith("names"):
        assert built.nodes == tuple(f"site {n}" for n in range(12))


@pytest.mark.usefixtures("in_folder")
def test_the_arcs_of_a_file_point_from_sender_to_receiver():
    Path("mixed.net").write_text("*Vertices 3\n*Arcs\n1 2\n3 1\n*Edges\n2 3\n", "utf-8")
    np.savetxt("links.txt", [[0, 1, 0], [0, 0, 1], [1, 1, 0]], "%d")
    for name in "mixed.net", "links.txt":
        matrix = load(f"graph:{name}", stochastic="column").matrices[0].toarray()
        np.testing.assert_allclose(matrix.T, [[1 / 2, 1 / 2, 0], [0, 1 / 2, 1 / 2], [1 / 3, 1 / 3, 1 / 3]])


@pytest.mark.usefixtures("in_folder")
@pytest.mark.parametrize("devices", [3, 4, 5, 6])
def test_a_small_table_of_links_is_no_adjacency_matrix(devices):
    ring = nx.cycle_graph(devices)
    edge_table(ring, Weight=0.5).to_csv("ring.csv")
    Path("ring.txt").write_text("% sym positive\n" + "".join(f"{i} {j} 1 99\n" for i, j in ring.edges), "utf-8")
    for name in "ring.csv", "ring.txt":
        np.testing.assert_allclose(load(f"graph:{name}").matrices[0].toarray(), metropolis(nx.to_numpy_array(ring)))


ARCS = [(0, 1), (1, 2), (2, 3), (3, 4), (4, 0), (0, 2), (2, 0), (4, 1), (1, 3)]
DECLARED = {
    "KONECT": lambda: write("arcs", ARCS, 1, "% asym unweighted\n"),
    "SNAP": lambda: write("arcs", ARCS, 0, "# Directed graph (each unordered pair of nodes is saved once): a.txt\n"),
    "Gephi": lambda: edge_table(nx.DiGraph(ARCS), Type="Directed").to_csv("arcs", index_label="Id"),
}


@pytest.mark.usefixtures("in_folder")
@pytest.mark.parametrize("source", DECLARED)
def test_declared_directions_are_kept(source):
    DECLARED[source]()
    built = load("graph:arcs", stochastic="column")
    links = built.matrices[0].toarray().T * (1 - np.eye(5))
    assert {*map(tuple, np.argwhere(links).tolist())} == {*ARCS}
    assert "declares directed links" in built.note


@pytest.mark.usefixtures("in_folder")
def test_an_undirected_edge_list_says_that_it_drops_declared_directions():
    DECLARED["SNAP"]()
    assert "directions that the file declares are ignored" in load("edges:arcs").note


@pytest.mark.usefixtures("in_folder")
def test_links_in_both_directions_count_as_undirected():
    write("both.txt", LOLLIPOP.to_directed().edges)
    for weights in "", "metropolis_hastings":
        np.testing.assert_allclose(load("directed_edges:both.txt", weights=weights).network.dense(), metropolis(LINKS))
    assert load("directed_edges:both.txt", stochastic="column").weights == "column_uniform"


@pytest.mark.usefixtures("in_folder")
@pytest.mark.parametrize(("first", "step"), [(0, 1), (1, 1), (100, 3)])
def test_snapshots_share_one_numbering(first, step):
    snapshots = [[*nx.path_graph(7).edges], [(1, 3), (2, 5), (4, 7)], [(2, 4)]]
    for hour, links in enumerate(snapshots):
        write(f"{hour}.txt", links, first, step=step)
    built = load("alternating:edges:0.txt+edges:1.txt+graph:2.txt")
    assert [*map(list_links, built.matrices)] == snapshots


@pytest.mark.usefixtures("in_folder")
def test_snapshots_that_show_their_numbering_may_count_differently():
    snapshots = [[(2, 7), (0, 1)], [*nx.path_graph(8).edges]]
    for first, links in enumerate(snapshots):
        write(f"{first}.txt", links, first)
    built = build_topology("alternating:edges:0.txt+edges:1.txt", 8)
    assert [*map(list_links, built.matrices)] == [*map(sorted, snapshots)]


@pytest.mark.usefixtures("in_folder")
def test_the_first_link_of_a_matching_of_names_is_no_header():
    Path("0.csv").write_text("ann,bob\ncy,dan\n", "utf-8")
    Path("1.csv").write_text("source,target\nbob,cy\n", "utf-8")
    built = load("alternating:edges:0.csv+edges:1.csv")
    assert [*map(list_links, built.matrices)] == [[(0, 1), (2, 3)], [(1, 2)]]


@pytest.mark.usefixtures("in_folder")
def test_only_files_and_objects_fix_the_number_of_devices():
    write("chord.txt", [(0, 4)])
    nx.write_gml(LOLLIPOP, "graph.gml")
    assert count_nodes("ring") is count_nodes("random_matching") is count_nodes("alternating:ring+path") is None
    assert count_nodes("alternating:ring+edges:chord.txt") is None
    assert list_links(build_topology("alternating:ring+edges:chord.txt", 8).matrices[1]) == [(0, 4)]
    assert count_nodes("alternating:ring+graph:graph.gml") == 12
    for topology in LOLLIPOP, build_topology("ring", 12):
        assert count_nodes(ObjectNames().name("topology", topology)) == 12


@pytest.mark.usefixtures("in_folder")
def test_the_advice_for_a_disconnected_graph_keeps_its_largest_component():
    nx.write_gml(nx.disjoint_union_all([nx.path_graph(2), LOLLIPOP, nx.empty_graph(1)]), "parts.gml")
    with pytest.raises(InputError, match="3 components have 12, 2 and 1 nodes") as refusal:
        load("graph:parts.gml")
    selection, source = re.search("topology=(.*), where (.*)", str(refusal.value)).groups()
    names = {"ddjax": ddjax, "nx": nx}
    exec(source, names)
    assert nx.is_isomorphic(eval(selection, names), LOLLIPOP)


@pytest.mark.usefixtures("in_folder")
@pytest.mark.parametrize(("kind", "weights"), [("edges", ""), ("matrix", ""), ("matrix", "metropolis_hastings")])
def test_the_advice_for_an_adjacency_matrix_names_its_reader(kind, weights):
    np.savetxt("links.csv", LINKS, "%d", ",")
    with pytest.raises(InputError, match="--topology=graph:FILE"):
        build_topology(f"{kind}:links.csv", 12, weights)


MARKET = "%%MatrixMarket matrix coordinate pattern general\n"
REFUSED = {
    "nested too deeply": "graph [ " + "a [ " * 5000,
    "several or nested graphs": "<graphml>" + "<graph><node>" * 5000,
    "XML entities": '<!DOCTYPE a [<!ENTITY b "c">]><graphml></graphml>',
    "not a readable GraphML file: no element found": "<graphml><graph>",
    "undefined target 7": "graph [ node [ id 0 ] edge [ source 0 target 7 ] ]",
    "has no nodes": "graph [ ]",
    "announces 9,000,000,000 nodes": "*Vertices 9000000000\n",
    "has the vertex '3', but there are 2": "*Vertices 2\n*Edges\n1 3\n",
    "announces 9,000,000 nodes": f"{MARKET}9000000 9000000 1\n1 2\n",
    "announces 9,000,000,000 entries": f"{MARKET}9 9 9000000000\n1 2\n",
    "must be square": f"{MARKET}2 3 1\n1 2\n",
    "not a readable Matrix Market file": f"{MARKET}3 3 2\n1 2\n",
    "missing or infinite": "0,1,1,1\n1,0,,1\n1,1,0,1\n1,1,1,0\n",
    "build a NetworkX graph": "graph G {\n a -- b;\n}\n",
    "is bipartite": "% bip unweighted\n% 4 2 2\n1 1\n1 2\n2 1\n2 2\n",
    "a column 'c', but no such row": ",a,b,c\na,0,1,1\nb,1,0,1\nd,1,1,0\n",
    "the row 'b' needs 3 numbers": ",a,b,c\na,0,1,1\nb,1,-,1\nc,1,1,0\n",
    "may hold nodes, or the numbers of the rows": pd.DataFrame([*LOLLIPOP.edges]).to_csv(header=False),
    "expected only two nodes, got '0 1 3'": "from to\n" + "".join(f"{i} {j} 3\n" for i, j in LOLLIPOP.edges),
}


@pytest.mark.usefixtures("in_folder")
@pytest.mark.parametrize("message", REFUSED)
def test_a_fault_of_a_graph_file_is_named(message):
    Path("graph").write_text(REFUSED[message], "utf-8")
    with pytest.raises(InputError, match=message):
        load("graph:graph")


@pytest.mark.usefixtures("in_folder")
def test_the_limit_on_a_graph_file_holds_after_decompression(monkeypatch):
    monkeypatch.setattr("ddjax.extensions.graph_files.graphs._MOST_BYTES", 1000)
    Path("graph.gz").write_bytes(gzip.compress(b"0 1\n" * 1000))
    with pytest.raises(InputError, match="is larger than"):
        load("graph:graph.gz")


def test_a_name_with_a_composed_and_a_decomposed_accent_is_one_node(tmp_path):
    path = tmp_path / "links.csv"
    path.write_text("source,target\nZ\u00fcrich,Bern\nBern,Basel\nBasel,Zu\u0308rich\n", "utf-8")
    assert sorted(build_topology(f"edges:{path}", 3).nodes) == ["Basel", "Bern", "Z\u00fcrich"]
