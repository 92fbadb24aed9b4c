"""GPUs as compute models, a rank's one device, and the costs of collectives."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

import dectool
from dectool import compression, sim
from dectool._gpu_work import Operator
from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.optim._pipeline import _stages

GPU = sim.GPU(
    "round",
    {"float32": 1e9, "float16": 4e9},
    bandwidth=2e6,
    memory="1GB",
    compute_efficiency=0.5,
    memory_efficiency=0.5,
    launch=0.25,
    interference=0,
    jitter=0,
)
FAST = GPU.replace(bandwidth=1e30, launch=0)
X = np.zeros(250_000, np.float32)


def test_an_operator_takes_a_launch_and_the_longer_of_products_and_traffic():
    assert GPU.time([Operator(1e6, 1e9)]) == 0.25 + 2
    assert GPU.time([Operator(1e6, 1e9, "float16")]) == 0.25 + 1
    assert GPU.time([Operator(0, 1e9, "bfloat16", kernels=4)]) == 1 + 2
    assert dectool.run(computes, n=1, compute=GPU, args=(4e9,)).time == 2
    jitter = GPU.replace(jitter=0.1).draw(np.random.default_rng(0), 100_000)
    assert (jitter.mean(), jitter.std()) == pytest.approx((1, 0.1), rel=0.01)


def test_attention_and_float32_have_their_own_rates():
    gpu = FAST.replace(attention_factor=0.5, float32_factor=0.25)
    assert gpu.time([Operator(0, 1e9, "float16", kind="attention")]) == 1
    assert gpu.time([Operator(0, 1e9, "float16", kind="products")]) == 0.5
    assert gpu.time([Operator(0, 1e9, "tf32")]) == gpu.time([(0, 1e9, "float32", 1)]) == 8


def test_the_host_bounds_small_operators_and_runs_ahead_of_large_ones():
    gpu, small, large = FAST.replace(host=1), Operator(0, 5e7), Operator(0, 5e9)
    assert gpu._finish_times([small] * 5)[-1] == 5
    assert gpu._finish_times([large, *[small] * 5])[-1] == pytest.approx(10.5)
    assert gpu._finish_times([*[small] * 5, large])[-1] == 15


@pytest.mark.parametrize(
    ("name", "best"),
    [("NVIDIA A10G", 69.5), ("l4", 70.9), ("t4", 42.7), ("l40s", 269.2), ("NVIDIA H20", 142.3)],
)
def test_presets_are_below_the_best_measured_product(name, best):
    """TFLOP/s in zzc0721/torch-performance-test-data."""
    assert 0.7 < 1 / sim.GPU.preset(name).time([Operator(0, 1e12, "float16")]) / best < 1


def computes(comm: Any, flops: float) -> None:
    with comm.computing(flops):
        pass


def test_presets_and_the_names_that_cuda_reports():
    for name in sim.GPU.presets():
        gpu = sim.GPU.preset(name)
        assert gpu.name == name
        assert gpu.source
        assert gpu.flops["float16"] > gpu.flops["float32"] >= gpu.flops["float64"]
    assert sim.GPU.preset("NVIDIA H100 80GB HBM3") == sim.GPU.preset("H100")
    assert sim.GPU.preset("Tesla V100-SXM2-32GB").memory == 32 * 2**30
    for text in ("NVIDIA A100 80GB PCIe", "NVIDIA RTX 6000 Ada Generation", "NVIDIA H100 NVL"):
        assert sim.GPU.preset(text).name.endswith(("pcie", "ada", "nvl"))


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"flops": {"float16": 1}}, "must map dtypes to rates"),
        ({"flops": {"float32": 1, "half": 1}}, "unknown key 'half'"),
        ({"memory_efficiency": 64}, "memory_efficiency=64 must be a fraction"),
        ({"compute_efficiency": 0}, "compute_efficiency=0"),
        ({"memory": 0}, "memory=0"),
        ({"launch": "5 apples"}, "launch"),
        ({"bandwith": 1}, "bandwidth"),
    ],
)
def test_invalid_gpus(changes, message):
    with pytest.raises((ArgumentError, ArgumentTypeError), match=message):
        sim.GPU.preset("a100", **changes)


@pytest.mark.parametrize(
    "gpu", ["h100", ["t4", "a100"], GPU, [GPU, {"name": "a100", "memory": "40GB"}]]
)
def test_cluster_files_keep_their_gpus(gpu, tmp_path):
    costs = {"collective_efficiency": 0.5, "bucket_overhead": "2ms"}
    fabric = sim.Fabric(2, 2, nic=10, gpu=gpu, **costs)
    assert sim.Fabric.load(fabric.save(tmp_path / "cluster.toml")) == fabric
    with pytest.raises(ArgumentError, match="gpu has 2 entries, but nodes=3"):
        fabric.replace(nodes=3, gpu=["t4", "t4"])


def test_forgotten_units_and_deep_files(tmp_path):
    path = tmp_path / "cluster.toml"
    path.write_text("nodes = 2\n[nic]\nbandwidth = 25\nlatency = 10\n")
    with pytest.warns(RuntimeWarning) as caught:
        assert sim.Fabric.load(path).nic.bandwidth == 25
    assert ['"25Gbps"' in str(caught[0].message), '"10us"' in str(caught[1].message)] == [True] * 2
    for depth in (40, 5000):
        path.write_text("nic = " + "[" * depth + "]" * depth)
        with pytest.raises(ArgumentError, match=r"cluster\.toml: .* more than 32 levels"):
            sim.Fabric.load(path)


def buckets(comm: Any, count: int, seconds: float = 0.0, compressor: Any = None) -> None:
    requests = [comm.iallreduce(part, compressor=compressor) for part in np.split(X, count)]
    comm.elapse(seconds)
    for request in requests:
        request.wait()


@pytest.mark.parametrize("count", [1, 5])
@pytest.mark.parametrize("seconds", [0, 0.5, 7])
@pytest.mark.parametrize(
    "kind", [sim.AlphaBeta, lambda codec: sim.Fabric(2, nic=1e30, codec=codec)]
)
def test_compression_and_computation_share_one_device(count, seconds, kind):
    """Each of two ranks compresses 1.5 MB and decompresses 1 MB, at 1 MB/s."""
    network, cast = kind(codec=sim.Codec(1e6, 1e6)), compression.get("fp16")
    result = dectool.run(buckets, n=2, network=network, args=(count, seconds, cast))
    assert result.time == pytest.approx(2.5 + seconds)


def test_a_gpu_times_compressors_and_sums():
    """A cast moves 1.5 bytes per byte, and a sum three, at 1 MB/s."""
    options: dict[str, Any] = {"n": 2, "compute": GPU.replace(launch=0)}
    assert dectool.run(buckets, args=(1,), **options).time == pytest.approx(1.5)
    cast = compression.get("bf16")
    compressed = dectool.run(buckets, args=(1, 0, cast), **options)
    assert compressed.time == pytest.approx(2.5 * 1.5 + 1.5)


def test_decompressing_top_k_takes_the_time_measured_on_an_h200():
    """It moved the vector and 2% more at 0.42 of a copy's 4,141 GB/s."""
    measured = 1.02 * 2**29 / (0.42 * 4141e9)
    planned = sim.GPU.preset("h200").codec_time("topk", "decompress", 2**29)
    assert planned == pytest.approx(measured, rel=0.1)


