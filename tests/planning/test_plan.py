"""The planner: closed forms, equality with ordinary simulations, and what it reports."""

from __future__ import annotations

import json
import math
import re
from typing import Any

import pytest

import dectool
from dectool import algorithms, sim, topology
from dectool.errors import ArgumentError, ArgumentTypeError

torch = pytest.importorskip("torch", reason="needs the extra torch")
optim = dectool.optim

MB = 1e6
CLUSTER = sim.Fabric(4, 2, nic=sim.Link("1Gbps", "1ms"), intra_node=sim.Link("10GB/s", "5us"))
FLAT = sim.Fabric(4, nic=10 * MB)


def megabyte() -> Any:
    return torch.nn.Linear(500, 500, bias=False, device="meta")


def layers() -> Any:
    """Sizes that no number of ranks divides."""
    with torch.device("meta"):
        return torch.nn.Sequential(torch.nn.Linear(500, 701), torch.nn.Linear(701, 333))


def one(candidate: Any, network: Any = FLAT, model: Any = None, **options: Any) -> Any:
    options = {"step_time": 0.05, "candidates": [candidate], **options}
    return dectool.plan(model or megabyte(), network=network, **options)[0]


@pytest.mark.parametrize(
    ("candidate", "seconds", "models", "changes"),
    [
        (optim.AllReduce(overlap=False), 0.05 + 0.15, 1.5, "nothing"),
        (optim.AllReduce(compressor="cast:float16", overlap=False), 0.125, 0.75, "compressed"),
        (optim.ATC(), 0.05 + 0.2, 2, "gossip"),
        ((optim.AWC(), topology.one_peer_exponential(4)), 0.1, 1, "gossip"),
        (optim.LocalSGD(every=5), 0.05 + 0.15 / 5, 1.5 / 5, "rare"),
        (optim.EagerDiLoCo(every=2), 0.15 / 2, 1.5 / 2, "rare"),
        (optim.QAdam(warmup=1000), 0.05 + 0.15 / 4, 1.5 / 4, "compressed"),
    ],
)
def test_closed_forms(candidate, seconds, models, changes):
    """A model takes 0.1 s on a link, and an all-reduce of four ranks sends 1.5 models."""
    found = one(candidate)
    assert found.step_time == pytest.approx(seconds, rel=2e-3)
    assert found.efficiency == pytest.approx(0.05 / seconds, rel=2e-3)
    assert found.exposed == pytest.approx(seconds - 0.05, rel=5e-3)
    assert found.bytes == pytest.approx(models * MB, rel=2e-3)
    assert found.utilization == pytest.approx(models * 0.1 / seconds, rel=5e-3)
    assert found.bottleneck.startswith("node")
    assert found.changes.startswith(changes)


SYMMETRIC = [
    optim.AllReduce(),
    optim.AllReduce("ring"),
    optim.AllReduce(compressor="minmax8", error_feedback=False),
    optim.AllReduce(compressor="sign"),
    optim.PowerSGD(),
    optim.OneBitAdam(warmup=1),
    (optim.AWC(), topology.one_peer_exponential(8)),
    (optim.ATC(overlap=True), topology.exponential(8)),
    optim.SGP(),
    optim.Hierarchical(compressor="minmax8", update="awc"),
    optim.StreamingDiLoCo(6, fragments=2),
    optim.PerNode(optim.DiLoCo(3)),
]
MEASURED = sim.CollectiveTimes("allreduce", {8: "9ms", "1GB": "30s"}, nodes=2, ranks_per_node=2)


def trains(comm: Any, strategy: Any) -> float:
    model = layers()
    kind = torch.optim.AdamW if isinstance(strategy, optim.OneBitAdam) else torch.optim.SGD
    optimizer = optim.DistributedOptimizer(
        kind(model.parameters()), comm, strategy, model, broadcast=False, sync="backward"
    )
    times = []
    for _ in range(9):
        optimizer.rehearse()
        optimizer.step()
        times.append(comm.now())
    if strategy.defers:
        optimizer.synchronize()
    return (times[8] - times[2]) / 6


@pytest.mark.slow
@pytest.mark.sample(6)
@pytest.mark.parametrize(
    ("candidate", "network"),
    [
        *((candidate, CLUSTER) for candidate in SYMMETRIC),
        *((SYMMETRIC[k], CLUSTER.replace(collectives=[MEASURED])) for k in (0, 4, 11)),
        (SYMMETRIC[7], CLUSTER.replace(downlink="300Mbps")),
    ],
)
def test_one_node_takes_the_time_of_an_ordinary_run_of_all(candidate, network, monkeypatch):
    monkeypatch.setattr("dectool.optim._params._spans.SMALLEST", 1 << 20)  # several buckets
    found = one(candidate, network, layers(), step_time=0.02)
    assert found.simulated_ranks == 2
    result = dectool.run(
        trains,
        topology=found.topology,
        network=network,
        compute=sim.Constant(0.02),
        args=(found.strategy,),
    )
    assert found.step_time == pytest.approx(sum(result.values) / 8, rel=2e-3)


