"""How a simulated asynchronous run starts and ends, and what its checkpoints lack."""

from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems, sim, topology
from dectool.algorithms import State
from dectool.errors import DeadlockError, PeerLostError, UnsupportedOperation
from dectool.sim import compute

PROBLEM = problems.Quadratic.random(4, 2, seed=0)
SIMULATORS = ["sim", pytest.param("sim-processes", marks=pytest.mark.slow)]


@dataclass(frozen=True)
class Own(algorithms.Algorithm):
    rule: Callable
    begin: Callable = lambda comm, x: State(x=x)
    asynchronous = True
    waits = False

    def init(self, comm, x, grad):
        return self.begin(comm, x)

    def step(self, comm, s, grad):
        return self.rule(comm, s, grad)


def solve(method, **options):
    timed = {} if "steps" in options else {"duration": 10.0, "record_interval": 2.0}
    return dectool.solve(method, PROBLEM, **{"compute": sim.Constant(1.0), **timed, **options})


def descend(comm, s, grad):
    return s.replace(x=s.x - 0.1 * grad(s.x))


@pytest.mark.parametrize("backend", SIMULATORS)
def test_the_last_record_ends_ranks_that_wait_poll_or_sleep(backend):
    def rule(comm, s, grad):
        if comm.rank == 1:
            comm.recv(0)
        request = comm.irecv(0) if comm.rank == 2 else None
        while comm.rank == 3 or (request and not request.test()):
            comm.elapse(0.5)
        return descend(comm, s, grad)

    history = solve(Own(rule), backend=backend, record_interval=4.0)
    assert history.status == "completed"
    assert history["time"].tolist() == history["gradients"].tolist() == [0, 4, 8, 10]


@pytest.mark.slow
def test_processes_have_the_records_of_the_simulator():
    options = {"compute": sim.PerRank({0: 30.0}), "network": sim.AlphaBeta(0.01), "missing": "self"}
    options["faults"] = [sim.Crash(2, at=3.5, restart_after=2.0)]
    method = algorithms.ADPSGD(0.1, compressor="minmax8")
    expected, found = (solve(method, backend=name, **options) for name in ("sim", "sim-processes"))
    np.testing.assert_equal(found.records, expected.records)
    assert found.x[0].all()


@pytest.mark.parametrize(("stuck", "last"), [(4, 4.0), (2, 10.0)])
def test_a_deadlock_is_reported_with_the_history(stuck, last):
    def rule(comm, s, grad):
        if comm.rank < stuck and grad.step == 5:
            comm.recv((comm.rank + 1) % stuck)
        return descend(comm, s, grad)

    with pytest.raises(DeadlockError, match=f"{stuck} of 4 ranks") as caught:
        solve(Own(rule))
    assert caught.value.history.last["time"] == last


@pytest.mark.parametrize("network", [sim.AlphaBeta(30.0), sim.LogGP(30.0, 0.0, 0.0, 0.0)])
def test_messages_in_flight_at_the_end_are_no_deadlock(network):
    def rule(comm, s, grad):
        comm.isend(grad(s.x), comm.rank ^ 1)
        return State(x=comm.recv(comm.rank ^ 1))

    last = solve(Own(rule), network=network, compute=sim.Constant(1.0), check=False).last
    assert (last["step"], last["messages"], last["gradients"]) == (0, 4, 4)


def test_records_continue_while_no_rank_is_alive():
    history = solve(Own(descend), faults=[sim.Crash(r, at=3.5, restart_after=3) for r in range(4)])
    assert history["alive"].tolist() == [4, 4, 0, 0, 4, 4]
    assert history["step"].tolist() == [0, 2, 3, 3, 4, 6]
    assert np.isnan(history["gap"]).tolist() == [False, False, True, True, False, False]


def test_a_metric_gets_the_fields_of_a_rank_that_is_still_in_init():
    def begin(comm, x):
        comm.window(x, "slow to open")
        return State(x=x + 1, mark=comm.rank)

    metrics = {"marks": lambda X, s: s.mark.sum(), "sum": np.sum}
    history = solve(Own(descend, begin), network=sim.AlphaBeta(3.5), metrics=metrics)
    assert (history["marks"] == 6).all()
    assert history["sum"][:3].tolist() == [0, 0, 8]
    assert not history["bytes"].any()


def test_a_history_keeps_the_fields_of_a_server(tmp_path):
    def begin(comm, x):
        comm.elapse(20.0 if comm.rank == 3 else 0.0)
        return State(x=x, k=7) if comm.rank else State(x=x, k=7, version=5)

    solve(Own(descend, begin)).save(tmp_path / "run.npz")
    state = dectool.History.load(tmp_path / "run.npz").state
    assert state["version"] == [5, None, None, None]
    assert state["k"].tolist() == [7, 7, 7, 0]


