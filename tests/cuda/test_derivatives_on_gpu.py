"""Operations on GPU tensors have the derivatives of their dense forms."""

from __future__ import annotations

import time

import pytest
import torch

from tests.cuda.checks import checked
from tests.derivatives import operations

pytestmark = [pytest.mark.cuda_build, pytest.mark.slow]

HOW = {"topology": operations.GRAPH, "ranks_per_node": 2, "timeout": 120}


@pytest.mark.parametrize("name", operations.ROWS)
def test_derivatives_equal_the_dense_form(name, gpus):
    values = gpus.run(checked, args=(operations.run_row, name), **HOW).values
    operations.check_row(name, values, "mpi")


def differentiate_two_branches(comm, device):
    """Return a gradient whose CPU branch is slow on rank 0, and its GPU branch elsewhere."""
    torch.autograd.set_multithreading_enabled(True)  # as in a new process
    x = torch.ones(2, device=device, requires_grad=True)
    with comm.differentiable():
        first = comm.allreduce(2 * x, "sum")
        second = comm.allreduce(3 * x, "sum")
    on_gpu = first.sum()
    on_cpu = second.cpu().sum()
    slow = on_cpu if comm.rank == 0 else on_gpu
    slow.register_hook(lambda gradient: time.sleep(0.2))
    return torch.autograd.grad([on_gpu, 10 * on_cpu], x)[0].tolist()


def test_ranks_run_adjoints_in_one_order_whichever_device_is_slower(gpus):
    values = gpus.run(checked, args=(differentiate_two_branches,), **HOW).values
    assert values == [[4 * (2 + 10 * 3)] * 2] * 4


def test_what_is_not_differentiable_is_refused(gpus):
    operations.check_refusals(gpus.run(checked, args=(operations.list_refusals,), **HOW).values[0])