def test_compressing_top_k_takes_the_time_measured_on_an_h200():
    planned = sim.GPU.preset("h200").codec_time("topk", "compress", 2**29)
    assert planned == pytest.approx(478e-6, rel=0.1)


def test_error_feedback_decompresses_and_subtracts_what_it_sends():
    """Each of two ranks compresses 1.5 MB, decompresses 2.5 MB and adds 2.5 MB."""

    def program(comm: Any) -> None:
        z, cast = np.ones(250_000, np.float32), compression.get("fp16")
        _stages.mean_with_feedback(comm, z, None, cast, 0, hierarchical=False, blocking=True)

    network = sim.Fabric(2, nic=1e30, codec=sim.Codec(1e6, 1e5), sum_bandwidth=1e4)
    assert dectool.run(program, network=network).time == pytest.approx(1.5 + 25 + 250)


def test_overlapped_communication_delays_computation():
    def gossips(comm: Any, seconds: float) -> None:
        request = comm.ineighbor_allreduce(X)
        comm.elapse(seconds)
        request.wait()

    options: dict[str, Any] = {"network": sim.Fabric(2, nic=1e6)}
    options["compute"] = FAST.replace(interference=0.1)
    assert dectool.run(buckets, args=(1, 3), **options).time == pytest.approx(3.1)
    assert dectool.run(gossips, args=(3,), **options).time == pytest.approx(3.1)
    assert dectool.run(gossips, args=(0.5,), **options).time == pytest.approx(1)


def test_on_gpus_a_late_rank_delays_a_series_of_collectives_only_by_its_lateness():
    def program(comm: Any, late: float) -> None:
        comm.elapse(late * (comm.rank == 0))
        buckets(comm, 5)

    options: dict[str, Any] = {"network": sim.Fabric(8, nic=1e6), "compute": FAST}
    on_time, late = (dectool.run(program, args=(x,), **options).time for x in (0.0, 0.15))
    assert (on_time, late) == pytest.approx((1.75, 1.9))


def test_collectives_have_their_own_efficiency_and_a_cost_per_bucket():
    network = sim.Fabric(2, nic=1e6, collective_efficiency=0.25)
    assert dectool.run(lambda comm: comm.allreduce(X), network=network).time == pytest.approx(4)
    assert dectool.run(lambda comm: comm.neighbor_allreduce(X), network=network).time == 1
    network = sim.Fabric(2, nic=sim.Link(1e6, 0.01), bucket_overhead=0.1)
    assert dectool.run(buckets, network=network, args=(5,)).time == pytest.approx(1 + 5 * 0.12)


@pytest.mark.parametrize("measured", [False, True])
def test_on_gpus_half_precision_travels_in_16_bits_with_the_same_result(measured):
    def program(comm: Any) -> Any:
        return comm.allreduce(comm.rng("x").standard_normal(500_000).astype(np.float16))

    times = sim.CollectiveTimes("allreduce", {1e3: 1e-3, 4e6: 4}, nodes=2)
    network = sim.Fabric(2, nic=1e6, collectives=[times] * measured)
    wide, narrow = (dectool.run(program, network=network, compute=one) for one in (None, FAST))
    assert (wide.time, narrow.time) == pytest.approx((2, 1))
    assert (wide.bytes, narrow.bytes) == (4e6, 2e6)
    assert np.array_equal(wide.values, narrow.values)
