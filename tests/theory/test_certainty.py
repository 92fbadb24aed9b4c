"""A rate is right to 1% of 1 - rate, or raises with its estimate."""

from dataclasses import dataclass

import networkx as nx
import numpy as np
import pytest

import dectool
from dectool import algorithms, problems, theory, topology
from dectool.algorithms import Algorithm, State
from dectool.errors import TopologyError
from dectool.topology.spectra import _arnoldi, _spectrum
from tests.theory import long_chains as chains
from tests.theory.long_chains import Consensus, Descent, Platoon

pytestmark = pytest.mark.filterwarnings("error")
START = np.zeros(1)


@pytest.mark.parametrize(
    "n",
    [10, pytest.param(100, marks=pytest.mark.slow), pytest.param(500, marks=pytest.mark.slow)],
)
@pytest.mark.parametrize("case", chains.GRAPHS, ids=lambda case: f"{case[0].__name__}{case[1:]}")
def test_rates_are_right_and_only_hidden_chains_are_refused(case, n):
    allowed = {"right", "refused"} if case[0] is chains.hidden else {"right"}
    assert {*chains.check(n, *case).values()} <= allowed


def test_a_stable_platoon_is_called_stable():
    W, values = chains.chain(150, 0.6, 0.2)
    expected = np.abs(Platoon().list_factors(values)).max()
    assert expected < 1
    assert theory.rate(Platoon(), None, W, START) == pytest.approx(expected, abs=1e-9)


def test_tiny_weights_of_push_sum_do_not_hide_a_mode():
    W, values = chains.chain(50, 0.6, 0.2)
    problem = problems.Averaging(np.arange(50.0)[:, None])
    assert theory.rate(algorithms.PushSum(), problem, W.T) == pytest.approx(values[1], abs=1e-6)


DRIFTING = chains.led_chain(25, 0.2, 0.6)[0]
WEAK = np.kron(np.eye(2), np.full((2, 2), 0.5)) + 1e-13 * np.kron([[-1, 1], [1, -1]], np.eye(2))
SLOW = {
    "followers": lambda: DRIFTING,
    "periodic": lambda: topology.periodic([DRIFTING, (DRIFTING + np.eye(25)) / 2]),
    "random": lambda: topology.random_choice([DRIFTING, (DRIFTING + np.eye(25)) / 2]),
    "weak link": lambda: WEAK,
}


@pytest.mark.parametrize("method", [Consensus(), Platoon()], ids=lambda method: method.name)
@pytest.mark.parametrize("name", SLOW)
def test_a_mode_that_rounds_to_a_conserved_quantity_is_refused(name, method):
    graph = topology.as_schedule(SLOW[name]())
    with pytest.raises(TopologyError, match=r"the rate is about 1.*hardly approach"):
        theory.rate(method, problems.Averaging(np.eye(graph.size, 1)), graph)


@pytest.mark.parametrize("function", [theory.predict, theory.fixed_point])
def test_slow_followers_get_no_limit_that_ignores_their_leader(function):
    with pytest.raises(TopologyError, match="hardly approach"):
        function(Consensus(), None, DRIFTING, np.arange(25.0)[:, None])


@dataclass(frozen=True)
class Damped(Consensus):
    lr: float = 1e-5

    def step(self, comm, s, grad):
        return State(x=s.x + self.lr * (comm.neighbor_allreduce(s.x) - s.x))


def test_a_slow_mode_is_found_until_a_small_gain_hides_it():
    W, values = chains.led_chain(15, 0.2, 0.6)
    assert 1 - theory.rate(Consensus(), None, W, START) == pytest.approx(1 - values[-1], rel=1e-3)
    with pytest.raises(TopologyError, match="hardly approach"):
        theory.rate(Damped(), None, W, START)


def test_several_leaders_conserve_their_values():
    W = chains.led_chain(9, 0.25, 0.25)[0]
    W[-1] = np.arange(9) == 8
    rate = theory.rate(Consensus(), None, topology.Topology(W, require_connected=False), START)
    assert rate == pytest.approx(0.5 + 0.5 * np.cos(np.pi / 8))


@pytest.mark.slow
def test_an_oscillation_of_a_large_graph_is_no_slow_mode():
    cube = nx.to_scipy_sparse_array(nx.hypercube_graph(12)) / 12
    rate = theory.rate(Damped(lr=0.5), None, topology.from_matrix(cube), START)
    assert rate == pytest.approx(11 / 12)


