"""Plans for sites: the cluster, sharding, the search, the advice and its commands."""

from __future__ import annotations

import dataclasses
import json
import re
import shlex
from typing import Any

import pytest

import dectool
from dectool import sim, topology
from dectool.errors import ArgumentError, ArgumentTypeError

torch = pytest.importorskip("torch", reason="needs the extra torch")
optim = dectool.optim

from dectool.optim._parsing import parse_strategy  # noqa: E402
from dectool.planning._convergence import find_evidence  # noqa: E402
from dectool.planning._model import ModelSpec, Tensor  # noqa: E402
from dectool.planning._simulation import Scenario  # noqa: E402
from dectool.planning._sites import Several  # noqa: E402
from tests.planning.test_gpu_plans import MB, PRODUCTS  # noqa: E402

SIZE = 4 * 512 * 512
TWO_SITES = {"sites": ["a", "b"], "ranks_per_node": 2, "shard": "node"}


def layers(count: int = 1) -> Any:
    return torch.nn.Sequential(
        *(torch.nn.Linear(512, 512, bias=False, device="meta") for _ in range(count))
    )


def plan(*candidates: Any, **options: Any) -> Any:
    options = {"uplink": SIZE, "step_time": 1, **options}
    return dectool.plan(options.pop("model", layers()), candidates=candidates or None, **options)


@pytest.mark.slow
def test_the_shards_of_a_site_share_its_uplink():
    planned = plan(optim.LocalSGD(1), **TWO_SITES)
    assert planned[0].exposed == pytest.approx(1 + 2 * 0.025, rel=0.03)
    assert "25 ms one way between sites; 2 GB/s within a node" in str(planned)
    network = plan(optim.LocalSGD(1), sites=2, gpu="16xh100", shard=16).network
    assert (network.node_sizes, network.intra_node.capacity) == ((8,) * 4, 361e9)


@pytest.fixture(scope="module")
def searched() -> Any:
    """An exact mean takes 8 steps."""
    return plan(**TWO_SITES, uplink=SIZE / 8)


@pytest.mark.slow
def test_the_search_finds_the_shortest_round_that_is_busy(searched):
    assert searched.advice.strategy == optim.DiLoCo(30, compressor="minmax8")
    assert searched.advice in searched.finalists
    assert not any(note.startswith("Skipped") for note in searched.notes)
    assert "ADPSGD" not in searched.details()
    assert len(str(searched).splitlines()) <= 26 < len(searched.details().splitlines())
    assert re.match(
        r"Use DiLoCo\(every=30, compressor=minmax8\): 1.0\d s per step \(\S+ to \S+\), with ranks "
        r"busy 9\d% of the time and .* All-reduce would take 9",
        " ".join(str(searched).split()),
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("probe", "seconds", "shorter"),
    [
        (optim.LocalSGD(8), 1, {"every": -1}),
        (optim.DiLoCo(10), 5, {"every": -1}),
        (optim.StreamingDiLoCo(8), 50, {"every": -4, "delay": -1}),
        (optim.SparseLoCo(4), 1000, {"delay": -1}),
    ],
)
def test_a_shorter_round_or_delay_than_the_searched_one_is_not_busy(probe, seconds, shorter):
    from dectool.planning._search import search

    options = {"sites": 2, "uplink": SIZE / seconds}
    first = plan(probe, **options)
    (tuned,) = search(first._scenario, first)
    changes = {name: getattr(tuned, name) + change for name, change in shorter.items()}
    enough, too_little = plan(tuned, dataclasses.replace(tuned, **changes), **options)
    assert enough.efficiency >= 0.9 > too_little.efficiency


@pytest.mark.slow
def test_the_commands_parse_and_cover_all_slots(searched):
    from typer.main import get_command

    from dectool.cli import _elastic, app

    run = get_command(app).commands["run"]
    gossip = (optim.AWC(), topology.complete(2))
    others = plan(gossip, **TWO_SITES), plan(optim.PowerSGD(), sites=2, gpu="16xh100", shard=16)
    for planned in (searched, *others):
        data = json.loads(json.dumps(planned.to_dict()))
        slots = []
        for host, command in data["commands"].items():
            assert f"{host}$ {command}" in str(planned)
            given = run.make_context("run", shlex.split(command)[2:]).params
            backend = _elastic.parse_backend(
                None, given["join"], given["slots"], name=given["name"]
            )
            slots += backend._options.slots
            assert parse_strategy(given["strategy"], 2, 2) == planned.advice.strategy
            assert (given["n"], given["ranks_per_worker"]) == (data["ranks"], data["shards"])
            assert (given["worker_topology"] is None) == (planned.advice.topology is None)
            assert (given["missing"] == "error") == (planned.advice.strategy == optim.PowerSGD())
        assert slots == [*range(data["ranks"])]
        assert "DECTOOL_TOKEN" in str(planned)


