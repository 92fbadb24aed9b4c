"""NCCL's own collectives on the checking device, and what a steady step costs."""

from __future__ import annotations

import dataclasses
import warnings

import numpy as np
import pytest
import torch

import dectool
from dectool import algorithms, compression, optim, topology
from dectool.backends.mpi.operations import _transfer_checks
from dectool.communicator.operations import _rounds
from dectool.errors import BackendError, ContractError, UnsupportedOperation
from dectool.optim._pipeline import _codecs
from tests.devices import programs
from tests.mpi.window_ways import by_way
from tests.optim.test_checkpoint import EVERY_STEP, IN_ROUNDS

NATIVE = pytest.mark.parametrize("devices", ["native"], indirect=True)
slow = pytest.mark.slow


def device_of(comm):
    return comm._operations.engine.devices.arrays.device


def host_messages(comm):
    """Return a list that collects the host messages from now on, except the mock's data."""
    engine, found = comm._operations.engine, []
    post = engine.post

    def counting(message, dest, channel, **named):
        if channel != ("a transfer between devices",):
            found.append(channel)
        post(message, dest, channel, **named)

    engine.post = counting
    return found


@pytest.mark.slow
@NATIVE
@pytest.mark.parametrize("n", [2, 3])
def test_results_agree_with_the_simulator_up_to_rounding(devices, n):
    real = devices.run(programs.collectives, n=n, args=("gpu",), timeout=30)
    programs.check_collectives(real, dectool.run(programs.collectives, n=n, args=("cpu",)))


@slow
@NATIVE
def test_deterministic_keeps_the_bits_of_the_simulator(devices):
    def program(comm):
        mean = comm.allreduce(comm.rng("x").normal(size=1000))
        return mean.tobytes(), comm.backend == "mpi" and device_of(comm).nccl_calls["all_reduce"]

    expected = dectool.run(program, n=3).values[0][0]
    assert devices.run(program, n=3, deterministic=True).values == [(expected, 0)] * 3
    (bits, calls), *others = devices.run(program, n=3).values
    assert bits != expected
    assert others == [(bits, calls)] * 2
    assert calls == 1


@slow
@NATIVE
def test_the_traffic_of_a_collective_is_that_of_a_ring(devices):
    def program(comm, algorithm):
        x = np.ones((comm.size, 30))
        comm.allreduce(x, algorithm=algorithm), comm.allgather(x), comm.reduce_scatter(x)
        comm.broadcast(x, 1)

    real, ring = (
        devices.run(program, n=3, args=("auto",)),
        dectool.run(program, n=3, args=("ring",)),
    )
    assert (real.messages, real.bytes) == (ring.messages, ring.bytes)


@slow
@NATIVE
@pytest.mark.parametrize(
    ("strategy", "call"),
    [
        (optim.AllReduce(), "all_reduce"),
        (optim.AllReduce(bucket_bytes=1 << 14), "all_reduce"),
        (optim.DiLoCo(1), "all_reduce"),
        (optim.ATC(), "group"),
        (optim.AWC(), "group"),
    ],
    ids=repr,
)
def test_a_steady_step_has_one_call_per_bucket_and_nothing_on_the_host(devices, strategy, call):
    def program(comm):
        from tests.devices import fake_gpu

        model, optimizer, _, step = programs.trainer(comm, "gpu", strategy, "SGD", 1001)
        for _ in range(4):
            step()
        device, messages = device_of(comm), host_messages(comm)
        device.nccl_calls.clear()
        fake_gpu.waits.clear()
        device.waits, device.peak, before = 0, device.allocated, device.allocated
        step()
        buckets = optimizer._replica.pipeline.buckets
        extra = (device.peak - before) / optimizer._replica.x.nbytes
        # Gradient buckets are followed by the flags of unused parameters.
        count = 1 if buckets is None else len(buckets.spans) + 1
        assert device.misaligned == 0
        assert not any(p.data_ptr() % 16 for p in model.parameters())
        return count, dict(device.nccl_calls), messages, device.waits, fake_gpu.waits, extra

    for count, calls, *host, extra in devices.run(
        program, topology=topology.one_peer_exponential(4)
    ).values:
        assert calls == {call: count}
        assert host == [[], 0, []]
        assert extra <= (call == "group")


