"""A restarted rank loses its state, and keeps its place."""

import copy
import inspect
import os
import random
from collections import defaultdict
from dataclasses import dataclass, replace

import numpy as np
import pytest

import dectool
from dectool import algorithms, errors, problems, sim, topology
from dectool.algorithms import Algorithm, State
from dectool.communicator import generator, process_seed
from tests.problems.philox import minibatch
from tests.sim import timed_runs
from tests.sim.event_loop import LR, EventLoop, Rank

OFFSETS = np.random.default_rng(0).normal(size=(9, 2))
"""The samples of a rank, relative to its target."""
MEAN_LATENCY = 0.4


def decay(k):
    return LR / (1 + k)


@dataclass(frozen=True)
class Stochastic(timed_runs.Generated):
    lr: float = LR

    def descend(self, comm, s, grad):
        return self.lr * (grad(s.x) + comm.rng("noise").normal())


class StochasticRank(Rank):
    def __init__(self, loop, i, earlier):
        super().__init__(loop, i)
        self.seed = process_seed(0, 0, f"restart {len(earlier)}") if earlier else 0
        self.noise = generator(self.seed, i, "noise")
        self.first = sum(life.k for life in earlier)
        self.draws = 0

    def descend(self):
        yield self.set_alarm(self.loop.now + self.case.compute[self.i])
        samples = OFFSETS[minibatch(self.seed, self.i, self.draws, 2, len(OFFSETS))]
        self.draws += 1
        self.loop.costs["gradients"] += 2
        g = self.x - self.case.targets[self.i] - samples.mean(axis=0)
        self.x = self.x - decay(self.first + self.k) * (g + self.noise.normal())


class StochasticLoop(EventLoop):
    def __init__(self, case):
        super().__init__(case if case.has_window else replace(case, latency=self))
        self.lives = defaultdict(list)
        self.streams = [generator(0, i, "(latency)") for i in range(len(case.W))]
        self.arrivals = defaultdict(float)

    def __getitem__(self, link):
        """Draw the latency of a message, which arrives after the earlier ones of its link."""
        arrival = self.now + self.streams[link[0]].exponential(MEAN_LATENCY)
        self.arrivals[link] = max(arrival, self.arrivals[link] + 1e-12)
        return self.arrivals[link] - self.now

    def create_rank(self, i):
        self.lives[i].append(StochasticRank(self, i, self.lives[i]))
        return self.lives[i][-1]


@pytest.mark.parametrize("seed", range(40))
def test_stochastic_runs_equal_a_loop_over_events(seed):
    case = timed_runs.generate_case(seed)
    problem = problems.from_functions(
        lambda x, samples: ((x - samples) ** 2).sum(axis=1).mean() / 2,
        [target + OFFSETS for target in case.targets],
        shape=2,
        grad=lambda x, samples: x - samples.mean(axis=0),
    )
    columns = timed_runs.simulate(
        case,
        algorithm=Stochastic(case.programs, tuple(case.patience), case.has_window, decay),
        problem=problem,
        batch_size=2,
        network=sim.AlphaBeta(case.latency if case.has_window else sim.Exponential(MEAN_LATENCY)),
        trace=seed % 8 < 4,
    )
    for name, expected in StochasticLoop(case).run().items():
        np.testing.assert_allclose(columns[name], expected, rtol=0, atol=1e-12, err_msg=name)


OWN = np.random.default_rng(0)


class Drawing(Algorithm):
    asynchronous = True
    waits = False

    def draw(self, comm, grad):
        own = [comm.rng("own").random(), OWN.random(), np.random.random(), random.random()]  # noqa: NPY002
        return np.array([*own, grad.sample().indices @ 1e3 ** np.arange(3)])

    def init(self, comm, x, grad):
        first = self.draw(comm, grad)
        return State(
            x=x, first=first, drawn=first, k=-1, rng=copy.deepcopy(comm.rng("a")), coin=np.zeros(1)
        )

    def step(self, comm, s, grad):
        comm.elapse(1.0)
        return s.replace(drawn=self.draw(comm, grad), k=grad.step, coin=s.rng.random(1))


def solve_with_restarts(algorithm, **options):
    problem = problems.LeastSquares(np.ones((2000, 1)), np.ones(2000), n=2)
    faults = [sim.Crash(1, at=time, restart_after=0.25) for time in (2.5, 5.5)]
    length = {"duration": 8.0, "record_interval": 1.0}
    return dectool.solve(algorithm, problem, batch_size=3, faults=faults, **length, **options)


