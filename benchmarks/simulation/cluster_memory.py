"""Peak memory of the tasks of ``mpiexec``, in float32 models, by their number and by ``gather``.

Gradient tracking has a state of three models, and so has the ``TorchAlgorithm``, which gossips with
momentum. The runs have records, a metric of the mean and checkpoints. Freed arrays return to the
system at once, as those of a real model's size do. With ``--device cuda``, it is the host's memory.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np

import dectool
from benchmarks._harness.tables import Row, compare, main
from dectool import metrics, problems, topology
from dectool.algorithms import Algorithm, State, TorchAlgorithm

WIDTH = 1024
"""A model has this many rows and columns, and so takes 4 MiB."""


class _Tracking(Algorithm):
    def init(self, comm: Any, x: Any, grad: Any) -> State:
        g = grad(x)
        return State(x=x, y=g.copy(), g=g)

    def step(self, comm: Any, s: State, grad: Any) -> State:
        x = comm.neighbor_allreduce(s.x - 0.1 * s.y)
        g = grad(x)
        return State(x=x, y=comm.neighbor_allreduce(s.y + g - s.g), g=g)


class _Gossip(TorchAlgorithm):
    def configure_optimizer(self, model: Any) -> Any:
        import torch

        return torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)

    def train_round(self, comm: Any, local: Any) -> None:
        local.optimizer.zero_grad()
        local.model(local.batch()[0]).square().mean().backward()
        local.optimizer.step()
        local.model.load_state_dict(comm.neighbor_allreduce(local.model.state_dict()))


def _create_run(name: str, n: int, width: int) -> tuple[Algorithm, Any]:
    if name == "tracking":
        problem = problems.from_functions(
            lambda x, c: 0.5 * np.sum((x - c[0]) ** 2),
            lambda rank: np.full(1, rank, np.float32),
            n=n,
            shape=width * width,
            grad=lambda x, c: x - c[0],
        )
        return _Tracking(), problem
    import torch

    torch.manual_seed(0)
    model = torch.nn.Linear(width, width, bias=False)
    return _Gossip(), problems.Network(model, (torch.rand(4 * n, width), [0] * (4 * n)), n=n)


def _read_peak() -> int:
    lines = Path("/proc/self/status").read_text().splitlines()
    return 1024 * int(next(line for line in lines if line.startswith("VmHWM")).split()[1])


def _run_task(name: str, n: int, gather: bool, device: str, folder: str) -> None:
    peaks = []
    for width in (4, WIDTH):  # the first run imports and starts everything
        algorithm, problem = _create_run(name, n, width)
        dectool.solve(
            algorithm,
            problem,
            topology=topology.ring(n),
            x0=np.ones(problem.dim, np.float32) if name == "tracking" else None,
            backend="mpi",
            device=device,
            gather=gather,
            steps=8,
            record_every=2,
            metrics={"first": metrics.of_mean(lambda x: x[0])},
            checkpoint=Path(folder, f"{width}.npz"),
            checkpoint_every=4,
            check=False,
        )
        peaks.append(_read_peak())
    models = (peaks[1] - peaks[0]) / (4 * WIDTH * WIDTH)
    Path(folder, f"{os.environ['PMI_RANK']}.json").write_text(json.dumps(models))


def _measure_job(name: str, n: int, gather: bool, device: str) -> list[float]:
    """Return the peaks of rank 0 and of the largest other task."""
    # Each task is on its own node, so that no shared memory counts twice.
    env = {"MALLOC_MMAP_THRESHOLD_": "65536", "MPIR_CVAR_NOLOCAL": "1", "UCX_TLS": "sm,self"}
    env |= {"OMP_NUM_THREADS": "1", "MPIR_CVAR_ENABLE_HEAVY_YIELD": "1"}
    with tempfile.TemporaryDirectory() as folder:
        launcher = [str(Path(sys.executable).with_name("mpiexec")), "-n", str(n)]
        task = [sys.executable, "-m", "benchmarks.simulation.cluster_memory", "--task"]
        arguments = json.dumps([name, n, gather, device, folder])
        subprocess.run([*launcher, *task, arguments], env=os.environ | env, check=True)
        first, *others = (json.loads(Path(folder, f"{k}.json").read_text()) for k in range(n))
    return [first, max(others)]


def _measure(options: Any, report: Callable[[str], None]) -> tuple[list[Row], list[str]]:
    rows = []
    for gather in (False, True):
        peaks = []
        for n in options.ranks:
            report(case := f"gather={gather}, {n} ranks")
            peaks.append(_measure_job(options.algorithm, n, gather, options.device))
            for who, peak in zip(("rank 0", "another task"), peaks[-1], strict=True):
                rows.append(compare(f"{case}, {who}", peak, at_most=None if gather else 20))
        slope = (peaks[-1][0] - peaks[0][0]) / max(options.ranks[-1] - options.ranks[0], 1)
        rows.append(compare(f"gather={gather}, rank 0, each further rank", slope, at_most=4))
    return rows, []


if __name__ == "__main__" and "--task" in sys.argv:
    _run_task(*json.loads(sys.argv[2]))
elif __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--algorithm", choices=("tracking", "torch"), default="tracking")
    parser.add_argument("--ranks", type=int, nargs="+", default=[2, 8, 32])
    parser.add_argument("--device", default="cpu")
    title = "Memory of a task"
    main(title, lambda tell: _measure(parser.parse_args(), tell), unit="models", parser=parser)
