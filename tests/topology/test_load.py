"""Topologies from files: each supported form gives the graph that was written."""

import bz2
import gzip
import html
import io

import networkx as nx
import numpy as np
import pandas as pd
import pytest
from scipy import io as scipy_io, sparse

from dectool import topology
from dectool.errors import ArgumentError, DataError, TopologyError
from dectool.topology import _parsing as texts

SQUARE = nx.Graph([(1, 2), (2, 3), (3, 4), (4, 1), (1, 3)])
A = nx.to_numpy_array(SQUARE).astype(int)
W = topology.from_graph(SQUARE).to_dense()
NAMES = list("abcd")


def written(path, content):
    path.write_bytes(content if isinstance(content, bytes) else content.encode())
    return path


def saved(save, *args, **options):
    stream = io.BytesIO()
    save(stream, *args, **options)
    return stream.getvalue()


def table(values, **options):
    return pd.DataFrame(values, index=NAMES, columns=NAMES).to_csv(**options)


EDGES = "1 2\n2 3\n3 4\n4 1\n1 3\n"
FILES = {
    "spaces": EDGES,
    "commas": EDGES.replace(" ", ","),
    "numpy.savetxt": saved(np.savetxt, np.array(SQUARE.edges)),
    "tabs, comments, CRLF": "# a graph\r\n% of 4\r\n"
    + EDGES.replace(" ", "\t").replace("\n", "\r\n"),
    "names of columns": "source;target\n" + EDGES.replace(" ", ";"),
    "unknown names of columns": "Person,Friend\n" + EDGES.replace(" ", ","),
    "title": "My graph,,\n,,\nsource,target,weight\n"
    + EDGES.replace(" ", ",").replace("\n", ",1\n"),
    "title above a matrix": "Report,,,,\n" + table(A),
    "names in capitals": table(A).replace(",a,b,c,d", ",A,B,C,D"),
    "Gephi": "Source,Target,Type,Id\n1,2,Undirected,0\n2,3,Undirected,1\n3,4,Undirected,2\n"
    "4,1,Undirected,3\n1,3,Undirected,4\n",
    "data frame": ",from,to\n0,1,2\n1,2,3\n2,3,4\n3,4,1\n4,1,3\n",
    "networkx": "\n".join(nx.generate_edgelist(SQUARE)),
    "BOM": EDGES.encode("utf-8-sig"),
    "gzip": gzip.compress(EDGES.encode()),
    "bzip2": bz2.compress(EDGES.encode()),
    "matrix": "\n".join(" ".join(map(str, row)) for row in A),
    "half a matrix": "\n".join(" ".join(map(str, row)) for row in np.triu(A)),
    "blanks for 0": table(A, index=False, header=False).replace("0", ""),
    "named": table(A),
    "names above": table(A, index=False, sep=";"),
    "names as R has them": table(A, sep=" ")[1:],
    "other order": pd.DataFrame(A, NAMES, NAMES)[["c", "a", "d", "b"]].to_csv(),
    "W": table(W, index=False, header=False),
    "W with decimal commas": table(W, sep=";", decimal=","),
    "W with four digits": table(W.round(4)),
    "npy": saved(np.save, W.astype("f4")),
    "npz": saved(np.savez, W=W, steps=np.arange(3)),
    "sparse npz": saved(sparse.save_npz, sparse.csr_array(A)),
    "mat": saved(scipy_io.savemat, {"A": sparse.csc_array(A * 1.0), "n": 4}),
    "mat with a structure": saved(scipy_io.savemat, {"Problem": {"A": A, "name": "square"}}),
    "Matrix Market": saved(scipy_io.mmwrite, sparse.coo_array(A)),
    "gml": "\n".join(nx.generate_gml(SQUARE)),
    "GraphML": "\n".join(nx.generate_graphml(SQUARE)),
}


