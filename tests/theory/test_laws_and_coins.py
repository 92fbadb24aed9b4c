"""Exact mean-square predictions from a schedule's law and a shared coin, and honest samples."""

from dataclasses import dataclass

import numpy as np
import pytest
from scipy.sparse import csr_array

import dectool
from dectool import algorithms, problems, theory, topology
from dectool.algorithms import State
from dectool.errors import ArgumentError, TopologyError
from dectool.theory.random_graphs import _analysis, _distribution, _steps
from dectool.topology.schedules._independence import score_persistence
from dectool.topology.schedules._sample import Sample, draw_graphs

slow = pytest.mark.slow

RING = topology.ring(4)
LINKS = topology.failing_links(RING, 0.3)
PROBLEM = problems.Quadratic.random(4, 2, seed=1)
LR = 0.1 / PROBLEM.L_max


def hide_law(schedule, law=None):
    make = schedule.at
    return topology.Schedule(
        lambda k: make(k), size=schedule.size, period=None, name="own", law=law
    )


def compute_gossip_rate(schedule, dim=1):
    values = problems.Averaging(np.random.default_rng(0).normal(size=(schedule.size, dim)))
    return theory.rate(algorithms.Gossip(), values, schedule)


def flip(comm, grad):
    return comm.rng("coin", shared=True).random() < 0.3


@dataclass(frozen=True)
class Skipping(algorithms.Algorithm):
    """ProxSkip, which communicates if a function says so."""

    lr: float = LR
    communicates: tuple = (flip,)
    period: int = 1

    def init(self, comm, x, grad):
        return State(x=x, h=0 * x)

    def step(self, comm, s, grad):
        z = s.x - self.lr * (grad(s.x) - s.h)
        if not self.communicates[0](comm, grad):
            return State(x=z, h=s.h)
        x = (z + comm.neighbor_allreduce(z)) / 2
        return State(x=x, h=s.h + 0.3 / self.lr * (x - z))


ALWAYS = Skipping(communicates=(lambda comm, grad: True,))
RESULTS = {
    "rate": theory.rate,
    "error": lambda *setting: theory.mean_square_error(*setting, 40, noise=0.5),
    "covariance": lambda *setting: theory.steady_state(*setting).covariance,
    "lr": theory.largest_stable_lr,
    "transient": lambda *setting: theory.transient_time(
        *setting, noise=20.0, most=512, lr=lambda steps: LR * min(1, 5 / steps**0.5)
    ),
}
NAMES = [
    "rate",
    *(pytest.param(name, marks=slow) for name in ("error", "covariance", "lr", "transient")),
]


# -- laws ------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize(
    ("method", "schedule"),
    [
        (algorithms.DIGing(LR), LINKS),
        pytest.param(algorithms.ATC(LR), topology.random_broadcast(topology.star(4)), marks=slow),
        pytest.param(Skipping(), topology.equidyn(4), marks=slow),
    ],
    ids=["two exchanges", "row stochastic", "coin"],
)
def test_the_law_gives_the_result_of_the_list(monkeypatch, method, schedule, name):
    listed = RESULTS[name](method, PROBLEM, schedule)
    monkeypatch.setattr(_distribution, "_LISTED", 0)
    result = RESULTS[name](method, PROBLEM, schedule)
    np.testing.assert_allclose(result, listed, rtol=1e-8, atol=1e-14)
    assert not np.any(result.standard_error)
    assert "estimate" not in repr(result)


@slow
def test_the_law_keeps_an_error_far_below_the_rounding_of_the_moments(monkeypatch):
    problem = problems.Quadratic(h=np.ones((4, 1)), b=np.arange(4.0)[:, None])
    setting = algorithms.DIGing(0.1), problem, LINKS, 220
    listed = theory.mean_square_error(*setting, noise=0)
    monkeypatch.setattr(_distribution, "_LISTED", 0)
    assert listed < 1e-19
    assert theory.mean_square_error(*setting, noise=0) == pytest.approx(listed, rel=1e-4, abs=0)


