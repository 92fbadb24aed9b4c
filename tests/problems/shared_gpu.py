"""Checks of rounds whose simulated ranks share a GPU; they run on the stub and on a real one."""

import itertools
from functools import partial

import numpy as np
import torch
from torch import nn

import dectool
from dectool import algorithms, problems, sim
from tests.problems import test_client_minibatches, test_clients

ALGORITHMS = ("auto", "ring", "rabenseifner", "recursive_doubling", "tree")
NETWORKS = {
    "none": lambda n: {},
    "links": lambda n: {"network": sim.AlphaBeta(1e-3, 1e6)},
    "scaled": lambda n: {"network": sim.AlphaBeta(1e-3, 1e6).scaled(100)},
    "nodes": lambda n: {"network": sim.Fabric(2, n // 2, nic=sim.Link(1e6), gpu="rtx3090")},
}


def create_problem(n, width=3, **options):
    torch.manual_seed(0)
    inputs = torch.randn(40 * n, 200, dtype=torch.float64)
    model = nn.Sequential(nn.Linear(200, width), nn.Tanh(), nn.Linear(width, 2)).double()
    return problems.Network(model, (inputs, (inputs[:, 0] > 0).long()), n=n, **options)


class Collectives(algorithms.TorchAlgorithm):
    """Reduces values whose sums depend on their order, and has no samples."""

    def train_round(self, comm, local):
        device = next(local.model.parameters()).device
        results = local.memory["results"] = []
        for length, algorithm in itertools.product((3, 20_011), ALGORITHMS):
            x = torch.tensor(comm.rng("x").normal(size=length), dtype=torch.float32).to(device)
            kept = x.clone()
            results.append(comm.allreduce(x, algorithm=algorithm))
            results[-1] += comm.rank  # no other rank has this memory
            assert torch.equal(x, kept)
        request = comm.iallreduce([x, x.double(), x.bfloat16(), x[:0].half()], "sum")
        results += [comm.allgather(x[:5]), comm.allgather(x), comm.allreduce(x, "max")]
        results += [request.wait(), comm.split(comm.rank % 2).allreduce(x)]


def check_collectives(n, network):
    """The GPU gives the bits, times, counters and timeline of the CPU's messages."""

    def solve(device):
        options = NETWORKS[network](n) | {"steps": 1, "device": device, "trace": True}
        history = dectool.solve(Collectives(), create_problem(n), **options)
        costs = [history[name] for name in ("time", "bytes", "messages")]
        return history.state["memory"], costs, history.trace.spans, history.trace.messages

    np.testing.assert_equal(solve("cuda"), solve(None))


def check_mixed_devices(host_rank):
    class Mixed(algorithms.TorchAlgorithm):
        def train_round(self, comm, local):
            device = "cpu" if comm.rank == host_rank else "cuda"
            total = comm.allreduce(torch.tensor([comm.rank + 1.0]).to(device), "sum")
            assert (total.device.type, total.item()) == (device, 6.0)

    dectool.solve(Mixed(), create_problem(3), steps=1, device="cuda")


def check_clients(form):
    """Both kinds of FedAvg have the history of the CPU."""
    problem = test_clients.create_problem(**test_clients.FORMS[form])
    for algorithm, options in (
        (test_clients.FedAvg(), {}),
        (test_client_minibatches.FedAvg(), {"offload": True}),
        (test_client_minibatches.FedAvg(), {}),
    ):
        expected = dectool.solve(algorithm, problem, steps=3, batch_size=2)
        found = dectool.solve(algorithm, problem, steps=3, batch_size=2, device="cuda", **options)
        assert options or "offload" not in found.about
        check_histories(found, expected)


class Gossip(algorithms.TorchAlgorithm):
    def train_round(self, comm, local):
        test_clients.train(local.model, [local.batch()])
        local.model.load_state_dict(self.average(comm, local.model.state_dict()), strict=False)

    def average(self, comm, state):
        return comm.neighbor_allreduce({k: v for k, v in state.items() if v.is_floating_point()})


class Averages(Gossip):
    def average(self, comm, state):
        return comm.allreduce({k: v for k, v in state.items() if v.is_floating_point()})


class Served(Gossip):
    measured_rank = 1


class Alone(Gossip):
    """Each rank runs to its end before the next one starts."""

    def average(self, comm, state):
        return {}


RECORDS = {
    "gossip": (Gossip(), {}),
    "one model": (Averages(), {}),
    "measured rank": (Served(), {"among": [0, 2, 3]}),
    "among": (Gossip(), {"among": [0, 2], "metrics": {"sum": lambda X: X.sum()}}),
    "stop": (Gossip(), {"stop": lambda record: record["step"] == 2}),
    "alone": (Alone(), {}),
}


def check_records(name):
    """Records that the GPU measures are those of the CPU, also after a resume."""
    algorithm, options = RECORDS[name]
    model = test_clients.create_model(nn.BatchNorm1d(5))
    problem = problems.Network(model, (test_clients.X, test_clients.Y), n=4)
    solve = partial(dectool.solve, algorithm, problem, batch_size=8, record_every=1, **options)
    expected = solve(steps=4)
    check_histories(solve(steps=4, device="cuda"), expected)
    check_histories(solve(steps=4, device="cuda", resume=solve(steps=1, device="cuda")), expected)


def check_histories(found, expected):
    np.testing.assert_allclose(found.x, expected.x, atol=1e-12)
    assert [*found.records] == [*expected.records]
    for name in found.records.keys() - {"worst_rank"}:
        np.testing.assert_allclose(found[name], expected[name], atol=1e-12, err_msg=name)
