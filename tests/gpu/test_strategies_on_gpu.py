"""What only cuDNN and cuBLAS can show of the training strategies."""

from __future__ import annotations

import copy
import warnings

import numpy as np
import pytest
import torch
from torch import nn

import dectool
from dectool import algorithms, optim, topology

RECURRENT = {
    "LSTM": lambda: nn.LSTM(3, 5, 2),
    "GRU": lambda: nn.GRU(3, 5, 2, bidirectional=True),
    "RNN without biases": lambda: nn.RNN(3, 5, 2, bias=False),
    "LSTM with projections": lambda: nn.LSTM(3, 5, 2, proj_size=2),
}
STRATEGIES = [
    optim.AllReduce(),
    optim.AWC(),
    optim.ATC("cast:float16"),
    optim.DiLoCo(2),
    optim.PowerSGD(1),
    algorithms.EXTRA(lr=1.0),
]


@pytest.fixture(scope="module")
def check():
    """Return a function that compares a program on two ranks with GPUs to the simulator."""
    how = {"topology": topology.complete(2)}
    with dectool.Cluster(n=2, backend="mpi") as cluster:

        def compare(program, *args):
            real = cluster.run(program, args=("cuda", *args), timeout=90, **how).values
            expected = dectool.run(program, args=("cpu", *args), **how).values
            np.testing.assert_allclose(real, expected, rtol=2e-3, atol=2e-4)

        yield compare


def read(model):
    return torch.cat([p.detach().cpu().flatten() for p in model.parameters()]).numpy()


class Sequences(nn.Module):
    def __init__(self, kind):
        super().__init__()
        self.first = nn.Linear(2, 3)
        self.recurrent = RECURRENT[kind]()

    def forward(self, x):
        return (self.recurrent(self.first(x))[0] - 1).square().mean()


def train_recurrent(comm, where, kind, strategy, wrapper):
    torch.manual_seed(comm.rank)
    model = Sequences(kind).to(where)
    x = torch.randn(4, 3, 2).to(where)
    wrapped, optimizer = model, torch.optim.SGD(model.parameters(), 0.2)
    if wrapper == "module":
        wrapped = optim.DistributedDataParallel(model, strategy, comm)
    else:
        optimizer = optim.DistributedOptimizer(optimizer, comm, strategy)
    # PyTorch warns in each call that copies the weights.
    with warnings.catch_warnings(), torch.backends.cudnn.flags(enabled=True, allow_tf32=False):
        warnings.filterwarnings("error", "RNN module weights")
        for _ in range(4):
            wrapped(x).backward()
            optimizer.step()
            optimizer.zero_grad()
        if where == "cuda":
            with pytest.raises(UserWarning, match="contiguous"):
                copy.deepcopy(model.recurrent)(model.first(x))
    return read(model)


@pytest.mark.parametrize("wrapper", ["optimizer", "module"])
@pytest.mark.parametrize("strategy", STRATEGIES, ids=repr)
@pytest.mark.parametrize("kind", RECURRENT)
def test_cudnn_reads_recurrent_weights_in_place(check, kind, strategy, wrapper):
    check(train_recurrent, kind, strategy, wrapper)


def train_matrices(comm, where, strategy):
    """Take steps with repeated layers, a tall matrix and channels_last filters."""
    filters = torch.zeros(8, 4, 3, 3).to(memory_format=torch.channels_last)
    layers = [torch.zeros(48, 20), torch.zeros(7), filters] * 3
    model = nn.ParameterList(x.to(where, copy=True) for x in [*layers, torch.zeros(9000, 40)])
    sgd = torch.optim.SGD(model.parameters(), 0.1)
    optimizer = optim.DistributedOptimizer(sgd, comm, strategy, model)
    for _ in range(3):
        for p in model:
            g = comm.rng("gradients").standard_normal(p.shape, np.float32)
            p.grad = torch.empty_like(p).copy_(torch.from_numpy(g))
        optimizer.step()
    return read(model)


@pytest.mark.parametrize("strategy", [optim.PowerSGD(3), optim.ATC("cast:float16")], ids=repr)
def test_batches_of_matrices_and_large_buckets(check, strategy):
    check(train_matrices, strategy)