@pytest.mark.parametrize(
    ("candidate", "network", "options"),
    [
        ((optim.AWC(), topology.path(4)), FLAT, {}),
        ((optim.AWC(), topology.star(4)), FLAT, {}),
        (optim.AWC(), FLAT.replace(nic=[MB, MB, MB, 2 * MB]), {}),
        (optim.AWC(), FLAT.replace(oversubscription=2), {}),
        (optim.AWC(), FLAT.replace(nodes=3, nic=sim.Link(MB, "1ms")), {}),
        (optim.AWC(), FLAT, {"stragglers": {2: 2.0}}),
        (optim.AWC(), FLAT, {"all_ranks": True}),
    ],
)
def test_all_ranks_run_unless_nodes_are_symmetric(candidate, network, options):
    assert one(candidate, network, **options).simulated_ranks == network.size


@pytest.mark.slow
def test_stragglers():
    fast = sim.Fabric(8, nic="1000GB/s")
    for candidate in (optim.AllReduce(), optim.AWC(), optim.OverlapSGP()):
        assert one(candidate, fast, stragglers={5: 3}).step_time == pytest.approx(0.15, rel=1e-3)
    for candidate in (optim.ADPSGD(), algorithms.AsynchronousModelAverage(lr=1.0)):
        found = one(candidate, fast, stragglers={5: 3})
        assert found.changes == "asynchrony"
        assert found.efficiency == pytest.approx((7 + 1 / 3) / 8, rel=1e-3)
        assert found.exposed < 1e-4
    nodes = one(
        optim.PerNode(optim.ADPSGD()), fast.replace(nodes=4, ranks_per_node=2), stragglers={5: 3}
    )
    assert nodes.efficiency == pytest.approx((3 + 1 / 3) / 4, rel=1e-3)
    law = sim.LogNormal(0.05 * math.exp(-(0.3**2) / 2), 0.3)
    found = one(optim.AllReduce(), fast, jitter=0.3, steps=100)
    assert found.step_time == pytest.approx(dectool.theory.expected_maximum(law, 8), rel=0.05)


def test_memory_and_spectral_gap():
    plain, outer, ring = one(optim.AllReduce()), one(optim.DiLoCo(2)), one(optim.AWC())
    assert (plain.memory, outer.memory) == (4 * MB, 6 * MB)
    assert one(optim.QAdam()).memory == 4 * MB  # its moments replace those of the optimizer
    assert one(optim.AllReduce(), dtype="bfloat16").memory == 4 * MB  # with master weights
    assert (plain.spectral_gap, ring.spectral_gap) == (None, pytest.approx(2 / 3))
    assert one(optim.Hierarchical(), CLUSTER).spectral_gap == pytest.approx(2 / 3)


def test_inputs_tell_when_gradients_are_ready():
    """An embedding takes no time, so the layer above it is sent only after all the compute."""
    model = torch.nn.Sequential(torch.nn.Embedding(2000, 500), torch.nn.Linear(500, 2000, False))
    before = [p.clone() for p in model.parameters()]
    options = {"network": sim.Fabric(4, nic=40 * MB), "model": model, "step_time": 0.3}
    guessed = one(optim.AllReduce(), **options)
    counted = one(optim.AllReduce(), **options, inputs=torch.tensor([[1, 2]]))
    assert (guessed.step_time, counted.step_time) == pytest.approx((0.5, 0.6), rel=1e-3)
    assert all(map(torch.equal, before, model.parameters(), strict=True))
    assert all(p.grad is None for p in model.parameters())


@pytest.fixture(scope="module")
def plan() -> Any:
    return dectool.plan(megabyte(), network=CLUSTER, step_time="10ms")


