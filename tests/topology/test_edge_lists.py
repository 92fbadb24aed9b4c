"""Edge lists keep the whole names of their nodes, and a row index is no node."""

import networkx as nx
import pandas as pd
import pytest

from dectool import topology
from dectool.errors import DataError, TopologyError


@pytest.fixture
def load(tmp_path):
    def list_edges(text):
        (tmp_path / "edges.txt").write_text(text)
        loaded = topology.load(tmp_path / "edges.txt", weights="lazy")
        labels = loaded.labels or range(loaded.size)
        return as_set(
            (labels[i], labels[j]) for i in range(loaded.size) for j in loaded.in_neighbors(i)
        )

    return list_edges


def as_set(edges):
    return {frozenset(edge) for edge in edges}


STAR = [("gateway", "Router #1"), ("gateway", "Router #2"), ("gateway", "storage")]
ROUTERS = [(f"Router #{u}", f"Router #{v}") for u, v in nx.cycle_graph(4).edges]
SPACED = [(f"Core Rack # {u}", f"Core Rack # {v}") for u, v in nx.path_graph(4).edges]
RACKS = [(f"Rack {u}", f"Rack {v}") for u, v in nx.cycle_graph(4).edges]


@pytest.mark.parametrize("edges", [STAR, ROUTERS, SPACED])
@pytest.mark.parametrize(
    ("header", "line"),
    [
        ("", "{},{}"),
        ("source,target\n", "{},{}"),
        ("# a site\nsource;target\n", "{};{} # a remark; or two"),
        ("", "{}\t{}\t0.5\t# remark"),
        ("source,target,weight\n", "{}, {}, 2 #3"),
        ("", '"{}" "{}" #remark'),
        ("", "{},{},{{'name': 'link #1'}}"),
    ],
)
def test_a_number_sign_in_a_name_is_text(load, edges, header, line):
    assert load(header + "".join(line.format(*edge) + "\n" for edge in edges)) == as_set(edges)


@pytest.mark.parametrize("line", ["{},{}", "{}, {}, 2", "{};{};0,5"])
def test_a_space_in_a_name_is_no_delimiter(load, line):
    assert load("".join(line.format(*edge) + "\n" for edge in RACKS)) == as_set(RACKS)


def test_a_name_may_begin_or_end_with_a_number_sign(load):
    assert load('ann #python\nbob #python\n"#python" C#\n') == as_set(
        [("ann", "#python"), ("bob", "#python"), ("#python", "C#")]
    )


def test_a_matrix_may_have_such_names(load):
    assert load(nx.to_pandas_adjacency(nx.Graph(STAR)).to_csv()) == as_set(STAR)


@pytest.mark.sample(10)
@pytest.mark.parametrize("delimiter", [",", " ", "\t"])
@pytest.mark.parametrize("nodes", ["abcd", (5, 6, 7, 8)])
@pytest.mark.parametrize("remark", [" # slow, old", " #slow link", "  #1", "\t# 5 km", " #"])
def test_comments_remain_comments(load, delimiter, nodes, remark):
    a, b, c, d = nodes
    lines = [
        "#from,#to",
        f"{a},{b}{remark}",
        f"#{a},{c}",
        f"# {a},{d}",
        f"{b},{c}",
        f"{c},{d}{remark}",
    ]
    assert load("\n".join(lines).replace(",", delimiter)) == as_set([(a, b), (b, c), (c, d)])


@pytest.mark.parametrize(
    "text",
    [
        "a,b #1\nb,c #2\nc,a #3\n",
        "hub,Team #red\nhub,Team #blue\n",
        "ann,#python\n#python,bob\nann,cat\n",
        "source,target\n#python,#java\n",
        "source,target\n#ml,al\n#ai,bo\nal,bo\n",
        "al bo\n#ml al\n",
    ],
)
def test_a_number_sign_that_can_be_read_both_ways_is_refused(load, text):
    with pytest.raises(DataError, match=r"line \d: the '#' .*double quotes"):
        load(text)


