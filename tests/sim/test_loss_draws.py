"""The draws of ``MessageLoss``: independent, and equal for one message and for all at once."""

import numpy as np

import dectool
from dectool import algorithms, problems, sim, topology
from dectool._solve import _run
from dectool.sim.faults._plan import FaultPlan, draw_loss
from dectool.sim.stacked import _lossy


def test_losses_are_independent_between_links_and_messages():
    plan = FaultPlan([sim.MessageLoss(0.3)], 200, 0)
    streams = np.array([plan.get_losses(0, dest)[0][0] for dest in range(1, 200)], np.uint64)
    lost = draw_loss(streams[:, None], 0.3, np.arange(500, dtype=np.uint64))
    assert abs(lost.mean() - 0.3) < 0.005
    assert abs((lost[1:] & lost[:-1]).mean() - 0.09) < 0.005
    assert abs((lost[:, 1:] & lost[:, :-1]).mean() - 0.09) < 0.005


def test_links_that_appear_late_with_more_faults_lose_what_they_lose_in_events(monkeypatch):
    monkeypatch.setattr(_lossy, "_AHEAD", 3)
    faults = [sim.MessageLoss(0.4, source=1), sim.MessageLoss(0.5, source=1, dest=5, both=True)]
    problem = problems.Averaging(np.random.default_rng(0).normal(size=(8, 2)))
    options = {"topology": topology.one_peer_exponential(8), "faults": faults, "missing": "self"}
    found = dectool.solve(algorithms.DGD(0.1), problem, steps=20, **options)
    monkeypatch.setattr(_run, "find_losses", lambda *args: None)
    expected = dectool.solve(algorithms.DGD(0.1), problem, steps=20, **options)
    assert [one.about["execution"] for one in (found, expected)] == ["vectorized", "per rank"]
    assert len(found.faults.lost) == 4
    assert found.faults == expected.faults
    assert found.x.tobytes() == expected.x.tobytes()