@pytest.mark.sample(8)
@pytest.mark.parametrize("form", FILES)
def test_each_form_gives_the_graph(form, tmp_path):
    t = topology.load(written(tmp_path / "square.data", FILES[form]))
    np.testing.assert_allclose(t.to_dense(), W, atol=1e-4)
    assert t.is_symmetric
    assert t.is_doubly_stochastic
    assert t.name == "square"


CITIES = nx.path_graph(["Омск", "Уфа", "Тверь"])
CITY_FILES = {
    "edges": "Омск,Уфа\nУфа,Тверь\n",
    "matrix": nx.to_pandas_adjacency(CITIES).to_csv(),
    "Pajek": "\n".join(nx.generate_pajek(CITIES)),
    "GraphML": html.unescape("\n".join(nx.generate_graphml(CITIES))),
}


@pytest.mark.parametrize("encoding", ["cp1251", "utf-16", "utf-16-le"])
@pytest.mark.parametrize("form", CITY_FILES)
def test_another_encoding_than_utf_8_must_be_named(form, encoding, tmp_path):
    file = written(tmp_path / "cities.txt", CITY_FILES[form].encode(encoding))
    with pytest.raises(DataError, match=r"not utf-8 text.*encoding= \(FILE:encoding=NAME"):
        topology.load(file)
    assert topology.load(file, encoding=encoding).labels == tuple(CITIES)
    assert texts.parse_topology(f"{file}:encoding={encoding}", None).labels == tuple(CITIES)


@pytest.mark.parametrize("encoding", ["windows-1251", "GBK"])
def test_graphml_declares_its_own_encoding(encoding, tmp_path):
    text = f"<?xml version='1.0' encoding='{encoding}'?>\n{CITY_FILES['GraphML']}"
    assert topology.load(written(tmp_path / "g.xml", text.encode(encoding))).labels == tuple(CITIES)


def test_small_tables_are_what_they_can_be(tmp_path):
    def load(text):
        return topology.load(written(tmp_path / "small.txt", text), weights="lazy")

    assert load("1 2 1\n2 3 1\n4 3 1").size == 4  # as many edges as columns
    assert load("0 1 1\n1 0 0\n1 0 0").size == 3
    assert load("1,2\n2,3").size == 3
    assert load("0,1\n1,0").size == 2
    assert load("a,b\nb,c").labels == ("a", "b", "c")


def test_weights_are_explained_by_their_user(tmp_path):
    listed = written(tmp_path / "edges.csv", "source,target,weight\n7,9,0.25\n9,8,0.5\n")
    with pytest.raises(TopologyError, match=r"such as 0.25.*weights='given'"):
        topology.load(listed)
    given = topology.load(listed, weights="given")
    assert given.labels == (7, 8, 9)
    assert given.to_dense().tolist() == [[0.75, 0, 0.25], [0, 0.5, 0.5], [0.25, 0.5, 0.25]]
    strengths = written(tmp_path / "strengths.txt", "0 5 1 0\n5 0 0 1\n1 0 0 2\n0 1 2 0\n")
    with pytest.raises(
        TopologyError,
        match=r"neither an adjacency matrix.*weights='metropolis_hastings' treats nonzero "
        r"entries",
    ):
        topology.load(strengths)
    ring = topology.load(strengths, weights="metropolis_hastings")
    assert ring.rho == pytest.approx(topology.ring(4).rho)
    twice = written(tmp_path / "twice.txt", "1 2 0.3\n2 1 0.2\n")
    with pytest.raises(TopologyError, match=r"line 2: 2 - 1 has two weights; directed=True"):
        topology.load(twice, weights="given")
    assert topology.load(twice, weights="given", directed=True).weight(0, 1) == 0.2


@pytest.mark.parametrize(
    "text",
    [str(W), str(W.tolist()), table(A > 0), "*Vertices 4\n1 a\n2 b\n3 c\n4 d\n*Edges\n" + EDGES],
)
def test_what_programs_print(text, tmp_path):
    t = topology.load(written(tmp_path / "printed", text))
    np.testing.assert_allclose(t.to_dense(), W, atol=1e-7)


