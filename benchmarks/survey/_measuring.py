"""Measures rows, each in a forked process, with the dectool that has been imported."""

from __future__ import annotations

import compileall
import ctypes
import gc
import json
import multiprocessing
import resource
import signal
import tempfile
import time
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import chdir, suppress
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import numpy as np
import psutil

import dectool
from benchmarks.survey import _events, _operations, _preparation, _runs
from benchmarks.survey._features import Feature

FEATURES = [*_preparation.FEATURES, *_operations.FEATURES, *_runs.FEATURES, *_events.FEATURES]
LIMIT = 4.0
"""A call is stopped after this time [CPU-s]."""
ROUNDS = 5
BUDGETS = (1.0, 0.25)
"""The second round, and any later one, starts only within this time [CPU-s]."""
M_TRIM_THRESHOLD, M_MMAP_THRESHOLD = -1, -3


def read_clock() -> float:
    """Return the CPU time of this process and of its finished children [s]."""
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.process_time() + children.ru_utime + children.ru_stime


def measure_side(call: Callable[[], Any], is_timed: bool) -> tuple[float, Any]:
    """Return the measurement and the result of a call."""
    gc.collect()
    start = read_clock()
    result = call()
    milliseconds = 1e3 * (read_clock() - start)
    return milliseconds if is_timed else result, result


def send_rounds(feature: Feature, size: tuple[Any, ...], pipe: Connection) -> None:
    """Send 0 when the inputs are ready, and then measurements of the rival and ours in turn."""
    pair = feature.create(*size)
    pipe.send(0.0)
    start = read_clock()
    for done in range(ROUNDS):
        if done and read_clock() - start > BUDGETS[done > 1]:
            break
        measurement, expected = measure_side(pair.rival, pair.is_timed)
        pipe.send(measurement)
        measurement, found = measure_side(pair.ours, pair.is_timed)
        pipe.send(measurement)
        if pair.tolerance is not None and not done:
            tolerance = pair.tolerance * np.max(np.abs(expected))
            np.testing.assert_allclose(found, expected, rtol=0, atol=tolerance)


def receive(pipe: Connection, process: psutil.Process) -> Iterator[float]:
    """Yield the measurements of a process, and kill it if it computes for too long in between."""
    # A timer inside the process would make its CPU clock advance in ticks of milliseconds.
    with suppress(EOFError):
        pipe.recv()  # the inputs may take any time
        while True:
            deadline = sum(process.cpu_times()[:2]) + LIMIT
            while not pipe.poll(0.1):
                if sum(process.cpu_times()[:2]) > deadline:
                    process.kill()
            yield pipe.recv()


def measure_row(feature: Feature, size: tuple[Any, ...]) -> dict[str, Any]:
    """Return the least measurements of a row; nothing if it failed, which prints the error."""
    context = multiprocessing.get_context("fork")
    reader, writer = context.Pipe(duplex=False)
    process = context.Process(target=send_rounds, args=(feature, size, writer))
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        process.start()
        writer.close()
        found = [*receive(reader, psutil.Process(process.pid))]
        process.join()
    if not found or process.exitcode not in (0, -signal.SIGKILL):
        return {}
    ours = min(found[1::2], default=1e3 * LIMIT)
    return {"ours": ours, "rival": min(found[::2]), "is_stopped": len(found) == 1}


def print_results(words: Sequence[str]) -> None:
    """Print the fields of a ``survey.Result`` as a line of JSON, for each row that words select."""
    selected = [
        (feature, size)
        for feature in FEATURES
        for size in feature.sizes
        if not words
        or any(word in f"{feature.name} ({feature.size.format(*size)})" for word in words)
    ]
    warnings.simplefilter("ignore")
    # The first touch of a page can cost 30 times its reuse, so glibc is told to keep freed memory.
    ctypes.CDLL(None).mallopt(M_TRIM_THRESHOLD, 1 << 30)
    ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, 1 << 25)
    for package in ("", "sim", "backends"):  # as after an installation; the last two are links
        compileall.compile_dir(Path(dectool.__file__).parent / package, quiet=2)
    # What is imported on first use is paid once, before the rows.
    _runs.sweep(2).ours()
    _preparation.rate(8, 2).ours()
    _preparation.bisect(0.02, 4)
    if any("PyTorch" in feature.name for feature, _ in selected):
        _runs.mlp(3, 2, 100).ours()
    gc.freeze()
    for feature, size in selected:
        fields = {"feature": feature.name, "size": feature.size.format(*size)}
        fields |= {"own_goal": feature.goal, "is_exempt": feature.is_exempt}
        print(json.dumps(fields | measure_row(feature, size)), flush=True)