def test_an_unhandled_crash_keeps_the_history():
    def rule(comm, s, grad):
        return comm.recv(0) if comm.rank else descend(comm, s, grad)

    with pytest.raises(PeerLostError) as caught:
        solve(Own(rule), faults=[sim.Crash(0, at=4.5)], detection=0.1)
    assert caught.value.history.last["time"] == 4


def test_a_window_of_sums_is_not_taken_for_the_model():
    def begin(comm, x):
        comm.window(np.zeros_like(x), "sum")
        return State(x=x)

    def rule(comm, s, grad):
        comm.windows["sum"].add(grad(s.x), [0])
        return s

    assert not solve(Own(rule, begin), topology=topology.star(4)).x.any()


def test_a_window_method_takes_in_a_late_rank():
    history = solve(algorithms.ADPSGD(0.1), faults=[sim.LateJoin(1, at=2.0)], missing="self")
    assert (history["alive"][0], history["alive"][-1]) == (3, 4)


def test_a_comparison_simulates_asynchronous_methods_by_default():
    methods = [algorithms.DGD(0.1), algorithms.ADPSGD(0.1)]
    runs = dectool.compare(methods, PROBLEM, topology=topology.ring(4), steps=2, processes=1)
    assert [run.status for run in runs] == ["completed"] * 2


def test_times_that_a_straggler_has_not_used_are_drawn_again(monkeypatch):
    model = sim.PerRank({1: 5.0}, sim.Exponential(1.0))
    monkeypatch.setattr(compute, "_KEPT_TIMES", 6)
    times = compute._ComputeTimes(model, 2, 0)
    found = [[times.one_rank(rank, k, None) for k in range(9)] for rank in range(2)]
    assert len(times._drawn) == 3
    np.testing.assert_array_equal(np.transpose(found), [times.drawn(k) for k in range(9)])


def open_window(comm, x):
    comm.window(x, "model")
    return State(x=x)


def use_window(comm, s, grad):
    comm.windows["model"].put(grad(s.x))
    return s


def open_window_late(comm, s, grad):
    if "model" not in comm.windows:
        comm.window(s.x, "model")
    return use_window(comm, s, grad)


class Overlapped(algorithms.Algorithm):
    def init(self, comm, x, grad):
        return State(x=x, mean=comm.ineighbor_allreduce(x))

    def step(self, comm, s, grad):
        x = -0.1 * grad(s.x) + s.mean.wait()
        return State(x=x, mean=comm.ineighbor_allreduce(x))


@pytest.mark.parametrize(
    ("method", "backend", "part"),
    [
        (Own(use_window, open_window), "sim", "window 'model'"),
        (Overlapped(), "sim", "request in the state"),
        (Overlapped(), "stacked", "request in the state"),
    ],
)
def test_a_checkpoint_and_a_resume_refuse_windows_and_requests(tmp_path, method, backend, part):
    options = {"backend": backend, "steps": 4, "checkpoint": tmp_path, "checkpoint_every": 2}
    with pytest.raises(UnsupportedOperation, match=f"checkpoint= does not include the {part}") as e:
        solve(method, **options)
    assert e.value.history.step == 0
    solve(method, **options, check=False)
    with pytest.raises(UnsupportedOperation, match=f"resume= does not include the {part}"):
        solve(method, backend=backend, steps=6, resume=tmp_path)
    with pytest.raises(UnsupportedOperation, match=f"cannot restore .*{part}"):
        solve(method, backend=backend, steps=6, resume=tmp_path, check=False)


def test_a_resume_notices_a_window_that_a_step_opens_again():
    history = solve(Own(open_window_late), steps=2)
    with pytest.raises(UnsupportedOperation, match=r"resume= does not include .*window"):
        solve(Own(open_window_late), steps=4, resume=history)
    del history.about["unsaved"]  # as in version 0.7
    with pytest.warns(RuntimeWarning, match=r"resume= does not include .*window"):
        solve(Own(open_window_late), steps=4, resume=history)


def test_a_checkpoint_refuses_unreceived_messages(tmp_path):
    def rule(comm, s, grad):
        comm.isend(grad(s.x), comm.rank ^ 1)
        return State(x=comm.recv(comm.rank ^ 1)) if grad.step else s

    with pytest.raises(UnsupportedOperation, match="messages that have not been received"):
        solve(Own(rule), steps=4, checkpoint=tmp_path, checkpoint_every=2, stop={"change": 0.0})


@pytest.mark.parametrize("backend", ["stacked", "sim"])
def test_the_state_may_hold_a_request(backend):
    overlapped = solve(Overlapped(), steps=5, backend=backend)
    np.testing.assert_allclose(overlapped.x, solve(algorithms.DGD(0.1), steps=5).x, rtol=1e-14)
