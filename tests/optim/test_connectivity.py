"""The graphs that a strategy uses must connect the workers."""

from __future__ import annotations

import networkx as nx
import pytest
import torch

import dectool
from dectool import algorithms, optim, topology
from dectool.errors import TopologyError

pytestmark = pytest.mark.slow

SCHEDULE = topology.one_peer_exponential(4, symmetric=True)
LOCAL = algorithms.CooperativeSGD(lr=0.01, period=2)


class GossipRarely(optim.Periodic):
    def outer(self, r, s):
        r.mix()
        return s


def train(strategy, graphs, *, ddp=False, steps=12, check=True, **options):
    def program(comm):
        model = torch.nn.Linear(2, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        if ddp:
            model = optim.DistributedDataParallel(model, comm=comm, strategy=strategy)
        else:
            optimizer = optim.DistributedOptimizer(optimizer, comm, strategy, check=check)
        for _ in range(steps):
            optimizer.zero_grad()
            loss = model(torch.randn(3, 2)).square().mean()
            loss.backward()
            optimizer.step()
            comm.allreduce(loss.item())

    dectool.run(program, topology=graphs, backend="sim", **options)


@pytest.mark.parametrize(
    ("strategy", "ddp"), [(GossipRarely(2), False), (GossipRarely(2), True), (LOCAL, False)]
)
def test_local_steps_that_skip_graphs_are_refused_and_the_fix_works(strategy, ddp):
    with pytest.raises(TopologyError, match=r"2 groups.*k // 2\) for k in range\(4\).*check=False"):
        train(strategy, SCHEDULE, ddp=ddp)
    train(strategy, SCHEDULE, check=False)
    train(strategy, topology.periodic([SCHEDULE.at(k // 2) for k in range(4)]), ddp=ddp)


def test_the_graphs_between_nodes_are_checked():
    with pytest.raises(TopologyError, match="4 workers in 2 groups"):
        train(optim.PerNode(GossipRarely(2), SCHEDULE), topology.ring(8), ranks_per_node=2)


def test_strategies_take_a_networkx_graph():
    graph = nx.path_graph(4)
    for strategy in (
        optim.DiLoCo(every=1, topology=graph),
        optim.Hierarchical(graph),
        optim.PerNode(optim.ATC(), graph),
    ):
        train(strategy, graph, steps=2, ranks_per_node=1)
