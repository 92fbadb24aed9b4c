"""Plans from the name of a GPU: step time, memory, sharding, durations and fair candidates."""

from __future__ import annotations

import dataclasses
import shlex
from typing import Any, ClassVar

import numpy as np
import pytest

import dectool
from dectool import algorithms, sim, topology
from dectool.errors import ArgumentError, ArgumentTypeError, UnsupportedOperation

torch = pytest.importorskip("torch", reason="needs the extra torch")
optim = dectool.optim

from dectool.optim._parsing import parse_strategy as parse  # noqa: E402
from dectool.optim.flops import _profile  # noqa: E402
from dectool.planning._candidates import Candidate  # noqa: E402

IDEAL: dict[str, Any] = {"memory_efficiency": 1, "launch": 0, "interference": 0, "jitter": 0}
PRODUCTS = sim.GPU("products", {"float32": 1e9, "bfloat16": 4e9}, 1e30, "1GB", **IDEAL)
"""Only matrix products take time."""
TRAFFIC = sim.GPU("traffic", {"float32": 1e30}, 1e9, "1GB", **IDEAL)
FAST = sim.Fabric(2, nic=1e30)
MB = 1e6


def layer() -> Any:
    return torch.nn.Linear(500, 500, bias=False, device="meta")


def one(candidate: Any = None, gpu: Any = PRODUCTS, **options: Any) -> Any:
    options = {"model": layer(), "network": FAST, "inputs": torch.empty(100, 500), **options}
    return dectool.plan(gpu=gpu, candidates=[candidate or optim.AllReduce()], **options)[0]


def test_the_step_follows_from_the_operators():
    """Without a gradient of the input, there are two products of 2 * 100 * 500 * 500 FLOPs."""
    assert one(autocast=False).step_time == pytest.approx(0.1)
    assert one().step_time == pytest.approx(0.025)
    assert one(accumulate=3).step_time == pytest.approx(0.075)
    assert one(step_time=2).step_time == pytest.approx(2)
    slow = PRODUCTS.replace(compute_efficiency=0.25)
    assert one(gpu=[PRODUCTS, slow]).step_time == pytest.approx(0.1)
    assert one(optim.ADPSGD(), [PRODUCTS, slow]).step_time == pytest.approx(0.04, rel=0.01)


def test_only_the_last_of_several_passes_overlaps():
    model = torch.nn.Sequential(layer(), layer())
    options: dict[str, Any] = {"model": model, "network": sim.Fabric(2, nic=MB), "autocast": False}
    # A pass has five products of 0.05 s, and the last layer's gradient follows the fourth.
    by_layer = optim.AllReduce(bucket_bytes=int(MB))
    assert one(by_layer, accumulate=4, **options).step_time == pytest.approx(
        0.75 + 0.2 + 2, rel=1e-3
    )


def test_autocast_and_fused_attention_on_meta_tensors():
    model = torch.nn.TransformerEncoderLayer(64, 4, 256, batch_first=True, device="meta")
    found = [_profile(model, ((torch.empty(1, n, 64),), {}), torch.bfloat16) for n in (512, 1024)]
    assert {op.dtype for op in found[0].operators if op.flops} == {"bfloat16"}
    assert found[1].activations < 2 * found[0].activations  # no matrix of scores
    forward = sum(op.flops for op in found[0].operators[: found[0].forward])
    assert forward == 2 * 512 * 12 * 64**2 + 4 * 512**2 * 64


def test_checkpointing_trades_activations_for_time():
    class Recomputed(torch.nn.Sequential):
        def forward(self, x: Any) -> Any:
            return torch.utils.checkpoint.checkpoint_sequential(self, 4, x, use_reentrant=False)

    layers = [part for _ in range(16) for part in (layer(), torch.nn.GELU())]
    plain, saving = (
        one(model=kind(*layers), inputs=torch.empty(10_000, 500))
        for kind in (torch.nn.Sequential, Recomputed)
    )
    # Each layer keeps an input of 10 MB; the output, two gradients and cast weights come on top.
    assert 32 * 10 * MB < plain.memory_parts["activations"] < 36 * 10 * MB
    assert saving.memory_parts["activations"] < 0.5 * plain.memory_parts["activations"]
    assert saving.step_time == pytest.approx(plain.step_time * (47 + 12) / 47, rel=0.01)


