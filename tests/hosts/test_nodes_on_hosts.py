"""Node-aware collectives and traces on hosts whose placement MPI detects."""

from __future__ import annotations

import pytest

import dectool
from dectool import sim
from dectool.testing import assert_same_bits
from tests.mpi.test_trace_mpi import check_trace
from tests.sim.test_node_collectives import everything

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("sizes", [[2, 2], [2, 1]])
def test_collectives_have_the_bits_of_a_fabric_of_the_same_shape(cluster, sizes):
    real = cluster.run(everything, sum(sizes))
    fabric = sim.Fabric(nodes=2, ranks_per_node=sizes, nic=sim.Link(1e9))
    simulated = dectool.run(everything, network=fabric)
    assert_same_bits(list(real.values), list(simulated.values), "all ranks")
    assert (real.messages, real.bytes) == (simulated.messages, simulated.bytes)


def test_the_trace_has_the_messages_of_the_simulator(cluster):
    check_trace(cluster, ranks_per_node=2)
