"""A step under ``dectool run --strategy``, against the same loop with a wrapped optimizer.

Both loops alternate in one job of two processes, on an MLP of 2 million parameters. A second job
alternates single steps with and without the checks of step counts and replicas.

    python -m benchmarks.training.scripts
"""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from statistics import median
from typing import TYPE_CHECKING
from unittest import mock

import numpy as np
import torch

import dectool
from dectool import optim
from dectool.optim._params._timing import Timing

if TYPE_CHECKING:
    from benchmarks._harness.tables import Row

STRATEGIES = ("allreduce", "awc", "diloco:every=10")
ROUNDS = 200


def job() -> None:
    """Print the median step time of both loops [ms]."""
    comm = dectool.init()
    torch.distributed.init_process_group("gloo")
    models = [torch.nn.Sequential(*(torch.nn.Linear(512, 512) for _ in range(8))) for _ in range(2)]
    optimizers = [torch.optim.AdamW(model.parameters(), 1e-5, fused=True) for model in models]
    models[0] = torch.nn.parallel.DistributedDataParallel(models[0])
    optimizers[1] = optim.DistributedOptimizer(
        optimizers[1], comm, models[0]._strategy, models[1], sync="backward"
    )
    optimizers[1]._replica.timing = Timing(comm, reported=False)  # as in program(comm)
    x, times = torch.randn(64, 512), ([], [])
    for _ in range(21):
        for model, optimizer, found in zip(models, optimizers, times, strict=True):
            start = time.perf_counter()
            for _ in range(10):
                model(x).square().mean().backward()
                optimizer.step()
                optimizer.zero_grad()
            found.append(100 * (time.perf_counter() - start))
    if comm.rank == 0:
        print("times", json.dumps([median(found) for found in times]))


@contextmanager
def without_checks() -> Iterator[None]:
    """Remove all that the checks do in a step."""
    from dectool._training import _training_events as events
    from dectool.integrations.script.findings import _saving, _step_counts

    with ExitStack() as stack:
        # A builtin, since a call of a Mock takes as long as a check.
        stack.enter_context(mock.patch.object(_saving, "note_replica", id))
        for name in ("_backward_subscribers", "_before_step", "_after_step"):
            others = [
                subscriber
                for subscriber in getattr(events, name)
                if getattr(subscriber, "__self__", None) is not _step_counts.counter
            ]
            stack.enter_context(mock.patch.object(events, name, others))
        yield


def checks_job() -> None:
    """Print the CPU times of steps with and without the checks [s], in paired rounds."""
    from dectool.integrations.script import _state
    from dectool.integrations.script.findings import _step_counts

    torch.distributed.init_process_group("gloo")
    layers = torch.nn.Sequential(*(torch.nn.Linear(512, 512) for _ in range(8)))
    model = torch.nn.parallel.DistributedDataParallel(layers)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-5, fused=True)
    x = torch.randn(64, 512)
    order = np.random.default_rng(0)
    times: dict[bool, list[float]] = {True: [], False: []}
    for _ in range(ROUNDS):
        for checked in order.permutation([True, False]).tolist():
            with nullcontext() if checked else without_checks():
                start = time.thread_time()
                # A step's checks end in the next backward pass, so the step comes first.
                optimizer.step()
                optimizer.zero_grad()
                model(x).square().mean().backward()
                times[checked].append(time.thread_time() - start)
            if not checked:  # or the next comparison would find a step that it has not counted
                _step_counts.counter.after_step(optimizer)
                _step_counts.counter.compare(_state.current())
    if torch.distributed.get_rank() == 0:
        print("times", json.dumps([times[True], times[False]]))


def run_job(name: str, strategy: str) -> list:
    """Return the times that a job prints."""
    command = [sys.executable, "-m", "dectool", "run", __file__, "-n2", "--backend=mpi"]
    output = subprocess.check_output([*command, "--strategy", strategy, "--", name], text=True)
    return json.loads(output.partition("times")[2].splitlines()[0])


def measure_checks() -> Row:
    """Return the cost of the checks in the local steps of DiLoCo, which are the shortest."""
    from benchmarks.training.launchers import summarize

    checked, unchecked = map(np.array, run_job("checks", f"diloco:every={2 * ROUNDS}"))
    return summarize("with checks; without", checked, unchecked, 1.01, digits=3)


def measure(tell: Callable[[str], None]) -> tuple[list, list[str]]:
    """Run the job with each strategy."""
    from benchmarks._harness.tables import compare

    rows = []
    for strategy in STRATEGIES:
        tell(strategy)
        ours, by_hand = run_job("job", strategy)
        rows.append(compare(f"{strategy}; wrapped by hand", ours, by_hand, ratio_at_most=1.03))
    tell("checks")
    return [*rows, measure_checks()], []


if __name__ == "__main__" and sys.argv[1:] == ["job"]:
    job()
elif __name__ == "__main__" and sys.argv[1:] == ["checks"]:
    checks_job()
elif __name__ == "__main__":
    from benchmarks._harness.tables import main

    main("A step under --strategy", measure, unit="ms")