@pytest.mark.slow
@NATIVE
@pytest.mark.parametrize(
    ("dtype", "deterministic", "most"),
    [("float32", False, 1.0), ("float16", False, 1.0), ("float32", True, 1.51)],
)
def test_memory_of_a_non_blocking_allreduce(devices, dtype, deterministic, most):
    def program(comm):
        x = np.ones(1 << 16, dtype)
        comm.iallreduce(x).wait()
        return device_of(comm).peak / x.nbytes

    assert max(devices.run(program, n=4, deterministic=deterministic).values) <= most


@slow
@pytest.mark.parametrize("algorithm", ["ring", "rabenseifner"])
def test_rounds_send_from_aligned_addresses(devices, algorithm):
    def program(comm):
        total = comm.allreduce(np.ones(100_003, np.float32), "sum", algorithm)
        return set(total), device_of(comm).misaligned

    assert devices.run(program, n=3).values == [({3.0}, 0)] * 3


@pytest.mark.parametrize("n", [8, 96])
def test_blocks_of_a_large_model_are_aligned_and_balanced(n):
    cuts = _rounds.aligned_blocks(124_439_957, n)
    assert not (cuts[:-1] % 4).any()
    assert np.ptp(np.diff(cuts)) < 8
    assert cuts[-1] == 124_439_957


@slow
@NATIVE
def test_communicators_of_the_same_ranks_share_a_connection(devices):
    def program(comm):
        for _ in range(5):
            comm.split(comm.rank % 2).allreduce(np.ones(3))
        _, _, _, step = programs.trainer(comm, "gpu", optim.AWC())
        step(), step()
        return device_of(comm).nccl_calls["connect"]

    assert devices.run(program, n=4).values == [2] * 4


@pytest.mark.slow
@pytest.mark.parametrize("compressor", [None, "minmax8"])
def test_a_hierarchical_average_overlaps_with_the_backward_pass(devices, compressor):
    def program(comm, where):
        nodes = topology.complete(2)
        strategy = optim.Hierarchical(nodes, compressor=compressor, update="awc")
        model, optimizer, x, step = programs.trainer(comm, where, strategy)
        step(), step()
        before = comm.bytes_sent
        model(x).square().mean().backward()
        assert where == "cpu" or comm.bytes_sent > before
        optimizer.step()
        assert where == "cpu" or device_of(comm).nccl_calls["connect"] == 3
        return programs.values(model)

    real = devices.run(program, n=4, ranks_per_node=2, args=("gpu",), timeout=30)
    expected = dectool.run(program, n=4, ranks_per_node=2, args=("cpu",))
    assert np.array_equal(real.values, expected.values)


def in_opposite_orders(comm):
    other, x = comm.split(0, key=-comm.rank), np.ones(3)
    comm.allreduce(x), other.allreduce(x)
    comm.iallreduce(x).wait(), other.iallreduce(x).wait()
    for request in [one.iallreduce(x) for one in (comm, other)[:: 1 - 2 * comm.rank]]:
        request.wait()


@slow
@NATIVE
def test_the_order_between_communicators_is_checked(devices):
    def as_one_group(comm, debug):
        """Leave the check to the mock, or to the debug mode."""
        with pytest.MonkeyPatch.context() as patch:
            identify = _transfer_checks._identify
            patch.setattr(_transfer_checks, "_identify", lambda context: (identify(context)[0], ()))
            patch.setenv("DECTOOL_DEBUG", debug)
            in_opposite_orders(comm)

    with pytest.raises(ContractError, match="has started a different operation"):
        devices.run(in_opposite_orders, n=2, timeout=30)
    with pytest.raises(BackendError, match="same order, on all communicators together"):
        devices.run(as_one_group, n=2, args=["0"], timeout=30)
    with pytest.raises(ContractError, match="has started a different operation"):
        devices.run(as_one_group, n=2, args=["1"], timeout=30)


