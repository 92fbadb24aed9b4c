"""Facts of timed runs whose ranks step at their own pace, for each backend of real processes."""

from __future__ import annotations

import time
from dataclasses import dataclass
from itertools import count

import numpy as np
import pytest

import dectool
from benchmarks.simulation.asynchronous_mpi import create_case
from dectool import problems, sim, topology
from dectool.algorithms import Algorithm, State
from dectool.errors import DeadlockError
from tests.mpi.window_ways import reached

FOREVER = 1e4


@dataclass(frozen=True)
class Calls(Algorithm):
    """Opens a window on x, and calls ``work(comm, window, grad)`` in each step, or in init."""

    work: object
    way: str = "memory"
    in_init: bool = False

    asynchronous = True
    waits = False

    def init(self, comm, x, grad):
        if self.way == "memory":
            window = comm.window(x, name="x")
        else:
            with reached(comm, self.way):
                window = comm.window(x, name="x")
        if self.in_init:
            self.work(comm, window, grad)
        return State(x=x, k=0)

    def step(self, comm, s, grad):
        window = comm.windows["x"]
        self.work(comm, window, grad)
        return State(x=window.value, k=s.k + 1)


def solve(method, backend, **options):
    options = {"duration": 0.25, "record_interval": 0.1, "x0": np.ones(2), **options}
    problem = problems.Quadratic.random(3, 2)
    graph = topology.ring(3)
    return dectool.solve(method, problem, topology=graph, backend=backend, check=False, **options)


def hold_lock(comm, window):
    with window.lock([0]):
        comm.elapse(FOREVER)


def poll_request(comm, window):
    request = comm.irecv(0)
    while not request.test():
        pass


WAITS = {
    "recv": lambda comm, window: comm.recv(0),
    "allreduce": lambda comm, window: comm.allreduce(np.ones(2)),
    "iallreduce": lambda comm, window: comm.iallreduce(np.ones(2)).wait(),
    "average": lambda comm, window: comm.neighbor_allreduce(np.ones(2)),
    "version": lambda comm, window: window.wait(0, 1),
    "lock": hold_lock,
    "polls a request": poll_request,
    "polls a window": lambda comm, window: any(window.value[0] < 0 for _ in count()),
}


def check_last_record_ends(backend, wait, **fields):
    def work(comm, window, grad):
        comm.send(np.ones(2), 0 if comm.rank else 1, tag=9)  # never received
        if comm.rank == 0 and wait is not hold_lock:
            comm.elapse(FOREVER)
        wait(comm, window)

    metrics = {} if fields.get("in_init") else {"fields": lambda X, state: len(state)}
    history = solve(Calls(work, **fields), backend, metrics=metrics)
    assert (history.status, history.step) == ("completed", 0)
    assert history["time"].tolist() == [0.0, 0.1, 0.2, 0.25]
    assert (history.x == 1.0).all()


def add_to_waiting_rank(value):
    def work(comm, window, grad):
        if comm.rank:
            comm.recv(0)
        comm.elapse(0.2)
        window.add(window.value * value, [1])
        comm.elapse(FOREVER)

    return work


def check_stop_sees_the_window(backend, way="memory", **options):
    options |= {"metrics": {"own": lambda X: X[1, 0]}, "stop": {"own": -1.0}, "duration": 60.0}
    history = solve(Calls(add_to_waiting_rank(-2.0), way), backend, **options)
    assert (history.status, history.step) == ("stopped", 0)
    assert history.x[:, 0].tolist() == [1.0, -1.0, 1.0]


def check_divergence_ends(backend):
    with pytest.warns(RuntimeWarning, match="diverged"):
        history = solve(Calls(add_to_waiting_rank(np.nan)), backend, duration=60, stop={"gap": 0})
    assert history.status == "diverged"


def check_costs_of_a_computing_rank(backend):
    def work(comm, window, grad):
        if comm.rank:
            comm.elapse(FOREVER)
        for _ in range(2):
            comm.send(np.ones(2), 1)
            grad(np.ones(2))
            time.sleep(0.45)
        comm.send(np.ones(2), 1)
        comm.elapse(FOREVER)

    history = solve(Calls(work), backend, duration=60.0, stop=lambda row: row["messages"] == 3)
    most = np.ceil(history["time"] / 0.45)
    assert (history["messages"] <= most).all()
    assert (history["gradients"] <= most).all()
    assert (history["bytes"] == 16 * history["messages"]).all()
    assert set(history["messages"]) == {0, 1, 2, 3}
    assert history.last["gradients"] == 2


DEADLOCKS = {"at the end": {"duration": 2.0}, "timeout": {"duration": 60.0, "timeout": 2.0}}


def check_deadlock_has_history(backend, **options):
    def work(comm, window, grad):
        if grad.step == 2:
            comm.recv((comm.rank + 1) % comm.size)

    with pytest.raises(DeadlockError, match=r"waits in recv.*timed_processes\.py") as caught:
        solve(Calls(work), backend, stop={"gap": 0.0}, **options)
    history = caught.value.history
    assert (history.status, history.step) == ("interrupted", 2)
    assert history.last["time"] > 1.5
    assert history.x.shape == (3, 2)


def check_trains(backend, name, **options):
    history = dectool.solve(
        *create_case(name),
        backend=backend,
        duration=600.0,
        record_interval=0.25,
        compute=sim.PerRank([0.02, 0.02, 0.03, FOREVER]),
        stop=lambda record: record["step"] >= 5,
        **options,
    )
    assert history.status == "stopped"
    assert history.last["objective"] < history["objective"][0]
    np.testing.assert_array_equal(history.x[3], history.x0[3])