@pytest.mark.slow
def test_default_candidates_cover_all_groups(plan):
    assert [*plan.groups] == [
        "nothing",
        "compressed gradients",
        "gossip",
        "rare synchronization",
        "asynchrony",
    ]
    assert (len(plan), plan.ranking) == (20, [])
    baseline = plan.groups["nothing"][0].step_time
    faster = [key for key, members in plan.groups.items() if members[0].step_time <= baseline]
    assert [finalist.changes for finalist in plan.finalists] == faster
    assert "do not compare convergence" in plan.notes[0]
    assert json.loads(json.dumps(plan.to_dict(), allow_nan=False))["ranks"] == 8
    assert plan.to_pandas()["step_time"].tolist() == [found.step_time for found in plan]
    assert plan._repr_html_().count("<tr>") == (1 + 5 + 20) + (1 + 18)  # and the break-even
    assert max(map(len, plan.details().split("* finalists")[0].splitlines())) <= 120


@pytest.mark.slow
def test_the_lines_to_paste_build_the_candidates(plan):
    from dectool.optim._parsing import parse_strategy

    quantized = optim.StreamingDiLoCo(8, compressor="qsgd:7,norm=max,block=64")
    for found in (*plan, one(quantized), one(optim.PerNode(optim.AWC("minmax8")))):
        strategy = re.search(r"comm, (.*), model, sync", found.code)[1]
        names = {"optim": optim, "topology": topology}
        for built in (
            eval(strategy, names),
            parse_strategy(found.options.split()[1], 8, 4),
        ):
            assert repr(vars(built)) == repr(vars(found.strategy))
        if found.topology is not None:
            assert (
                eval(found.code.partition("with topology=")[2], names).name == found.topology.name
            )


def test_a_finalist_does_not_communicate_less_than_it_must():
    rounds = {str(every): optim.LocalSGD(every) for every in (2, 10, 20)}
    plan = dectool.plan(megabyte(), network=FLAT, step_time=1, candidates=rounds)
    assert plan.groups["rare synchronization"][0].name == "20"
    assert [found.name for found in plan.finalists] == ["10"]


def test_a_plan_says_when_nothing_is_to_be_gained():
    for seconds, enough in ((10, True), (0.1, False)):
        candidates = iter([optim.AllReduce(), optim.LocalSGD(4)])
        plan = dectool.plan(megabyte(), network=FLAT, step_time=seconds, candidates=candidates)
        assert ("No candidate is 5% faster than AllReduce()" in plan.notes[0]) == enough


def test_a_plan_shows_what_is_extrapolated_or_assumed():
    network = CLUSTER.replace(collectives=[MEASURED], assumed={"nic": "a data sheet"})
    notes = dectool.plan(
        megabyte(), network=network, step_time=1, candidates=optim.AllReduce()
    ).notes
    assert any("extrapolated from 2 x 2 to 4 x 2" in note for note in notes)
    assert any("nic is assumed: a data sheet" in note for note in notes)


def descends(comm: Any, strategy: Any) -> Any:
    """Ranks pull x towards 0 or 2, and the loss is the squared distance from the optimum 1."""
    x = torch.nn.Parameter(torch.full((1,), 9.0))
    optimizer = optim.DistributedOptimizer(torch.optim.SGD([x], lr=0.5), comm, strategy)
    for _ in range(24):
        optimizer.zero_grad()
        ((x - 2 * (comm.rank % 2)) ** 2 / 2).sum().backward()
        optimizer.step()
        yield (x.detach() - 1) ** 2


@pytest.mark.slow
def test_training_ranks_by_time_to_the_target_not_by_step_time():
    pytest.importorskip("matplotlib").use("Agg")
    candidates = {
        "ddp": optim.AllReduce(overlap=False),
        "ring": optim.AWC(),
        "rare": optim.LocalSGD(20),
    }
    plan = dectool.plan(
        megabyte(), network=FLAT, step_time=0.05, candidates=candidates, train=descends, target=0.02
    )
    assert min(plan, key=lambda found: found.step_time).name == "rare"
    # With exact averages the loss is (8 / 2^k)^2; gossip with a constant step size is biased.
    steps = [(found.name, found.steps_to_target) for found in plan.ranking]
    assert steps == [("rare", (20,) * 3), ("ddp", (6,) * 3), ("ring", (math.inf,) * 3)]
    assert plan["ddp"].time_to_target == pytest.approx(6 * 0.2, rel=1e-3)
    assert re.search(r"3\. ring +never", str(plan))
    assert plan.to_dict()["candidates"][1]["time_to_target"] is None
    ax = plan.plot_winners(["1MB/s", "100MB/s"], [0.0])
    assert [text.get_text().split()[0] for text in ax.texts] == ["rare", "ddp"]
    pytest.importorskip("matplotlib.pyplot").close(ax.figure)


