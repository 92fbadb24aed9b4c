"""A server's metrics, the timeline, random latency, and the file and the cost of a timed run."""

import os
import signal
from collections import deque
from dataclasses import dataclass

import numpy as np
import pytest

import dectool
from benchmarks.simulation.asynchronous import count_calls
from dectool import algorithms, errors, problems, sim, topology
from dectool.algorithms import Algorithm, State
from dectool.algorithms._states import snapshot

PROBLEM = problems.Quadratic.random(4, 3, kappa=2.0, seed=0)
REAL = [pytest.mark.processes, pytest.mark.slow]


@dataclass(frozen=True)
class Server(Algorithm):
    asynchronous = True
    waits = False
    measured_rank = 0

    def init(self, comm, x, grad):
        return State(x=x, log=[])

    def step(self, comm, s, grad):
        if comm.rank:
            comm.send(grad(s.x), 0)
            return s.replace(x=comm.recv(0))
        worker, g = comm.recv_any()
        s.log.append((worker, comm.now()))
        comm.send(s.x - 0.05 * g, worker)
        return s.replace(x=s.x - 0.05 * g)


@dataclass(frozen=True)
class Second(Algorithm):
    lr: float = 0.1
    measured_rank = 1

    def init(self, comm, x, grad):
        return State(x=x)

    def step(self, comm, s, grad):
        return State(x=comm.neighbor_allreduce(s.x) - self.lr * grad(s.x))


def serve(algorithm=None, **options):
    defaults = {"duration": 10.0, "record_interval": 1.0, "compute": sim.PerRank([1, 1, 1.5, 4])}
    if "faults" in options:
        defaults["missing"] = "self"
    return dectool.solve(algorithm or Server(), PROBLEM, **defaults | options)


def check_measured(history, problem, rank):
    X = history["X"]
    spread = np.nansum((X - np.nanmean(X, axis=1, keepdims=True)) ** 2, axis=(1, 2))
    expected = {
        "objective": [*map(problem.objective, X[:, rank])],
        "grad_norm": [np.linalg.norm(problem.gradient(x)) for x in X[:, rank]],
        "distance": np.linalg.norm(X[:, rank] - problem.optimum, axis=1),
        "change": [np.nan, *np.linalg.norm(np.diff(X[:, rank], axis=0), axis=1)],
        "consensus_error": np.sqrt(spread),
        "alive": np.isfinite(X[:, :, 0]).sum(axis=1),
    }
    for name, values in expected.items():
        np.testing.assert_allclose(history[name], values, atol=1e-12, err_msg=name)


def test_the_server_is_judged_on_the_whole_problem_while_clients_crash():
    history = serve(faults=[sim.Crash(1, 2.5, 4.0)], metrics={"X": lambda X: X})
    check_measured(history, PROBLEM, 0)
    assert history["alive"].min() == 3


def test_the_metrics_are_nan_while_the_measured_rank_is_down():
    last = serve(Second(), backend="sim", faults=[sim.Crash(1, 2.5)]).last
    assert np.isnan(last["gap"])
    assert last["alive"] == 3


@pytest.mark.parametrize("backend", ["stacked", pytest.param("cluster", marks=REAL)])
def test_ranks_that_load_their_shards_measure_one_model(backend, request):
    problem = problems.from_functions(
        lambda x, a: np.mean((x - a) ** 2) / 2,
        lambda rank: np.full((2, 1), float(rank**2)),
        n=4,
        shape=1,
        grad=lambda x, a: x - a.mean(),
        optimum=[3.5],
    )
    backend = request.getfixturevalue(backend) if backend == "cluster" else backend
    history = dectool.solve(Second(), problem, steps=5, backend=backend, metrics={"X": lambda X: X})
    check_measured(history, problem, 1)


def test_joined_runs_of_a_comparison_measure_that_rank():
    methods = [Second(0.1), Second(0.2), Second(0.3)]
    runs = dectool.compare(methods, PROBLEM, topologies=[topology.ring(4)], steps=9, processes=1)
    for method, run in zip(methods, runs, strict=True):
        x = dectool.solve(method, PROBLEM, steps=9).x[1]
        assert run.records["distance"][-1] == pytest.approx(np.linalg.norm(x - PROBLEM.optimum))


def test_the_accuracy_of_a_mean_far_from_the_judged_model_gives_a_warning():
    import torch

    class Alone(Second):
        measured_rank = None

        def step(self, comm, s, grad):
            return State(x=s.x - (comm.rank == 0) * grad(s.x))

    problem = problems.Network(torch.nn.Linear(1, 2), ([[-1.0], [1.0]] * 4, [0, 1] * 4), n=4)
    options = {"steps": 9, "metrics": {"objective": lambda X: problem.objective(X[0])}}
    dectool.solve(algorithms.ATC(0.1), problem, **options)
    with pytest.warns(RuntimeWarning, match="set measured_rank = 0"):
        dectool.solve(Alone(), problem, **options)


def test_a_trace_ends_with_the_run_and_has_the_wait_of_a_starved_worker():
    faults = [sim.LinkDown(1, 0, 2.5, 3.5), sim.Crash(2, 5.0)]
    history = serve(faults=faults, trace=True)
    np.testing.assert_equal(history.records, serve(faults=faults).records)
    assert history.trace.duration == 10.0
    shares = [[*own.values()] for own in history.trace.shares()]
    np.testing.assert_allclose(shares, [[0, 1, 0], [0.3, 0.7, 0], [0.5, 0, 0.5], [1, 0, 0]])
    (note,) = history.faults.notes
    assert note.startswith("rank 1 has waited since t = 3 s")


