"""Checks of the DDP hook, which run on every rank of a process group, on CPUs or on GPUs."""

from __future__ import annotations

import inspect
import io
import os
from unittest import mock

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from dectool import optim
from dectool.errors import AdviceWarning, ArgumentError
from dectool.integrations.ddp import compression_hook

SIZES = (301, 70, 5, 200)


class Linear(torch.nn.Module):
    """A model whose gradient is its input."""

    def __init__(self, sizes, where):
        super().__init__()
        self.weights = torch.nn.ParameterList(torch.zeros(size, device=where) for size in sizes)

    def forward(self, g):
        return (torch.cat([*self.weights]) * g).sum()


def wrap(where, state, *arguments, sizes=SIZES, **options):
    model = DistributedDataParallel(Linear(sizes, where), bucket_cap_mb=0.0005)
    model.register_comm_hook(state, compression_hook(*arguments, **options))
    return model


def draw(rank, k, size=576):
    return torch.from_numpy(np.random.default_rng([rank, k]).standard_normal(size, np.float32))


def average(model, g):
    model.zero_grad()
    model(g.to(model.module.weights[0].device)).backward()
    return torch.cat([p.grad for p in model.parameters()]).cpu()


def equals_the_strategy(comm, where):
    for name, feedback in [("minmax8", True), ("sign", False), ("topk:0.1", True), ("bf16", True)]:
        hooked = wrap(where, None, name, error_feedback=feedback, sizes=[301])
        strategy = optim.AllReduce("flat", name, error_feedback=feedback)
        own = optim.DistributedDataParallel(Linear([301], "cpu"), strategy, comm)
        sgd = torch.optim.SGD(own.parameters(), 0.1)
        for k in range(3):
            g = draw(comm.rank, k, 301)
            assert torch.equal(average(hooked, g), average(own, g)), (name, k)
            sgd.step()


def loses_nothing(comm, where):
    """What top-k holds back arrives later, although DDP cuts new buckets after the first step."""
    for ranks_per_node in (1, 2):
        with mock.patch.dict(os.environ, GROUP_RANK=str(comm.rank // ranks_per_node)):
            model = wrap(where, state := {}, "topk:0.5")
            means = [average(model, draw(comm.rank, 0) * (k == 0)) for k in range(6)]
        exact = sum(draw(rank, 0) for rank in range(comm.size)) / comm.size
        assert (means[0] - exact).abs().max() > 0.1
        assert torch.allclose(sum(means), exact, atol=1e-6)
        assert len(state["errors"]) > 1
        assert state["owner"][2] == comm.size // ranks_per_node


class Heads(Linear):
    """A model that uses only some of its parameters."""

    def forward(self, g, used):
        return sum(self.weights[k] @ g.split(SIZES)[k] for k in used)


def keeps_errors_of_unused_parameters(comm, where):
    """The errors of parameter 0 outlast steps without it, also if DDP skips its bucket."""
    skips = "skip_all_reduce_unused_params"
    cases = [(1, {}), (2, {})]
    if skips in inspect.signature(DistributedDataParallel).parameters:
        cases.append((1, {skips: True}))
    for ranks_per_node, options in cases:
        model = DistributedDataParallel(
            Heads(SIZES, where), bucket_cap_mb=0.0005, find_unused_parameters=True, **options
        )
        model.register_comm_hook(None, compression_hook("topk:0.7"))
        sgd = torch.optim.SGD(model.parameters(), 1.0, foreach=False)
        with mock.patch.dict(os.environ, GROUP_RANK=str(comm.rank // ranks_per_node)):
            for k in range(7):
                sgd.zero_grad()
                model(draw(comm.rank, 0).to(where) * (k == 0), range(k in (1, 2), 4)).backward()
                sgd.step()
        exact = sum(draw(rank, 0) for rank in range(comm.size)) / comm.size
        assert torch.allclose(-torch.cat([*model.parameters()]).cpu(), exact, atol=1e-6), options


def resumes(comm, where):
    model = wrap(where, state := {}, "qsgd:64,block=50")
    for k in range(3):
        average(model, draw(comm.rank, k))
    torch.save(model, io.BytesIO())
    torch.save(state, file := io.BytesIO())

    def load():
        return torch.load(io.BytesIO(file.getvalue()), "cpu", weights_only=True)

    resumed = wrap(where, load(), "qsgd:64,block=50")
    for k in range(3, 5):
        g = draw(comm.rank, k)
        assert torch.equal(average(resumed, g), average(model, g))
    with pytest.raises(ArgumentError, match="load the state on all ranks"):
        average(wrap(where, {} if comm.rank else load(), "qsgd:64,block=50"), g)
    with pytest.raises(ArgumentError, match=r"shape \[576\] is not in the hook's state"):
        average(wrap(where, load(), "qsgd:64,block=50", sizes=[576]), g)
    with pytest.warns(AdviceWarning, match="state of rank 7 of 8"):
        average(wrap(where, load() | {"owner": [7, 8, 8]}, "qsgd:64,block=50"), g)


def follows_a_scaler(comm, where):
    """An overflow in one bucket of one rank skips the step everywhere, and leaves no trace."""
    scaler = torch.amp.GradScaler(torch.device(where).type, growth_interval=2)
    scaled = wrap(where, None, "sign", scaler=scaler)
    plain = wrap(where, None, "sign")
    sgd = torch.optim.SGD(scaled.parameters(), 1.0)
    expected = 0.0
    for k in range(5):
        g = draw(comm.rank, k)
        if k != 3:
            expected -= average(plain, g)
        elif comm.rank == 1:
            g[0] = torch.inf
        sgd.zero_grad()
        scaler.scale(scaled(g.to(where))).backward()
        scaler.step(sgd)
        scaler.update()
    assert torch.equal(torch.cat([*scaled.parameters()]).cpu(), expected)


def keeps_errors_bounded(comm, where):
    """With error feedback, this compressor would triple the error in each step."""
    model = wrap(where, None, "qsgd:1", sizes=[576])
    first, *_, last = (average(model, draw(comm.rank, k)).norm() for k in range(6))
    assert last < 2 * first


CHECKS = [equals_the_strategy, keeps_errors_bounded, loses_nothing, resumes, follows_a_scaler]
CHECKS += [keeps_errors_of_unused_parameters]


def run_check(comm, where, check, folder):
    backend = "gloo" if where == "cpu" else "nccl"
    with mock.patch.dict(os.environ, GLOO_SOCKET_IFNAME="lo"):
        dist.init_process_group(
            backend, f"file://{folder}/store", world_size=comm.size, rank=comm.rank
        )
        try:
            with torch.cuda.device(-1 if where == "cpu" else where):
                check(comm, where)
        finally:
            dist.destroy_process_group()
