"""Graphs and matrices of users: names, numbers, weights, and rounded entries."""

import warnings

import networkx as nx
import numpy as np
import pandas as pd
import pytest
from scipy import sparse

import dectool
from dectool import algorithms, problems, topology
from dectool.errors import AdviceWarning, ArgumentError, TopologyError

W = topology.erdos_renyi(20, 0.3, seed=1).to_dense()
SINKHORN = topology.random_digraph(9, 0.5, seed=2, weights="sinkhorn").to_dense()


def divided(matrix):
    return matrix / matrix.sum(axis=1, keepdims=True)


# Names


@pytest.mark.parametrize("kind", [int, str, float])
def test_numbered_nodes_are_ranks_in_ascending_order(kind):
    graph = nx.parse_edgelist(["10 1", "1 2", "2 10", "10 4"], nodetype=int)
    t = topology.from_graph(nx.relabel_nodes(graph, kind))
    assert t.labels == tuple(map(kind, (1, 2, 4, 10)))
    assert t.in_neighbors(3) == (0, 1, 2)


def test_names_decide_which_column_belongs_to_which_row():
    table = pd.DataFrame(
        [[0.5, 0.5, 0], [0.5, 0.25, 0.25], [0, 0.25, 0.75]], index=list("abc"), columns=list("abc")
    )
    t = topology.from_matrix(table[["c", "b", "a"]])
    np.testing.assert_array_equal(t.to_dense(), table.to_numpy())
    assert t.labels == ("a", "b", "c")
    assert topology.from_matrix(table.reset_index(drop=True)).labels == ("a", "b", "c")
    line = nx.path_graph(["c", "b", "a"])
    assert topology.from_matrix(table, line).in_neighbors(1) == (0, 2)
    assert topology.from_graph((table > 0)[["b", "a", "c"]]).in_neighbors(0) == (1,)
    with pytest.raises(
        TopologyError, match=r"only rows have c, only columns d; use the same names for both"
    ):
        topology.from_matrix(table.rename(columns={"c": "d"}))
    with pytest.raises(TopologyError, match=r"2 columns are named 'a'"):
        topology.from_matrix(table.rename(columns={"c": "a"}))


def test_a_history_goes_on_with_its_order_of_ranks_or_not_at_all():
    graph = nx.parse_edgelist(["3 1", "1 2", "2 3", "3 4"], nodetype=int)
    problem, method = problems.Averaging(np.diag([1.0, 2, 3, 4])), algorithms.Gossip()

    def solve(t, steps, resume=None):
        return dectool.solve(method, problem, topology=t, steps=steps, resume=resume)

    now = topology.from_graph(graph)
    half = solve(now, 3)
    np.testing.assert_array_equal(solve(now, 6, half).x, solve(now, 6).x)
    # An earlier release ranked nodes as the graph lists them, and did not store their names.
    listed = topology.from_graph(nx.convert_node_labels_to_integers(graph))
    old = solve(listed, 3)
    with pytest.raises(ArgumentError, match=r"rank 0 .* first node .*convert_node_labels"):
        solve(now, 6, old)
    np.testing.assert_array_equal(solve(listed, 6, old).x, solve(listed, 6).x)
    for parts in (topology.random_matching(graph), topology.matcha(graph, 0.5)):
        with pytest.raises(ArgumentError, match=r"rank 0 .* first node "):
            solve(parts, 6, old)
    other = topology.from_graph(nx.relabel_nodes(graph, {1: "a", 2: "b", 3: "c", 4: "d"}))
    with pytest.raises(ArgumentError, match=r"rank 0 of the history is node 1, but node c of"):
        solve(other, 6, half)


# Weights of edges


@pytest.mark.parametrize("weight", [7, 0.6, -0.1, "fast"])
def test_weights_that_cannot_be_w_leave_one_reading(weight):
    graph = nx.cycle_graph(5)
    nx.set_edge_attributes(graph, weight, "weight")
    with pytest.warns(AdviceWarning, match=f"such as {weight}, that cannot be mixing weights"):
        W = topology.from_graph(graph).to_dense()
    np.testing.assert_array_equal(W, topology.ring(5).to_dense())