def test_hundredths_are_no_names_of_nodes(tmp_path):
    with pytest.raises(
        TopologyError, match=r"neither an adjacency matrix of 0 and 1 nor a mixing matrix"
    ):
        topology.load(written(tmp_path / "t", "0.33 0.33 0.33\n" * 3))


def test_decimal_commas_between_named_nodes(tmp_path):
    path = written(tmp_path / "towns.csv", "from;to;w\nrome;oslo;0,25\noslo;bonn;0,125\n")
    assert topology.load(path, weights="given").weight(1, 2) == 0.125


def test_a_node_in_two_spellings_is_said(tmp_path):
    with pytest.warns(RuntimeWarning, match=r"'rome' and 'Rome' are two ranks"):
        assert topology.load(written(tmp_path / "t", "rome oslo\noslo Rome\n")).size == 3


def test_who_wants_no_weights_misses_none(tmp_path):
    path = written(tmp_path / "t.csv", "source,target,weight\n1,2,0.25\n2,3,n/a\n")
    assert topology.load(path, weights="lazy").size == 3
    with pytest.raises(TopologyError, match=r"the edge 2 - 3 has no 'weight'"):
        topology.load(path, weights="given")


def test_directed_graphs(tmp_path):
    circle = written(tmp_path / "circle.txt", "0 1 0 0\n0 0 1 0\n0 0 0 1\n1 0 0 0\n")
    with pytest.raises(TopologyError, match=r"edge 3 -> 0 has no reverse; weights='uniform'"):
        topology.load(circle)
    assert topology.load(circle, weights="uniform").out_neighbors(0) == (1,)
    assert topology.load(circle, directed=False).rho == pytest.approx(topology.ring(4).rho)


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("", r"is empty"),
        (
            "1 2 3 4\n5 6 7 8\n",
            r"2 lines of 4 values, which is neither a square matrix .*source,target,weight",
        ),
        ("target,weight\n2,0.5\n3,0.5\n", r"columns target and weight, so edges lack one"),
        (table(A).replace("0", "n/a", 1), r"line 2: 'n/a' is not a number; enter a weight, or 0"),
        ("#DIV/0!" + table(A, index=False, header=False)[1:], r"line 1: '#DIV/0!' is not a number"),
        ("1,2\n2,n/a\n2,3\n", r"line 2: 'n/a' is not a node"),
        ("source,target\n", r"contains only a header"),
        ("1,2\n2,3\n3\n", r"line 3: 1 values, where others have 2"),
        ("1,2,1\n2,3,x\n3,4,2\n4,5,1\n", r"line 2: the weight 'x' is not a number"),
        (saved(np.savez, A=A, W=W), r"2 square matrices \(A, W\); choose one with key='A'"),
        (saved(np.savez, x=np.arange(3)), r"no square matrix \(x\)"),
        (saved(np.save, np.array([{}]), allow_pickle=True), r"pickled.*scipy.sparse.save_npz"),
        ("<svg/>", r"XML, but not GraphML"),
        ("*Vertices 4\n*Edges\n1 5\n", r"line 3 \(Pajek\): '5' is not the number of a declared"),
        ('{"nodes": []}', r"is JSON"),
    ],
)
def test_what_is_no_graph_is_refused_by_name(content, message, tmp_path):
    with pytest.raises(DataError, match=message):
        topology.load(written(tmp_path / "file", content))


def test_the_command_line_takes_paths(tmp_path):
    path = str(written(tmp_path / "my:graph=1 [2],3.csv", EDGES))
    assert texts.parse_topology(path, None).size == 4
    assert texts.takes_weights(path)
    assert texts.parse_topology(path, 4, weights="lazy").weights == "lazy"
    both = str(written(tmp_path / "both.npz", saved(np.savez, A=A, W=W)))
    assert texts.parse_topology(f"{both}:W", None).weights == "given"
    with pytest.raises(ArgumentError, match=r"has 4 ranks, but n=5"):
        texts.parse_topology(path, 5)
    with pytest.raises(ArgumentError, match=r"'none.csv': there is no such file"):
        texts.parse_topology("none.csv", None)
