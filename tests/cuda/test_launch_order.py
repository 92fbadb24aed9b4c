"""Ranks launch their NCCL calls in one order, whatever parameters their batches use.

The fixture ``launch_logs`` checks the order; these tests add that the results are the simulator's.
"""

from __future__ import annotations

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.checkpoint import checkpoint

import dectool
from dectool import optim
from tests.cuda.checks import checked, read_counters
from tests.devices.programs import drawing, values

pytestmark = [pytest.mark.cuda_build, pytest.mark.slow]

BUCKETS = optim.AllReduce(bucket_bytes=200)
"""Two layers in each bucket."""

LAYERS = 6
ALL = range(LAYERS)
IRREGULAR = {
    "no head": ALL[:-1],
    "nothing above the hook": ALL[:3],
    "no layer below the hook": (0, 1, 3, 4, 5),
    "reversed": ALL[::-1],
}
"""The layers that rank 1 applies in a step; the hook is on the input of the fourth place."""


class Layers(nn.ModuleList):
    """Applies some of its layers, and calls ``hook`` halfway through the backward pass."""

    def __init__(self, count=LAYERS):
        super().__init__(nn.Linear(4, 4) for _ in range(count))

    def forward(self, x, used=ALL, hook=None, recomputes=False):
        x = x.clone().requires_grad_()
        for k in (*(k for k in used if k < 3), None, *(k for k in used if k >= 3)):
            if k is None and hook is not None:
                x.register_hook(lambda gradient: hook(gradient) and None)
            elif k is not None:
                x = checkpoint(self[k], x, use_reentrant=True) if recomputes else self[k](x)
                x = x.tanh()
        return x.square().mean()


def wrap(comm, where, strategy, wrapper, count=LAYERS):
    torch.manual_seed(0)
    model = Layers(count).to(where)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    if wrapper == "module":
        return optim.DistributedDataParallel(model, strategy, comm), optimizer
    return model, optim.DistributedOptimizer(optimizer, comm, strategy, model, sync=wrapper)


def list_steps(comm):
    """Return the layers of each step; the first two connect the ranks."""
    return [ALL, ALL, *(IRREGULAR.values() if comm.rank else [ALL] * len(IRREGULAR))]


def check(gpus, program, *args):
    real = gpus.run(checked, n=2, args=(program, *args), timeout=60).values
    assert np.array_equal(real, dectool.run(program, n=2, args=("cpu", *args)).values)


def with_the_scripts_calls(comm, where, strategy, wrapper, caller, place, store):
    model, optimizer = wrap(comm, where, strategy, wrapper)
    x, by_torch = drawing(comm, where)(2, 4), caller == "torch" and where != "cpu"
    if by_torch:
        dist.init_process_group("nccl", f"file://{store}", rank=comm.rank, world_size=2)

    def reduce(y):
        if where != "cpu":  # simulated ranks cannot wait inside a backward pass
            (dist.all_reduce if by_torch else comm.allreduce)(y.detach().clone())

    for used in list_steps(comm):
        loss = model(x, used, reduce if place == "inside" else None)
        loss.backward()
        if place == "after":
            reduce(loss)
        optimizer.step()
        optimizer.zero_grad()
    if by_torch:
        dist.destroy_process_group()
    return values(model)


@pytest.mark.parametrize(
    ("strategy", "wrapper", "caller", "place"),
    [
        (BUCKETS, "module", "torch", "inside"),
        (BUCKETS, "backward", "dectool", "inside"),
        (BUCKETS, "step", "torch", "inside"),
        (BUCKETS, "step", "torch", "after"),
        (optim.AWC(), "step", "torch", "inside"),
    ],
    ids=str,
)
def test_a_scripts_collectives_have_one_place(gpus, strategy, wrapper, caller, place, tmp_path):
    check(gpus, with_the_scripts_calls, strategy, wrapper, caller, place, tmp_path / "store")


def test_two_models_in_one_pass(gpus):
    def program(comm, where):
        models, optimizers = zip(*(wrap(comm, where, BUCKETS, "module") for _ in "ab"), strict=True)
        x = drawing(comm, where)(2, 4)
        for step in range(4):
            first, second = models[:: -1 if comm.rank and step > 0 else 1]
            (first(x) + second(2 * x)).backward()
            for optimizer in optimizers:
                optimizer.step()
                optimizer.zero_grad()
        return [*map(values, models)]

    check(gpus, program)


class Opaque(torch.autograd.Function):
    """The identity; a backward pass with it may reach any parameter."""

    forward = backward = staticmethod(lambda context, x: x.clone())


def test_a_model_of_one_bucket_follows_the_buckets_of_another(gpus):
    def program(comm, where):
        small, first = wrap(comm, where, optim.AllReduce(), "backward", 1)
        large, second = wrap(comm, where, BUCKETS, "backward")
        x = drawing(comm, where)(2, 4)
        for used in list_steps(comm)[:3]:
            Opaque.apply(small(x, [0]) + large(x, used)).backward()
            for optimizer in (first, second):
                optimizer.step()
                optimizer.zero_grad()
        return np.concatenate([values(small), values(large)])

    check(gpus, program)


def test_buckets_do_not_wait_for_unused_parameters(gpus):
    def program(comm, where):
        model, optimizer = wrap(comm, where, BUCKETS, "module")
        x, early = drawing(comm, where)(2, 4), []
        for used in (ALL, ALL, ALL[: -1 if comm.rank else None]):
            loss = model(x, used, lambda _: early.append(read_counters().nccl_calls))
            before = read_counters().nccl_calls
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
        return early[-1] - before

    first, second = gpus.run(checked, n=2, args=[program], timeout=60).values
    assert first == second > 0


def test_recomputed_layers_are_not_taken_for_unused(gpus):
    def program(comm, where):
        model, optimizer = wrap(comm, where, BUCKETS, "module")
        x = drawing(comm, where)(2, 4)
        for step in range(4):
            model(x, recomputes=(comm.rank, step) == (1, 2)).backward()
            optimizer.step()
            optimizer.zero_grad()
        return values(model)

    check(gpus, program)


@pytest.mark.parametrize("value", [0.0, 1.0])
def test_a_gradient_that_is_filled_in_after_its_bucket_was_sent(gpus, value):
    def program(comm, where):
        model, optimizer = wrap(comm, where, BUCKETS, "step")
        x = drawing(comm, where)(2, 4)
        for used in (ALL, ALL, ALL[:-1]):
            model(x, used).backward()
            if model[-1].bias.grad is None:
                model[-1].bias.grad = torch.full_like(model[-1].bias, value)
            optimizer.step()
            optimizer.zero_grad()
        return values(model)

    if value:
        with pytest.raises(dectool.errors.UnsupportedOperation, match=r"'5\.bias' was changed"):
            check(gpus, program)
    else:
        check(gpus, program)