@pytest.mark.parametrize("n", [pytest.param(91, marks=slow), 92])
def test_random_pairs_have_the_textbook_rate_on_both_sides_of_the_longest_list(n):
    rate = compute_gossip_rate(topology.random_pair(topology.complete(n)))
    assert rate**2 == pytest.approx(1 - 1 / (n - 1), rel=1e-12)
    assert hasattr(rate, "standard_error") == (n * (n - 1) // 2 > _distribution._LISTED)


SHIPPED = {
    "pairs of a ring": lambda n: topology.random_pair(topology.ring(n)),
    "all pairs": lambda n: topology.random_pair(topology.complete(n)),
    "matchings of a ring": lambda n: topology.random_matching(topology.ring(n)),
    "all matchings": lambda n: topology.random_matching(topology.complete(n)),
    "broadcast": lambda n: topology.random_broadcast(topology.torus(4, n // 4)),
    "one peer": topology.random_one_peer,
    "choice": lambda n: topology.random_choice([topology.ring(n), topology.star(n)]),
    "equidyn": topology.equidyn,
    "directed equidyn": lambda n: topology.equidyn(n, directed=True),
    "matcha": lambda n: topology.matcha(topology.torus(4, n // 4), 0.5),
    "geographic": lambda n: topology.geographic_gossip(n, 2.5 / n**0.5),
    "failing links": lambda n: topology.failing_links(topology.torus(4, n // 4), 0.2),
}


@slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("n", [8, 32, 100, 200])
@pytest.mark.parametrize("name", SHIPPED)
def test_gossip_has_the_mean_square_rate_of_every_shipped_schedule(name, n):
    schedule = SHIPPED[name](n)
    expected = topology.mean_square_rate(schedule)
    rate = compute_gossip_rate(schedule)
    if hasattr(expected, "standard_error"):
        error = np.hypot(expected.standard_error, 2 * rate * rate.standard_error)
        assert abs(rate**2 - expected) <= 3 * error < 1 - expected
    else:
        assert rate**2 == pytest.approx(expected, abs=1e-10)
        assert getattr(rate, "standard_error", 0.0) == 0.0


@slow
@pytest.mark.parametrize("n", [16, 32, 100, 200])
@pytest.mark.parametrize("tracks", [False, True], ids=["DGD", "DIGing"])
def test_the_error_on_failing_links_follows_a_recursion_over_the_links(n, tracks):
    lr, p, steps = 0.05, 0.4, 25
    h, b = np.random.default_rng(n).uniform(1.0, 2.0, (2, n))
    eye = np.eye(n)
    x, y, one = np.split(np.eye(2 * n + 1), [n, 2 * n])

    def build_step(W):
        moved = W @ x - lr * y
        return np.vstack([moved, (W if tracks else eye) @ y + h[:, None] * (moved - x), one])

    links = eye - np.roll(eye, 1, axis=0)
    mean = build_step(eye - (1 - p) * links.T @ links / 3)
    changes = [csr_array(build_step(np.outer(e, e) / 3) - build_step(0 * eye)) for e in links]
    z = np.r_[np.zeros(n), -b, 1.0]
    S = np.outer(z, z)
    for _ in range(steps):
        S = mean @ S @ mean.T + p * (1 - p) * sum(D @ (D @ S).T for D in changes)
    distance = x - b.sum() / h.sum() * one
    method = algorithms.DIGing(lr) if tracks else algorithms.DGD(lr)
    problem = problems.Quadratic(h=h[:, None], b=b[:, None])
    schedule = topology.failing_links(topology.ring(n), p)
    error = theory.mean_square_error(method, problem, schedule, steps, noise=0)
    assert error == pytest.approx(np.trace(distance @ S @ distance.T) / n, rel=1e-9)


def has_neighbors(comm, grad):
    return comm.topology.W.nnz > 6


@slow
@pytest.mark.parametrize(
    "method",
    [algorithms.ATCGradientTracking(LR), Skipping(communicates=(has_neighbors,))],
    ids=["dependent exchanges", "reads its graph"],
)
def test_a_step_that_is_not_affine_in_its_graph_is_sampled(monkeypatch, method):
    exact = theory.rate(method, PROBLEM, LINKS)
    monkeypatch.setattr(_distribution, "_LISTED", 0)
    rate = theory.rate(method, PROBLEM, LINKS)
    assert 0 < abs(rate - exact) <= 3 * rate.standard_error


@slow
@pytest.mark.parametrize("kind", ["general", "symmetric only", "of other graphs"])
def test_own_moments_are_used_if_they_fit_the_draws(kind):
    law = (topology.failing_links(RING, 0.05) if kind == "of other graphs" else LINKS).law
    own = topology.Law.moments(
        law.mean, lambda X: law.forward((X + X.T) / 2 if kind == "symmetric only" else X)
    )
    exact, rate = (theory.rate(ALWAYS, PROBLEM, s) for s in (LINKS, hide_law(LINKS, own)))
    assert (rate.standard_error == 0) == (kind == "general")
    assert abs(rate - exact) <= 3 * rate.standard_error + 1e-12


# -- samples ---------------------------------------------------------------------------------------


@slow
@pytest.mark.parametrize(("dim", "splits"), [(32, 16), (33, 2)])
def test_a_large_state_gets_two_splits(monkeypatch, dim, splits):
    calls = []
    compute = _analysis.Analysis.compute_error
    monkeypatch.setattr(
        _analysis.Analysis, "compute_error", lambda *args: calls.append(0) or compute(*args)
    )
    values = problems.Averaging(np.random.default_rng(0).normal(size=(4, dim)))
    error = theory.mean_square_error(algorithms.Gossip(), values, hide_law(LINKS), 3)
    assert len(calls) == 1 + 2 * splits
    exact = theory.mean_square_error(algorithms.Gossip(), values, LINKS, 3)
    assert abs(error - exact) <= 3 * error.standard_error < exact


def test_two_splits_cover_a_mean_as_often_as_sixteen():
    rng = np.random.default_rng(0)
    values = np.linspace(-1.0, 1.0, 20)
    missed = 0
    for draws in rng.integers(20, size=(1000, 400)):
        sample = Sample((RING,) * 20, np.bincount(draws) / 400, draws)
        mean = sample.estimate(lambda p: p @ values, splits=2)
        missed += abs(mean) > 3 * mean.standard_error
    assert 3 <= missed <= 20


@slow
def test_a_sample_that_separates_the_ranks_is_refused_before_the_work(monkeypatch):
    monkeypatch.delattr(_steps.StepReader, "_read_step")
    with pytest.raises(ArgumentError, match=r"sample of 320 graphs.*components.*law="):
        compute_gossip_rate(hide_law(topology.random_pair(topology.complete(200))))


@slow
def test_graphs_that_never_connect_the_ranks_are_not_refused():
    halves = topology.Topology(np.kron(np.eye(2), np.full((2, 2), 0.5)), require_connected=False)
    rate = compute_gossip_rate(hide_law(topology.random_choice([halves, np.eye(4)])), dim=33)
    assert abs(rate - 0.5**0.5) <= 3 * rate.standard_error


@slow
@pytest.mark.parametrize("persistence", [0.45, 0.5, 0.55])
def test_weak_markov_dependence_is_refused(persistence):
    graphs = [RING, topology.star(4)]
    for seed in range(3):
        states = np.cumsum(np.random.default_rng(seed).random(4000) > persistence) % 2
        steps = [graphs[state] for state in states]
        schedule = topology.Schedule(steps.__getitem__, size=4, period=None, name="own")
        if persistence == 0.5:
            draw_graphs("rate", schedule, 2000)
            continue
        with pytest.raises(TopologyError, match=r"Markov chain.*pass law="):
            draw_graphs("rate", schedule, 2000)


@slow
def test_further_steps_clear_an_independent_schedule_of_suspicion():
    rng = np.random.default_rng(0)
    states = np.append(np.cumsum(rng.random(2000) > 0.55) % 2, rng.integers(2, size=14_000))
    graphs = RING, topology.star(4)
    steps = [graphs[state] for state in states]
    assert score_persistence(graphs, states[:2000]) > 3.9
    draw_graphs("rate", topology.Schedule(steps.__getitem__, size=4, period=None, name="own"), 2000)


# -- coins -----------------------------------------------------------------------------------------

AS_GRAPHS = topology.random_choice([RING, np.eye(4)], [0.3, 0.7])
COINS = {
    "numbered": lambda comm, grad: comm.rng("c", grad.step, shared=True).random() < 0.3,
    "named": lambda comm, grad: comm.rng(f"c {grad.step}", shared=True).uniform(0, 10) > 7,
    "binomial": lambda comm, grad: comm.rng("c", 2 * grad.step + 1, shared=True).binomial(1, 0.3),
    "rank by rank": lambda comm, grad: flip(comm, grad) if comm.rank else bool(flip(comm, grad)),
}


@pytest.mark.parametrize("name", NAMES)
def test_a_coin_gives_the_results_of_a_choice_between_graphs(name):
    expected = RESULTS[name](ALWAYS, PROBLEM, AS_GRAPHS)
    result = RESULTS[name](Skipping(), PROBLEM, RING)
    np.testing.assert_allclose(result, expected, rtol=1e-8, atol=1e-16)  # some entries are zero


@slow
def test_every_form_of_a_coin_gives_the_same_rate():
    methods = [Skipping(communicates=(coin,)) for coin in COINS.values()]
    methods += [Skipping(communicates=(COINS["numbered"],), period=2), algorithms.ProxSkip(LR, 0.3)]
    rates = [theory.rate(method, PROBLEM, RING) for method in methods]
    np.testing.assert_allclose(rates, theory.rate(ALWAYS, PROBLEM, AS_GRAPHS), rtol=1e-10)


@slow
def test_a_certain_coin_gives_the_rate_of_the_fixed_step():
    certain = Skipping(communicates=(lambda comm, grad: comm.rng("c", shared=True).random() < 1,))
    assert theory.rate(certain, PROBLEM, RING) == pytest.approx(theory.rate(ALWAYS, PROBLEM, RING))


@slow
def test_the_error_on_a_periodic_schedule_is_the_mean_over_all_flips():
    schedule = topology.periodic([RING, topology.star(4)])
    expected = 0.0
    for flips in np.ndindex(2, 2, 2, 2):
        method = Skipping(communicates=(lambda comm, grad, flips=flips: flips[grad.step],))
        x = dectool.solve(method, PROBLEM, topology=schedule, steps=4, check=False).x
        expected += np.where(flips, 0.3, 0.7).prod() * np.sum((x - PROBLEM.optimum) ** 2) / 4
    error = theory.mean_square_error(Skipping(), PROBLEM, schedule, 4, noise=0)
    assert error == pytest.approx(expected, rel=1e-10)


OTHER_DRAWS = {
    "own": lambda comm, grad: comm.rng("c").random() < 2,
    "own and numbered": lambda comm, grad: comm.rng("c", grad.step).random() < 2,
    "two coins": lambda comm, grad: flip(comm, grad) or flip(comm, grad),
    "three outcomes": lambda comm, grad: comm.rng("c", shared=True).integers(3),
    "normal": lambda comm, grad: comm.rng("c", shared=True).normal() < 0,
    "as a number": lambda comm, grad: comm.rng("c", shared=True).random() ** 2 < 0.5,
    "kept for 100 steps": lambda comm, grad: (
        comm.rng("c", grad.step // 100, shared=True).random() < 0.3
    ),
    "and a period": lambda comm, grad: flip(comm, grad) or grad.step % 100 == 99,
    "and a phase": lambda comm, grad: flip(comm, grad) and grad.step < 10**9,
    "decaying": lambda comm, grad: comm.rng("c", shared=True).random() < 1 / (grad.step + 2),
}


@pytest.mark.parametrize("name", OTHER_DRAWS)
def test_other_draws_are_refused(name):
    with pytest.raises(ArgumentError, match="over several seeds"):
        theory.rate(Skipping(communicates=(OTHER_DRAWS[name],)), PROBLEM, RING)
