"""A NetworkX graph or a matrix in place of a topology."""

from __future__ import annotations

from functools import partial

import networkx as nx
import numpy as np
import pytest
from scipy import sparse

import dectool
from dectool import algorithms, plotting, problems, theory, topology
from dectool.errors import TopologyError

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


def test_edge_weights_that_may_be_mixing_weights_are_refused():
    with pytest.raises(TopologyError, match=r"from_graph.*weight='weight'"):
        topology.as_schedule(nx.Graph([(0, 1, {"weight": 0.25})]))


def on_ranks(program):
    def run(given):
        def main(comm):
            return program(comm, np.array([2.0**comm.rank]), given)

        return dectool.run(main, n=4, backend="sim", ranks_per_node=1).values

    return run


def assign(comm, x, given):
    comm.topology = given
    return comm.neighbor_allreduce(x)


def first_step(build, *args):
    return lambda given: build(given, *args).at(0).to_dense()


def own(steps, size=4, **options):
    return topology.Schedule(steps.__getitem__, size=size, period=len(steps), name="s", **options)


DGD = algorithms.DGD(lr=0.05)
CALLS = {
    "consensus_rate": topology.consensus_rate,
    "consensus_rounds": lambda W: topology.consensus_rounds(W, 0.01),
    "mixing_time": topology.mixing_time,
    "dobrushin": topology.dobrushin,
    "finite_time_length": topology.finite_time_length,
    "expected_contraction": topology.expected_contraction,
    "mean_square_rate": topology.mean_square_rate,
    "effective_resistance": topology.effective_resistance,
    "effective_neighbors": lambda W: topology.effective_number_of_neighbors(W, 0.5),
    "static": first_step(topology.static),
    "periodic": first_step(lambda W: topology.periodic([W, W])),
    "random_choice": first_step(lambda W: topology.random_choice([W, W])),
    "Schedule": first_step(lambda W: own([W])),
    "base": lambda W: own([PATH], base=W).positions,
    "Law.finite": lambda W: topology.Law.finite([W]).second_moment(),
    "random_pair": first_step(topology.random_pair),
    "random_matching": first_step(topology.random_matching),
    "random_broadcast": first_step(topology.random_broadcast),
    "b_connected": first_step(topology.b_connected, 2),
    "laplacian_sequence": first_step(topology.laplacian_sequence),
    "matcha": first_step(topology.matcha, 1.0),
    "random_lift": lambda W: topology.random_lift(W, 1).to_dense(),
    "fastest_consensus": lambda W: topology.fastest_consensus(W, np.ones((4, 4))).rounds,
    "choco_gamma": lambda W: algorithms.choco_gamma(W, 0.5),
    "check_needs": lambda W: algorithms.check_needs("DGD", DGD.needs, W),
    "pull and push": lambda W: algorithms.PushPull(0.1, pull=W, push=W).push.to_dense(),
    **{
        name: partial(getattr(algorithms, name).suggested, PROBLEM)
        for name in ("DLM", "PushPull", "PushDIGing", "SSDA", "ProxSkip", "DecentralizedADMM")
    },
    "bounds": lambda W: len(theory.bounds(DGD, PROBLEM, W)),
    "fixed_point": lambda W: theory.fixed_point(DGD, PROBLEM, W).x,
    "iteration_matrix": partial(theory.iteration_matrix, DGD, PROBLEM),
    "mean_square_error": lambda W: theory.mean_square_error(DGD, PROBLEM, W, 3, noise=0.1),
    "predict": lambda W: theory.predict(DGD, PROBLEM, W).rate,
    "cycle_time": lambda W: theory.cycle_time(W, 1.0),
    "critical_circuit": lambda W: theory.critical_circuit(W, 1.0),
    "exponential_cycle_time": theory.exponential_cycle_time,
    "comm.topology": on_ranks(assign),
    "neighbor_allreduce": on_ranks(lambda comm, x, W: comm.neighbor_allreduce(x, W)),
    "mix": on_ranks(lambda comm, x, W: comm.mix(comm.neighbor_allgather(x, W), W, x)),
    "hierarchical": on_ranks(lambda comm, x, W: comm.hierarchical_neighbor_allreduce(x, W)),
}


@pytest.mark.parametrize("name", CALLS)
def test_every_function_takes_a_graph_and_a_matrix(name):
    expected = CALLS[name](PATH)
    for given in (GRAPH, PATH.to_dense(), PATH.to_dense().tolist()):
        np.testing.assert_equal(CALLS[name](given), expected)


@pytest.mark.parametrize("build", [topology.periodic, own])
def test_a_step_may_be_disconnected(build):
    steps = np.array([np.eye(4), np.kron(np.eye(2), [[0.7, 0.3], [0.3, 0.7]])])
    np.testing.assert_array_equal([build(steps).at(k).to_dense() for k in range(2)], steps)
    with pytest.raises(TopologyError, match="connected"):
        topology.consensus_rate(steps[1])
    with pytest.raises(TopologyError, match="periodic takes several"):
        topology.consensus_rate(steps)


@pytest.mark.parametrize("build", [topology.periodic, own])
def test_a_named_node_has_the_same_rank_in_every_step(build):
    first = nx.Graph(["ab", "cd"])
    assert build([first, nx.Graph(["bc", "da"])]).at(1).in_neighbors(0) == (3,)
    with pytest.raises(TopologyError, match="give every step all nodes"):
        build([first, nx.Graph(["bc", "de"])]).at(1)


@pytest.mark.slow
def test_displays_explain_a_negative_gap():
    axes = pytest.importorskip("matplotlib.figure").Figure().add_subplot()
    star = topology.star(16, weights="uniform_push")
    assert "negative: ρ > 1" in plotting.draw_topology(star.to_dense(), axes).get_title()
    assert "negative: ρ" in star._repr_html_()


def test_matcha_uses_the_given_matchings_in_node_labels():
    graph = nx.path_graph("abcd")
    matchings = [[("b", "a")], {("b", "c")}, [], nx.Graph([("c", "d")])]
    plan = topology.matcha_plan(graph, 0.5, matchings=matchings)
    assert plan.matchings == (((0, 1),), ((1, 2),), ((2, 3),))
    schedule = topology.matcha(graph, 0.5, matchings=matchings)
    assert topology.expected_contraction(schedule) == pytest.approx(plan.rho)


@pytest.mark.parametrize(
    ("matchings", "message"),
    [
        ([(0, 1)], "must be lists of edges"),
        ([[(0, 2)]], "is no edge"),
        ([[(0, 1)], [(1, 0)]], "listed twice"),
        ([[(0, 1), (1, 2)]], "shares a node"),
        ([[(0, 1), (2, 3)]], r"omit the edge \(1, 2\)"),
    ],
)
def test_matchings_must_partition_the_edges(matchings, message):
    with pytest.raises(dectool.DectoolError, match=message):
        topology.matcha(GRAPH, 0.5, matchings=matchings)


def test_effective_neighbors_of_a_directed_graph_follow_from_the_powers_of_its_matrix():
    W = topology.random_digraph(7, 0.3, seed=2, weights="uniform").to_dense()
    variance = sum(0.5**k * np.square(np.linalg.matrix_power(W, k + 1)).sum() for k in range(60))
    assert topology.effective_number_of_neighbors(W, 0.5) == pytest.approx(2 * 7 / variance)