@pytest.mark.parametrize("backend", ["sim", pytest.param("sim-processes", marks=pytest.mark.slow)])
def test_init_repeats_its_draws_and_steps_do_not(backend):
    metrics = {
        "first": lambda X, state: state.first,
        "drawn": lambda X, state: np.hstack([state.drawn, state.coin]),
        "k": lambda X, state: np.ravel(state.k)[-1],
    }
    history = solve_with_restarts(Drawing(), metrics=metrics, backend=backend)
    assert history["k"].tolist() == [-1, 0, 1, -1, 2, 3, -1, 4, 5]
    assert (history["first"] == history["first"][0]).all()
    drawn = history["drawn"][history["k"] >= 0]
    assert np.unique(drawn).size == drawn.size
    expected = solve_with_restarts(Drawing(), metrics=metrics)
    np.testing.assert_array_equal(history["drawn"], expected["drawn"])


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.usefixtures("no_torch_in_workers")
def test_an_elastic_worker_continues_the_steps_of_its_predecessor():
    class Crashing(Drawing):
        def init(self, comm, x, grad):
            return State(x=x)

        def step(self, comm, s, grad):
            comm.elapse(0.05)
            if (comm.rank, comm.restarts, grad.step) == (1, 0, 7):
                os._exit(1)
            is_first_after_restart = comm.restarts and not s.x.any()
            return State(x=s.x + 1 + grad.step) if is_first_after_restart else s

    history = dectool.solve(
        Crashing(),
        problems.Quadratic.random(3, 1, kappa=1.0),
        duration=100.0,
        backend="elastic",
        missing="self",
        stop=lambda record: record["consensus_error"] > 0.0,
    )
    assert history.x.ravel().tolist() == [0, 8, 0]


def test_only_numbered_shared_draws_agree():
    @dataclass(frozen=True)
    class Shared(Drawing):
        is_numbered: bool

        def step(self, comm, s, grad):
            comm.elapse(1.0)
            number = grad.step if self.is_numbered else None
            return s.replace(x=comm.rng("coin", number, shared=True).random(1))

    X = solve_with_restarts(Shared(True), metrics={"X": lambda X: X})["X"]
    assert X[8, 1] == X[6, 0]
    fix = r"rng\('coin', grad.step, shared=True\)"
    with pytest.raises(errors.UnsupportedOperation, match=fix):
        solve_with_restarts(Shared(False))
    problem = problems.LeastSquares(np.ones((4, 1)), np.ones(4), n=2)
    with pytest.raises(errors.UnsupportedOperation, match=fix):
        dectool.solve(
            Shared(False), problem, duration=8.0, batch_size=3, faults=[sim.LateJoin(1, 2.5)]
        )
    assert solve_with_restarts(Shared(False), check=False).status == "completed"


def solve_under(method, *faults, **options):
    options = {"duration": 24.0, "record_interval": 12.0, "topology": topology.path(4), **options}
    models = {"compute": sim.Constant(1.0), "network": sim.AlphaBeta(0.1), "missing": "self"}
    problem = problems.Quadratic.random(4, 2, kappa=2.0, seed=0)
    return dectool.solve(method, problem, backend="sim", faults=faults, **models | options)


def test_a_built_in_method_gets_new_peers_after_a_restart():
    faults = [sim.Crash(0, at=2.0 * k + 1.75, restart_after=0.25) for k in range(12)]
    options = {"topology": topology.complete(4), "compute": sim.PerRank([1, 99, 99, 99])}
    history = solve_under(algorithms.ADPSGD(0.1), *faults, network=None, trace=True, **options)
    assert {one.dest for one in history.trace.messages if one.start > 2} == {0, 1, 2, 3}


SLOWING = [sim.SlowPeriod(1, 3.0, 2.0), sim.RandomSlowPeriods(3.0, 4.0, 2.0), sim.SlowLink(3.0)]
FAULTS = [
    *SLOWING,
    sim.Crash(1, 5.5),
    sim.Crash(1, 5.5, 4.0),
    sim.Crash(0, sim.Steps(3), 4.0),
    sim.RandomCrashes(20.0, 4.0, most=None),
    sim.LateJoin(2, 5.5),
    sim.MessageLoss(0.1),
    sim.LinkDown(0, 1, 5.0, 9.0),
    sim.RandomLinkDown(6.0, 2.0),
    sim.Partition([1, 2], 5.0, 9.0),
]
KINDS = [getattr(algorithms, name) for name in algorithms.__all__]
TOLERANT = (algorithms.RandomizedGossip, algorithms.BlockingSwarmSGD)


@pytest.mark.parametrize("kind", [kind for kind in KINDS if getattr(kind, "asynchronous", False)])
def test_a_method_completes_under_each_fault_or_the_error_names_both(kind):
    method = kind(0.02) if "lr" in inspect.signature(kind).parameters else kind()
    failures = {}
    for fault in FAULTS:
        try:
            assert solve_under(method, fault).last["time"] == 24.0
        except (errors.UnsupportedOperation, errors.MessageLostError) as error:
            failures[fault] = str(error)
    for fault, message in failures.items():
        assert method.name in message
        assert repr(fault) in message
    assert failures.keys().isdisjoint(FAULTS if kind in TOLERANT else SLOWING)


def test_unlimited_crashes_continue_the_limited_ones_and_a_limit_is_reported(tmp_path):
    def run(most, **options):
        churn = sim.RandomCrashes(20.0, restart_after=10.0, most=most)
        return solve_under(algorithms.DGD(0.02), churn, **{"duration": 120.0, **options})

    unlimited = run(None).faults
    assert unlimited == run(100).faults
    assert not unlimited.notes
    run(1).save(tmp_path / "run.npz")
    assert "most=1 of RandomCrashes" in str(dectool.History.load(tmp_path / "run.npz").faults)
    with pytest.raises(errors.ArgumentError, match=r"needs solve\(duration"):
        run(None, duration=None, record_interval=None, steps=3)
