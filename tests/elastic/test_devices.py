"""Within a node, device arrays use ``torch.distributed``; here Gloo stands in for NCCL."""

from __future__ import annotations

import signal

import numpy as np
import pytest

import dectool
from dectool import optim
from dectool.errors import ContractError
from tests.elastic import programs

pytestmark = pytest.mark.slow

GLOO = {"env": {"DECTOOL_DEVICE": "gloo"}}


@pytest.fixture(scope="module")
def backend():
    with dectool.Elastic(gossip_timeout=60, collective_timeout=60) as backend:
        yield backend


def test_collectives_of_one_machine_stay_on_the_devices(backend):
    def program(comm):
        import torch

        x, arrays = torch.arange(1000.0) * comm.rank, comm._operations.worker.devices.arrays
        results = comm.allreduce(x), comm.iallreduce(x, "sum").wait(), comm.broadcast(x, 1)
        results += comm.allgather(x)[1], comm.reduce_scatter(torch.stack([x, x]))
        direct = arrays.fetched
        gossip = comm.neighbor_allreduce(x)
        with pytest.raises(ContractError, match="different arrays"):
            comm.allreduce(x[: comm.rank + 1])
        return [float(one[4]) for one in (*results, gossip)], direct, arrays.fetched

    values = dectool.run(program, 2, backend=backend, **GLOO).values
    assert values == [([2, 4, 4, 4, 2, 2], 0, 4000)] * 2


def test_a_node_on_devices_fails_and_rejoins(backend):
    def program(comm):
        strategy, plan = optim.PerNode(optim.DiLoCo(every=4)), {(3, 6): signal.SIGKILL}
        weights = programs.train(comm, strategy, 80, plan, True)["weights"]
        return weights, [*comm._operations.worker.devices.links]

    result = dectool.run(program, 4, backend=backend, missing="self", ranks_per_node=2, **GLOO)
    assert [links for _, links in result.values] == [[(0, 1)]] * 2 + [[(2, 3)]] * 2
    for weights, _ in result.values:
        np.testing.assert_array_equal(weights, result.values[0][0])