def test_a_counted_model_runs_on_a_gpu_as_it_is_planned():
    def program(comm: Any) -> None:
        model, batch = torch.nn.Linear(500, 500, bias=False), torch.ones(100, 500)
        with torch.autocast("cpu", torch.bfloat16):
            flops = optim.count_flops(model, batch)
        sgd = torch.optim.SGD(model.parameters())
        optimizer = optim.DistributedOptimizer(sgd, comm, optim.AllReduce(), flops=flops)
        model(batch).sum().backward()
        optimizer.step()

    assert dectool.run(program, n=2, compute=PRODUCTS).time == pytest.approx(0.025)


@pytest.mark.slow
def test_the_optimizer_and_the_strategies_take_time():
    def exposed(candidate: Any, gpu: Any = TRAFFIC) -> float:
        return float(one(candidate, gpu).arithmetic)

    # The operators of AdamW have 21 arguments and results, and those of SGD with momentum 8.
    times = [one(gpu=TRAFFIC, optimizer=name).step_time for name in ("adamw", "sgd")]
    assert times[0] - times[1] == pytest.approx(13 * MB / 1e9, rel=1e-3)
    # Three products of 2 * rank FLOPs per weight; 1/65 of the sample model are vectors.
    assert exposed(optim.PowerSGD(4), PRODUCTS) == pytest.approx(24 * 250_000 / 1e9, rel=0.02)
    two, four, eight = (exposed(optim.DiLoCo(every)) for every in (2, 4, 8))
    assert two - four == pytest.approx(2 * (four - eight))  # one outer step per round
    assert 4 * (two - four) > 8 * MB / 1e9
    large = one(optim.DeMo(), TRAFFIC, network=sim.Fabric(32, nic=1e30)).arithmetic
    assert large > 1.1 * exposed(optim.DeMo())


def test_a_codec_applies_to_strategies_that_compress_by_themselves():
    options: dict[str, Any] = {"step_time": 1, "candidates": [optim.PowerSGD()]}
    plan = dectool.plan(layer(), network=FAST.replace(codec=sim.Codec(MB, 2 * MB)), **options)
    assert plan[0].step_time == pytest.approx(2.5)
    assert any("no time" in note for note in dectool.plan(layer(), network=FAST, **options).notes)


@pytest.mark.slow
def test_the_mean_effect_of_jitter_is_that_of_sampling_it():
    options: dict[str, Any] = {"network": sim.Fabric(8, nic=1e30), "step_time": 1}
    for candidate, steps in ((optim.AllReduce(), 100), (optim.LocalSGD(4), 200)):
        added = one(candidate, PRODUCTS.replace(jitter=0.05), **options).step_time - 1
        sampled = one(candidate, jitter=0.05, steps=steps, **options).step_time - 1
        assert added == pytest.approx(sampled, rel=0.15)


@pytest.mark.parametrize("dtype", ["bf16", "float16"])
def test_half_precision_travels_in_16_bits_and_has_master_weights(dtype):
    found = one(gpu=None, network=sim.Fabric(2, nic=MB), step_time=1, dtype=dtype, inputs=None)
    assert found.step_time == pytest.approx(1.5, rel=1e-3)
    parts = found.memory_parts
    assert (parts["weights"], parts["gradients"], parts["optimizer"]) == (MB / 2, MB / 2, 3 * MB)


