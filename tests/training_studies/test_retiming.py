"""Training functions that are timed again from their logs, on other networks and compute models."""

import functools
import json
import math
import pickle
import re

import numpy as np
import pytest

import dectool
from dectool import sim, topology
from dectool._studies._storage import Reader
from dectool._training.retiming._bandwidth import get_bandwidth, slow_down
from dectool._training.retiming._recording import logging_run
from dectool._training.retiming._replay import replay
from dectool._user_code.hashing._fingerprint import fingerprint
from dectool.comparison.verdict._bandwidths import FACTORS

torch = pytest.importorskip("torch")
from dectool import optim  # noqa: E402
from dectool._training.studies._training_function import TrainingFunction  # noqa: E402
from dectool.optim._params import _spans  # noqa: E402
from dectool.optim._traits import ASYNCHRONY  # noqa: E402
from dectool.testing.strategies import builtin_cases  # noqa: E402

compare = functools.partial(dectool.compare, processes=1)

CASES = builtin_cases()
ASYNCHRONOUS = [name for name, case in CASES.items() if case.strategy.traits.changes == ASYNCHRONY]
SYNCHRONOUS = {name: case for name, case in CASES.items() if name not in ASYNCHRONOUS}
SLOW, FAST = sim.AlphaBeta(1e-3, 4e3), sim.AlphaBeta(1e-4, 1e6)


def list_networks(nodes, width):
    """Ports with overheads, shared links, two sites, and measured collectives with timed sums."""
    shape = {"nodes": nodes, "ranks_per_node": width, "intra_node": sim.Link("1Gbps", 1e-6)}
    ethernet = sim.Fabric(**shape, nic=sim.Link("10Mbps", 5e-5))
    times = {8: "2ms", "1MB": "700ms"}
    measured = sim.CollectiveTimes("allreduce", times, nodes=nodes, ranks_per_node=width)
    return [
        sim.LogGP(L=1e-3, o=1e-5, g=2e-5, G=1e-6),
        ethernet,
        ethernet.replace(sites=["east", "west"], wan=sim.Link("1Mbps", 0.03)),
        ethernet.replace(
            collectives=[measured],
            sum_bandwidth=1e8,
            codec=sim.Codec(3e7, 7e7),
            bucket_overhead=1e-4,
            interference=0.1,
            collective_efficiency=0.8,
        ),
    ]


def fits(comm, strategy, create_optimizer, recorded):
    torch.manual_seed(0)
    layers = torch.nn.Linear(16, 48), torch.nn.Tanh(), torch.nn.Linear(48, 8)
    model = torch.nn.Sequential(*layers)
    x = torch.randn(4, 16, generator=torch.Generator().manual_seed(comm.rank))
    flops = optim.count_flops(model, x)
    inner = create_optimizer([*model.parameters()])
    optimizer = optim.DistributedOptimizer(inner, comm, strategy, model, flops=flops)
    record, losses = optim.Record(comm, every=2), []
    for step in range(9):
        loss = model(x).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        record(loss=loss)
        losses.append(loss.item())
        if step == 3:
            with optimizer.averaged():
                record.add(val_loss=model(x).square().mean())
    return record.curves() if recorded else losses


def assert_same(actual, expected):
    assert list(actual) == list(expected)
    for name, column in expected.items():
        np.testing.assert_array_equal(actual[name], column, name)


