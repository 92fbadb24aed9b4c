"""Training on the mock device, for what the stub in ``tests/cuda`` cannot show.

That is CuPy's kernels and transports, NCCL's blocking, and CUDA graphs.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

import numpy as np
import pytest
import torch
from torch.utils.checkpoint import checkpoint

import dectool
from dectool import algorithms, optim, topology
from dectool.errors import UnsupportedOperation
from tests.devices.programs import drawing, train, trainer, values
from tests.optim.test_checkpoint import ASYNCHRONOUS

pytestmark = pytest.mark.slow

BUCKETS = optim.AllReduce(bucket_bytes=100)
WITHOUT_THE_HOST = [
    optim.AllReduce(),
    BUCKETS,
    optim.AllReduce(bucket_bytes=100, compressor="cast:bfloat16"),
    optim.ATC(),
    optim.AWC(),
    optim.AWC("minmax8"),
]


def check_bits(devices, program, *args, merged=0, **how):
    real = devices.run(program, args=("gpu", *args), timeout=30, **how)
    expected = dectool.run(program, args=("cpu", *args), **how)
    assert np.array(real.values).tobytes() == np.array(expected.values).tobytes()
    assert (real.messages, real.bytes) == (expected.messages - merged, expected.bytes)


@pytest.mark.sample
@pytest.mark.parametrize("n", [1, 2, 3, 4])
@pytest.mark.parametrize("strategy", [BUCKETS, optim.AWC("minmax8"), optim.DiLoCo(3)], ids=repr)
def test_one_to_four_ranks(devices, strategy, n):
    check_bits(devices, train, strategy, n=n)


@pytest.mark.parametrize("devices", ["ipc", "mixed", "staged"], indirect=True)
def test_other_transports(devices):
    for strategy in (BUCKETS, optim.AWC(), optim.AWC("minmax8")):
        check_bits(devices, train, strategy, 4, n=4)


@pytest.mark.parametrize(
    "strategy",
    [
        optim.AllReduce(compressor="sign"),
        optim.AWC("qsgd:127,norm=max"),
        optim.StreamingDiLoCo(4, fragments=2, delay=1, compressor="qsgd:7,norm=max"),
        algorithms.LEAD(lr=1.0, compressor="qsgd:4"),
    ],
    ids=lambda one: one.name,
)
def test_compressors_with_cuda_kernels(devices, strategy):
    check_bits(devices, train, strategy, n=4, ranks_per_node=2)


@pytest.mark.sample(4)
@pytest.mark.parametrize("strategy", ASYNCHRONOUS, ids=lambda one: one.name)
def test_asynchronous_strategies_descend(devices, strategy):
    def program(comm):
        model, _, x, step = trainer(comm, "gpu", strategy)
        x.copy_(comm.broadcast(x))
        before = model(x).square().mean().item()
        for _ in range(14):
            step()
            comm.barrier()
        return model(x).square().mean().item() / before

    assert max(devices.run(program, n=3).values) < 1


@pytest.mark.parametrize("compressor", ["minmax8", "minmax8:1000", "cast:bfloat16"])
def test_a_model_of_several_pieces(devices, compressor):
    def program(comm, where):
        x = torch.nn.Parameter(drawing(comm, where)(1_100_001))
        sgd = torch.optim.SGD([x], lr=0.1)
        optimizer = optim.DistributedOptimizer(sgd, comm, optim.ATC(compressor), broadcast=False)
        x.sum().backward()
        optimizer.step()
        return x.detach().cpu().numpy()

    # Each GPU sends its two buckets as one, if a kernel can compress all pieces at once.
    check_bits(devices, program, n=2, merged=2 * (compressor != "minmax8:1000"))


@pytest.mark.parametrize("factor", [0.0, 0.7])
def test_an_edit_through_data_is_refused_unless_it_zeroes_the_gradient(devices, factor):
    def program(comm):
        model, optimizer, x, _ = trainer(comm, "gpu", optim.AllReduce())
        try:
            for k in range(8):
                optimizer.zero_grad()
                model(x).sum().backward()
                next(model.parameters()).grad.data.mul_(factor if k > 2 else 1.0)
                optimizer.step()
                next(model.parameters()).sum().item()  # the device catches up
        except dectool.errors.UnsupportedOperation as error:
            return "modified before" in str(error)
        return False

    assert devices.run(program, n=2).values == [bool(factor)] * 2


@pytest.mark.parametrize("strategy", [*WITHOUT_THE_HOST, optim.DiLoCo(1)], ids=repr)
def test_the_host_never_waits_for_the_device(devices, strategy):
    def program(comm):
        from tests.devices import fake_gpu

        model, optimizer, x, step = trainer(comm, "gpu", strategy)
        step()
        fake_gpu.waits.clear()
        fake_gpu.device.waits, before = 0, comm.bytes_sent
        model(x).sum().backward()
        in_hooks = comm.bytes_sent > before
        optimizer.clip_grad_norm_(1.0)
        optimizer.step()
        return in_hooks, fake_gpu.waits, fake_gpu.device.waits

    early = isinstance(strategy, optim.AWC) or bool(getattr(strategy, "bucket_bytes", 0))
    assert devices.run(program, n=3).values == [(early, [], 0)] * 3


@pytest.mark.parametrize("strategy", [BUCKETS, optim.AWC()], ids=repr)
def test_ranks_with_other_passes_than_their_neighbors(devices, strategy):
    """Fewer steps, layers that are computed anew, a forward pass alone, and changing graphs."""

    def program(comm, where):
        model, optimizer, x, _ = trainer(comm, where, strategy)
        with optimizer.join():
            for _ in range(1 + comm.rank):
                hidden = model[:2](x)
                y = checkpoint(model[2], hidden, use_reentrant=True, preserve_rng_state=False)
                y.square().mean().backward()
                optimizer.step()
                optimizer.zero_grad()
        if comm.rank == 1:
            model(x)
        return values(model)

    check_bits(devices, program, topology=topology.one_peer_exponential(4))


@pytest.mark.parametrize("strategy", [BUCKETS, optim.AWC()], ids=repr)
def test_a_change_of_what_has_left_is_refused(devices, strategy):
    def program(comm):
        model, optimizer, x, step = trainer(comm, "gpu", strategy)
        step()
        model(x).sum().backward()
        model[2].weight.data.mul_(0.9)
        model[2].weight.grad.mul_(0.9)
        optimizer.step()

    with pytest.raises(UnsupportedOperation, match="changed before"):
        devices.run(program, n=2)


def replayed(comm, strategy):
    """Take eight steps, the last five of them without the code of the program or of dectool."""
    from tests.devices import fake_gpu

    model, _, _, step = trainer(comm, "gpu", strategy)
    step()
    step()
    fake_gpu.device.graph = graph = []
    step()
    fake_gpu.device.graph = None
    for work in 5 * graph:
        work()
    return values(model)


@pytest.mark.parametrize("strategy", WITHOUT_THE_HOST, ids=repr)
def test_a_graph_repeats_a_step(devices, strategy):
    real = devices.run(replayed, n=3, args=(strategy,))
    assert np.array_equal(real.values, dectool.run(train, n=3, args=("cpu", strategy)).values)


@pytest.mark.parametrize(
    ("devices", "strategy", "words"),
    [
        ("nccl", optim.DiLoCo(5), "the steps of DiLoCo differ"),
        ("nccl", optim.ATC("qsgd:4"), "it involves the host"),
        ("ipc", optim.ATC(), "it involves the host"),
        ("staged", optim.AllReduce(), "it involves the host"),
    ],
    indirect=["devices"],
)
def test_a_graph_that_would_leave_something_out_is_refused(devices, strategy, words):
    with pytest.raises(UnsupportedOperation, match=words):
        devices.run(replayed, n=2, args=(strategy,))


@dataclass(frozen=True)
class InOwnOrder(algorithms.Algorithm):
    lr: float

    def init(self, comm, x, grad):
        return algorithms.State(x=x)

    def step(self, comm, s, grad):
        calls = [partial(comm.ineighbor_allreduce, s.x), partial(comm.iallreduce, grad(s.x))]
        order = -1 if comm.rank % 2 else 1
        mixed, mean = [call() for call in calls[::order]][::order]
        return algorithms.State(x=mixed.wait() - self.lr * mean.wait())


class OnHost(InOwnOrder):
    on_host = True


def test_an_algorithm_on_the_host_may_start_operations_in_its_own_order(devices):
    check_bits(devices, train, OnHost(1.0), n=2, topology=topology.ring(2))