def test_a_deadlock_keeps_the_trace_and_the_report():
    with pytest.raises(errors.DeadlockError) as caught:
        serve(faults=[sim.MessageLoss(1.0)], trace=True)
    history = caught.value.history
    assert history.faults.messages_lost == 3
    assert history.trace.shares()[1]["wait"] == pytest.approx(
        3.01 / 4.01
    )  # the last loss is detected


def test_the_links_of_a_trace_end_with_the_run():
    fabric = sim.Fabric(nodes=4, nic=sim.Link(1.0, latency=0.0))
    trace = serve(network=fabric, compute=sim.Constant(1.0), trace=True).trace
    assert trace.bottleneck.utilization == pytest.approx(0.9)
    assert trace.bottleneck.limiting == pytest.approx(9.0)


def test_a_trace_is_no_part_of_a_checkpoint(tmp_path):
    options = {"checkpoint": tmp_path, "resume": tmp_path, "checkpoint_every": 2}
    options["compute"] = sim.Constant(1.0)
    dectool.solve(Second(), PROBLEM, steps=2, **options)
    assert dectool.solve(Second(), PROBLEM, steps=6, trace=True, **options).trace.duration == 4.0


@pytest.mark.parametrize(
    "law",
    [sim.Exponential(1), sim.ShiftedExponential(1, 2), sim.LogNormal(1, 0.5), sim.Pareto(1, 3)],
)
def test_latencies_follow_their_law_and_the_seed(law):
    from scipy import stats

    network = sim.AlphaBeta(latency=law).scaled(2.0)

    def draw(seed):
        trace = serve(
            network=network, duration=300.0, record_interval=300.0, trace=True, seed=seed
        ).trace
        return [one.arrival - one.start for one in trace.messages if one.arrival < 300.0]

    assert draw(0) == draw(0) != draw(1)
    assert stats.kstest(draw(0), law.distribution().cdf).pvalue > 0.001


def test_random_latency_keeps_the_order_of_writes_and_selects_sim():
    def program(comm):
        window = comm.window(np.zeros(1), "x")
        seen = []
        for k in range(100):
            window.iput(np.full(1, float(k)))
            comm.elapse(0.1)
            seen.append(window.slot(1 - comm.rank).item())
        comm.allreduce(np.ones(10_000))
        return seen

    network = sim.AlphaBeta(sim.Exponential(0.3))
    with pytest.warns(errors.AdviceWarning, match="mean latency"):
        seen = dectool.run(program, topology=topology.ring(2), network=network).values[0]
    assert seen == sorted(seen)
    assert len({*seen}) > 10
    assert dectool.solve(Second(), PROBLEM, steps=1, network=network).about["backend"] == "sim"
    with pytest.raises(errors.UnsupportedOperation, match="backend='sim'"):
        dectool.solve(algorithms.DGD(0.1), PROBLEM, steps=1, network=network, backend="stacked")


@pytest.mark.parametrize("algorithm", [Server(), Second(), algorithms.ADPSGD(0.1)])
def test_a_timed_run_keeps_its_records(algorithm, tmp_path):
    path = tmp_path / "run.npz"
    whole = serve(algorithm, checkpoint=path)
    np.testing.assert_equal(dectool.History.load(path).records, serve(algorithm).records)

    def fail(record):
        if record["time"] == 8.0:
            raise ZeroDivisionError(dectool.History.load(path).last["time"])

    with pytest.raises(ZeroDivisionError, match=r"^6\.0"):
        serve(algorithm, checkpoint=path, checkpoint_every=3, stop=fail)
    stored = dectool.History.load(path)
    assert stored.status == "unfinished"
    np.testing.assert_array_equal(stored["gap"], whole["gap"][:9])
    with pytest.raises(errors.ArgumentError, match="resume"):
        serve(algorithm, resume=path)


@pytest.mark.sample(2)
@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.parametrize(
    ("backend", "base"), [("mpi", Server), ("mpi", Second), ("elastic", Second)]
)
@pytest.mark.usefixtures("no_torch_in_workers")
def test_a_signal_leaves_the_records_in_the_file_and_the_exception(backend, base, tmp_path):
    class Signaled(base):
        def step(self, comm, s, grad):
            if grad.step == 20:
                os.kill(os.getpid(), signal.SIGTERM)
            return super().step(comm, s, grad)

    options = {"duration": 60.0, "record_interval": 0.05, "compute": sim.Constant(0.05)}
    path = tmp_path / "run.npz"
    with pytest.raises(errors.BackendError) as caught:
        serve(Signaled(), backend=backend, checkpoint=path, checkpoint_every=10_000, **options)
    assert len(caught.value.history) > 1
    np.testing.assert_equal(dectool.History.load(path).records, caught.value.history.records)


@pytest.mark.parametrize("log", [[1, 2.0], [(1, "a")], deque([1], 5), {1: 2}, {1}])
def test_a_log_is_copied_but_nested_lists_are_not_shared(log):
    state = State(log=log, nested=[(1, log)])
    copied = snapshot(state)
    assert copied == state
    assert copied.log is not log
    assert copied.nested[0][1] is not log


def test_a_message_takes_no_more_calls_in_a_longer_run_with_a_longer_trace():
    def count(periods):
        faults = [sim.Crash(1, 10.0 * k + 0.5, 2.0) for k in range(periods)]
        faults += [sim.Partition(2, 3.0 * k + 0.1, 3.0 * k + 0.2) for k in range(periods)]
        length = {"duration": 10.0 * periods, "record_interval": 10.0 * periods}
        calls, history = count_calls(lambda: serve(faults=faults, **length))
        return calls / history.last["messages"]

    count(1)
    assert count(100) <= count(10)
