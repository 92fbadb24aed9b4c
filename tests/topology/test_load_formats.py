"""A graph file is read as its format defines, in the direction asked for, or rejected by name."""

import io
import re

import networkx as nx
import numpy as np
import pytest
from scipy import io as scipy_io

from dectool import topology
from dectool.errors import DataError, TopologyError

RING = [(0, 1), (1, 2), (2, 3), (3, 4), (4, 0)]
HOUSE = [*RING, (0, 2)]


@pytest.fixture
def load(tmp_path):
    def load(text, **options):
        (tmp_path / "graph").write_text(text, encoding="utf-8")
        return topology.load(tmp_path / "graph", **options)

    return load


def lines(edges, form="{} {}", first=0):
    return "".join(form.format(u + first, v + first) + "\n" for u, v in edges)


def both(edges):
    return {*edges, *((v, u) for u, v in edges)}


def arcs(found):
    return {(u, v) for u in range(found.size) for v in found.out_neighbors(u)}


def saved(write, value):
    stream = io.BytesIO()
    write(stream, value) if isinstance(value, np.ndarray) else write(value, stream)
    return stream.getvalue().decode()


def gml(edges, head="", weight=""):
    nodes = "".join(f'node [ id {k} label "{name}" ]\n' for k, name in enumerate("abcde"))
    links = lines(edges, f"edge [ source {{}} target {{}} {weight} ]")
    return f"graph [ {head}\n{nodes}{links}]"


def test_parallel_links_are_one_edge(load):
    found = load(gml([*HOUSE, (0, 1), (1, 0), (3, 3)]))
    assert (arcs(found), found.labels) == (both(HOUSE), tuple("abcde"))
    assert load(gml([*RING, (0, 1)], weight="weight 0.25"), weights="given").weight(0, 1) == 0.25
    unequal = gml(RING, weight="weight 0.25")[:-1] + "edge [ source 0 target 1 weight 0.1 ] ]"
    with pytest.raises(TopologyError, match=r"line 12: 'a' - 'b' has two weights; keep one"):
        load(unequal, weights="given")


def test_gml_as_other_programs_write_it(load):
    text = 'Creator "x"\n# graph [\n' + gml(RING, weight="weight 1e-05").replace(" [", "\n[")
    found = load(
        text.replace('"a"', '"Z&#252;rich [#1]"').replace('"b"', '"Łódź"'), weights="given"
    )
    assert (found.labels[:2], found.weight(0, 1)) == (("Zürich [#1]", "Łódź"), 1e-5)
    assert load(gml(RING).replace('"b"', '"a"')).labels == (0, 1, 2, 3, 4)


@pytest.mark.parametrize("edges", [RING, HOUSE], ids=["ring", "house"])
@pytest.mark.parametrize("first", [0, 1])
@pytest.mark.parametrize(
    "head", ["{n}", "{m}", "{n} {m}", "{n}\n{m}", "{n} {n} {m}", "Nodes: {n} Edges: {m}"]
)
def test_counts_are_no_edge(head, first, edges, load):
    head = head.format(n=5, m=len(edges)) + "\n"
    for body in (lines(edges, first=first), lines(edges, "{} {} 1", first)):
        assert arcs(load(head + body)) == both(edges)


def test_counts_above_other_tables(load):
    matrix = "0 1 1\n1 0 0\n1 0 0\n"
    for text in (
        "3\n" + matrix,
        "3 3\n" + matrix,
        "3,\n0,1\n0,2\n",
        "3\n2\n0 1\n0 2\n",
        "3 2\n0 1\n0 2\n1 0\n2 0\n",
        "3\n0 1 {}\n0 2 {}\n",
    ):
        assert arcs(load(text)) == both([(0, 1), (0, 2)])


def test_a_count_includes_nodes_without_edges(load):
    assert load("7\n" + lines(RING), require_connected=False).size == 7
    with pytest.raises(TopologyError, match=r"3 components"):
        load("7\n" + lines(RING))


def test_the_counts_of_a_tree_may_be_an_edge(load):
    for text in ("4 3\n1 2\n1 3\n1 4\n", "5 4\n4 3\n3 2\n2 1\n1 5\n", "3 9\n1 2\n2 3\n"):
        with pytest.raises(DataError, match=f"line 1: {text[:3]} may be an edge, or the numbers"):
            load(text)
    assert arcs(load("5 4 {}\n4 3 {}\n3 2 {}\n2 1 {}\n1 5 {}\n")) == both(RING)
    assert load("source target\n4 3\n1 2\n1 3\n1 4\n").graph.number_of_edges() == 4
    assert load("2 1\n1 2\n", directed=True).size == 2