@slow
def test_a_mismatch_that_nccl_cannot_notice_is_reported_at_the_end(devices):
    def program(comm):
        same_size = [np.ones(4, np.float32), np.ones(2)]
        for x in same_size + same_size[:: 1 - 2 * comm.rank]:
            comm.neighbor_allreduce(x)

    with pytest.raises(ContractError, match="NCCL transfer that differs in order, shape or dtype"):
        devices.run(program, n=2, timeout=30)


@slow
def test_host_arrays_on_one_rank_are_an_error(devices):
    def program(comm):
        draw = programs.drawing(comm, "gpu")
        comm.neighbor_allreduce(draw(3))
        comm.neighbor_allreduce(draw(4).cpu() if comm.rank else draw(4))

    with pytest.raises(ContractError, match="on a device"):
        devices.run(program, n=2, timeout=30)


@slow
def test_pair_gossip_uses_nccl_once_it_is_connected(devices):
    def program(comm):
        arrays, x, found = comm._operations.engine.devices.arrays, np.full(4, 2.0 * comm.rank), []
        for _ in range(2):
            before = arrays.fetched
            found.append((comm.pair_gossip(x, min(comm.rank ^ 1, 2))[0], arrays.fetched - before))
            comm.allreduce(x)
        return found

    paired, alone = [(1.0, 32), (1.0, 0)], [(4.0, 0)] * 2
    assert devices.run(program, n=3).values == [paired, paired, alone]


@slow
def test_large_arrays_are_staged_through_a_small_ring_of_pinned_memory(devices):
    def program(comm):
        arrays, sizes = comm._operations.engine.devices.arrays, []
        pin = arrays.device.pinned
        arrays.device.pinned = lambda nbytes: sizes.append(nbytes) or pin(nbytes)
        x = np.arange(1_500_001.0) + comm.rank  # maxima are computed on the host
        return np.array_equal(comm.allreduce(x, "max"), x + 1 - comm.rank), max(sizes)

    assert devices.run(program, n=2).values == [(True, 2 << 20)] * 2


def in_two_steps(strategy):
    if isinstance(strategy, optim.PerNode):
        return optim.PerNode(optim.DiLoCo(2))
    if isinstance(strategy, optim.StreamingDiLoCo):
        return dataclasses.replace(strategy, every=4, delay=1)
    if isinstance(strategy, optim.SparseLoCo):
        return dataclasses.replace(strategy, every=2, delay=min(strategy.delay, 1))
    return dataclasses.replace(strategy, every=2)


def is_on_gpus(strategy):
    return not isinstance(getattr(strategy, "compressor", None), compression.QSGD)


@slow
@NATIVE
@pytest.mark.sample(4)
@pytest.mark.parametrize(
    ("strategy", "kind"),
    [
        *((one, "SGD") for one in EVERY_STEP if is_on_gpus(one)),
        *((in_two_steps(one), "SGD") for one in IN_ROUNDS if is_on_gpus(one)),
        (optim.CHOCO(), "SGD"),
        (optim.QuasiGlobalMomentum(), "SGD"),
        (optim.DeMo(keep=2, chunk=4), "SGD"),
        (optim.OneBitAdam(warmup=2), "AdamW"),
        (optim.QAdam(warmup=2), "AdamW"),
    ],
    ids=lambda one: getattr(one, "name", one),
)
def test_no_strategy_moves_the_model_through_the_host(devices, strategy, kind):
    def program(comm):
        from tests.devices import fake_gpu

        with warnings.catch_warnings(action="error", category=RuntimeWarning):
            _, optimizer, _, step = programs.trainer(comm, "gpu", strategy, kind, 1024)
        arrays = comm._operations.engine.devices.arrays
        for k in range(8):
            if k == 4:
                arrays.fetched = arrays.uploaded = 0
                fake_gpu.crossed.clear()
            step()
        crossed = sum(fake_gpu.crossed) + arrays.fetched + arrays.uploaded
        return crossed / 4 / optimizer._replica.x.nbytes

    # What remains are PowerSGD's left factors and SPARTA's indices.
    most = 0.25 if strategy.name in ("PowerSGD", "SPARTA") else 0.01
    assert max(devices.run(program, n=4, ranks_per_node=2).values) < most


