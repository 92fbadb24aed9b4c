"""A NetworkX graph or a matrix in place of a topology."""

from __future__ import annotations

import networkx as nx
import numpy as np
import pytest
from scipy import sparse

import dectool
from dectool import algorithms, problems, theory, topology

GRAPH = nx.path_graph(4)
PATH = topology.from_graph(GRAPH)
PROBLEM = problems.Quadratic.random(4, 2, seed=1)
FORMS = (np.asarray, np.ndarray.tolist, sparse.coo_matrix)
GIVEN = [
    (GRAPH, "metropolis_hastings"),
    (GRAPH.to_directed(), "metropolis_hastings"),
    *((form(nx.to_numpy_array(GRAPH)), "metropolis_hastings") for form in FORMS),
    *((form(PATH.to_dense()), "given") for form in FORMS),
]


@pytest.mark.parametrize(("given", "weights"), GIVEN)
def test_it_stands_for_the_converted_topology(given, weights):
    method = algorithms.EXTRA(lr=0.05)
    history, known = (dectool.solve(method, PROBLEM, topology=W, steps=3) for W in (given, PATH))
    np.testing.assert_array_equal(history.x, known.x)
    assert history.about["weights"] == weights
    assert ("Metropolis" in repr(history)) == (weights != "given")
    assert theory.rate(method, PROBLEM, given) == theory.rate(method, PROBLEM, PATH)
    assert algorithms.DLM.for_problem(PROBLEM, given) == algorithms.DLM.for_problem(PROBLEM, PATH)
    ran = dectool.run(lambda comm: comm.topology.to_dense(), topology=given, backend="sim")
    np.testing.assert_array_equal(ran.values[0], PATH.to_dense())


def test_a_directed_graph_and_its_adjacency_matrix_have_one_direction():
    graph = nx.cycle_graph(4, nx.DiGraph)
    for given in (graph, nx.to_numpy_array(graph)):
        schedule = topology.as_schedule(given)
        assert schedule.name == "graph of 4 (uniform weights)"
        assert schedule.at(0).out_neighbors(0) == (1,)


def test_unused_edge_weights_warn():
    with pytest.warns(RuntimeWarning, match="from_graph.*weight='weight'"):
        topology.as_schedule(nx.Graph([(0, 1, {"weight": 0.25})]))
