"""Cost of the BlueFog layer: averages against the communicator's own, and windows against mpi4py.

A call and its baseline take turns, and a ratio is the median over these rounds. In the rounds of a
window, rank 0 works while rank 1 waits. mpi4py uses ``Win.Allocate`` under a permanent lock of all,
and its update is ``x.mul_(0.5).add_(slot, alpha=0.5)`` after a ``Sync``.
``BLUEFOG_CYCLE_TIME`` is 0.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from dataclasses import replace
from statistics import median
from typing import Any

import torch

import dectool
from benchmarks._harness.tables import Row, compare, main
from dectool.communicator import _ambient

CALLS, REPETITIONS = 20, 150
ROUNDS = 30

WINDOW_GOALS: dict[str, tuple[int, dict[str, float | None]]] = {
    "8 bytes": (8, {"win_put": 30, "win_accumulate": 30, "win_update": 10}),
    "4 MB": (4 << 20, {"win_update_then_collect": 1.5}),
    "100 MB": (10**8, {"win_put": 1.5, "win_accumulate": None, "win_update": 1.1}),
}
"""For each size [byte], the goals for the time relative to mpi4py."""

Rounds = list[tuple[float, float]]
"""The time of a call through the layer and that of its baseline [s], in each round."""


def program(comm: dectool.Communicator) -> list[float]:
    """Return the median time per call through the layer, and directly [s]; they take turns."""
    bf = _start_layer(comm)
    x = torch.rand(1 << 18)
    seconds: dict[Callable[..., object], list[float]] = {}
    for _ in range(REPETITIONS):
        for call in (bf.neighbor_allreduce, comm.neighbor_allreduce):
            comm.barrier()
            start = time.perf_counter()
            for _ in range(CALLS):
                call(x)
            comm.barrier()
            seconds.setdefault(call, []).append((time.perf_counter() - start) / CALLS)
    return [median(times) for times in seconds.values()]


def _start_layer(comm: dectool.Communicator) -> Any:
    import dectool.compat.bluefog.torch as bf

    os.environ["BLUEFOG_CYCLE_TIME"] = "0"
    torch.set_num_threads(1)
    _ambient.script = _ambient.ScriptRank(comm)
    bf.init()
    return bf


def _take_turns(
    layer: Callable[[], object],
    baseline: Callable[[], object],
    calls: int = 1,
    before: Callable[[], object] = lambda: None,
) -> Rounds:
    def seconds(call: Callable[[], object]) -> float:
        before()
        start = time.perf_counter()
        for _ in range(calls):
            call()
        return (time.perf_counter() - start) / calls

    rounds = [(seconds(layer), seconds(baseline)) for _ in range(2 + ROUNDS)]
    return rounds[2:]  # the first ones touch new pages


def named_averages(comm: dectool.Communicator) -> Rounds:
    """Time 100 named non-blocking averages of 10 kB, and as many blocking native ones."""
    bf = _start_layer(comm)
    tensors = {f"p{k}": torch.rand(2500) for k in range(100)}

    def named() -> list[torch.Tensor]:
        handles = [bf.neighbor_allreduce_nonblocking(x, name=name) for name, x in tensors.items()]
        return [bf.synchronize(handle) for handle in handles]

    def blocking() -> list[torch.Tensor]:
        return [comm.neighbor_allreduce(x) for x in tensors.values()]

    return _take_turns(named, blocking, before=comm.barrier)


def windows(comm: dectool.Communicator, size: int) -> dict[str, Rounds]:
    """Time rank 0's operations on a window of ``size`` bytes, and those of mpi4py."""
    from mpi4py import MPI

    bf = _start_layer(comm)
    x = torch.ones(size // 4)
    array = x.numpy()
    memory = MPI.Win.Allocate(size, 4, comm=MPI.COMM_WORLD)
    memory.Lock_all()
    slot = torch.frombuffer(memory.tomemory(), dtype=torch.float32).fill_(1.0)
    bf.win_create(x, "x")

    def put() -> None:
        memory.Put(array, 1)
        memory.Flush(1)

    def accumulate() -> None:
        memory.Accumulate(array, 1)
        memory.Flush(1)

    def update() -> None:
        memory.Sync()
        x.mul_(0.5).add_(slot, alpha=0.5)

    def collect() -> None:
        memory.Sync()
        x.add_(slot)
        slot.zero_()

    pairs = {
        "win_put": (lambda: bf.win_put(x, "x"), put),
        "win_accumulate": (lambda: bf.win_accumulate(x, "x"), accumulate),
        "win_update": (lambda: bf.win_update("x"), update),
        "win_update_then_collect": (lambda: bf.win_update_then_collect("x"), collect),
    }
    rounds = {}
    if comm.rank == 0:
        calls = 100 if size < 1 << 20 else 1
        rounds = {name: _take_turns(*pair, calls) for name, pair in pairs.items()}
    bf.win_free("x")
    memory.Unlock_all()
    memory.Free()
    return rounds


def _summarize(case: str, rounds: Rounds, goal: float | None) -> Row:
    layer, baseline = (1e6 * median(times) for times in zip(*rounds, strict=True))
    ratio = median(ours / theirs for ours, theirs in rounds)
    return replace(compare(case, ratio, 1.0, ratio_at_most=goal), ours=layer, rival=baseline)


def measure(tell: Callable[[str], None]) -> tuple[list[Row], list[str]]:
    """Measure on 2 and 4 processes."""
    rows = []
    for n in (2, 4):
        tell(case := f"bf.neighbor_allreduce, {n} ranks; comm.neighbor_allreduce")
        layer, direct = dectool.run(program, n=n, backend="mpi").values[0]
        rows.append(compare(case, 1e6 * layer, 1e6 * direct, ratio_at_most=1.1))
    tell(case := "100 named non-blocking averages of 10 kB; 100 blocking native calls")
    rows.append(_summarize(case, dectool.run(named_averages, n=2, backend="mpi").values[0], 1.2))
    for label, (size, goals) in WINDOW_GOALS.items():
        tell(f"windows of {label}")
        rounds = dectool.run(windows, n=2, backend="mpi", args=(size,)).values[0]
        for name, goal in goals.items():
            rows.append(_summarize(f"bf.{name}, {label}; mpi4py", rounds[name], goal))
    return rows, ["float32, on the exponential graph."]


if __name__ == "__main__":
    main("BlueFog layer", measure, unit="µs")