@slow
@pytest.mark.parametrize(
    ("strategy", "text"),
    [
        (optim.AWC("natural"), "runs on the CPU, so each exchange copies"),
        (algorithms.QSGD(lr=1.0, compressor="natural"), "compression falls back to the CPU"),
    ],
)
def test_what_runs_on_the_host_says_so(devices, strategy, text):
    def program(comm):
        with pytest.warns(RuntimeWarning, match=text):
            programs.train(comm, "gpu", strategy, 1)

    devices.run(program, n=1)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16])
@pytest.mark.parametrize("count", [3, 64, 1003])
def test_block_topk_in_pytorch_has_the_bytes_of_the_host(dtype, count):
    C = compression.BlockTopK(5, block=32)
    x = torch.randint(-4, 5, (count,), generator=torch.Generator().manual_seed(0)).to(dtype)
    x[1] = float("-inf")
    payload, data = C.compress(x), _codecs.encode_topk(C, x)
    assert data.numpy().tobytes() == payload.to_bytes()
    assert torch.equal(_codecs.decode_topk(C, data, x), C.decompress(payload))


@slow
def test_a_container_with_a_few_host_numbers_stays_on_the_gpu(devices):
    def program(comm, where):
        x = programs.drawing(comm, where)(1000)
        mean = comm.allreduce({"x": x, "loss": 1.0 * comm.rank, "w": np.float32([comm.rank])})
        rows = comm.allgather((x, np.array([comm.rank, 7])))
        assert (mean["x"].device, type(mean["w"]), type(mean["loss"])) == (
            x.device,
            np.ndarray,
            float,
        )
        assert where == "cpu" or comm._operations.engine.devices.arrays.fetched < 100
        return mean["x"].cpu().tolist(), mean["loss"], mean["w"].tolist(), rows[1].tolist()

    expected = dectool.run(program, n=3, args=("cpu",)).values
    assert devices.run(program, n=3, args=("gpu",)).values == expected


@pytest.mark.slow
@pytest.mark.parametrize("changed", [False, True])
def test_guards_launch_no_kernels_after_the_first_steps(devices, changed):
    def program(comm):
        from tests.devices import fake_gpu

        model, optimizer, x, step = programs.trainer(comm, "gpu", optim.AllReduce(bucket_bytes=100))
        for _ in range(4):
            step()
        fake_gpu.launches.clear()
        model(x).mean().backward()
        if changed:
            model[0].weight.grad.mul_(0.5)
        optimizer.step()
        return sum(op is torch.ops.aten.sum.dim_IntList for op in fake_gpu.launches)

    if changed:
        with pytest.raises(UnsupportedOperation, match=r"0.weight.* was changed before"):
            devices.run(program, n=2)
    else:
        assert devices.run(program, n=2).values == [2, 2]  # the gradients of two biases


@slow
def test_a_remote_write_does_not_wait_for_the_work_of_its_target(devices):
    def program(comm):
        with comm.window(np.full(4, 1.0 + comm.rank), "x") as window:
            comm.barrier()
            before = device_of(comm).drains
            comm.barrier()
            if comm.rank:
                window.put()
                window.flush()
            comm.barrier()
            drains = device_of(comm).drains - before
            return drains, window.update()[0]

    assert devices.run(by_way(program, "messages"), n=2).values[0] == (0, 1.5)


