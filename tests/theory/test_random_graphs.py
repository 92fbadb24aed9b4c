"""Mean-square predictions on random graphs, against Kronecker matrices and all possible runs."""

import itertools
from dataclasses import dataclass, replace

import numpy as np
import pytest
from scipy import sparse

import dectool
from dectool import algorithms, problems, theory, topology
from dectool.algorithms import State
from dectool.errors import ArgumentError, TopologyError
from dectool.theory.random_graphs import _analysis, _solvers
from dectool.theory.random_graphs._moments import RandomMap

pytestmark = pytest.mark.slow

H = np.array([1.0, 2.0, 1.5])
B = np.array([1.0, -2.0, 4.0])
PROBLEM = problems.Quadratic(h=H[:, None], b=B[:, None])
EYE = np.eye(3)
MATRICES = [EYE - np.outer(edge, edge) / 2 for edge in EYE[:2] - EYE[1:]]
GRAPHS = [topology.Topology(W, require_connected=False) for W in MATRICES]
CHANCES = np.array([0.3, 0.7])
LISTED = topology.random_choice(GRAPHS, CHANCES)


def own_schedule(make, size=3):
    return topology.Schedule(make, size=size, period=None, name="own")


UNKNOWN = own_schedule(lambda k: GRAPHS[int(np.random.default_rng(k).random() > CHANCES[0])])


@dataclass(frozen=True)
class Generated(algorithms.Algorithm):
    lr: float
    c: tuple

    def init(self, comm, x, grad):
        return State(x=x, m=0 * x)

    def step(self, comm, s, grad):
        a, b, c, d = self.c
        m = a * s.m + b * comm.neighbor_allreduce(s.m) + grad(s.x)
        x = comm.neighbor_allreduce(s.x - c * self.lr * m)
        return State(x=(1 - d) * x + d * s.x - self.lr * m, m=m)

    def derive(self, noise):
        """Return the Kronecker matrices of (x, m) and of (x, m, 1), the latter with the noise."""
        a, b, c, d = self.c
        x, m, one, xi = np.split(np.eye(10), [3, 6, 7])
        linear, affine = np.zeros((36, 36)), np.zeros((49, 49))
        for chance, W in zip(CHANCES, MATRICES, strict=True):
            new = a * m + b * W @ m + H[:, None] * x - B[:, None] * one + noise * xi
            moved = (1 - d) * W @ (x - c * self.lr * new) + d * x - self.lr * new
            A, G = np.hsplit(np.vstack([moved, new, one]), [7])
            linear += chance * np.kron(A[:6, :6], A[:6, :6])
            affine += chance * np.kron(A, A)
            affine[:, -1] += chance * (G @ G.T).ravel()
        return linear, affine

    def derive_rate(self):
        return np.abs(np.linalg.eigvals(self.derive(0.0)[0])).max() ** 0.5

    def derive_moments(self, steps, noise):
        return np.linalg.matrix_power(self.derive(noise)[1], steps)[:, -1].reshape(7, 7)

    def derive_error(self, steps, noise):
        distance = np.c_[np.eye(3, 6), np.full(3, -B.sum() / H.sum())]
        return np.trace(distance @ self.derive_moments(steps, noise) @ distance.T) / 3


def generate(seed):
    return Generated(0.05, tuple(np.random.default_rng(seed).uniform(0.0, 0.45, 4)))


@pytest.mark.sample(3)
@pytest.mark.parametrize("seed", range(8))
def test_generated_steps_follow_their_kronecker_matrix(seed):
    method = generate(seed)
    assert theory.rate(method, PROBLEM, LISTED) == pytest.approx(method.derive_rate(), rel=1e-10)
    for steps in (0, 1, 7, 300):
        error = theory.mean_square_error(method, PROBLEM, LISTED, steps, noise=0.3)
        assert type(error) is float
        assert error == pytest.approx(method.derive_error(steps, 0.3), rel=1e-9)
    S = method.derive_moments(4096, 0.3)
    covariance = theory.steady_state(method, PROBLEM, LISTED, 0.3).covariance
    np.testing.assert_allclose(covariance, (S - np.outer(S[-1], S[-1]))[:3, :3], atol=1e-10)


def test_the_largest_step_has_the_rate_one():
    lr = theory.largest_stable_lr(generate(0), PROBLEM, LISTED)
    assert replace(generate(0), lr=lr).derive_rate() == pytest.approx(1.0, abs=1e-8)


