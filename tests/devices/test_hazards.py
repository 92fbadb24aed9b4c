"""Deadlocks, crossed sums, piles of communicators and failed transfers, on the mock devices."""

from __future__ import annotations

import pytest
import torch

import dectool
from dectool import compression, topology
from dectool.backends.devices import _links
from dectool.errors import BackendError, ContractError, DeadlockError
from tests.clusters import TIMEOUT
from tests.devices import hazards

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("devices", ["native", "native gloo"], indirect=True)
def test_host_requests_advance_while_ranks_wait_for_their_device(devices):
    result = devices.run(hazards.log_on_one_rank, n=4, args=["cpu"], timeout=TIMEOUT)
    assert result.values == [(1.0, 1.5, 1.5)] * 4


@pytest.mark.parametrize("how", ["split", "subgroup"])
def test_groups_of_the_same_ranks_are_not_confused(devices, how, tmp_path):
    with pytest.raises(ContractError, match="in the same order"):
        devices.run(hazards.swap_equal_groups, n=2, args=("cpu", how, tmp_path), timeout=TIMEOUT)
    assert {path.name for path in tmp_path.iterdir()} == {"weights 1", "momenta 100"}


@pytest.mark.parametrize(
    ("devices", "connects_all"),
    [("native", True), ("native", False), ("ipc", True)],
    indirect=["devices"],
)
def test_random_groups_hold_a_bounded_amount_of_device_memory(devices, connects_all):
    how = {"n": 4, "args": ("cpu", 24, connects_all)}
    real = devices.run(hazards.average_in_random_groups, timeout=TIMEOUT, **how).values
    expected = dectool.run(hazards.average_in_random_groups, **how).values
    for (found, (connections, slots)), (values, _) in zip(real, expected, strict=True):
        assert found == values
        assert connections <= _links.MOST_CONNECTIONS
        assert slots <= 12


@pytest.mark.parametrize("devices", ["native"], indirect=True)
def test_a_late_group_gets_the_communicator_that_a_collective_relies_on(devices):
    def program(comm):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(_links, "MOST_CONNECTIONS", 0)
            x = torch.full((64,), 2.0 * comm.rank)
            return comm.allreduce(x, compressor=compression.MinMax8()).unique().tolist()

    result = devices.run(program, n=4, ranks_per_node=2, timeout=TIMEOUT)
    assert result.values == [[3.0]] * 4


def test_torch_save_opens_no_file_that_a_failed_transfer_keeps_it_from_filling(devices, tmp_path):
    class BlockedTensor:
        def __reduce__(self):
            raise InterruptedError  # stands for the exit of the process

    def program(comm):
        path = tmp_path / f"weights {comm.rank}"
        torch.save(comm.allreduce(torch.ones(3)), path)
        comm._operations.engine.devices.arrays.device.fault = "lose"
        try:
            comm.allreduce(torch.zeros(3))
        finally:
            torch.save("on the host", tmp_path / f"note {comm.rank}")
            with pytest.raises(InterruptedError):
                torch.save(BlockedTensor(), path)

    with pytest.raises(BackendError, match="lost the connection"):
        devices.run(program, n=2, timeout=TIMEOUT)
    assert torch.load(tmp_path / "weights 0").tolist() == [1.0] * 3
    assert torch.load(tmp_path / "note 0") == "on the host"


@pytest.mark.timed
def test_a_rank_that_hangs_costs_no_checkpoint(tmp_path):
    args = "cpu", tmp_path / "weights.pt", False
    with dectool.Cluster(2, env={"DECTOOL_DEVICE": "gloo", "GLOO_SOCKET_IFNAME": "lo"}) as cluster:
        cluster.run(hazards.log_on_one_rank, args=["cpu"])  # the timeout must not cover imports
        with pytest.raises(DeadlockError, match="did not complete on the GPU"):
            cluster.run(
                hazards.save_while_a_rank_hangs, topology=topology.ring(2), args=args, timeout=4
            )
    assert torch.load(tmp_path / "weights.pt").unique().tolist() == [10.0]