@pytest.mark.slow
def test_a_search_goes_on_despite_a_weak_link():
    assert theory.largest_stable_lr(Damped(), None, WEAK, START) == pytest.approx(2.0, rel=1e-6)


@pytest.fixture(scope="module")
def hidden():
    return topology.from_matrix(chains.hidden(120, 0.6, 0.2)[0])


UNCERTAIN = {
    "rate": lambda graph: theory.rate(Consensus(), None, graph, START),
    "slem": lambda graph: graph.slem,
    "eigenvalues": lambda graph: graph.eigenvalues,
    "mean square": topology.mean_square_rate,
    "periodic": lambda graph: topology.mean_square_rate(topology.periodic([graph, graph])),
}


@pytest.mark.parametrize("name", UNCERTAIN)
def test_an_uncertain_rate_raises_with_its_estimate(hidden, name):
    with pytest.raises(TopologyError, match=r"is about 0\.[89]\d+, but that is uncertain"):
        UNCERTAIN[name](hidden)


@pytest.mark.slow
def test_an_uncertain_rate_on_random_graphs_raises():
    hidden = topology.from_matrix(chains.hidden(40, 0.9, 0.001)[0])
    graphs = topology.random_choice([hidden, hidden.lazy()])
    with pytest.raises(TopologyError, match=r"the rate is about 0\.\d+, but that is uncertain"):
        theory.rate(Consensus(), problems.Averaging(np.eye(40, 1)), graphs)


def test_a_prediction_goes_on_without_its_rate(hidden):
    x0 = np.arange(120.0)[:, None]
    prediction = theory.predict(Consensus(), None, hidden, x0)
    assert "rate unknown" in repr(prediction)
    assert prediction.limit.attracts
    np.testing.assert_allclose(prediction.iterates([2])[0], hidden.W @ (hidden.W @ x0))
    with pytest.raises(TopologyError, match="uncertain"):
        _ = prediction.rate


@pytest.mark.slow
def test_a_step_size_is_chosen_from_an_uncertain_estimate():
    W = chains.hidden(120, 0.6, 0.2)[0]
    W[-1, [0, -1]] += -W[-1, 0], W[-1, 0]  # one link in only one direction
    graph = topology.from_matrix(W.T)
    with pytest.raises(TopologyError, match="uncertain"):
        _ = graph.slem
    assert algorithms.PushDIGing.for_problem(chains.create_problem(120), graph).lr > 0


