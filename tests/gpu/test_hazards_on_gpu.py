"""Races, deadlocks and failed transfers, which depend on how CUDA and NCCL really wait."""

from __future__ import annotations

import gc

import pytest
import torch

import dectool
from dectool import compression, topology
from dectool.backends.devices._links import MOST_CONNECTIONS
from dectool.errors import ContractError, DeadlockError
from tests.devices import hazards
from tests.gpu.transports import NCCL, over

PAIR = topology.complete(2)


def occupy_stream():
    """Enqueue about 20 ms of work."""
    torch.cuda._sleep(40_000_000)


@over(*NCCL, "ipc", "staged")
def test_a_request_can_be_waited_for_on_another_stream(ranks):
    args = "cuda", occupy_stream, 1 << 20
    assert ranks.run(hazards.wait_on_another_stream, *args, topology=PAIR).values == [{1.5}] * 2


def average_on_busy_streams(comm):
    """Return the largest error, with inputs that are ready late and are overwritten at once."""
    side = torch.cuda.Stream()
    errors = []
    for k in range(12):
        with torch.cuda.stream(side if k % 2 else None):
            x = torch.zeros(1 << 20 if k % 3 else 77, device="cuda")
            torch.cuda._sleep(2_000_000 * comm.rank * (k % 4))
            x += 2 * comm.rank + k
            request = comm.ineighbor_allreduce(x)
            y = comm.allreduce(x)
            x.fill_(-1)
            errors += [(z - (comm.size - 1 + k)).abs().max() for z in (y, request.wait())]
    torch.cuda.synchronize()
    return max(errors).item()


@over(*NCCL, "ipc")
def test_operations_follow_the_current_stream(ranks):
    assert ranks.run(average_on_busy_streams, topology=topology.complete(4)).values == [0.0] * 4


@over(*NCCL)
def test_host_requests_advance_while_ranks_wait_for_the_gpu(ranks):
    assert ranks.run(hazards.log_on_one_rank, "cuda", timeout=30).values == [(1.0, 1.5, 1.5)] * 4


@over(*NCCL, group="groups")
def test_random_groups_need_a_bounded_number_of_communicators(ranks):
    real = ranks.run(hazards.average_in_random_groups, "cuda", 15).values
    expected = dectool.run(hazards.average_in_random_groups, 4, args=("cpu", 15)).values
    assert [found for found, _ in real] == [found for found, _ in expected]
    assert max(connections for _, (connections, _) in real) == MOST_CONNECTIONS


@over(*NCCL, group="groups")
def test_groups_of_the_same_ranks_are_not_confused(ranks, tmp_path):
    with pytest.raises(ContractError, match="in the same order"):
        ranks.run(hazards.swap_equal_groups, "cuda", "split", tmp_path, n=2)
    assert {path.name for path in tmp_path.iterdir()} == {"weights 1", "momenta 100"}


@pytest.mark.parametrize(
    ("ranks", "waits_in_dectool"),
    [("nccl", False), ("torch", True)],
    indirect=["ranks"],
)
@pytest.mark.xdist_group("hangs")
def test_a_rank_that_hangs_costs_no_checkpoint(ranks, waits_in_dectool, tmp_path):
    args = "cuda", tmp_path / "weights.pt", waits_in_dectool
    with pytest.raises(DeadlockError, match=r"neighbor_allreduce .* did not complete on the GPU"):
        ranks.run(hazards.save_while_a_rank_hangs, *args, topology=PAIR, timeout=8)
    assert torch.load(tmp_path / "weights.pt", "cpu").unique().tolist() == [10.0]
    if waits_in_dectool:  # then the program gets the error, and can save what is on the host
        assert torch.load(tmp_path / "step.pt") == 2


def test_pytorch_can_free_the_memory_of_an_earlier_run():
    def average(comm):
        x = torch.ones(1 << 20, device="cuda")
        return comm.allreduce(x, compressor=compression.MinMax8()).mean().item()

    def empty_cache(comm):
        gc.collect()
        torch.cuda.empty_cache()  # it synchronizes with the stream of each segment
        return torch.cuda.memory_reserved()

    env = {"PYTORCH_CUDA_ALLOC_CONF": "expandable_segments:True"}
    with dectool.Cluster(2, env=env) as cluster:
        assert cluster.run(average).values == [1.0, 1.0]
        assert cluster.run(empty_cache).values == [0, 0]
