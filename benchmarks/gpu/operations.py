"""Kernels, averages and ``solve`` on a GPU; ``benchmarks.gpu.training`` has the strategies.

A rate counts the bytes that have to be read and written, each once, however many passes a kernel
takes. The file that is written has the GPU's model and all versions, and the manual shows it.

    python -m benchmarks.gpu.operations --json benchmarks/results/gpu.json
    python -m benchmarks.gpu.operations --kernels
"""

from __future__ import annotations

import argparse
import os
import platform
import time
from collections.abc import Callable
from functools import partial
from statistics import median
from typing import Any

import torch

import dectool
from benchmarks._harness.tables import Row, compare, installed, main
from dectool import compression, topology
from dectool.backends.devices import _selection, _visibility
from dectool.cli._gpu_check import CHECKS
from dectool.cli._gpu_worker import run_check

NUMBERS, AVERAGED = 1 << 27, 1 << 24
KERNELS, AVERAGE = 0.7, 0.6
"""Least share of the rate of a copy, for kernels and for an average."""

TOPK, TORCH_TOPK = 0.25, 0.5
"""Least share of the rate of a copy for top-k, and its longest time in that of ``torch.topk``."""

COMPRESSORS = ("minmax8:2048", "minmax8", "sign", "topk:0.01", "cast:bfloat16", "cast:float16")


def seconds(comm: Any, works: dict[str, Callable[[], Any]], times: int) -> dict[str, float]:
    """Return the median time of each work [s]: in turn, ``times`` calls each, ``times`` over."""
    streams = comm._operations.engine.devices.arrays.streams
    found: dict[str, list[float]] = {name: [] for name in works}
    for _ in range(1 + times):
        for name, work in works.items():
            comm.barrier()
            start = time.perf_counter()
            for _ in range(times):
                work()
            streams.synchronize("torch")
            found[name].append(comm.allreduce(time.perf_counter() - start, "max") / times)
    return {name: median(spent[1:]) for name, spent in found.items()}


def select_with_torch(x: torch.Tensor, k: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the positions and values of the k largest magnitudes, in any order."""
    places = torch.topk(x.abs(), k, sorted=False).indices
    return places, x.gather(0, places)


def kernels(comm: Any, device: str, size: int, times: int) -> list[Row]:
    """Return the rate of each kernel, and the time of top-k against PyTorch's."""
    arrays = comm._operations.engine.devices.arrays
    x, y, z, out = (arrays.opened(torch.randn(size, device=device), 0) for _ in range(4))
    works = {
        "copy": (2 * x.nbytes, partial(arrays.copy, out, x)),
        "weighted sum of 3": (4 * x.nbytes, partial(arrays.sum, out, [0.2, 0.3, 0.5], [x, y, z])),
    }
    for name in COMPRESSORS:
        C = compression.get(name)
        codes = arrays.encode(C, x)
        moved, decode = x.nbytes + codes.nbytes, partial(arrays.decode, C, codes, out)
        works[f"{name}, compress"] = moved, partial(arrays.encode, C, x)
        works[f"{name}, decompress"] = moved, decode
        if isinstance(C, compression.MinMax8):
            works[f"{name}, decompress and add"] = moved + x.nbytes, partial(decode, 0.5)
    timed = {name: work for name, (_, work) in works.items()}
    timed["torch.topk"] = partial(select_with_torch, x.flat, compression.TopK(0.01).kept(size))
    spent = seconds(comm, timed, times)
    rates = {name: moved / spent[name] / 1e9 for name, (moved, _) in works.items()}
    copy = rates.pop("copy")
    rows = []
    for name, rate in rates.items():
        least = TOPK if name.startswith("topk") else KERNELS
        rows.append(compare(f"{name}; a copy, GB/s", rate, copy, ratio_at_least=least))
    ours, theirs = 1e3 * spent["topk:0.01, compress"], 1e3 * spent["torch.topk"]
    case = "topk:0.01, compress; torch.topk and a gather, ms"
    return [*rows, compare(case, ours, theirs, ratio_at_most=TORCH_TOPK)]


def average(comm: Any, device: str, size: int, times: int) -> list[Row]:
    """Return the rate of an average of two ranks, each of which reads two arrays and writes one."""
    x, out = torch.ones(size, device=device), torch.empty(size, device=device)
    works = {
        "average": lambda: comm.neighbor_allreduce(x),
        "copy": lambda: None if comm.rank else out.copy_(x),
    }
    spent = seconds(comm, works, times)
    ours, copy = 6e-9 * x.nbytes / spent["average"], 2e-9 * x.nbytes / spent["copy"]
    case = f"average of {x.nbytes >> 20} MiB on one device; a copy, GB/s"
    return [compare(case, ours, copy, ratio_at_least=AVERAGE)]


def solves() -> list[Row]:
    """Return the time and the memory of the checks of ``dectool doctor --gpu``."""
    plain, *others = map(run_check, CHECKS)
    rows = []
    for one in others:
        case = f"solve, {one.check}; a plain loop"
        if plain.failure or one.failure:
            rows.append(compare(f"{case}, failures (see dectool doctor --gpu)", 1, at_most=0))
            continue
        rows.append(compare(f"{case}, ms", 1e3 * one.step_seconds, 1e3 * plain.step_seconds))
        rows.append(compare(f"{case}, MiB", one.peak_bytes / 2**20, plain.peak_bytes / 2**20))
    return rows


def measure(only_kernels: bool, tell: Callable[[str], None]) -> tuple[list[Row], list[str]]:
    """Measure on the first GPU."""
    if not (torch.cuda.is_available() and installed("cupy")):
        raise SystemExit("not measured: this needs a GPU, PyTorch with CUDA, and CuPy")
    import cupy
    import mpi4py

    rows = []
    others = [] if only_kernels else [(average, 2, AVERAGED)]
    for program, n, size in ((kernels, 1, NUMBERS), *others):
        tell(program.__name__)
        rows += dectool.run(
            program,
            backend="mpi",
            topology=topology.complete(n),
            args=("cuda", size, 10),
            env={"CUDA_VISIBLE_DEVICES": (_visibility.visible(os.environ) or ["0"])[0]},
        ).values[0]
    versions = ", ".join(f"{m.__name__} {m.__version__}" for m in (dectool, torch, cupy, mpi4py))
    machine = (
        f"{_selection.own_device().identity()}; {versions}, Python {platform.python_version()}"
    )
    if only_kernels:
        return rows, [machine]
    tell("solve")
    return rows + solves(), [machine]


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kernels", action="store_true", help="measure only the kernels")
    main(
        "On a GPU",
        lambda tell: measure(parser.parse_args().kernels, tell),
        unit="the units of each line",
        with_notes=True,
        parser=parser,
    )