def check_retiming(strategy, train, settings, computes):
    """Train on a free network, and compare its log on each other with a full run there."""
    trainer = TrainingFunction(train)
    logged = trainer.run(strategy, {}, {**settings, "compute": sim.Constant(1.0)}, None)
    width, ends = settings["ranks_per_node"], set()
    for network, compute in zip(
        list_networks(settings["n"] // width, width), computes, strict=True
    ):
        place = {**settings, "network": network, "compute": compute}
        # This run writes no log, so the comparison also shows that a log changes nothing.
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("dectool.sim._start._take_requested_log", lambda: None)
            full = trainer.run(strategy, {}, place, None)
        assert_same(trainer.retime(logged, place)["records"], full["records"])
        ends.add(full["records"]["time"][-1])
    assert len(ends) == len(computes)


COMPUTES = [
    sim.Constant(0.01),  # ranks in lockstep, whose simultaneous events must keep their order
    sim.GPU.preset("v100"),
    sim.FlopRate(3e6),
    sim.LogNormal(0.01, 0.3),
]


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("turn", range(2))
@pytest.mark.parametrize("name", SYNCHRONOUS)
def test_a_run_timed_again_equals_the_full_simulation(name, turn, monkeypatch):
    monkeypatch.setattr(_spans, "SMALLEST", 1000)  # several buckets overlap with the backward pass
    case = SYNCHRONOUS[name]
    width = 2 if turn or case.ranks_per_node > 1 else 1
    n = 3 * width
    settings = {"n": n, "ranks_per_node": width, "topology": topology.ring(n), "seed": 3}
    train = functools.partial(fits, create_optimizer=case.optimizer, recorded=bool(turn))
    check_retiming(case.strategy, train, settings, COMPUTES[:: -1 if turn else 1])


@pytest.mark.slow
@pytest.mark.parametrize("compressor", [None, "cast:float16", "topk:0.1"])
def test_half_precision_and_compression_are_timed_again(compressor):
    def train(comm, strategy):
        x = torch.nn.Parameter(torch.ones(40_000, dtype=torch.bfloat16))
        optimizer = optim.DistributedOptimizer(torch.optim.SGD([x], 0.1), comm, strategy, flops=1e6)
        for _ in range(2):
            (x * comm.rank).sum().backward()
            optimizer.step()
            yield comm.reduce_scatter(np.ones((4, 50))).sum() + comm.allgather(1.0).sum()

    strategy = optim.AllReduce(compressor=compressor)
    check_retiming(strategy, train, {"n": 4, "ranks_per_node": 2}, COMPUTES)


def descends(comm, strategy, steps=8, seed=0, act=lambda comm: None):
    """Local SGD gets a smaller learning rate, so it needs more steps."""
    x = torch.nn.Parameter(torch.full((1000,), 9.0 + seed / 100))
    sgd = torch.optim.SGD([x], lr=0.3 if getattr(strategy, "every", None) is None else 0.2)
    optimizer = optim.DistributedOptimizer(sgd, comm, strategy)
    for step in range(steps):
        ((x - 2 * comm.rank) ** 2 / 2).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        act(comm)
        if step % 4 == 3:
            yield {"val_loss": (x[0].detach() - 1) ** 2}


@pytest.fixture
def trainings(monkeypatch):
    """A list that gets the network of each run that trains."""
    run = TrainingFunction.run

    @functools.wraps(run)
    def count(*args):
        # On the class, since a list that this function refers to would be part of a run's key.
        TrainingFunction.networks.append(args[3]["network"])
        return run(*args)

    monkeypatch.setattr(TrainingFunction, "networks", [], raising=False)
    monkeypatch.setattr(TrainingFunction, "run", count)
    return TrainingFunction.networks


def study(networks, train=descends, strategies=("ddp",), **options):
    options = {"n": 2, "compute": sim.Constant(0.5), **options}
    return compare([*strategies], train, networks=networks, **options)


def test_fabrics_without_a_size_are_timed_from_one_run(trainings):
    """A step computes for 0.5 s, and sends 4,004 bytes."""
    timed = study([sim.Fabric(nic=rate) for rate in (4004, 8008)], processes=1).runs
    sized = study([sim.Fabric(2, nic=rate) for rate in (4004, 8008)], processes=1).runs
    assert [network.size for network in trainings] == [2, 2]
    assert [run.network for run in timed] == [run.network for run in sized]
    np.testing.assert_allclose([run.records["time"] for run in timed], [[6, 12], [4, 8]])


def test_a_study_over_several_networks_trains_once(trainings, tmp_path):
    """A step computes for 0.5 s, and sends 4,004 bytes."""
    networks = [sim.AlphaBeta(bandwidth=rate) for rate in (4004, 8008, 16016)]
    comparison = study(networks[:2], directory=tmp_path)
    np.testing.assert_allclose([run.records["time"] for run in comparison], [[6, 12], [4, 8]])
    assert "1 of 2 runs" in " ".join(comparison.about["assumptions"])
    (later,) = study(networks[2:], directory=tmp_path)
    np.testing.assert_allclose(later.records["exposed"], [1, 2])
    assert trainings == networks[:1]
    assert {run.directory for run in comparison} == {later.directory}

    stored = Reader().load(tmp_path / later.directory)
    settings = {"network": networks[0], "compute": sim.Constant(2.0)}
    records = TrainingFunction.retime(stored, settings)["records"]
    np.testing.assert_allclose(records["time"], [12, 24])


@pytest.mark.slow
def test_a_run_that_was_stored_without_a_log_is_still_used(trainings, tmp_path, monkeypatch):
    monkeypatch.setenv("DECTOOL_REUSE_OLD_RUNS", "1")
    (first,) = study([SLOW], directory=tmp_path)
    file = tmp_path / first.directory / "result.json"
    content = json.loads(file.read_text())
    content["outcome"] = {"records": content["outcome"]["records"]}
    file.write_text(json.dumps(content))
    again, _ = study([SLOW, FAST], directory=tmp_path)
    assert trainings == [SLOW, FAST]
    assert_same(again.records, first.records)


def goes_on(comm, strategy):
    record = optim.Record(comm)
    for metrics in descends(comm, strategy):
        record(**metrics)
    return {"seconds": record.curves()["time"][-1]}


def acting(act):
    return {"train": functools.partial(descends, act=act)}


OBSTACLES = {
    r"test_retiming.py:\d+ reads the clock": acting(lambda comm: comm.now()),
    "reads the bytes sent": acting(lambda comm: comm.bytes_sent),
    "reads the network's speed": acting(lambda comm: comm.buckets([np.ones(9)], "auto")),
    "tests whether an operation": acting(lambda comm: comm.iallreduce(1.0).test()),
    "calls recv_any": acting(lambda comm: (comm.send(1.0, 1 - comm.rank), comm.recv_any())),
    "through a window": {"strategies": [optim.ADPSGD()], "topology": topology.ring(2)},
    "a fault": {"faults": [sim.Crash(1, at=1e6)]},
    r"goes on after record.curves\(\)": {"train": goes_on},
    "place the ranks differently": {"networks": [SLOW, sim.Fabric(1, 2)]},
}


@pytest.mark.slow
@pytest.mark.parametrize("reason", OBSTACLES)
def test_a_run_whose_values_may_depend_on_time_trains_again(reason, trainings):
    options = {"networks": [SLOW, FAST], **OBSTACLES[reason]}
    comparison = study(**options)
    assert [run.status for run in comparison] == ["completed"] * 2
    assert trainings == options["networks"]
    assert re.search(f"Trained again.* since .*{reason}", str(comparison.about["assumptions"]))


@pytest.mark.slow
@pytest.mark.parametrize("name", ASYNCHRONOUS)
def test_asynchronous_strategies_have_no_log(name):
    case = CASES[name]
    train = functools.partial(fits, create_optimizer=case.optimizer, recorded=False)
    settings = {"topology": topology.ring(3), "compute": sim.Constant(0.1)}
    outcome = TrainingFunction(train).run(case.strategy, {}, settings, None)
    assert [*outcome["timing"]] == ["obstacle"]


def test_steps_that_repeat_add_no_entries_to_a_log():
    def program(comm, steps):
        for _ in range(steps):
            request = comm.iallreduce(np.ones(9))
            comm.barrier()
            comm.neighbor_allreduce(request.wait())

    def count_entries(steps):
        with logging_run(has_processes=False) as log:
            dectool.run(program, topology=topology.ring(3), args=(steps,))
        return len(log.finish().entries)

    assert count_entries(3) == count_entries(9)


def test_a_replay_keeps_the_order_of_simultaneous_messages():
    """Two messages of 1 s reach rank 0 at once; that of the rank that gives way is second."""
    network = sim.LogGP(L=0.0, G=0.125)

    def program(comm):
        ops = comm._operations
        if comm.rank == 1:
            ops.engine.give_way(ops.task)
        if comm.rank:
            comm.send(np.zeros(9, np.uint8), 0)
        else:
            comm.recv(1)
            comm.irecv(2)
        return float(comm._clock.stamp().time)

    with logging_run(has_processes=False) as log:
        assert dectool.run(program, 3, network=network).values[0] == 2.0
    assert replay(log.finish(), network, None, 0)[0][0, 0] == 2.0


@pytest.mark.slow
def test_the_winner_changes_exactly_where_the_verdict_says(trainings, tmp_path):
    """To the target, DDP takes 12 steps and 12 averages, and local SGD 16 steps and 4 averages.

    They are even where 12 * 4,004 - 4 * 4,000 bytes take 4 steps of 0.5 s: at 16,024 byte/s.
    """
    network = sim.AlphaBeta(bandwidth=4000)
    options = {"strategies": ["ddp", "localsgd:4"], "steps": 16, "equal": "steps", "target": 0.1}
    comparison = study({"slow": network}, **options, seeds=2)
    ranking = comparison.ranking()
    assert [standing.steps_to_target for standing in ranking] == [16, 12]
    assert "On links above 0.128 Mbit/s, ddp would win." in ranking.verdict
    ((_, rate, curves, _),) = ranking._list_speedups().values()
    expected = {f: (6 + 12.012 * f) / (8 + 4 * f) for f in FACTORS}
    assert (rate, curves) == (4000, {"localsgd:4": pytest.approx(expected, rel=1e-12)})
    assert len(trainings) == 4

    saved = dectool.Comparison.load(comparison.save(tmp_path / "comparison.json"))
    for copy in (saved, pickle.loads(pickle.dumps(comparison))):
        assert copy.ranking().verdict == ranking.verdict
        assert copy.ranking()._list_speedups() == ranking._list_speedups()
    assert "(estimated from the same runs)" in saved.ranking(target=0.6).verdict


@pytest.mark.slow
def test_the_report_draws_speedup_against_bandwidth(tmp_path):
    pytest.importorskip("matplotlib")
    comparison = study([SLOW], strategies=["ddp", "localsgd:4"], target=3.0)
    assert "against bandwidth" in comparison.to_html(tmp_path / "report.html").read_text()


@pytest.mark.slow
def test_the_runs_that_measure_the_pace_train_once_and_are_reported(trainings):
    networks = {"slow": sim.AlphaBeta(bandwidth=4000), "fast": sim.AlphaBeta(bandwidth=8000)}
    comparison = study(networks, strategies=["ddp", "localsgd:4"], steps=8)
    assert [run.row()["step"] for run in comparison] == [8, 8, 16, 12]
    assert len(trainings) == 4  # two with 8 steps, and local SGD with each of its lengths
    finals = f"ddp {64 * 0.7**16:.4g} after 8 s; localsgd:4 {64 * 0.8**16:.4g} after 5 s"
    note = f"With equal steps on fast, the final val loss of seed 0 is: {finals}."
    assert note in comparison.about["assumptions"]


def test_slowing_a_network_changes_only_the_time_per_byte():
    loggp, ethernet, sites, _ = list_networks(2, 2)
    for network in (
        SLOW,
        SLOW.scaled(3.0),
        loggp,
        ethernet,
        sites,
        sim.Fabric(1, 4, intra_node=1e9),
    ):
        slower = slow_down(network, 8.0)
        assert slower.message_cost(1, 4)[1] == pytest.approx(8 * network.message_cost(1, 4)[1])
        np.testing.assert_array_equal(slower.link_seconds(0, 4), network.link_seconds(0, 4))
        assert fingerprint(slow_down(network, 1.0)) == fingerprint(network)
    assert slow_down(ethernet, 8.0).intra_node == ethernet.intra_node
    rates = [*map(get_bandwidth, (SLOW, ethernet, sites, sim.AlphaBeta(bandwidth=math.inf)))]
    assert rates == [4e3, 1.25e6, None, None]
