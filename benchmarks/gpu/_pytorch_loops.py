"""The baselines of ``benchmarks.gpu.simulation``: what a researcher would write in PyTorch.

Each function returns one step or round. All data are on the GPU, and minibatches are drawn there.
"""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any

import torch
from torch import nn
from torch.func import functional_call, grad, stack_module_state, vmap
from torch.nn.functional import cross_entropy
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from dectool import topology

LR, MOMENTUM = 0.01, 0.9
Step = Callable[[], object]


def compute_loss(outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    """Return the cross-entropy of classes on the last axis."""
    return cross_entropy(outputs.flatten(0, -2), targets.flatten())


def as_graph(step: Step) -> Step:
    """Return a function that replays a step as a CUDA graph."""
    stream = torch.cuda.Stream()  # type: ignore[no-untyped-call]
    stream.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(stream):
        step()
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph, stream=stream):
        step()
    return lambda: (graph.replay(), step)  # the step holds the graph's tensors


def _gossip(X: torch.Tensor, data: Any, batch: int, differentiate: Callable[[Any], Any]) -> Step:
    """Return a step of momentum SGD on a ring, which updates the iterates X (n, dim) in place."""
    n = len(X)
    shard = len(data[0]) // n
    W = torch.tensor(topology.ring(n).to_dense()).to(X)
    first = shard * torch.arange(n, device=X.device)[:, None]
    M = torch.zeros_like(X)

    def step() -> None:
        G = differentiate(first + torch.randint(shard, (n, batch), device=X.device))
        torch.mm(W, X.add(M.mul_(MOMENTUM).add_(G), alpha=-LR), out=X)

    return step


def loop_over_models(model: nn.Module, data: Any, n: int, batch: int, streams: int = 0) -> Step:
    """Return a step with a pass for each rank, optionally spread over some streams."""
    inputs, targets = data
    models = [copy.deepcopy(model) for _ in range(n)]
    X = parameters_to_vector(model.parameters()).detach().repeat(n, 1)
    for own, x in zip(models, X, strict=True):
        vector_to_parameters(x, own.parameters())  # they become views of X
    G = torch.empty_like(X)
    sides = [torch.cuda.Stream() for _ in range(streams)]  # type: ignore[no-untyped-call]

    def differentiate(batches: torch.Tensor) -> torch.Tensor:
        for side in sides:
            side.wait_stream(torch.cuda.current_stream())
        for i, (own, rows) in enumerate(zip(models, batches, strict=True)):
            with torch.cuda.stream(sides[i % streams] if sides else None):
                loss = compute_loss(own(inputs[rows]), targets[rows])
                parts = torch.autograd.grad(loss, [*own.parameters()])
                torch.cat([part.flatten() for part in parts], out=G[i])
        for side in sides:
            torch.cuda.current_stream().wait_stream(side)
        return G

    return _gossip(X, data, batch, differentiate)


def vmap_over_models(model: nn.Module, data: Any, n: int, batch: int) -> Step:
    """Return a step with one call of ``vmap``."""
    inputs, targets = data
    stacked, buffers = stack_module_state([copy.deepcopy(model) for _ in range(n)])
    X = torch.cat([p.detach().flatten(1) for p in stacked.values()], 1)
    columns = X.split([p[0].numel() for p in stacked.values()], 1)
    views = {name: x.view(p.shape) for (name, p), x in zip(stacked.items(), columns, strict=True)}

    def loss(parameters: Any, own: Any, x: Any, y: Any) -> torch.Tensor:
        return compute_loss(functional_call(model, (parameters, own), x), y)

    def differentiate(rows: torch.Tensor) -> torch.Tensor:
        parts = vmap(grad(loss))(views, buffers, inputs[rows], targets[rows])
        return torch.cat([part.flatten(1) for part in parts.values()], 1)

    return _gossip(X, data, batch, differentiate)


def loop_over_clients(model: nn.Module, data: Any, clients: int, cohort: int, batch: int) -> Step:
    """Return a round of FedAvg, in which each sampled client trains for an epoch."""
    inputs, targets = data
    shard = len(inputs) // clients
    server = parameters_to_vector(model.parameters()).detach()
    x = server.clone()
    vector_to_parameters(x, model.parameters())
    optimizer = torch.optim.SGD(model.parameters(), LR)

    def step() -> None:
        sampled = torch.randperm(clients, device=x.device)[:cohort, None]
        total = torch.zeros_like(x)
        for epoch in shard * sampled + torch.rand(cohort, shard, device=x.device).argsort(1):
            x.copy_(server)
            for rows in epoch.split(batch):
                optimizer.zero_grad()
                torch.autograd.backward(compute_loss(model(inputs[rows]), targets[rows]))
                optimizer.step()
            total += x
        torch.div(total, cohort, out=server)

    return step


def track_in_matrix_form(A: torch.Tensor, b: torch.Tensor, lr: float, l2: float) -> Step:
    """Return a step of DIGing for logistic regression, on A (n, m, d) and labels b (n, m, 1)."""
    n, m, d = A.shape
    W = torch.tensor(topology.ring(n).to_dense()).to(A)

    def differentiate(X: torch.Tensor) -> torch.Tensor:
        return (A.mT @ (-b * torch.sigmoid(-b * (A @ X[..., None]))))[..., 0] / m + l2 * X

    X = A.new_zeros(n, d)
    Y = G = differentiate(X)

    def step() -> None:
        nonlocal X, Y, G
        X = W @ X - lr * Y
        previous = G
        G = differentiate(X)
        Y = W @ Y + G - previous

    return step


def evaluate_in_batches(model: nn.Module, data: Any) -> Step:
    """Return an evaluation of the loss and the accuracy, in batches of 4,096."""
    model = copy.deepcopy(model).eval()

    @torch.no_grad()
    def step() -> list[float]:
        sums = []
        for inputs, targets in zip(*(part.split(4096) for part in data), strict=True):
            outputs = model(inputs)
            correct = (outputs.argmax(-1) == targets).sum()
            sums.append(torch.stack([len(inputs) * compute_loss(outputs, targets), correct]))
        return torch.stack(sums).sum(0).tolist()

    return step
