"""Runs of neural networks. Only the processes of their rows import this module, and so PyTorch."""

from __future__ import annotations

import copy
from typing import Any

import torch
from torch import nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import dectool
from benchmarks.survey._features import Pair
from dectool import algorithms, problems, topology

LR = 0.05


class NextCharacter(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(40, 8)
        self.lstm = nn.LSTM(8, 32, num_layers=2, batch_first=True)
        self.head = nn.Linear(32, 40)

    def forward(self, text: torch.Tensor) -> torch.Tensor:
        return self.head(self.lstm(self.embedding(text))[0][:, -1])


def train(model: nn.Module, inputs: torch.Tensor, n: int, steps: int) -> Pair:
    """Adapt-then-combine on whole shards, against a loop over the ranks."""
    labels, ring = torch.randint(5, (len(inputs),)), topology.ring(n)
    W = torch.tensor(ring.to_dense(), dtype=torch.float32)

    def ours() -> Any:
        problem = problems.Network(model, (inputs, labels), n=n, partition="contiguous")
        options = {"topology": ring, "steps": steps, "record_every": steps}
        return dectool.solve(algorithms.ATC(LR), problem, **options).x

    def loop() -> Any:
        replica = copy.deepcopy(model)
        parameters = list(replica.parameters())
        X = parameters_to_vector(parameters).detach().repeat(n, 1)
        for _ in range(steps):
            for x, shard, targets in zip(X, inputs.chunk(n), labels.chunk(n), strict=True):
                vector_to_parameters(x.clone(), parameters)
                loss = nn.functional.cross_entropy(replica(shard), targets)
                x -= LR * parameters_to_vector(torch.autograd.grad(loss, parameters))
            X = W @ X
        return X.numpy()

    return Pair(ours, loop, 1e-3)


def mlp(n: int, width: int, steps: int) -> Pair:
    model = nn.Sequential(nn.Linear(40, width), nn.Tanh(), nn.Linear(width, 5))
    return train(model, torch.randn(32 * n, 40), n, steps)


def lstm(n: int, length: int, steps: int) -> Pair:
    return train(NextCharacter(), torch.randint(40, (8 * n, length)), n, steps)