def test_memory_has_a_verdict():
    small, options = PRODUCTS.replace(memory=6 * MB), {"inputs": torch.empty(1, 500)}
    candidates = [optim.AllReduce(), optim.DiLoCo(2)]
    plan = dectool.plan(layer(), network=FAST, gpu=small, candidates=candidates, **options)
    assert [found.fits for found in plan] == [True, False]
    assert "MB!" in str(plan)
    assert any("candidates marked ! do not fit" in note for note in plan.notes)
    assert one(gpu=small, inputs=torch.empty(10_000, 500)).fits is False
    assert one(gpu=small, inputs=None, step_time=1).fits is None


@pytest.mark.parametrize(
    "network",
    [
        sim.Fabric.preset("cloud-regions", sites=["Ohio", "Tokyo"], nodes=2, ranks_per_node=4),
        sim.Fabric(3, 4, nic="1Mbps", nics_per_node=2),
    ],
)
def test_a_sharded_plan_takes_the_time_of_all_shards(network):
    def program(comm: Any) -> None:
        comm.peers_across_nodes.allreduce(np.zeros(250_000 // 4, np.float32))

    network = network.replace(intra_node=1e30)
    found = one(optim.LocalSGD(1), network=network, shard="node")
    assert found.exposed == pytest.approx(dectool.run(program, network=network).time, rel=0.01)
    assert found.memory_parts["optimizer"] == 2 * MB / 4


def test_sharding_exposes_what_the_links_of_a_node_cannot_hide():
    """Two gathers of 0.5 MB and a reduction of 1 MB, of which half leaves a rank.

    The last layer is gathered once, and only its forward pass, of 12.5 ms, finds the links idle.
    """
    model = torch.nn.Sequential(*(layer() for _ in range(20)))
    found = one(model=model, network=sim.Fabric(2, 2, nic=1e30, intra_node=MB), shard="node")
    assert found.step_time == pytest.approx(39 * 0.25 + 20 * 0.5 + 0.0125)
    with pytest.raises(UnsupportedOperation, match=r"ADPSGD does not support .* FSDP: the shards"):
        one(optim.ADPSGD(), network=sim.Fabric(2, 2, nic=1e30), shard="node")


def test_frozen_weights_are_gathered_but_not_reduced():
    model = torch.nn.Sequential(layer().requires_grad_(False), layer())
    network = sim.Fabric(1, 2, nic=1e30, intra_node=MB)
    instant = PRODUCTS.replace(flops={"float32": 1e30})
    found = one(gpu=instant, model=model, network=network, shard="node", autocast=False)
    # Half of 1 MB per layer: 3 gathers and 1 reduction.
    assert found.step_time == pytest.approx(0.5 * (3 + 1))


class Masked(torch.nn.Module):
    """Selects its rows by the values of a mask, as Hugging Face models select their kernels."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = layer()

    def forward(self, x: Any, mask: Any) -> Any:
        positions = torch.arange(len(mask), device=mask.device)
        positions[~mask.bool()] = -1
        return self.layer(x if mask.all() else x[(positions >= 0).nonzero()[:, 0]])


@pytest.mark.parametrize("rows", [100, 25])
def test_a_meta_model_may_depend_on_the_values_of_integer_inputs(rows):
    mask = (torch.arange(100) < rows).long()
    assert optim.count_flops(Masked(), torch.empty(100, 500), mask) == 2 * 2 * rows * 500 * 500
    with pytest.raises(ArgumentError, match=r"Masked does not run .*item\(\).*real weights"):
        one(model=Masked(), inputs=(torch.empty(100, 500), mask.to("meta")))


def test_experts_count_by_the_tokens_that_they_get():
    class Experts(torch.nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.weight = torch.nn.Parameter(torch.empty(4, 32, 16, device="meta"))

        def forward(self, x: Any) -> Any:
            ends = torch.arange(16, 65, 16, dtype=torch.int32, device=x.device)
            return torch.nn.functional.grouped_mm(x, self.weight, offs=ends).square()

    found = one(model=Experts(), inputs=torch.empty(64, 32), autocast=False)
    assert found.step_time == pytest.approx(2 * 2 * 64 * 32 * 16 / 1e9)


def test_compiled_and_recurrent_models():
    options = {"model": torch.nn.Sequential(layer(), layer()), "network": sim.Fabric(2, nic=1e8)}
    compiled = options | {"model": torch.compile(options["model"], backend="eager")}
    assert one(**compiled).step_time == one(**options).step_time
    options = {"model": torch.nn.LSTM(8, 8), "inputs": torch.empty(3, 5, 8), "batch": 5}
    assert one(**options).step_time == pytest.approx(one(**options, autocast=False).step_time / 4)


def test_fused_optimizers_and_those_that_read_values():
    fused = one(gpu=TRAFFIC, optimizer=lambda parameters: torch.optim.AdamW(parameters, fused=True))
    plain = one(gpu=TRAFFIC, optimizer=lambda parameters: torch.optim.SGD(parameters))
    assert fused.step_time - plain.step_time == pytest.approx((7 - 3) * MB / 1e9)
    assert one(optimizer=torch.optim.Adafactor).memory < one().memory - 1.9 * MB


def test_duration_and_gpu_hours():
    model = torch.nn.Sequential(torch.nn.Embedding(10, 500), layer())
    options: dict[str, Any] = {"model": model, "inputs": torch.zeros(4, 25, dtype=torch.int64)}
    for amount in ({"tokens": "1.44M"}, {"samples": 57_600}):
        found = one(step_time=1, accumulate=2, **options, **amount)
        assert (found.duration, found.gpu_hours) == pytest.approx((3600, 2))


@pytest.mark.slow
def test_named_models_have_their_parameters_and_flops():
    from dectool.planning._architectures import ARCHITECTURES

    counts = {"resnet-50": 25_557_032, "vgg16": 138_357_544, "bert-large": 335_141_888}
    for name, count in (counts | {"gpt2": 124_439_808, "llama-3-8b": 8_030_261_248}).items():
        with torch.device("meta"):
            assert sum(p.numel() for p in ARCHITECTURES[name].build().parameters()) == count
    # Six FLOPs per weight and token, and causal attention.
    found = one(model="gpt2", inputs=None, batch="1x1024", autocast=False).step_time * 1e9
    assert found == pytest.approx(1024 * (6 * 123.5e6 + 12 * 7 * 1024 * 768), rel=0.01)


@pytest.mark.slow
def test_defaults_suit_the_network_and_use_its_best_collective():
    wan = sim.Link("1Gbps", "20ms", flow_bandwidth="1Mbps")
    plan = dectool.plan(layer(), network=sim.Fabric(sites=list("abcd"), wan=wan), step_time=1)
    names = " ".join(found.name for found in plan)
    assert all(name in names for name in ("SparseLoCo", "StreamingDiLoCo", "NoLoCo"))
    assert not any(note.startswith("Skipped") for note in plan.notes)
    exact, eight_bits = plan.groups["nothing"][0], plan["AllReduce(compressor=minmax8)"]
    assert exact.exposed == pytest.approx(4, rel=0.05)  # two quarters of a model per connection
    assert exact.exposed < 4 * eight_bits.exposed


@pytest.mark.slow
def test_unequal_gpus_add_asynchronous_defaults():
    gpus = [PRODUCTS, PRODUCTS.replace(compute_efficiency=0.5)]
    plan = dectool.plan(layer(), network=FAST, gpu=gpus, inputs=torch.empty(100, 500))
    assert not any(note.startswith("Skipped") for note in plan.notes)
    assert len(plan.groups["asynchrony"]) == 4


@pytest.mark.parametrize(
    "strategy",
    [
        optim.AllReduce("ring", "topk:0.1|cast:float16", 1 << 20, error_feedback=False),
        optim.StreamingDiLoCo(8, compressor="qsgd:7,norm=max,block=64", delay=0),
        optim.PerNode(optim.DiLoCo(2, topology=topology.ring(4)), topology.star(4)),
        optim.PerNode(optim.DiLoCo(2, 0.5, compressor="qsgd:7,norm=max")),
        optim.Hierarchical(topology.one_peer_exponential(4), "minmax8", update="awc"),
        optim.DecoupledDiLoCo(quorum=3),
        optim.DiLoCo(2, topology=topology.one_peer_hypercube(3)),
        algorithms.ATC(lr=1.0),
    ],
)
def test_printed_options_select_the_planned_strategy(strategy):
    planned = Candidate(strategy)
    parsed = Candidate(parse(shlex.split(planned.options)[1], 8, 4))
    assert type(parsed.strategy) is type(strategy)
    assert parsed.code(sharded=False) == planned.code(sharded=False)


def test_short_forms_of_strategies():
    assert parse("ddp", 2, 2) == optim.AllReduce()
    half = optim.AllReduce(compressor="cast:bfloat16", bucket_bytes=25_000_000)
    for text in ("ddp:bf16,25MB", "bf16:25MB", "allreduce:compressor=bf16,bucket_bytes=25MB"):
        assert parse(text, 2, 2) == half
    assert parse("diloco:every=5,fp16", 2, 2) == optim.DiLoCo(5, compressor="cast:float16")
    assert parse("pernode:awc,topology=star", 8, 4).topology.name == topology.star(4).name


@dataclasses.dataclass(frozen=True)
class TwoPeriods(optim.Strategy):  # type: ignore[name-defined,misc]
    """Averages the model every 2 steps, and Adam's first moment every 12."""

    reads: bool = False
    kinds: ClassVar[Any] = {}

    def step(self, r: Any, s: Any) -> Any:
        r.descend()
        if self.reads:
            r.trained[0].sum().item()
        if r.k % 12 == 11:
            r.comm.allreduce([r.optimizer.state[p]["exp_avg"] for p in r.trained])
        if r.k % 2:
            r.x = r.comm.allreduce(r.x)
        return s


@pytest.mark.slow
def test_custom_strategies_are_planned_with_their_real_traffic():
    assert one(TwoPeriods()).bytes == pytest.approx((1 / 2 + 1 / 12) * MB)
    with pytest.raises(UnsupportedOperation, match="TwoPeriods reads the values of tensors"):
        one(TwoPeriods(reads=True))


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"gpu": None}, "name the GPU"),
        ({"gpu": "h1000"}, "h100"),
        ({"inputs": None}, "pass a batch as inputs="),
        ({"batch": "2 by 4"}, "batch='2 by 4'"),
        ({"batch": 7}, "inputs has 100"),
        ({"accumulate": 0}, "accumulate"),
        ({"shard": "rack"}, "shard='rack'"),
        ({"shard": "node"}, "several ranks each"),
        ({"tokens": "1B"}, "have no tokens"),
        ({"samples": "many"}, "samples='many'"),
        ({"samples": 1, "tokens": 1}, "only one"),
        ({"optimizer": "lion"}, "optimizer='lion'"),
        ({"autocast": "bf16"}, "True or False"),
    ],
)
def test_invalid_arguments(options, message):
    with pytest.raises((ArgumentError, ArgumentTypeError), match=message):
        one(**options)


@pytest.mark.parametrize(("cost", "count"), [("launch", 72), ("host", 70)])
def test_a_plan_charges_the_launches_of_compression(cost, count):
    """The stub counts 70 on any number of ranks; a simulated GPU also sums the flags twice."""
    from benchmarks.cuda_stub.host_time import Model

    free = sim.GPU(
        "free", {"float32": 1e30}, 1e30, 1e30, launch=0, host=0, jitter=0, interference=0
    )
    network = sim.Fabric(4, nic=1e30, gpu=free.replace(**{cost: 1e-3}))
    candidates = [optim.AllReduce(compressor="minmax8")]
    (planned,) = dectool.plan(Model("meta"), network=network, step_time=1e-6, candidates=candidates)
    assert planned.step_time == pytest.approx(1e-3 * count, rel=0.01)
