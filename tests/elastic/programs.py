"""Programs of the tests. Each worker imports this module, so it imports little."""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path

import numpy as np

AWAIT_LOSS = "await loss"
"""In a plan, waits until another rank is lost, which ranks at their own pace could outrun."""


def strike(comm, step, plan):
    """Fail as ``plan`` says: {(rank, step): signal, or a function}; only a slot's first worker."""
    fault = None if comm.restarts or comm.backend == "sim" else plan.get((comm.rank, step))
    if callable(fault):
        fault()
    elif fault == AWAIT_LOSS:
        deadline = time.monotonic() + 10  # it may be back already
        while not comm.gone and time.monotonic() < deadline:
            time.sleep(0.01)
    elif fault is not None:
        time.sleep(0.2)  # the messages of the last step leave first, as in the simulator
        os.kill(os.getpid(), fault)


def wait_for_rejoin(comm, waits):
    """Take slow steps while a rank is away, so that the run cannot end before."""
    if comm.backend == "elastic" and waits and comm.gone and not comm.rejoining:
        time.sleep(0.25)


def count(comm, steps, plan=None, waits=False):
    """Gossip and count the members in each step; return the value and the counts by step."""
    x, counts = np.array([float(comm.rank)]), {}
    for step in comm.steps(steps):
        strike(comm, step, plan or {})
        wait_for_rejoin(comm, waits)
        x = comm.neighbor_allreduce(x)
        counts[step] = comm.allreduce(1, "sum")
    return float(x[0]), counts


def train(comm, strategy, steps, plan=None, waits=False, loop="steps", width=8):
    """Train a small model on batches that depend only on the rank and the step."""
    import torch

    from dectool import optim

    torch.manual_seed(0)
    model = torch.nn.Sequential(
        torch.nn.Linear(4, width), torch.nn.Tanh(), torch.nn.Linear(width, 1)
    )
    sgd = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.5)
    calls = []
    model.register_forward_hook(lambda *_: calls.append(comm.rejoining))
    if loop == "wrapper":
        wrapped, optimizer = optim.DistributedDataParallel(model, strategy, comm), sgd
    else:
        wrapped, optimizer = model, optim.DistributedOptimizer(sgd, comm, strategy, model)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 10, 0.9)
    for step in (comm.steps if loop == "steps" else range)(steps):
        wait_for_rejoin(comm, waits)
        x = torch.randn(16, 4, generator=torch.Generator().manual_seed(1000 * comm.rank + step))
        (wrapped(x) - x.sum(1, keepdim=True)).square().mean().backward()
        strike(comm, step, plan or {})
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()
    weights = torch.cat([p.detach().flatten() for p in model.parameters()]).numpy()
    return {"weights": weights, "lr": scheduler.get_last_lr()[0], "dry": sum(calls)}


def train_each(comm, strategies, steps):
    """Train with one strategy after the other."""
    import torch

    from dectool import optim

    results = {}
    for name, (strategy, create) in strategies.items():
        torch.manual_seed(0)
        model = torch.nn.Linear(6, 5)
        optimizer = optim.DistributedOptimizer(create(model.parameters()), comm, strategy, model)
        for step in range(steps):
            x = torch.randn(8, 6, generator=torch.Generator().manual_seed(100 * comm.rank + step))
            model(x).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
        results[name] = model.weight.detach().numpy().copy()
    return results


def serve(comm, directory):
    """Publish this worker's address, and average until the file "stop" exists."""
    address = comm._operations.mailbox.links.address
    text = f"{address.tcp} {address.key} {address.pid} {address.stream_port} {address.name}"
    Path(directory, f"draft {comm.rank}").write_text(text)
    os.rename(Path(directory, f"draft {comm.rank}"), Path(directory, f"address {comm.rank}"))
    sums = set()
    for _ in comm.steps(10**6):
        sums.update(np.unique(comm.allreduce(np.full(1 << 16, comm.rank + 1), "sum")).tolist())
        if comm.allreduce(Path(directory, "stop").exists(), "max"):
            return sums
        time.sleep(0.02)
    return None


def freeze_for(seconds):
    """Return a fault: this process stops, and a child of it lets it continue."""

    def freeze():
        if (child := os.fork()) == 0:
            os.closerange(3, 1024)
            time.sleep(seconds)
            os.kill(os.getppid(), signal.SIGCONT)
            os._exit(0)
        os.kill(os.getpid(), signal.SIGSTOP)
        os.waitpid(child, 0)

    return freeze