DIRECTED = nx.DiGraph([(u, v, {"weight": 0.25}) for u, v in RING])
WEIGHTED = lines(RING, "{} {} 0.25", 1)
DECLARED = {
    "GML": gml(RING, "directed 1", "weight 0.25"),
    "GraphML": saved(nx.write_graphml, DIRECTED),
    "Pajek": saved(nx.write_pajek, DIRECTED),
    "Pajek matrix": "*Vertices 5\n*Matrix\n" + saved(np.savetxt, nx.to_numpy_array(DIRECTED)),
    "DIMACS": "p sp 5 5\n" + lines(RING, "a {} {} 0.25", 1),
    "Gephi": "Source,Target,Type,Weight\n" + lines(RING, "{},{},Directed,0.25"),
}
UNDECLARED = {
    "edges": WEIGHTED,
    "networkx": saved(nx.write_edgelist, DIRECTED),
    "plain GML": gml(RING, weight="weight 0.25"),
}


@pytest.mark.parametrize("form", [*DECLARED, *UNDECLARED])
@pytest.mark.parametrize("directed", [None, False, True])
def test_directed_means_the_same_in_every_format(form, directed, load):
    one_way = form in DECLARED if directed is None else directed
    text, expected = {**DECLARED, **UNDECLARED}[form], set(RING) if one_way else both(RING)
    assert arcs(load(text, directed=directed, weights="uniform")) == expected
    given = load(text, directed=directed, weights="given")
    assert {(u, v): given.weight(v, u) for u, v in arcs(given)} == dict.fromkeys(expected, 0.25)


@pytest.mark.parametrize("write", [np.savetxt, scipy_io.mmwrite])
def test_directed_applies_to_matrices(write, load):
    adjacency = saved(write, nx.to_numpy_array(DIRECTED, weight=None))
    assert arcs(load(adjacency, weights="uniform")) == set(RING)
    assert arcs(load(adjacency, directed=False)) == both(RING)
    for weights in (None, "given"):
        with pytest.raises(TopologyError, match=r"directed=False, but .* W\[\d, \d\] is 0; omit"):
            load(
                saved(write, topology.directed_ring(4).to_dense()), weights=weights, directed=False
            )
    W = topology.star(4, weights="uniform").to_dense()  # not symmetric, but undirected
    np.testing.assert_allclose(load(saved(write, W), directed=False).to_dense(), W)
    W = topology.ring(4).to_dense()
    half = load(saved(write, np.triu(W)), weights="given", directed=False)
    np.testing.assert_allclose(half.to_dense(), W)


def test_directed_cannot_orient_what_has_no_orientation(load):
    with pytest.raises(TopologyError, match=r"directed=True, but the file declares"):
        load(saved(nx.write_graphml, nx.Graph(RING)), directed=True)
    with pytest.raises(TopologyError, match=r"not connected with directed=True"):
        load(lines(RING[:-1]), directed=True, weights="uniform")


@pytest.mark.parametrize(
    ("text", "edges"),
    [
        ("% METIS\n5 6\n2 3 5\n1 3\n1 2 4\n3 5\n1 4\n", HOUSE),
        ("5 5\n2 5\n1 3\n2 4\n3 5\n1 4\n", RING),  # as an edge list, it is another ring
        ("3 2 011 2\n7 7 2 1\n7 7 1 1 3 1\n7 7 2 1\n", RING[:2]),
        ("c DIMACS\np edge 5 6\n" + lines(HOUSE, "e {} {}", 1), HOUSE),
        ("% Pajek\n*Vertices 5\n*Edgeslist\n1 2 3 5\n3 2 4\n4 5\n", HOUSE),
        ('*Vertices 3\n1 "a b"\n2 "a b"\n*Arcs\n*Edges\n1 2\n2 3\n', RING[:2]),
        ("*Vertices 3\n*Edges\n1 2\n2 3\n*Partition p\n*Vertices 3\n1\n2\n1\n", RING[:2]),
        ("*Vertices 3 1\n*Matrix\n1 1\n", [(0, 1), (0, 2)]),
        ("%MatrixMarket matrix coordinate pattern symmetric\n3 3 2\n2 1\n3 2\n", RING[:2]),
        ("0 1 1\n1 2 1\n2 3 1\n3 4 1\n4 0 1\n", RING),
        (lines(RING, "Rack - r{};Rack - r{}"), RING),
        ("# ring\n" + lines(RING) + "#\n# chord\n0 2\n", HOUSE),
    ],
)
def test_formats_that_resemble_each_other(text, edges, load):
    assert arcs(load(text)) == both(edges)


@pytest.mark.parametrize(
    "text",
    [
        "*Vertices 3\n*Arcs\n1 2\n3 1\n*Edges\n2 3\n",
        "source,target,type\n1,2,directed\n3,1,directed\n2,3,undirected\n",
    ],
)
def test_an_undirected_edge_among_directed_ones_goes_both_ways(text, load):
    assert arcs(load(text, weights="uniform")) == {(0, 1), (2, 0), (1, 2), (2, 1)}