def test_the_transient_ends_where_the_errors_cross():
    method = Generated(1.0, (0.0, 0.0, 0.0, 0.0))

    def ratio(steps):
        lr = min(0.5, (3 / steps) ** 0.5) / H.max()
        q = (1 - lr * H.mean()) ** 2
        central = q**steps * (B.sum() / H.sum()) ** 2 + lr**2 * 25 / 3 * (1 - q**steps) / (1 - q)
        return replace(method, lr=lr).derive_error(steps, 5.0) / central

    steps = theory.transient_time(method, PROBLEM, LISTED, noise=5.0, most=1024)
    assert ratio(steps) <= 2.0 < ratio(steps - 1)


def test_a_sampled_transient_time_is_within_three_standard_errors():
    steps, sampled = (
        theory.transient_time(METHODS["DGD"], PROBLEM, schedule, noise=5.0, most=1024)
        for schedule in (LISTED, UNKNOWN)
    )
    assert abs(sampled - steps) <= 3 * sampled.standard_error < steps


def own(update, period=1, **first):
    @dataclass(frozen=True)
    class Own(algorithms.Algorithm):
        def init(self, comm, x, grad):
            return State(x=comm.neighbor_allreduce(x - 0.3 * grad(x)), **first)

        def step(self, comm, s, grad):
            return update(comm, s, grad, s.x - 0.1 * grad(s.x))

    Own.period = period
    return Own()


def local_steps(comm, s, grad, x):
    return State(x=comm.neighbor_allreduce(x) if grad.step % 3 == 1 else x)


def with_partner(comm, s, grad, x):
    peers = comm.topology.out_neighbors(comm.rank)
    return State(x=comm.pair_gossip(x, peers[0] if peers else None))


def reads_weight(comm, s, grad, x):
    return State(x=comm.neighbor_allreduce(s.x + comm.topology.to_dense()[0, 0] * (x - s.x)))


def late_momentum(comm, s, grad, x):
    x = x if s.last is None else x + 0.3 * (s.x - s.last)
    return State(x=comm.neighbor_allreduce(x), last=s.x)


METHODS = {
    "DGD": algorithms.DGD(lr=0.1),
    "EXTRA": algorithms.EXTRA(lr=0.1),
    "DIGing": algorithms.DIGing(lr=0.1),
    "constant weights": algorithms.PushDIGing(lr=0.1),
    "local steps": own(local_steps, period=3),
    "pair_gossip": own(with_partner),
    "reads its graph": own(reads_weight),
    "special first step": own(late_momentum, last=None),
}


@pytest.mark.parametrize("name", METHODS)
def test_the_error_is_the_mean_over_all_sequences_of_graphs(name):
    steps = 5 if name == "local steps" else 3
    expected = 0.0
    for path in itertools.product(range(2), repeat=steps):
        schedule = own_schedule(lambda k, path=path: GRAPHS[(*path, 0, 1)[k % (steps + 2)]])
        x = dectool.solve(
            METHODS[name], PROBLEM, topology=schedule, steps=steps, check=False, backend="sim"
        ).x
        expected += CHANCES[list(path)].prod() * np.mean((x - PROBLEM.optimum) ** 2)
    found = theory.mean_square_error(METHODS[name], PROBLEM, LISTED, steps, noise=0)
    assert found == pytest.approx(expected, rel=1e-10)


def test_an_exact_method_follows_its_rate_far_below_the_rounding_of_its_moments():
    setting = algorithms.DIGing(lr=0.02), PROBLEM, LISTED
    early, late = (theory.mean_square_error(*setting, k, noise=0) for k in (600, 700))
    assert late < 1e-17
    assert (late / early) ** (1 / 200) == pytest.approx(theory.rate(*setting), rel=1e-6)
    floor = theory.steady_state(*setting).variance
    assert theory.mean_square_error(*setting, 10**12) == pytest.approx(floor, rel=1e-7)


@pytest.mark.sample(1)
@pytest.mark.parametrize("name", ["EXTRA", "DIGing", "local steps"])
def test_one_graph_gives_the_results_of_the_fixed_graph(name):
    graph = topology.Topology(sum(MATRICES) / 2)

    def predict(graphs):
        setting = METHODS[name], PROBLEM, graphs
        error = theory.mean_square_error(*setting, 300)
        return theory.rate(*setting), theory.steady_state(*setting).variance, error

    assert predict(topology.random_choice([graph])) == predict(graph)
    nearly = topology.random_choice([graph, GRAPHS[0]], [1 - 1e-12, 1e-12])
    assert predict(nearly) == pytest.approx(predict(graph), rel=1e-8)


