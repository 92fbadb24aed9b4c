"""``solve`` on MPI as on a cluster: the memory of a rank, and recorded against simulated time.

    python -m benchmarks.simulation.cluster memory
    python -m benchmarks.simulation.cluster time
    .venv-cuda/bin/python -m benchmarks.simulation.cluster memory --stub   # also for time

The stub's GPU memory is host memory, so a rank's shard counts twice there.
"""

from __future__ import annotations

import argparse
import importlib
import resource
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

import dectool
from dectool import algorithms, problems, sim, topology

DIM, SAMPLES = 50_000, 250
"""A shard of 95 MiB, and iterates of 0.4 MiB."""
MIB = 1 << 20
RANKS = 4


def read_peak() -> float:
    """Return the peak resident memory of this process [MiB]."""
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024


def load_shard(rank: int) -> tuple[Any, Any]:
    rng = np.random.default_rng(rank)
    A = rng.standard_normal((SAMPLES, DIM))
    A /= DIM**0.5
    return A, rng.standard_normal(SAMPLES)


def loss(x: Any, A: Any, y: Any) -> Any:
    return 0.5 * np.mean((A @ x - y) ** 2)


def gradient(x: Any, A: Any, y: Any) -> Any:
    return (A @ x - y) @ A / len(y)


@dataclass(frozen=True)
class Tracking(algorithms.Algorithm):
    """The README's class, which also keeps its process's peak memory."""

    lr: float = 0.03

    def init(self, comm: Any, x: Any, grad: Any) -> Any:
        g = grad(x)
        return algorithms.State(x=x, y=g, g=g, peak=0.0)

    def step(self, comm: Any, s: Any, grad: Any) -> Any:
        x = comm.neighbor_allreduce(s.x - self.lr * s.y)
        g = grad(x)
        y = comm.neighbor_allreduce(s.y + g - s.g)
        return algorithms.State(x=x, y=y, g=g, peak=read_peak())


@dataclass(frozen=True)
class OwnPace(algorithms.Algorithm):
    """Asynchronous gossip: a rank averages with the latest values that its neighbors have put.

    Its state has the time of day at the end of each step.
    """

    lr: float = 0.03
    resumable = False
    asynchronous = True
    waits = False

    def init(self, comm: Any, x: Any, grad: Any) -> Any:
        return algorithms.State(x=x, window=comm.window(x, "x"), ends=np.empty(0))

    def step(self, comm: Any, s: Any, grad: Any) -> Any:
        x = s.window.update() - self.lr * grad(s.x)
        s.window.put(x)
        return algorithms.State(x=x, window=s.window, ends=np.append(s.ends, time.time()))


@dataclass(frozen=True)
class Alone(algorithms.Algorithm):
    """Asynchronous steps without windows, which a checkpoint could not store."""

    asynchronous = True
    waits = False

    def init(self, comm: Any, x: Any, grad: Any) -> Any:
        return algorithms.State(x=x, ends=np.empty(0))

    def step(self, comm: Any, s: Any, grad: Any) -> Any:
        return algorithms.State(x=s.x - 0.03 * grad(s.x), ends=np.append(s.ends, time.time()))


@contextmanager
def start_ranks(n: int, env: dict[str, str]) -> Iterator[dectool.Cluster]:
    """Start processes that have run a small problem, and so have imported what a run needs."""
    with dectool.Cluster(n, env=env) as cluster:
        if env:
            cluster.run(lambda comm: bool(importlib.import_module("tests.cuda.stub.kernels")))
        small = problems.from_functions(
            loss, lambda rank: (np.eye(3), np.ones(3)), n=n, shape=3, grad=gradient
        )
        device = "cuda" if env else "cpu"
        dectool.solve(Tracking(), small, steps=2, backend=cluster, device=device, batch_size=2)
        yield cluster