def create_ring_with_shortcuts(seed, n=510):
    rng = np.random.default_rng(seed)
    A = np.eye(n, k=1) + np.eye(n, k=1 - n)
    np.add.at(A, tuple(rng.integers(n, size=(2, n // 10))), 1.0)
    return A / A.sum(axis=1, keepdims=True)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_the_largest_of_many_similar_moduli_is_found(seed):
    W = create_ring_with_shortcuts(seed)
    slem = np.abs(np.linalg.eigvals(W - 1 / len(W))).max()
    assert topology.from_matrix(W).slem == pytest.approx(slem, abs=0.01 * (1 - slem))
    rate = topology.mean_square_rate(topology.periodic([W, np.eye(len(W))]))
    assert rate == pytest.approx(slem, abs=0.01 * (1 - slem))


@pytest.mark.slow
def test_a_slem_beyond_the_dense_solver_is_found_or_refused(monkeypatch):
    monkeypatch.setattr(_spectrum, "DENSE_RESCUE", 500)
    W = create_ring_with_shortcuts(0)
    slem = np.abs(np.linalg.eigvals(W - 1 / len(W))).max()
    assert topology.from_matrix(W).slem == pytest.approx(slem, abs=0.01 * (1 - slem))
    monkeypatch.setattr(_arnoldi, "POWERS", (1,))
    with pytest.raises(TopologyError, match=r"is about \d.*uncertain"):
        _ = topology.from_matrix(W).slem


def test_a_long_period_does_not_vanish_in_rounding():
    ring = topology.ring(5)
    assert topology.mean_square_rate(topology.periodic([ring] * 100)) == pytest.approx(ring.slem**2)


@pytest.mark.slow
@pytest.mark.parametrize("create", [chains.chain, chains.led_chain])
def test_slem_beyond_the_dense_size(create):
    W, values = create(600, 0.5, 0.005)
    assert topology.from_matrix(W).slem == pytest.approx(np.abs(values[1:]).max(), abs=1e-9)


def find_edge(values):
    """Return the largest stable lr of a platoon: |1 + lr s| = 1 for each of its poles s."""
    poles = Platoon(lr=1.0).list_factors(values) - 1
    return (-2 * poles.real / np.abs(poles) ** 2).min()


@pytest.mark.slow
def test_the_largest_stable_step_of_a_platoon():
    W, values = chains.chain(50, 0.5, 0.05)
    found = theory.largest_stable_lr(Platoon(), None, W, START)
    assert found == pytest.approx(find_edge(values), rel=1e-4)


@pytest.mark.slow
def test_an_uncertain_edge_raises_with_its_estimate():
    W, _ = chains.hidden(60, 0.9, 0.001)
    with pytest.raises(TopologyError, match=r"largest stable step size is about 0\.\d+, but"):
        theory.largest_stable_lr(Descent(), chains.create_problem(60), W)


@pytest.mark.slow
def test_tuning_on_a_chain():
    W, values = chains.chain(50, 0.5, 0.01)
    problem = problems.Quadratic(h=np.ones((50, 1)), b=np.ones((50, 1)))
    tuning = theory.tune(Descent(), topology=W, problem=problem)
    lowest = values.min()
    assert tuning.rate == pytest.approx((1 - lowest) / 2, rel=1e-4)
    assert tuning.stable["lr"][1] == pytest.approx(1 + lowest, rel=1e-4)


@dataclass(frozen=True)
class HeavyBall(Algorithm):
    lr: float
    momentum: float

    def init(self, comm, x, grad):
        return State(x=x, v=0 * x)

    def step(self, comm, s, grad):
        v = self.momentum * s.v - self.lr * grad(s.x)
        return State(x=comm.allreduce(s.x + v), v=comm.allreduce(v))


@pytest.mark.parametrize("kappa", [1e2, 1e6, 1e9])
def test_a_double_eigenvalue_is_certain(kappa):
    root = np.sqrt(kappa)
    rate = (root - 1) / (root + 1)
    problem = problems.Quadratic(h=np.tile([1.0, kappa], (4, 1)), b=np.ones((4, 2)))
    found = theory.rate(HeavyBall(4 / (root + 1) ** 2, rate**2), problem, topology.ring(4))
    assert found == pytest.approx(rate, abs=0.01 * (1 - rate))


def test_followers_converge_to_their_leader_at_the_predicted_rate():
    graph = nx.path_graph(6, nx.DiGraph)
    x0 = np.arange(1.0, 7.0)[:, None]
    assert theory.rate(Consensus(), None, graph, x0) == pytest.approx(0.5, abs=1e-3)
    np.testing.assert_allclose(theory.predict(Consensus(), None, graph, x0).limit.x, 1.0)
    history = dectool.solve(Consensus(), None, topology=graph, x0=x0, steps=80)
    np.testing.assert_allclose(history.x, 1.0)


def test_a_leader_does_not_serve_every_algorithm():
    options = {"topology": nx.path_graph(6, nx.DiGraph), "steps": 9}
    problem = chains.create_problem(6)
    for method in (algorithms.DGD(0.1), algorithms.PushDIGing(0.1)):
        with pytest.raises(TopologyError, match="stochastic"):
            dectool.solve(method, problem, **options)
    with pytest.warns(RuntimeWarning, match="disconnected"):
        dectool.solve(Descent(), problem, **options)


@dataclass(frozen=True)
class DescentAscent(Algorithm):
    signs: object

    def init(self, comm, x, grad):
        return State(x=x)

    def step(self, comm, s, grad):
        return State(x=comm.neighbor_allreduce(s.x) - 0.01 * self.signs * grad(s.x))


@pytest.mark.parametrize("mu", [-1.0, 0.0, 0.1])
def test_a_step_of_a_fixed_size_has_a_reason_and_no_proof(mu):
    method = DescentAscent(np.repeat([1.0, -1.0], 4))
    proof = theory.certify(method, topology=topology.ring(5), mu=mu, L=1)
    assert "problem=" in proof.reason
    for text in (repr(proof), str(proof), proof._repr_markdown_()):
        assert "array(" not in text
