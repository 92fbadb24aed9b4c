"""Measures rows, each in a forked process, with the dectool that has been imported."""

from __future__ import annotations

import compileall
import ctypes
import gc
import json
import multiprocessing
import resource
import signal
import sys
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
from benchmarks.survey import (
    _events,
    _natural_rows,
    _operations,
    _paper_sizes,
    _preparation,
    _published_methods,
    _runs,
    _single_calls,
)
from benchmarks.survey._features import Feature

SUBJECTS = (
    _preparation,
    _operations,
    _single_calls,
    _runs,
    _events,
    _paper_sizes,
    _natural_rows,
    _published_methods,
)
FEATURES = [feature for subject in SUBJECTS for feature in subject.FEATURES]
LIMIT = 60.0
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
    """Send the note when the inputs are ready, then measurements of both sides in turn."""
    pair = feature.create(*size)
    pipe.send(pair.note)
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


def receive(pipe: Connection, process: psutil.Process) -> Iterator[Any]:
    """Yield what a process sends, and kill it if it computes for too long in between."""
    # A timer inside the process would make its CPU clock advance in ticks of milliseconds.
    with suppress(EOFError):
        yield pipe.recv()  # the inputs may take any time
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
        received = receive(reader, psutil.Process(process.pid))
        note = next(received, "")
        found = [*received]
        process.join()
    if not found or process.exitcode not in (0, -signal.SIGKILL):
        return {}
    ours = min(found[1::2], default=1e3 * LIMIT)
    return {"ours": ours, "rival": min(found[::2]), "note": note, "is_stopped": len(found) == 1}


def name_row(feature: Feature, size: tuple[Any, ...]) -> str:
    return f"{feature.name} ({feature.size.format(*size)})"


def print_results(words: Sequence[str], *, all_sizes: bool) -> None:
    """Print the fields of a ``Result`` as a line of JSON, for each row that words select."""
    rows = [(feature, size) for feature in FEATURES for size in feature.sizes]
    rows = [(feature, size) for feature, size in rows if all_sizes or not feature.is_unusual]
    for word in words:
        if not any(word in name_row(*row) for row in rows):
            sys.exit(f"no row has {word!r} in its name; without words, all rows run")
    selected = [row for row in rows if not words or any(word in name_row(*row) for word in words)]
    incomplete = {feature.group for feature, size in rows if (feature, size) not in selected}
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
    gc.freeze()
    for feature, size in selected:
        fields: dict[str, Any] = {"case": name_row(feature, size)}
        fields |= {"own_goal": feature.goal, "is_exempt": feature.is_exempt}
        if feature.group is not None and feature.group not in incomplete:
            fields |= {"group": feature.group.name, "group_goal": feature.group.goal}
        print(json.dumps(fields | measure_row(feature, size)), flush=True)
