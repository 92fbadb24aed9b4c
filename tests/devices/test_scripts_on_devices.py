"""Compiled models and Lightning on the mock device."""

from __future__ import annotations

import numpy as np
import pytest
import torch

import dectool
from dectool import optim
from tests.devices import programs

pytestmark = pytest.mark.slow


def overlap(comm, strategy, wrapper):
    """Return the weights of a compiled model, and whether it sent during its backward pass."""
    torch._dynamo.reset()
    torch.manual_seed(0)
    sent, x = [], torch.randn(2, 1024, generator=torch.Generator().manual_seed(comm.rank))
    layers = torch.nn.Sequential(*(torch.nn.Linear(1024, 1024) for _ in range(3)))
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


@pytest.mark.sample(2)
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


def test_a_lightning_script_has_the_bits_of_the_simulator(tmp_path, monkeypatch):
    from tests.integrations import launch  # not on the ranks, whose environment differs

    script = "with_lightning.py"
    expected = launch.weights(script, tmp_path / "sim", "--strategy=awc")
    monkeypatch.setitem(launch.ENV, "DECTOOL_DEVICE", "checking")
    options = "--strategy=awc", "--backend=mpi", "--deterministic"
    assert launch.weights(script, tmp_path / "mock", *options) == expected