def test_weights_of_edges_are_used_when_asked_and_never_lost_in_silence():
    graph = nx.Graph()
    graph.add_weighted_edges_from([(1, 2, 0.3), (2, 3, 0.2), (3, 3, 0.8)])
    with pytest.raises(TopologyError, match=r"such as 0.3, that may be mixing.*weight='weight'"):
        topology.from_graph(graph)
    with pytest.raises(TopologyError, match=r"may be mixing.*from_graph"):
        topology.as_schedule(graph)
    assert topology.from_graph(graph, weights="metropolis_hastings").weight(0, 1) == 1 / 3
    given = topology.from_graph(graph, weight="weight")
    expected = [[0.7, 0.3, 0], [0.3, 0.5, 0.2], [0, 0.2, 0.8]]
    np.testing.assert_allclose(given.to_dense(), expected, rtol=1e-15)
    sends = topology.from_graph(nx.DiGraph([(0, 1, {"w": 0.1}), (1, 0, {"w": 0.4})]), weight="w")
    assert (sends.weight(1, 0), sends.weight(0, 1)) == (0.1, 0.4)
    nx.set_edge_attributes(graph, 1, "weight")
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        topology.from_graph(graph)


def test_strengths_are_no_mixing_weights():
    graph = nx.Graph()
    graph.add_weighted_edges_from([("a", "b", 5), ("b", "c", 3.125)])
    with pytest.raises(
        TopologyError, match=r"edges of 'b' sums to 8.125.*by 8.13 or more"
    ) as caught:
        topology.from_graph(graph, weight="weight")
    assert "weights=" in str(caught.value)
    for _, _, edge in graph.edges(data=True):
        edge["weight"] /= 8.13
    assert topology.from_graph(graph, weight="weight").is_doubly_stochastic
    with pytest.raises(TopologyError, match=r"edge 'a' - 'b' has no 'w'"):
        topology.from_graph(graph, weight="w")
    with pytest.raises(ArgumentError, match=r"mutually exclusive"):
        topology.from_graph(graph, weight="weight", weights="lazy")


# Rounded entries


@pytest.mark.parametrize(
    "rounded",
    [
        W.astype("f4"),
        divided(W.astype("f4")),
        W.astype("f4").astype("f8"),
        divided(W.astype("f4").astype("f8")),
        W.astype("f2"),
        W.round(3),
        W.round(4),
        W.round(10),
        np.full((3, 3), 0.333),
        (1 - np.eye(7)) * 0.1667,
    ],
)
def test_a_rounded_matrix_is_symmetric_and_doubly_stochastic_again(rounded):
    t = topology.from_matrix(rounded)
    mended = t.to_dense()
    assert (mended == mended.T).all()
    np.testing.assert_allclose(mended.sum(axis=1), 1, rtol=0, atol=5e-16)
    np.testing.assert_array_equal(mended != 0, rounded != 0)
    assert np.abs(mended - rounded).max() < 1e-3
    history = dectool.solve(
        algorithms.EXTRA(lr=0.1), problems.Averaging(np.eye(t.size)), topology=t, steps=1
    )
    assert len(history) == 2


def test_rounded_matrices_without_symmetry():
    t = topology.from_matrix(SINKHORN.round(4))
    np.testing.assert_allclose(t.to_dense().sum(axis=0), 1, rtol=0, atol=5e-16)
    np.testing.assert_allclose(t.to_dense(), SINKHORN, atol=1.5e-4)
    star = topology.star(7, weights="uniform").to_dense()
    assert topology.from_matrix(star.round(4)).is_row_stochastic
    assert topology.from_matrix(star.T.astype("f4")).is_column_stochastic
    whole = topology.from_matrix(star)
    np.testing.assert_array_equal(whole.to_dense(), star)