MARKET = "%%MatrixMarket matrix coordinate "
GRAPHML = '<graphml xmlns="http://graphml.graphdrawing.org/xmlns">{}</graphml>'


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (saved(nx.write_adjlist, nx.Graph(HOUSE)), r"adjacency list.*read_adjlist"),
        ("0 1 4\n1 0 2\n2 1 3\n3 2 4\n4 3 0\n", r"adjacency list.*read_adjlist"),
        ("0 1 2\n1 2 3\n2 3 0\n3 0 1\n", r"adjacency list.*source target"),
        ("5\n1 4\n0 2\n1 3\n2 4\n0 3\n", r"adjacency list.*two nodes per line"),
        ("[[1, 4], [0, 2], [1, 3], [2, 4], [0, 3]]", r"adjacency list"),
        ("4\n2 1 3\n2 0 2\n2 1 3\n2 0 2\n", r"adjacency list"),
        ("0: 1, 2\n1: 0, 2\n2: 0, 1\n", r"adjacency list"),
        (saved(nx.write_multiline_adjlist, nx.Graph(HOUSE)), r"read_multiline_adjlist"),
        (saved(nx.write_gexf, nx.Graph(RING)), r"GEXF.*read_gexf"),
        (saved(nx.write_graph6, nx.Graph(RING)), r"graph6"),
        ("// a ring\ndigraph G {\ngraph [a=1]\n0 -> 1\n}", r"Graphviz DOT"),
        ("DL n=3\nformat=edgelist1\ndata:\n1 2\n2 3\n", r"UCINET DL"),
        ("1 a\n2 b\n3 c\n#\n1 2\n2 3\n", r"TGF"),
        ("# 1\n2 1\n3 1\n# 2\n3 1\n", r"LGL"),
        ("1 pp 2\n2 pp 3\n", r"SIF.*remove 'pp'"),
        ("% bip unweighted\n1 1\n1 2\n2 1\n", r"bipartite KONECT"),
        ("1 0 0\n1 1 0\n0 1 1\n0 0 1\n", r"incidence matrix"),
        (lines(RING, "e {} {}"), r"DIMACS without a header"),
        ("p max 2 1\nn 1 s\nn 2 t\na 1 2 5\n", r"DIMACS problem of the kind 'p max'"),
        ("p edge 5 6\n" + lines(RING, "e {} {}", 1), r"declares 6 edges, but 5 follow"),
        ("3 2\n2\n1 3\n1\n", r"METIS graph, but node 2 lists 3 in line 3, but not the reverse"),
        ("*Vertices 2\n*Edges\n1 2\n*Network b\n", r"line 4: Pajek's \*Network"),
        ("*Vertices 2\n*Matrix\n0 1\n", r"2 rows of 2 numbers"),
        (MARKET + "real skew-symmetric\n2 2 1\n2 1 1\n", r"kind 'skew-symmetric'"),
        (MARKET + "pattern general\n2 3 1\n1 3\n", r"Matrix Market file of shape \(2, 3\)"),
        (MARKET + "real symmetric\n2 2 1\n2 1 0,5\n", r"'2 1 0,5' is not an entry"),
        (gml(RING)[:-1], r"line 1, is not valid GML: '\[' is never closed"),
        (gml([(0, 7)]), r"line 7, is not valid GML: the edge from 0 to 7"),
        (gml(RING) + "\n" + gml(RING), r"2 GML graphs"),
        (GRAPHML.format('<graph><node id="a"/></graph>' * 2), r"2 GraphML graphs"),
        ("4\n" + lines(HOUSE), r"4 should count the nodes or edges, but 6 edges between 5 nodes"),
        ("999999999\n0 1\n", r"declares 999999999 nodes"),
    ],
)
def test_what_cannot_be_read_is_named(text, message, load):
    with pytest.raises(DataError, match=message):
        load(text, weights="uniform", require_connected=False)


@pytest.mark.parametrize(
    ("edge", "options"),
    [
        ((7, 8), {}),
        ((7, 8), {"weights": "fastest_mixing"}),
        ((7, 8), {"weights": "uniform", "directed": True}),
        ((4, 8), {"directed": True}),
    ],
)
def test_the_code_in_the_error_gives_the_largest_component(load, tmp_path, edge, options):
    with pytest.raises(TopologyError, match="largest component") as caught:
        load(lines([*RING, edge]), **options)
    read, select = re.search("such as (.+), and call (.+)", str(caught.value)).groups()
    names = {"topology": topology, "networkx": nx, "path": tmp_path / "graph"}
    names["G"] = eval(read, names)
    assert arcs(eval(select, names)) == (set(RING) if "directed" in options else both(RING))