@slow
@NATIVE
@pytest.mark.parametrize(
    ("compressor", "calls", "error"),
    [
        ("cast:bfloat16", {"all_reduce": 1}, 0.03),
        ("minmax8", {"reduce_scatter": 1, "all_to_all": 1, "all_gather": 2}, 0.04),
    ],
)
def test_a_compressed_allreduce_uses_the_collectives_of_nccl(devices, compressor, calls, error):
    def program(comm):
        draw, C = programs.drawing(comm, "gpu"), compression.get(compressor)
        for size, dtype in ((1, "float32"), (1003, "float32"), (4096, "float32"), (99, "float16")):
            x = draw(size, dtype=dtype)
            for op, factor in (("sum", comm.size), ("mean", 1)):
                exact = comm.allreduce(x, op).cpu()
                device_of(comm).nccl_calls.clear()
                found = comm.iallreduce(x, op, compressor=C).wait().cpu()
                made = dict(device_of(comm).nccl_calls)
                torch.testing.assert_close(found, exact, rtol=0, atol=factor * error)
                assert size != 4096 or made == calls
        return found.numpy().tobytes(), device_of(comm).misaligned

    found = devices.run(program, n=4, ranks_per_node=2).values
    assert found == [(found[0][0], 0)] * 4


@pytest.mark.slow
@NATIVE
def test_error_feedback_within_nodes_of_gpus_loses_nothing(devices):
    def program(comm):
        x = torch.nn.Parameter(0 * (g := programs.drawing(comm, "gpu")(1001)))
        strategy = optim.AllReduce(compressor="topk:0.5")
        optimizer = optim.DistributedOptimizer(torch.optim.SGD([x], lr=1.0), comm, strategy)
        for k in range(30):  # only the first step has a gradient; the others deliver its rest
            x.grad = g * (k == 0)
            optimizer.step()
        return (x + comm.allreduce(g)).abs().max().item()

    assert max(devices.run(program, n=4, ranks_per_node=2).values) < 1e-6


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_half_precision_models_are_compressed_on_the_gpu(devices, dtype):
    def program(comm, where):
        draw, found = programs.drawing(comm, where), []
        for strategy in (
            optim.AWC("minmax8"),
            optim.ATC("qsgd:7"),
            optim.Hierarchical(compressor="minmax8"),
            optim.AllReduce(compressor="sign", error_feedback=False),
        ):
            x = torch.nn.Parameter(draw(999).to(dtype))
            optimizer = optim.DistributedOptimizer(torch.optim.SGD([x], lr=0.1), comm, strategy)
            for _ in range(3):
                before = where == "gpu" and comm._operations.engine.devices.arrays.fetched
                x.square().sum().backward()
                optimizer.step()
            assert where == "cpu" or comm._operations.engine.devices.arrays.fetched - before < 99
            found.append(x.detach().cpu().float().numpy().tobytes())
        return found

    real = devices.run(program, n=2, ranks_per_node=1, args=("gpu",))
    assert real.values == dectool.run(program, n=2, args=("cpu",)).values


@slow
@NATIVE
def test_a_slow_exchange_between_nodes_does_not_hold_up_the_steps_within_one(devices):
    """The second node begins a round's exchange only after the first has taken further steps."""

    def program(comm, where):
        strategy = optim.PerNode(optim.EagerDiLoCo(every=3))
        model, optimizer, _, step = programs.trainer(comm, where, strategy, "SGD", 130_001)
        assert len(optimizer._replica.spans) > 1
        for k in range(10):
            if k == 5 and comm.node_rank == 1:
                comm.recv(comm.rank - 2)
            step()
            if k == 7 and comm.node_rank == 0:
                comm.send(0, comm.rank + 2)
        return programs.values(model)

    real = devices.run(program, n=4, ranks_per_node=2, args=("gpu",), timeout=60)
    expected = dectool.run(program, n=4, ranks_per_node=2, args=("cpu",))
    np.testing.assert_allclose(real.values, expected.values, rtol=0, atol=1e-6)