@pytest.mark.parametrize(("i", "j", "change"), [(0, 0, 1e-3), (0, 1, 1e-3), (2, 2, 1e-5)])
def test_a_wrong_entry_is_no_rounding(i, j, change):
    for matrix in (np.full((4, 4), 0.25), topology.ring(8).to_dense().round(4)):
        matrix[i, j] += change * (1 if matrix[0, 0] == 0.25 else 100)
        with pytest.raises(TopologyError, match=r"not stochastic"):
            topology.from_matrix(matrix)


def test_a_wrong_entry_is_seen_among_many():
    dense = topology.erdos_renyi(150, 0.7, seed=1).to_dense().round(4)
    assert topology.from_matrix(dense).is_symmetric
    i, j = np.argwhere(np.triu(dense, 1))[0]
    dense[i, j] += 2e-3
    with pytest.raises(TopologyError, match=r"not stochastic"):
        topology.from_matrix(dense)


@pytest.mark.parametrize(
    "wrong", [nx.to_numpy_array(nx.path_graph(3)) * 0.3, nx.to_numpy_array(nx.star_graph(3)) * 7.3]
)
def test_what_the_error_advises_is_taken(wrong):
    with pytest.raises(TopologyError) as caught:
        topology.from_matrix(wrong)
    text = str(caught.value)
    assert "W + np.diag(1 - W.sum(axis=1))" in text
    if "Divide W by" in text:
        wrong = wrong / float(text.split("Divide W by ")[1].split()[0])
    t = topology.from_matrix(wrong + np.diag(1 - wrong.sum(axis=1)))
    assert t.is_symmetric
    assert t.is_doubly_stochastic


def test_a_graph_given_as_a_matrix_of_weights_says_so():
    ones = nx.to_numpy_array(nx.cycle_graph(5))
    with pytest.raises(TopologyError, match=r"only 0 and 1.*topology.from_graph\(W\)"):
        topology.from_matrix(ones)
    np.testing.assert_array_equal(topology.from_graph(ones).to_dense(), topology.ring(5).to_dense())
    with pytest.warns(AdviceWarning, match=r"such as 3.0, that cannot be mixing weights"):
        topology.from_graph(3 * ones)
    with pytest.raises(TopologyError, match=r"such as 0.5.*from_matrix"):
        topology.from_graph(ones / 2)
    one_way = nx.to_numpy_array(nx.DiGraph([(0, 1), (1, 2), (2, 0), (0, 2)]))
    with pytest.raises(TopologyError, match=r'from_graph\(W, weights="uniform"\)'):
        topology.from_matrix(one_way)
    assert topology.from_graph(one_way, weights="uniform").out_neighbors(0) == (1, 2)


def test_rounded_weights_need_only_rows_or_only_columns_that_sum_to_one():
    rounded = np.array([[0.333, 0.333, 0.333], [0.5, 0.5, 0.0], [0.5, 0.0, 0.5]])
    exact = rounded / rounded.sum(axis=1, keepdims=True)
    np.testing.assert_allclose(topology.Topology(rounded).to_dense(), exact, atol=1e-3)
    assert topology.Topology(rounded).is_row_stochastic
    assert topology.Topology(rounded.T).is_column_stochastic


@pytest.mark.parametrize(
    "form", [np.asarray, np.asfortranarray, np.ndarray.tolist, lambda W: W[::-1, ::-1]]
)
@pytest.mark.parametrize("matrix", [W, SINKHORN, np.eye(3)[[1, 2, 0]] / 2 + np.eye(3) / 2])
def test_a_dense_matrix_has_the_entries_that_scipy_finds(matrix, form):
    expected = sparse.csr_array(np.array(form(matrix)))
    for found in topology.from_matrix(form(matrix)).W, topology.periodic([form(matrix)]).at(0).W:
        for part in ("data", "indices", "indptr"):
            np.testing.assert_array_equal(
                getattr(found, part), getattr(expected, part), strict=True
            )
