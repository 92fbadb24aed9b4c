"""The advice on messages that wait for earlier ones under a random latency."""

from __future__ import annotations

import warnings

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems, sim, topology
from dectool.errors import AdviceWarning

COUNT = 200
NETWORK = sim.AlphaBeta(sim.Exponential(1.0))
PROBLEM = problems.Quadratic.random(3, 2, seed=0)


def measure_mean_delay(comm, interval):
    if comm.rank == 0:
        for _ in range(COUNT):
            comm.isend(np.array(comm.now()), 1)
            comm.elapse(interval)
        return None
    return np.mean([-float(comm.recv(0)) + comm.now() for _ in range(COUNT)])


def run(interval, network):
    """Return the mean delay of messages that are sent at an interval, and the warnings."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        result = dectool.run(lambda comm: measure_mean_delay(comm, interval), 2, network=network)
    return result.values[1], caught


@pytest.mark.parametrize("network", [NETWORK, NETWORK.scaled(10)], ids=["plain", "scaled"])
def test_advice_comes_once_if_the_delay_exceeds_one_and_a_half_latencies(network):
    latency, caught = run(1000.0, network)  # the same draws, and no message waits
    assert caught == []
    ratios = []
    for interval in (1.0, 0.6, 0.5, 0.4, 0.1):
        delay, caught = run(interval, network)
        ratios.append(delay / latency)
        assert [one.category for one in caught] == [AdviceWarning] * int(ratios[-1] > 1.5)
        for one in caught:
            assert f"{ratios[-1]:.1f} times their mean latency" in str(one.message)
            assert "'Delays and packet loss'" in str(one.message)
            assert one.filename == __file__
    assert any(1.4 < ratio < 1.5 for ratio in ratios)
    assert any(1.5 < ratio < 1.6 for ratio in ratios)


class Bursts(algorithms.Algorithm):
    def init(self, comm, x, grad):
        return algorithms.State(x=x)

    def step(self, comm, s, grad):
        requests = [comm.ineighbor_allreduce(s.x) for _ in range(12)]
        return algorithms.State(x=np.mean([each.wait() for each in requests], 0) - 0.1 * grad(s.x))


def solve(method, seed):
    return dectool.solve(
        method, PROBLEM, topology=topology.ring(3), steps=5, network=NETWORK, seed=seed
    )


def test_solve_advises_once():
    with pytest.warns(AdviceWarning, match="mean latency") as caught:
        solve(Bursts(), 0)
    assert len(caught) == 1


def test_a_study_advises_once():
    with pytest.warns(AdviceWarning, match="mean latency") as caught:
        dectool.study(solve, [Bursts()], seeds=3, processes=1)
    assert len(caught) == 1


def test_a_step_that_waits_for_its_one_exchange_gets_no_advice():
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        solve(algorithms.DGD(0.1), 0)