@pytest.mark.parametrize(
    "make",
    [
        topology.random_pair,
        topology.random_broadcast,
        lambda ring: topology.matcha(ring, 0.5),
        lambda ring: topology.equidyn(ring.size, directed=True),
    ],
)
def test_gossip_has_the_mean_square_rate_of_its_schedule(make):
    schedule = make(topology.ring(7))
    rate = theory.rate(algorithms.Gossip(), problems.Averaging(np.eye(7, 2)), schedule)
    assert rate**2 == pytest.approx(topology.mean_square_rate(schedule), rel=1e-10)


@pytest.mark.parametrize(("count", "is_by_rank"), [(2, False), (60, True)])
def test_both_sums_equal_the_expectation(count, is_by_rank):
    rng = np.random.default_rng(0)
    parts = rng.normal(size=(3, 8, 7)) * (rng.random((3, 8, 7)) < 0.4)
    A = np.tensordot(rng.normal(size=(count, 3)), parts, 1)
    p = rng.dirichlet(np.ones(count))
    S = np.cov(rng.normal(size=(7, 20)))
    maps = RandomMap(sparse.csr_array(np.vstack(A)), np.arange(8) % 4)
    assert (maps._factors is not None) == is_by_rank
    expected = np.einsum("k,kab,bc,kdc->ad", p, A, S, A)
    np.testing.assert_allclose(maps.build_operator(p)(S), expected, atol=1e-12)


def test_both_eigensolvers_agree_on_a_step_that_is_far_from_normal(monkeypatch):
    problem = problems.Quadratic.random(8, 2, seed=0)
    setting = algorithms.EXTRA(lr=1e-3 / problem.L_max), problem, topology.equidyn(8)
    with monkeypatch.context() as patch:
        patch.setattr(_solvers, "_run_davidson", lambda *arguments: None)
        expected = theory.rate(*setting)
    monkeypatch.delattr(_solvers, "_run_arnoldi")
    assert theory.rate(*setting) == pytest.approx(expected, abs=1e-10)


RESULTS = {
    "rate": theory.rate,
    "error": lambda *setting: theory.mean_square_error(*setting, 41, noise=2.0),
    "lr": theory.largest_stable_lr,
    "variance": lambda *setting: theory.steady_state(*setting).variance,
    "covariance": lambda *setting: theory.steady_state(*setting).covariance[1, 1],
}


@pytest.mark.parametrize(
    "name",
    [
        "rate",
        "error",
        "lr",
        "variance",
        "covariance",
    ],
)
def test_sampled_results_are_within_three_standard_errors(name):
    exact, sampled = (RESULTS[name](METHODS["DIGing"], PROBLEM, s) for s in (LISTED, UNKNOWN))
    assert "estimate" in repr(sampled)
    assert abs(sampled - exact) <= 3 * sampled.standard_error < 0.2 * abs(exact)


@pytest.mark.parametrize("name", ["rate", "error"])
def test_two_splits_of_this_sample_give_about_the_first_order_error(name, monkeypatch):
    def predict(schedule):
        return RESULTS[name](METHODS["local steps"], PROBLEM, schedule)

    monkeypatch.setattr(_analysis, "_SMALL", 0)
    moved = topology.random_choice(GRAPHS, np.add(CHANCES, [1e-4, -1e-4]))
    slope = abs(predict(moved) - predict(LISTED)) / 1e-4
    expected = slope * np.sqrt(CHANCES.prod() / 2000)
    assert predict(UNKNOWN).standard_error == pytest.approx(expected, rel=0.25)


@pytest.mark.sample(1)
@pytest.mark.parametrize("method", [algorithms.DIGing, algorithms.ATCGradientTracking])
def test_no_proved_rate_is_below_the_predicted_one(method):
    proof = theory.certify(method(lr=0.03), topology=LISTED, mu=1.0, L=2.0)
    assert proof
    for h in itertools.product([1.0, 2.0], repeat=3):
        problem = problems.Quadratic(h=np.array(h)[:, None], b=B[:, None])
        assert theory.rate(method(lr=0.03), problem, LISTED) <= proof.rate + 1e-12


