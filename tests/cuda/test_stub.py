"""The stub finds races and differing launch orders, and none in correct code."""

from __future__ import annotations

import contextlib
import time

import pytest
import torch
import torch.distributed as dist

from dectool import optim
from dectool.backends.devices._streams import Branch, Streams
from tests.cuda.checks import count_races, own_gpu
from tests.cuda.stub.launches import find_disorder, parse_log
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


def test_a_late_wait_for_a_collective_is_no_race(gpus, tmp_path):
    def program(comm):
        x = torch.ones(3, device=own_gpu(comm))
        dist.init_process_group("nccl", f"file://{tmp_path}/store", world_size=2, rank=comm.rank)
        try:
            with torch.cuda.device(x.device):
                work = dist.all_reduce(x, async_op=True)
                time.sleep(1.5)  # PyTorch's watchdog polls the work every second
                work.wait()
                assert x.sum().item() == 6
        finally:
            dist.destroy_process_group()

    assert gpus.run(count_races, n=2, args=[program]).values == [0, 0]


def call_two_communicators(comm, store, name, is_swapped):
    """Call a collective on dectool's communicator and on the script's; rank 1 may swap them."""
    x, y = (torch.ones(size, device=own_gpu(comm)) for size in (3, 5))
    dist.init_process_group("nccl", store, world_size=2, rank=comm.rank)
    calls = {
        "Broadcast": [lambda: comm.broadcast(x), lambda: dist.broadcast(y, 0)],
        "AllReduce": [lambda: comm.allreduce(x), lambda: dist.all_reduce(y)],
    }[name]
    try:
        with pytest.MonkeyPatch.context() as patch, torch.cuda.device(x.device):
            patch.setenv("DECTOOL_DETERMINISTIC", "0")
            for call in calls:  # connects, and compares the shapes on the host
                call()
            if name == "Broadcast" and comm.rank == 1:
                comm.recv(0)
            for call in calls[:: -1 if is_swapped and comm.rank == 1 else 1]:
                call()
            if name == "Broadcast" and comm.rank == 0:
                comm.send(0, 1)
    finally:
        dist.destroy_process_group()


# On the stub, the root of a broadcast can run ahead, so that program ends. The other one hangs.
@pytest.mark.parametrize("name", ["Broadcast", "AllReduce"])
def test_a_reordering_on_two_communicators_is_found(gpus, launch_logs, name, tmp_path):
    gpus.run(call_two_communicators, n=2, args=[f"file://{tmp_path}/same", name, False])
    launch_logs.check()
    stopped = pytest.raises(Exception, match="different orders")
    with stopped if name == "AllReduce" else contextlib.nullcontext():
        gpus.run(call_two_communicators, n=2, args=[f"file://{tmp_path}/swapped", name, True])
    with pytest.raises(AssertionError, match="different orders") as found:
        launch_logs.check()
    for first, then in ((12, 20), (20, 12)):
        found.match(f"launches nccl{name} of {first} bytes .* nccl{name} of {then} bytes")


def collective(communicator, rank, name="ncclAllReduce"):
    return f"{name} {communicator} {rank} -1 -1 1 4;"


def send(source, dest):
    return f"ncclSend a {source} {source} {dest} 0 4;"


def receive(source, dest):
    return f"ncclRecv a {dest} {source} {dest} 0 4;"


JOIN = "ncclCommInitRank a {} -1 -1 0 0;".format
ORDERS = {
    "a group matches single calls": (
        [[send(0, 1) + receive(1, 0)], [receive(0, 1), send(1, 0)]],
        None,
    ),
    "both send first": (
        [[send(0, 1), receive(1, 0)], [send(1, 0), receive(0, 1)]],
        "before the transfer from rank 1 to rank 0",
    ),
    "three pairs in a circle": (
        [[collective(one, 0), collective(other, 1)] for one, other in ("ab", "bc", "ca")],
        "communicator c) before ncclAllReduce",
    ),
    "three pairs in a row": (
        [[collective(one, 0), collective(other, 1)] for one, other in ("ab", "bc", "ac")],
        None,
    ),
    "another collective": (
        [[collective("a", 0)], [collective("a", 1, "ncclAllGather")]],
        "but rank 1 launches ncclAllGather",
    ),
    "a rank was killed": ([[JOIN(0), send(0, 1), collective("a", 0)], [JOIN(1)]], None),
    "a receive is left out": (
        [[JOIN(0), send(0, 1), collective("a", 0)], [JOIN(1), collective("a", 1)]],
        "has not yet launched the transfer",
    ),
}


@pytest.mark.parametrize("case", ORDERS)
def test_groups_and_transfers_need_one_order(case):
    logs, words = ORDERS[case]
    found = find_disorder({str(k): parse_log("\n".join([*log, ""])) for k, log in enumerate(logs)})
    assert found is None if words is None else words in found