@pytest.mark.slow
def test_training_functions():
    def records(comm, strategy):
        record = optim.Record(comm, every=4)
        for loss in descends(comm, strategy):
            record(loss=loss)
        return record.curves()

    plan = dectool.plan(megabyte(), network=FLAT, step_time=1, candidates=[optim.AllReduce()])
    assert plan.train(records, 0.1, seeds=1)[0].steps_to_target == (8,)
    draws = plan.train(lambda *a: [x * torch.rand(1) ** 9 for x in descends(*a)], 0.01, seeds=6)
    assert len(set(draws[0].steps_to_target)) > 1
    with pytest.raises(ArgumentError, match="did not use its second argument"):
        plan.train(lambda comm, strategy: [1.0], 0.1)
    with pytest.raises(ArgumentError, match="train returned 1"):
        plan.train(lambda *arguments: min(1, len([*descends(*arguments)])), 0.1)


def test_scaling_resizes_topologies():
    candidates = {"ddp": optim.AllReduce(overlap=False), "all": (optim.ATC(), topology.complete(4))}
    plan = dectool.plan(megabyte(), network=FLAT, step_time=1, candidates=candidates)
    for n, other in plan.scaling([2, 8]).items():
        assert other["ddp"].exposed == pytest.approx(0.2 * (n - 1) / n, rel=1e-3)
        assert other["all"].exposed == pytest.approx(0.1 * (n - 1), rel=1e-3)
    own = (optim.AWC(), topology.from_matrix(topology.ring(4).W))
    with pytest.raises(ArgumentError, match="cannot be resized"):
        dectool.plan(megabyte(), network=FLAT, step_time=1, candidates=[own]).scaling()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"model": "bert-lage"}, "bert-large"),
        ({"model": 3}, "model is 3"),
        ({"model": torch.nn.ReLU()}, "no parameter"),
        ({"model": "vgg16", "inputs": 1}, "inputs applies only"),
        ({"network": sim.AlphaBeta()}, "sim.Fabric"),
        ({"network": "v100"}, "unknown preset"),
        ({"step_time": 0}, "step_time=0"),
        ({"step_time": "3 apples"}, "step_time"),
        ({"dtype": "int4"}, "dtype='int4'"),
        ({"stragglers": {4: 2}}, "ranks are 0 to 3"),
        ({"stragglers": {0: -1}}, r"stragglers\[0\]"),
        ({"jitter": -1}, "jitter=-1"),
        ({"steps": 0}, "steps"),
        ({"candidates": []}, "candidates is empty"),
        ({"candidates": [optim.AWC]}, "make an instance"),
        ({"candidates": [(optim.AWC(), "ring")]}, "topology 'ring'"),
        ({"candidates": [(optim.AWC(), topology.ring(5))]}, "network has 4"),
        ({"train": descends}, "target=None"),
        ({"target": 0.1}, "train=None"),
    ],
)
def test_invalid_arguments(options, message):
    given = {"model": megabyte(), "network": FLAT, "step_time": 1, **options}
    with pytest.raises((ArgumentError, ArgumentTypeError), match=message):
        dectool.plan(**given)


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16])
@pytest.mark.parametrize("strategy", [optim.OneBitAdam(1), optim.QAdam(1), optim.ExactDiffusion()])
def test_meta_tensors_send_what_real_ones_do(strategy, dtype):
    def program(comm, device):
        model = torch.nn.Linear(37, 11, device=device, dtype=dtype)
        adam = torch.optim.AdamW(model.parameters())
        optimizer = optim.DistributedOptimizer(adam, comm, strategy, broadcast=False)
        sent = []
        for _ in range(3):
            model(torch.ones(37, device=device, dtype=dtype)).sum().backward()
            optimizer.step()
            sent.append(comm.bytes_sent)
        return sent[2] - sent[1]

    real, meta = (dectool.run(program, n=3, args=(device,)).values for device in ("cpu", "meta"))
    assert meta == real


@pytest.mark.slow
def test_candidates_on_several_cores_give_the_same_plan(monkeypatch):
    from dectool.planning import _parallel

    def plan():
        return dectool.plan(layers(), network=CLUSTER, step_time=0.05, jitter=0.1, steps=2)

    here, started = plan(), []
    run = _parallel.WorkerPool.run
    monkeypatch.setattr(_parallel.WorkerPool, "run", lambda *a: started.append(a[2]) or run(*a))
    monkeypatch.setattr(_parallel, "_WORTH", 0.0)
    monkeypatch.setenv("DECTOOL_CORES", "2")
    spread = plan()
    assert started == [2, 2]  # the default candidates, and those that the search adds
    assert [one.step_time for one in spread] == [one.step_time for one in here]
    assert str(spread) == str(here)