def clips_on_one_graph(comm, s, grad, x):
    is_idle = comm.topology.to_dense()[0, 0] == 1.0
    return State(x=comm.neighbor_allreduce(np.clip(x, -50, 50) if is_idle else x))


def test_steps_that_are_not_affine_are_refused():
    with pytest.raises(ArgumentError, match="not affine"):
        theory.rate(own(clips_on_one_graph), PROBLEM, LISTED)
    pushes = [EYE + np.outer(EYE[j - 1] - EYE[j], EYE[j]) / 2 for j in range(3)]
    schedule = topology.random_choice(
        [topology.Topology(W, require_connected=False) for W in pushes]
    )
    with pytest.raises(ArgumentError, match=r"not affine.*push-sum weights"):
        theory.rate(algorithms.PushSum(), PROBLEM, schedule)


def test_other_problems_get_only_the_local_rate_of_an_exact_method():
    problem = problems.from_functions(
        lambda x, b: np.sum(np.cosh(x) - b * x),
        list(B[:, None, None]),
        shape=1,
        grad=lambda x, b: np.sinh(x) - b[0],
    )
    expected = theory.rate(METHODS["DIGing"], theory.linearize(problem), LISTED)
    assert theory.rate(METHODS["DIGing"], problem, LISTED) == expected
    with pytest.raises(ArgumentError, match=r"not quadratic.*come to rest"):
        theory.rate(METHODS["DGD"], problem, LISTED)
    with pytest.raises(ArgumentError, match=r"not quadratic.*theory.linearize"):
        theory.mean_square_error(METHODS["DIGing"], problem, LISTED, 10)


def test_a_run_without_a_steady_state_is_refused():
    with pytest.raises(ArgumentError, match="does not converge"):
        theory.steady_state(algorithms.DGD(lr=2.0), PROBLEM, LISTED)
    assert theory.mean_square_error(algorithms.DGD(lr=2.0), PROBLEM, LISTED, 10**6) == np.inf
    with pytest.raises(ArgumentError, match="undamped"):
        theory.steady_state(
            algorithms.Gossip(), PROBLEM, topology.random_broadcast(topology.ring(3))
        )


def test_dependent_draws_are_refused():
    with pytest.raises(TopologyError, match="independent"):
        theory.rate(METHODS["DGD"], PROBLEM, own_schedule(lambda k: GRAPHS[k % 2]))


@pytest.mark.parametrize(
    ("function", "dim"), [(theory.rate, 100_000), (theory.transient_time, 500)]
)
def test_what_does_not_fit_is_refused_before_a_step(function, dim):
    problem = problems.Quadratic(h=np.ones((3, dim)), b=np.ones((3, dim)))
    with pytest.raises(ArgumentError, match="GB of memory"):
        function(Generated(0.1, ()), problem, LISTED)


@pytest.mark.parametrize("steps", [5, 50, 1000])
def test_the_error_keeps_the_distance_between_the_limit_and_the_optimum(steps):
    """Gossip conserves the mean, so a shifted start adds the squared shift at every step."""
    values = np.arange(8.0)[:, None]
    setting = (
        algorithms.Gossip(),
        problems.Averaging(values),
        topology.random_pair(topology.ring(8)),
    )
    shifted = theory.mean_square_error(*setting, steps, x0=values + 1.0)
    assert shifted == pytest.approx(theory.mean_square_error(*setting, steps) + 1.0, rel=1e-9)


@pytest.mark.parametrize("period", [50, 400])
def test_a_rare_periodic_allreduce_is_no_independent_draw(period):
    pairs = topology.random_pair(topology.ring(16))
    complete = topology.complete(16)
    schedule = own_schedule(lambda k: pairs.at(k) if (k + 1) % period else complete, 16)
    with pytest.raises(TopologyError, match=f"step k \\+ {period} is correlated"):
        theory.rate(algorithms.Gossip(), problems.Averaging(np.ones((16, 1))), schedule)


def test_a_schedule_that_draws_matrices_is_solved_as_one_of_topologies():
    def solve(choices):
        schedule = own_schedule(lambda k: choices[np.random.default_rng(k).integers(2)])
        return dectool.solve(algorithms.DGD(0.1), PROBLEM, topology=schedule, steps=20).x

    np.testing.assert_array_equal(solve(MATRICES), solve(GRAPHS))