@pytest.mark.sample(20)
@pytest.mark.parametrize(
    "graph",
    [
        nx.petersen_graph(),
        nx.cycle_graph(3),
        nx.path_graph(3),
        nx.star_graph(4),
        nx.path_graph("pqrs"),
    ],
)
@pytest.mark.parametrize("columns", [["a", "b"], ["a", "b", "weight"], ["from", "to"], [0, 1]])
@pytest.mark.parametrize(
    "options",
    [{}, {"sep": "\t"}, {"sep": " "}, {"index_label": False}]
    + [{"index_label": label} for label in ("index", "Unnamed: 0", "#")],
)
def test_a_row_index_is_left_out(load, graph, columns, options):
    rows = [[u, v, 2][: len(columns)] for u, v in graph.edges]
    assert load(pd.DataFrame(rows, columns=columns).to_csv(**options)) == as_set(graph.edges)


def test_an_index_may_be_saved_twice_or_have_gaps(load):
    assert load(",Unnamed: 0,a,b\n0,0,5,6\n1,1,6,7\n") == as_set([(5, 6), (6, 7)])
    assert load(",a,b\n3,5,6\n9,6,7\n3,7,8\n") == as_set([(5, 6), (6, 7), (7, 8)])


@pytest.mark.parametrize(
    ("header", "weights"),
    [
        ("", "5734"),
        ("a,b,weight\n", "5734"),
        ("node,neighbor,cost\n", "5734"),
        ("a,b,c\n", "1111"),
        ("a,b,c\n", ["0.5"] * 4),
        ("source,target\n", ["0.5"] * 4),
        (",target,weight\n", ["0.5"] * 4),
    ],
)
def test_the_sources_of_a_ring_are_no_index(load, header, weights):
    lines = (f"{u},{(u + 1) % 4},{weight}\n" for u, weight in enumerate(weights))
    assert load(header + "".join(lines)) == as_set(nx.cycle_graph(4).edges)


@pytest.mark.parametrize(
    "text",
    [
        "id,a,b\n0,0,1\n1,1,2\n2,2,3\n3,0,2\n",
        "edge,a,b\n1,0,1\n2,1,2\n3,2,3\n4,0,2\n",
        "source,target\n0,1,1\n1,2,1\n2,3,1\n3,0,1\n",
        "a,b\n0,1,5\n0,2,3\n2,3,4\n3,1,2\n",
        ",v,w\n0,0,1\n1,1,2\n2,2,3\n3,0,2\n",
        ",a,b,c\n0,0,1,5\n1,1,2,3\n2,2,0,4\n",
    ],
)
def test_columns_that_can_be_read_both_ways_are_refused(load, text):
    with pytest.raises(DataError, match=r"row index.*index,source,target"):
        load(text)


def test_a_first_edge_without_a_weight_is_no_header(load):
    assert load("a b\nb c 2\nc d 3\n") == as_set(["ab", "bc", "cd"])


@pytest.mark.parametrize("header", ["source,target", "a,b"])
def test_a_repeated_header_is_named(load, header):
    with pytest.raises(DataError, match="line 4, repeats the header"):
        load(f"{header}\n1,2\n2,3\n{header}\n3,4\n")


@pytest.mark.parametrize("header", ["V1,V2", "origin,dest", "Character A,Character B", "0,1"])
def test_a_usual_header_above_names_is_no_edge(load, header):
    assert load(f"{header}\nal,bo\nbo,cy\n") == as_set([("al", "bo"), ("bo", "cy")])


def test_nodes_may_have_the_names_of_a_header(load):
    assert load("V1,V2\nV3,V4\nV2,V3\n") == as_set([("V1", "V2"), ("V3", "V4"), ("V2", "V3")])


def test_another_header_is_named_as_the_cause_of_two_components(load):
    with pytest.raises(TopologyError, match=r"'boss' and 'clerk' .* line 1, which may be a header"):
        load("boss,clerk\nal,bo\nbo,cy\n")
