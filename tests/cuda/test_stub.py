"""The stub finds races, in plain PyTorch and in dectool, and none in correct code."""

from __future__ import annotations

import pytest
import torch

from dectool import optim
from dectool.backends.devices._streams import Branch, Streams
from tests.cuda.checks import count_races, own_gpu
from tests.devices.programs import train

pytestmark = [pytest.mark.cuda_build, pytest.mark.slow]


@pytest.mark.parametrize(
    ("waits", "records", "races"), [(True, True, 0), (False, True, 1), (True, False, 1)]
)
def test_a_side_stream_needs_a_wait_and_record_stream(gpus, waits, records, races):
    def program(comm):
        side, x = torch.cuda.Stream(), torch.ones(3_000_000, device="cuda")
        if waits:
            side.wait_stream(torch.cuda.current_stream())
        with torch.cuda.stream(side):
            x.sum()
        if records:
            x.record_stream(side)
        else:
            del x
            torch.ones(3_000_000, device="cuda")  # in the memory of x

    assert gpus.run(count_races, n=1, args=[program]).values == [races]


def test_attention_runs_on_cpu_kernels(gpus):
    def program(comm):
        x = torch.ones(1, 2, 8, 64, dtype=torch.bfloat16, device="cuda")
        return torch.nn.functional.scaled_dot_product_attention(x, x, x).mean().item()

    assert gpus.run(program, n=1).values == [1.0]  # a convex combination of ones


def keep_nothing(self, library, *used, current=Streams.current):
    return current(self, library)


def use_temporary(comm, where):
    """Allocate while a non-blocking operation still needs its temporary buffers."""
    request = comm.iallreduce(torch.ones(1000, device=where))
    # Each allocation polls the events by which PyTorch holds back the memory that NCCL uses.
    others = [torch.zeros(1000, device=where) for _ in range(300)]
    return request.wait(), others


def train_awc(comm, where):
    return train(comm, where, optim.AWC())


FAULTS = {
    "no wait for the program": (Branch, "catch_up", lambda self: None, train_awc),
    "no wait for the transfer": (Branch, "join", lambda self: None, train_awc),
    "no record_stream": (Streams, "current", keep_nothing, use_temporary),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_a_fault_in_dectool_is_found(gpus, fault):
    def program(comm, is_planted):
        *target, work = FAULTS[fault]
        with pytest.MonkeyPatch.context() as patch:
            if is_planted:
                patch.setattr(*target)
            return count_races(comm, lambda comm: work(comm, own_gpu(comm)))

    assert gpus.run(program, n=2, args=[False]).values == [0, 0]
    assert min(gpus.run(program, n=2, args=[True]).values) > 0
