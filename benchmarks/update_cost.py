"""CPU time of the strategies with expensive updates, beyond a local step, against version 0.2.0.

Two simulated ranks train an MLP of 10 million parameters; SparseLoCo ends a round in every step.
The baseline is the same program, run on a copy of that version from the Git history.

    python -m benchmarks.update_cost
"""

from __future__ import annotations

import inspect
import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from statistics import median

from benchmarks._table import Row, compare, main

ROOT, BASELINE, REPEATS = Path(__file__).parents[1], "84492e4", 3


def seconds() -> dict[str, float]:
    """Return each strategy's CPU time per rank and step, less that of the optimizer [s]."""
    import statistics
    import time

    import torch

    import dectool
    from dectool import optim

    def program(comm, strategy, kind):  # type: ignore[no-untyped-def]
        torch.set_num_threads(1)
        shapes = [(2048, 784), (2048,), (2048, 2048), (2048,), (2048, 2048), (2048,), (10, 2048)]
        parameters = [torch.nn.Parameter(torch.randn(shape)) for shape in shapes]
        optimizer = kind(parameters, lr=1e-3)
        if strategy is not None:
            optimizer = optim.DistributedOptimizer(optimizer, comm, strategy)
        spent = []
        for _ in range(7):
            for parameter in parameters:
                parameter.grad = torch.randn_like(parameter)
            comm.barrier()
            start = time.process_time()
            comm.barrier()
            optimizer.step()
            comm.barrier()
            spent.append((time.process_time() - start) / comm.size)
            comm.barrier()
        return statistics.median(spent[2:])

    def cost(strategy, kind):  # type: ignore[no-untyped-def]
        return max(dectool.run(program, n=2, args=(strategy, kind)).values)

    SGD, AdamW = torch.optim.SGD, torch.optim.AdamW
    return {
        "DeMo": cost(optim.DeMo(), SGD) - cost(None, SGD),
        "OneBitAdam": cost(optim.OneBitAdam(warmup=1), AdamW) - cost(None, AdamW),
        "SparseLoCo": cost(optim.SparseLoCo(every=1, senders=True), SGD) - cost(None, SGD),
    }


def run_in(checkout: Path) -> dict[str, float]:
    code = f"{inspect.getsource(seconds)}\nimport json\nprint(json.dumps(seconds()))"
    env = {**os.environ, "PYTHONPATH": str(checkout)}
    output = subprocess.check_output([sys.executable, "-c", code], cwd=checkout, env=env)
    found: dict[str, float] = json.loads(output)
    return found


def measure(tell: Callable[[str], None]) -> tuple[list[Row], list[str]]:
    """Measure both versions in turn."""
    with tempfile.TemporaryDirectory() as directory:
        old = Path(directory)
        archive = subprocess.check_output(["git", "archive", BASELINE], cwd=ROOT)
        subprocess.run(["tar", "x"], input=archive, cwd=old, check=True)
        for kernels in (ROOT / "dectool/_kernels").glob("*.so"):  # their source is unchanged
            shutil.copy(kernels, old / "dectool/kernels")
        runs = []
        for repeat in range(REPEATS):
            tell(f"run {repeat + 1} of {REPEATS}")
            runs.append((run_in(ROOT), run_in(old)))
    rows = []
    for name in runs[0][0]:
        new, before = (1e3 * median(run[k][name] for run in runs) for k in (0, 1))
        rows.append(compare(f"{name}; version 0.2.0", new, before, ratio_at_most=1 / 3))
    return rows, []


if __name__ == "__main__":
    main("CPU time of an update beyond the local step", measure, unit="ms")
