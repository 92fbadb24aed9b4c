"""Generated federated rounds with idle ranks and kept objects, and a plain loop that runs them.

``python -m tests.problems.sampled_rounds FIRST LAST`` checks more seeds than the tests do.
"""

import copy
import random
import sys
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace

import numpy as np
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.utils import parameters_to_vector

import dectool
from dectool import algorithms, problems, sim

N, WIDTH, SAMPLES, BATCH, STEPS = 6, 64, 6, 4, 7
FEATURES = ("client", "own optimizer", "data", "numpy view", "local epochs", "moving average")
_rng = np.random.default_rng(0)
INPUTS = torch.from_numpy(_rng.normal(size=(N * SAMPLES, WIDTH))).float()
LABELS = torch.from_numpy(_rng.integers(3, size=N * SAMPLES))


def create_model():
    """Its first weight is large enough for reports to share it."""
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, 3))


class Client:
    """An author's object: it has the model, an optimizer, and views of two parameters."""

    def __init__(self, model):
        self.model = model
        self.optimizer = torch.optim.Adam(model.parameters(), 0.01)
        self.data = model[2].bias.data
        self.view = model[0].weight.detach().numpy()


def load(model, x):
    parts = x.split([p.numel() for p in model.parameters()])
    for p, part in zip(model.parameters(), parts, strict=True):
        p.data.copy_(part.view_as(p))


def read(model):
    return parameters_to_vector(model.parameters()).detach()


@dataclass(frozen=True)
class Federated(algorithms.TorchAlgorithm):
    features: tuple
    sampled: tuple
    """The clients of each round; rank 0 is the server."""

    def configure_optimizer(self, model):
        if "own optimizer" not in self.features:
            return torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)

    def setup(self, comm, local):
        local.memory.update(round=0, average=read(local.model))
        local.client = Client(local.model)
        if "own optimizer" in self.features:
            local.optimizer = torch.optim.RMSprop(local.model.parameters(), 0.01)
        local.optimizer.comm = comm

    def train_round(self, comm, local):
        clients = self.sampled[local.memory["round"]]
        if comm.rank == 0:
            for client in clients:
                comm.send(read(local.model), client)
            self.aggregate(local, [comm.recv(client) for client in clients])
        elif comm.rank in clients:
            comm.send(self.train(local, comm.recv(0)), 0)
        else:
            self.idle(local, comm.rank)
        local.memory["round"] += 1

    def aggregate(self, local, updates):
        if updates:
            load(local.model, sum(updates) / len(updates))

    def train(self, local, x):
        load(local.model, x)
        optimizer = local.client.optimizer if "client" in self.features else local.optimizer
        for inputs, labels in local.epoch():
            optimizer.zero_grad()
            cross_entropy(local.client.model(inputs), labels).backward()
            optimizer.step()
        return read(local.model)

    def idle(self, local, rank):
        """Change the model at times, in ways that leave no trace in a tensor's version."""
        is_due = (rank + local.memory["round"]) % 3 == 0
        if "data" in self.features and is_due:
            local.client.data[0] += 0.25
        if "numpy view" in self.features and not is_due:
            local.client.view[1, 1] *= 0.5
        if "moving average" in self.features and is_due:
            local.memory["average"][1] += 1.0
        if "local epochs" in self.features and rank == N - 1:
            self.train(local, read(local.model))


def generate(seed):
    """Return an algorithm and the options of its solve."""
    rng = random.Random(seed)
    features = tuple(feature for feature in FEATURES if rng.random() < 0.5)
    sampled = tuple(tuple(rng.sample(range(1, N - 1), rng.randrange(3))) for _ in range(STEPS))
    choices = {
        "metrics": {"average": lambda X, state: state["memory"]["average"][:, :2]},
        "stop": lambda record: record["step"] >= STEPS - 2,
        "compute": sim.LogNormal(0.01, 1.0),
        "network": rng.choice([sim.AlphaBeta(1e-3, 1e6), sim.LogGP(1e-3, 1e-4, 1e-4, 1e-6)]),
        "record_every": rng.choice([2, 5]),
    }
    options = {name: value for name, value in choices.items() if rng.random() < 0.5}
    return Federated(features, sampled), options | {"seed": seed}


def solve(algorithm, **options):
    problem = problems.Network(create_model(), (INPUTS, LABELS), n=N, partition="contiguous")
    options["metrics"] = options.get("metrics", {}) | {"x": lambda X: X}
    return dectool.solve(algorithm, problem, batch_size=BATCH, **{"steps": STEPS} | options)


def list_batches(rank, rng):
    order = torch.from_numpy(rank * SAMPLES + rng.permutation(SAMPLES))
    return [(INPUTS[part], LABELS[part]) for part in order.split(BATCH)]


def run_loop(algorithm, seed):
    """Return the iterates and the moving averages of all ranks, at the start and each round."""
    model = create_model()
    ranks = []
    for rank, rng in enumerate(dectool.run(lambda c: c.rng("local.epoch"), n=N, seed=seed).values):
        local = SimpleNamespace(model=copy.deepcopy(model), memory={})
        local.optimizer = algorithm.configure_optimizer(local.model)
        local.epoch = partial(list_batches, rank, rng)
        algorithm.setup(None, local)
        ranks.append(local)
    iterates = []
    averages = []
    for clients in (None, *algorithm.sampled):
        if clients is not None:
            x = read(ranks[0].model)
            algorithm.aggregate(ranks[0], [algorithm.train(ranks[i], x) for i in clients])
            for rank, local in enumerate(ranks):
                if rank and rank not in clients:
                    algorithm.idle(local, rank)
                local.memory["round"] += 1
        iterates.append(np.stack([read(local.model) for local in ranks]))
        averages.append(np.stack([local.memory["average"] for local in ranks]))
    return np.array(iterates), np.array(averages)


def check_against_loop(seed):
    """Return the history of a generated run, which has the bits of the loop."""
    algorithm, options = generate(seed)
    history = solve(algorithm, **options, check=False)
    iterates, averages = (column[history["step"]] for column in run_loop(algorithm, seed))
    np.testing.assert_array_equal(history["x"], iterates)
    np.testing.assert_array_equal(history.x, iterates[-1])
    np.testing.assert_array_equal(history.state["memory"]["average"], averages[-1])
    if "metrics" in options:
        np.testing.assert_array_equal(history["average"], averages[:, :, :2])
    X = iterates.astype(np.float64)
    spread = np.linalg.norm(X - X.mean(axis=1, keepdims=True), axis=(1, 2))
    np.testing.assert_allclose(history["consensus_error"], spread, rtol=1e-12, atol=1e-12)
    change = np.linalg.norm(np.diff(X, axis=0), axis=(1, 2))
    np.testing.assert_allclose(history["change"][1:], change, rtol=1e-12)
    return history


if __name__ == "__main__":
    for seed in range(*map(int, sys.argv[1:])):
        print(seed)
        check_against_loop(seed)