@pytest.mark.slow
def test_sharding_is_chosen_only_if_the_model_needs_it():
    def shards(models: float, **options: Any) -> int:
        gpu = PRODUCTS.replace(memory=models * 32 * SIZE)
        options |= {"sites": 2, "gpu": Several(4, gpu), "ranks_per_node": 2}
        planned = plan((optim.LocalSGD(1), topology.ring(8)), model=layers(32), **options)
        count = planned._scenario.shards
        assert (f"Chosen: FSDP2 over {count} GPUs" in str(planned)) == (count > 1)
        return int(count)

    # A replica takes four models, and an outer optimizer two more.
    assert [shards(models) for models in (8, 6, 2.5)] == [1, 2, 4]
    assert shards(6, shard="none") == 1


@pytest.mark.slow
def test_a_network_is_sharded_only_if_nothing_fits():
    def shards(models: float, *candidates: Any) -> int:
        network = sim.Fabric(1, 2, gpu=PRODUCTS.replace(memory=models * 32 * SIZE))
        planned = plan(*candidates, model=layers(32), network=network, uplink=None)
        return int(planned._scenario.shards)

    assert [shards(4.1), shards(3), shards(3, optim.AllReduce())] == [1, 2, 1]


def test_no_finalist_is_slower_than_the_baseline():
    network = sim.Fabric(4, nic=10 * MB)
    candidates = optim.AllReduce(), (optim.ATC(), topology.complete(4))
    planned = plan(*candidates, network=network, uplink=None, step_time=0.05)
    assert [p.name for p in planned.finalists] == [planned.advice.name] == ["AllReduce()"]


@pytest.mark.slow
def test_offloading_is_the_remedy_and_frees_what_it_says():
    options = {"sites": 2, "gpu": PRODUCTS.replace(memory=6.5 * SIZE)}
    planned = plan(optim.DiLoCo(2), optim.DiLoCo(2, offload=True), **options)
    assert [(p.memory / SIZE, p.tight) for p in planned] == [(6, True), (4, False)]
    assert planned.advice is planned[1]
    assert "DiLoCo(every=2) needs 4.19 MB" in str(planned)


@pytest.mark.slow
@pytest.mark.parametrize("strategy", [optim.DiLoCo(4), optim.SparseLoCo(4)], ids=["dense", "tiles"])
def test_a_sharded_worker_fails_like_one_rank_with_the_whole_model(strategy):
    options = {"sites": 3, "mtbf": 300, "restart_time": 20}
    (whole,) = plan(strategy, **options)
    (sharded,) = plan(strategy, ranks_per_node=2, shard="node", **options)
    assert sharded.stall == pytest.approx(whole.stall, rel=0.05)
    assert sharded.goodput == pytest.approx(whole.goodput, rel=0.01)
    assert sharded.goodput < 0.99 * sharded.efficiency


def test_defaults_survive_planned_failures():
    from dectool.planning._defaults import defaults
    from dectool.planning._goodput import Failures

    model = ModelSpec("", (Tensor("", (1000,), torch.float32),))
    for failures in (None, Failures(1, 1, 1, None)):
        scenario = Scenario(model, sim.Fabric(4, nic=MB), failures=failures)
        names = " ".join(candidate.name for candidate in defaults(scenario, {}))
        assert "SparseLoCo" in names
        assert ("PowerSGD" in names) == (failures is None)


@pytest.mark.parametrize(
    ("parameters", "workers", "strategy", "name"),
    [
        (7e9, 4, optim.SparseLoCo(), "Covenant-72B"),
        (7e9, 21, optim.SparseLoCo(), None),
        (7e9, 4, optim.SparseLoCo(delay=1), None),
        (7e9, 4, optim.DiLoCo(100, compressor="minmax8"), "INTELLECT-1"),
        (13e9, 4, optim.DiLoCo(100), None),
        (7e9, 4, optim.DiLoCo(500), None),
        (1e9, 4, optim.DiLoCo(500), "OpenDiLoCo"),
    ],
)
def test_evidence_is_of_at_least_the_planned_scale(parameters, workers, strategy, name):
    model = ModelSpec("", (Tensor("", (int(parameters),), torch.float32),), length=2048)
    run = find_evidence(Scenario(model, sim.Fabric(workers, nic=MB)), strategy)
    assert (run and run.name) == name


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"uplink": None}, "sites=2 needs the rate"),
        ({"sites": None}, "pass at least 2 as sites"),
        ({"sites": 0}, "sites"),
        ({"sites": "ab"}, "sites='ab' must be a number"),
        ({"uplink": "fast"}, "uplink"),
        ({"gpu": "12xh100"}, "12 GPUs of a site do not fill nodes of 8"),
        ({"gpu": "0xh100"}, "gpu='0xh100'"),
        ({"network": "home"}, "sites=2 and network both"),
    ],
)
def test_invalid_sites(options, message):
    with pytest.raises((ArgumentError, ArgumentTypeError), match=message):
        plan(**{"sites": 2, **options})
