"""Loss after equal seconds on slow links, measured on four hosts and predicted by the simulator.

The same loop trains an MLP of a million parameters on the digits of scikit-learn, on four
network namespaces with links of 100 Mbit/s, and on four simulated ranks. The simulator is told the
links and how long a step takes without communication, and nothing else. Times are those of training
alone; the loss is that of the mean model on all digits. The command plots both curves:

    python -m benchmarks.loss_after_seconds loss.svg
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from statistics import median
from typing import Any

import numpy as np

import dectool
from benchmarks._lab import Lab, why_no_lab
from dectool import optim, plotting, problems, sim, topology

RATE, SECONDS = 12.5e6, 15.0
"""Rate of a link [byte/s], and time of training with each strategy [s]."""

NEXT = topology.from_matrix((np.eye(4) + np.roll(np.eye(4), 1, 0)) / 2)
"""Each host sends to the next one."""

WAYS = {
    "AllReduce": (optim.AllReduce(bucket_bytes=25 << 20), 1),
    'AWC("minmax8")': (optim.AWC("minmax8"), 5),
    "DiLoCo(every=20)": (optim.DiLoCo(20), 20),
}
"""Strategies, with the steps between two values of the loss."""


def program(comm: Any, name: str | None) -> Any:
    """Return pairs of time [s] and loss; without a strategy the median time of a step [s]."""
    import torch
    from torch.nn import functional

    torch.set_num_threads(1)
    torch.manual_seed(0)
    first, second, last = (
        torch.nn.Linear(*sizes) for sizes in ((64, 1024), (1024, 1024), (1024, 10))
    )
    model = torch.nn.Sequential(first, torch.nn.ReLU(), second, torch.nn.ReLU(), last)
    data = problems.digits()
    batches = optim.loader(data, comm, batch_size=128)
    optimizer: Any = torch.optim.AdamW(model.parameters(), lr=3e-4, fused=True)
    strategy, every = WAYS.get(name or "", (None, 0))
    if strategy is not None:
        optimizer = optim.DistributedOptimizer(optimizer, comm, strategy, model=model)
    images = torch.tensor(data.X, dtype=torch.float32)
    labels = torch.tensor(data.y)

    def steps() -> Any:
        while True:
            for x, y in batches:
                functional.cross_entropy(model(x), y).backward()
                optimizer.step()
                optimizer.zero_grad()
                yield

    training = steps()
    if strategy is None:
        seconds = []
        for _ in range(60):
            comm.barrier()
            start = time.perf_counter()
            next(training)
            seconds.append(time.perf_counter() - start)
        return median(seconds[10:])
    spent, curve = 0.0, []
    while spent < SECONDS:
        comm.barrier()
        start = comm.now()
        for _ in range(every):
            next(training)
        spent += float(comm.allreduce(comm.now() - start, "max"))
        with optimizer.averaged(), torch.no_grad():
            curve.append((spent, functional.cross_entropy(model(images), labels).item()))
    return curve


def curves(tell: Callable[[str], None]) -> dict[str, Any]:
    """Return measured and simulated curves of all strategies."""
    found: dict[str, Any] = {"measured": {}, "simulated": {}}
    with Lab(4, rate=RATE, mtu=9000) as lab:
        where = {
            "backend": "mpi",
            "topology": NEXT,
            "hosts": lab.addresses,
            "launcher": lab.launcher,
            "env": {**lab.variables, "OMP_NUM_THREADS": "1"},
        }
        alone = max(dectool.run(program, args=(None,), **where).values)
        tell(f"a step without communication takes {1e3 * alone:.0f} ms")
        for name in WAYS:
            tell(f"{name}, measured")
            found["measured"][name] = dectool.run(program, args=(name,), **where).values[0]
    for name in WAYS:
        tell(f"{name}, simulated")
        found["simulated"][name] = dectool.run(
            program,
            topology=NEXT,
            network=sim.AlphaBeta(latency=1e-4, bandwidth=RATE),
            compute=sim.Constant(alone),
            args=(name,),
        ).values[0]
    return found


def draw(found: dict[str, Any], path: str) -> None:
    """Write the figure: measured curves as lines, predicted ones as dots."""
    import matplotlib as mpl

    mpl.use("Agg")
    from matplotlib import pyplot

    with mpl.rc_context({"svg.hashsalt": "dectool"}), plotting.style(7.0, 3.8):
        figure, axes = pyplot.subplots()
        for number, name in enumerate(WAYS):
            for kind, look in {"measured": "-", "simulated": ":"}.items():
                label = name if kind == "measured" else None
                axes.plot(
                    *zip(*found[kind][name], strict=True), look, color=f"C{number}", label=label
                )
        axes.set(xlabel="seconds", ylabel="loss", yscale="log")
        axes.legend()
        figure.savefig(path, metadata={"Date": None})


if __name__ == "__main__":
    reason = why_no_lab()
    if reason is not None:
        sys.exit(reason)
    found = curves(lambda text: print(text, file=sys.stderr))
    for name in WAYS:
        for kind, of in found.items():
            seconds, loss = of[name][-1]
            rate = len(of[name]) * WAYS[name][1] / seconds
            print(
                f"{name}, {kind}: {rate:.2f} steps a second, loss {loss:.4f} after {seconds:.1f} s"
            )
    if len(sys.argv) > 1:
        draw(found, sys.argv[1])
