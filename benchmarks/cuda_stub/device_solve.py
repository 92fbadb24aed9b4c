"""``solve(device="cuda")`` on the CUDA stub: every algorithm, and one against a hand-written loop.

No GPU is used, so the counts are exact and the times are those of the host. It needs the
environment of ``make test-cuda``:

    .venv-cuda/bin/python -m benchmarks.cuda_stub.device_solve [NAME ...]
"""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np
from rich.console import Console
from rich.table import Table

import dectool
from benchmarks._harness.tables import compare, show
from benchmarks.survey._published_methods import METHODS
from dectool import algorithms, problems, sim, topology
from examples.solve_on_gpus import Tracking
from tests.clusters import import_module
from tests.cuda import step_costs, stub

RANKS, STEPS, ROUNDS, GOAL = 4, 12, 5, 2.0
ASYNCHRONOUS_STEPS = 60
LOOP = "loop"


@contextmanager
def start_ranks(transport: str, ranks: int = RANKS) -> Iterator[dectool.Cluster]:
    """Start ranks with one stub GPU each, which use CuPy's "nccl" or PyTorch's "torch"."""
    with tempfile.TemporaryDirectory() as folder:
        env = stub.build(Path(folder)) | {"GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1"}
        modules = ["kernels"]
        if transport == "nccl":
            env["PYTHONPATH"] = os.path.join(sys.prefix, "cupy-wheel")
            modules.append("cupy_runtime")
        with dectool.Cluster(ranks, env=env) as cluster:
            for name in modules:
                cluster.run(import_module, args=[f"tests.cuda.stub.{name}"])
            yield cluster


def create_solve(name: str) -> partial[dectool.History]:
    """Return the call of ``solve`` for a shipped algorithm or one of the own methods."""
    if name in METHODS:
        return METHODS[name][0](RANKS).solve
    kind = algorithms.ALGORITHMS[name]
    settings = {"lr": 0.05, "warmup": 2}
    if kind.asynchronous:
        settings |= {"rate": 50.0, "interval": 0.02}  # one tick of a Poisson clock per step
    algorithm = kind(**{k: v for k, v in settings.items() if k in kind.__dataclass_fields__})
    rng = np.random.default_rng(0)
    A = rng.normal(size=(64 * RANKS, 16))
    problem: Any = problems.LeastSquares(A, A @ rng.normal(size=16), n=RANKS, l2=0.1)
    if not kind.uses_gradient:
        problem = problems.Averaging(A[:RANKS])
    graph = topology.path(RANKS) if "Relay" in name else topology.ring(RANKS)
    return partial(dectool.solve, algorithm, problem, topology=graph, progress=False, check=False)


def check_algorithm(cluster: dectool.Cluster, name: str) -> tuple[str, dict[str, float]]:
    """Compare a run with the simulator's; return the verdict, and the costs of a step."""
    solve = create_solve(name)
    is_asynchronous = solve.args[0].asynchronous
    steps = ASYNCHRONOUS_STEPS if is_asynchronous else STEPS
    # Without a pace, a rank can take all its steps while the others wait for a core.
    compute = sim.Constant(0.02) if is_asynchronous else None
    solve = partial(solve, steps=steps, record_every=steps, compute=compute, ranks_per_node=2)
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".* falls back to the CPU")
        history, costs = step_costs.measure(cluster, partial(solve, backend=cluster, device="cuda"))
    expected = solve(backend="sim")
    if is_asynchronous:
        # Broadcast gossip agrees on a value that is not the mean.
        metric = "distance" if solve.args[0].uses_gradient else "consensus_error"
        left, simulated = (run[metric][-1] / run[metric][0] for run in (history, expected))
        return f"{'converges' if left < max(0.1, 2 * simulated) else 'WRONG'} ({left:.1g})", costs
    pairs = [(history.x, expected.x), (history["objective"], expected["objective"])]
    return "equal" if all(np.allclose(*pair, 1e-9, 1e-11) for pair in pairs) else "WRONG", costs


def loop_by_hand(comm: Any, store: str, h: Any, b: Any, steps: int) -> Any:
    """Run gradient tracking on a ring, with PyTorch and ``torch.distributed``."""
    import torch
    import torch.distributed as dist

    dist.init_process_group("nccl", f"file://{store}", rank=comm.rank, world_size=comm.size)
    h, b = (torch.tensor(array[comm.rank]).cuda() for array in (h, b))
    received = {(comm.rank + side) % comm.size: torch.empty_like(b) for side in (-1, 1)}

    def mix(v: Any) -> Any:
        transfers = [dist.P2POp(dist.isend, v, peer) for peer in received]
        transfers += [dist.P2POp(dist.irecv, into, peer) for peer, into in received.items()]
        for work in dist.batch_isend_irecv(transfers):
            work.wait()
        left, right = received.values()
        return (v + left + right) / 3

    @step_costs.metered
    def step(x: Any, y: Any, g: Any) -> Any:
        x = mix(x.sub(y, alpha=0.03))
        new = h * x - b
        return x, mix(y + new - g), new

    state = torch.zeros_like(b), -b, -b
    for _ in range(steps):
        state = step(*state)
    x = state[0].cpu().numpy()
    dist.destroy_process_group()
    return x


def compare_with_loop(cluster: dectool.Cluster, transport: str) -> list[Any]:
    """Return the rows of the README's algorithm against the loop, from paired rounds."""
    h, b = np.random.default_rng(0).uniform(1, 2, (2, RANKS, 64))
    steps = 40
    solve = partial(dectool.solve, Tracking(0.03), problems.Quadratic(h, b), backend=cluster)
    solve = partial(solve, device="cuda", steps=steps, record_every=steps, progress=False)
    rounds = []
    for _ in range(ROUNDS):
        history, ours = step_costs.measure(cluster, solve)
        with tempfile.TemporaryDirectory() as folder:
            loop = partial(cluster.run, loop_by_hand, args=(f"{folder}/store", h, b, steps))
            result, rival = step_costs.measure(cluster, loop)
        np.testing.assert_allclose(history.x, result.values, 1e-10)
        rounds.append((ours, rival))
    rows = []
    for cost in ("launches", "host ms"):
        ours, rival = (median(pair[side][cost] for pair in rounds) for side in (0, 1))
        rows.append(compare(f"{transport}: {cost}; loop", ours, rival, ratio_at_most=GOAL))
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", help=f"algorithms, or {LOOP!r}; default: all")
    names = parser.parse_args().names or [*algorithms.ALGORITHMS, *METHODS, LOOP]
    table = Table("algorithm", title="Per step, on the rank with the most", box=None)
    cells: dict[str, list[str]] = {name: [] for name in names if name != LOOP}
    rows = []
    for transport in ("torch", "nccl"):
        for header in (transport, "waits", "bytes"):
            table.add_column(header)
        with start_ranks(transport) as cluster:
            for name, row in cells.items():
                verdict, costs = check_algorithm(cluster, name)
                row += [verdict, f"{costs['waits']:.3g}", f"{costs['host bytes']:.0f}"]
            if LOOP in names:
                rows += compare_with_loop(cluster, transport)
    for name, row in cells.items():
        table.add_row(name, *row)
    Console(width=110).print(table)
    show("Gradient tracking, per step", rows, notes=["Host time excludes the stub's kernels."])
    sys.exit(any("WRONG" in cell for row in cells.values() for cell in row))


if __name__ == "__main__":
    main()