def measure_memory(env: dict[str, str], steps: int) -> None:
    shard, state = 8 * SAMPLES * DIM / MIB, 3 * 8 * DIM / MIB
    goal = (2.5 if env else 1.5) * shard + state
    print(f"peak memory above an idle rank [MiB]; shard {shard:.0f}, goal {goal:.0f}")
    print("ranks  steps  idle  rank 0  others")
    for n, count in ((2, steps), (2, 10 * steps), (4, steps), (8, steps), (8, 10 * steps)):
        with start_ranks(n, env) as cluster:
            idle = np.array(cluster.run(lambda comm: read_peak()).values)
            problem = problems.from_functions(loss, load_shard, n=n, shape=DIM, grad=gradient)
            options: dict[str, Any] = {"batch_size": 4, "device": "cuda" if env else "cpu"}
            history = dectool.solve(Tracking(), problem, steps=count, backend=cluster, **options)
        added = history.state["peak"] - idle
        print(f"{n:5}{count:7}{idle.max():6.0f}{added[0]:8.0f}{added[1:].max():8.0f}", flush=True)


def measure_slowly(X: Any) -> float:
    time.sleep(0.05)
    return float(np.abs(X).max())


def count_lead(history: dectool.History) -> int:
    """Return the steps that the slowest rank has yet to take when the fastest one finishes."""
    ends = history.state["ends"]
    return int((ends > ends[:, -1].min()).sum(axis=1).max())


def measure_time(env: dict[str, str], steps: int) -> None:
    problem = problems.Quadratic.random(RANKS, 10, seed=0)
    compute = sim.PerRank({0: 2.0}, sim.Exponential(0.03))
    common: dict[str, Any] = {"topology": topology.ring(RANKS), "steps": steps, "compute": compute}
    common["check"] = False
    device = "cuda" if env else "cpu"
    print("method    option                      simulated [s]  recorded [s]  ratio  lead [steps]")
    with start_ranks(RANKS, env) as cluster, tempfile.TemporaryDirectory() as folder:
        slow = {"metrics": {"slow": measure_slowly}}
        options: dict[str, dict[str, Any]] = {
            "none": {},
            "stop=": {"stop": {"gap": -1.0}},
            "checkpoint=": {"checkpoint": Path(folder, "run.npz"), "checkpoint_every": 1},
            "record_every=10": {"record_every": 10},
            "metrics= of 50 ms": slow,
            "metrics= and stop=": {**slow, "stop": {"gap": -1.0}},
        }
        if env:  # the stub's own CPU time is part of a step, so the baseline is on the stub too
            options = {"only the ends recorded": {"record_every": steps}, **options}
        for method in (Tracking(), OwnPace(), Alone()):
            simulated = dectool.solve(method, problem, backend="sim", **common).last["time"]
            plain = None
            for name, option in options.items():
                if plain and method.asynchronous and ("checkpoint" in option) != method.resumable:
                    continue
                history = dectool.solve(
                    method, problem, backend=cluster, device=device, **common, **option
                )
                seconds = history.last["time"]
                plain = plain or seconds
                row = f"{method.name:10}{name:28}{simulated:13.2f}{seconds:14.2f}"
                row += f"{seconds / plain:7.2f}"
                print(f"{row}{count_lead(history):14}" if method.asynchronous else row, flush=True)


TABLES = {"memory": measure_memory, "time": measure_time}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("tables", nargs="*", choices=TABLES, help="default: both")
    parser.add_argument("--steps", type=int, default=50)
    parser.add_argument("--stub", action="store_true", help="use the GPUs of the CUDA stub")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        env = {}
        if options.stub:
            from tests.cuda import stub

            importlib.import_module("torch")  # it loads a library that NVRTC cannot find itself
            env = stub.build(Path(folder)) | {"GLOO_SOCKET_IFNAME": "lo"}
        for name in options.tables or TABLES:
            TABLES[name](env, options.steps)


if __name__ == "__main__":
    main()
