"""What users run, on the mock GPU: DDP, ``dectool run``, Lightning, compilation and autocast."""

from __future__ import annotations

import contextlib

import numpy as np
import pytest
import torch

import dectool
from dectool import optim
from tests.devices import programs

pytestmark = pytest.mark.slow

STRATEGIES = [optim.AllReduce(bucket_bytes=100), optim.AWC(), optim.AWC("minmax8"), optim.DiLoCo(3)]


def wrapped_training(comm, where, strategy, precision):
    """Train as a DDP script does; return the weights, and whether the host has waited lately."""
    dtype = torch.bfloat16 if precision == "bfloat16" else torch.float32
    x = programs.drawing(comm, where)(4, 5).to(dtype)
    torch.manual_seed(comm.rank)
    layers = torch.nn.Linear(5, 7), torch.nn.Tanh(), torch.nn.Linear(7, 3)
    model = optim.DistributedDataParallel(
        torch.nn.Sequential(*layers).to(where, dtype), strategy, comm
    )
    # PyTorch's default for `foreach` depends on the device, and changes the rounding of bfloat16.
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9, foreach=False)
    for k in range(8):
        if k == 4 and where == "gpu":
            comm._operations.engine.devices.arrays.fetched = 0
        for accumulates in (True, False):
            with model.no_sync() if accumulates else contextlib.nullcontext():
                with torch.autocast(where, torch.bfloat16, enabled=precision == "autocast"):
                    y = model(x)
                assert (y.dtype == torch.bfloat16) == (precision != "float32")
                y.float().square().mean().backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0, foreach=False)
        optimizer.step()
        optimizer.zero_grad()
    assert where == "cpu" or comm._operations.engine.devices.arrays.fetched < 64
    return torch.cat([p.detach().cpu().float().flatten() for p in model.parameters()]).numpy()


@pytest.mark.sample
@pytest.mark.parametrize(
    ("where", "precision"),
    # PyTorch has no autocast for the strict device, so there the mock takes CPU tensors.
    [("gpu", "float32"), ("gpu", "bfloat16"), ("cpu", "autocast")],
)
@pytest.mark.parametrize("strategy", STRATEGIES, ids=repr)
def test_the_wrapper_has_the_bits_of_the_simulator(devices, strategy, where, precision):
    real = devices.run(wrapped_training, n=2, args=(where, strategy, precision), timeout=60)
    expected = dectool.run(wrapped_training, n=2, args=("cpu", strategy, precision))
    assert set(real.transports.values()) == {"nccl"}
    assert np.array_equal(real.values, expected.values)


def overlap(comm, strategy, wrapper):
    """Return the weights of a compiled model, and whether it sent during its backward pass."""
    torch._dynamo.reset()
    torch.manual_seed(0)
    sent, x = [], torch.randn(2, 512, generator=torch.Generator().manual_seed(comm.rank))
    layers = torch.nn.Sequential(*(torch.nn.Linear(512, 512) for _ in range(3)))
    optimizer = torch.optim.SGD(layers.parameters(), lr=0.01)

    def backend(graph, inputs):
        from functorch.compile import make_boxed_func
        from torch._dynamo.backends.common import aot_autograd

        def backward(module, _):
            return make_boxed_func(lambda *x: (sent.append(comm.bytes_sent), module(*x))[1])

        return aot_autograd(
            fw_compiler=lambda module, _: make_boxed_func(module), bw_compiler=backward
        )(graph, inputs)

    model = torch.compile(layers, backend=backend) if comm.backend == "mpi" else layers
    if wrapper:
        model = optim.DistributedDataParallel(model, strategy, comm)
    else:
        optimizer = optim.DistributedOptimizer(optimizer, comm, strategy, model, sync="backward")
    for _ in range(3):
        before = comm.bytes_sent
        model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    return programs.values(layers), bool(sent) and sent[-1] > before


@pytest.mark.parametrize(
    ("strategy", "wrapper"),
    [(optim.AllReduce(), True), (optim.AllReduce(), False), (optim.AWC(), True)],
    ids=repr,
)
def test_a_compiled_model_overlaps(devices, strategy, wrapper):
    real = devices.run(overlap, n=2, args=(strategy, wrapper), timeout=120).values
    expected = dectool.run(overlap, n=2, args=(strategy, wrapper)).values
    for (weights, overlaps), (eager, _) in zip(real, expected, strict=True):
        assert overlaps
        np.testing.assert_allclose(weights, eager, rtol=0, atol=1e-7)


@pytest.mark.sample(1)
@pytest.mark.parametrize("script", ["plain.py", "with_lightning.py"])
def test_an_unchanged_script_has_the_bits_of_the_simulator(script, tmp_path, monkeypatch):
    from tests.integrations import launch  # not on the ranks, whose environment differs

    expected = launch.weights(script, tmp_path / "sim", "--strategy=awc")
    monkeypatch.setitem(launch.ENV, "DECTOOL_DEVICE", "checking")
    options = "--strategy=awc", "--backend=mpi", "--deterministic"
    assert launch.weights(script, tmp_path / "mock", *options) == expected
