"""Useful throughput under failures, against whole runs with random crashes."""

from __future__ import annotations

import json

import numpy as np
import pytest

import dectool
from dectool import sim
from dectool.errors import ArgumentError

torch = pytest.importorskip("torch", reason="needs the extra torch")
optim = dectool.optim

CLUSTER = sim.Fabric(4, nic=2e6)
FAILURES = {"mtbf": 40.0, "restart_time": 15.0, "detection": 0.5}


def megabyte():
    return torch.nn.Linear(500, 500, bias=False, device="meta")


def plan(*candidates, **options):
    options = {"network": CLUSTER, "step_time": 1.0, "optimizer": "sgd", **FAILURES, **options}
    return dectool.plan(megabyte(), candidates=candidates, **options)


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize(("strategy", "every"), [(optim.AllReduce(), 1), (optim.DiLoCo(10), 10)])
def test_goodput_is_that_of_a_run_with_random_crashes(strategy, every, capsys):
    def train(comm):
        model = megabyte()
        sgd = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        optimizer = optim.DistributedOptimizer(sgd, comm, strategy, broadcast=False)
        for step in comm.steps(500):
            optimizer.rehearse()
            optimizer.step()
            if (step + 1) % every == 0 and not comm.rejoining:
                print(step, len(comm.members))  # a rank that crashes returns nothing

    crashes = sim.RandomCrashes(4 * 40.0, restart_after=15.0, most=100)
    options = {"faults": [crashes], "missing": "self", "detection": 0.5}
    time = dectool.run(train, network=CLUSTER, compute=sim.Constant(1.0), **options).time
    members = dict(line.split() for line in capsys.readouterr().out.splitlines())
    (predicted,) = plan(strategy)
    assert predicted.goodput < 0.9 * predicted.efficiency
    measured = sum(map(int, members.values())) * every / 4 / time
    assert predicted.goodput == pytest.approx(measured, rel=0.07)


@pytest.mark.slow
def test_checkpoints_are_at_the_best_interval_of_a_random_process():
    def share(interval, save=2.0):
        uptimes = np.random.default_rng(0).exponential(200.0, 200_000)
        # A failure during a restart begins it again; the work since the last checkpoint is lost.
        saved = np.maximum(0.0, uptimes - (0.5 + 15.0 + save)) // (interval + save)
        return saved.sum() * interval / uptimes.sum()

    (one,) = plan(optim.PowerSGD(), mtbf=200.0, checkpoint_time=2.0)
    best = max(map(share, range(10, 60, 2)))
    assert one.goodput is None
    assert one.checkpoint_goodput / one.efficiency == pytest.approx(best, rel=0.003)


def test_the_report_has_both_ways_and_its_assumptions():
    found = plan(optim.LocalSGD(2), optim.PowerSGD(), mtbf="1h", restart_time="2min")
    text, (local, _) = found.details(), json.loads(json.dumps(found.to_dict()))["candidates"]
    assert local["efficiency"] > local["goodput"] > local["checkpoint_goodput"]
    assert f"{local['goodput']:.1%}" in text
    assert "Checkpoints: 1 s to write or read (assumed" in text  # weights and momentum, at 2 MB/s


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"mtbf": None}, "no effect without mtbf"),
        ({"restart_time": None}, "mtbf needs restart_time"),
        ({"mtbf": 0}, "must be above 0"),
    ],
)
def test_bad_arguments_are_named(options, message):
    with pytest.raises(ArgumentError, match=message):
        plan(optim.AllReduce(), **options)
