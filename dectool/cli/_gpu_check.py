"""``dectool doctor --gpu``: runs the checks of one GPU in other processes, and prints a report."""

from __future__ import annotations

import getpass
import json
import os
import platform
import re
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

import dectool
from dectool.cli._output import print_verdict
from dectool.cli._tables import print_json
from dectool.errors import BackendError, MissingDependencyError

PLAIN = "plain PyTorch loop"
ROUNDS = "TorchAlgorithm"
COMPRESSORS = ("topk:0.01", "sign", "minmax8", "qsgd:4", "cast:float16", "cast:bfloat16")
CHECKS = (
    PLAIN,
    "SGD, offload=True",
    "SGD, offload=False",
    "tracking, offload=True",
    "tracking, offload=False",
    "layer-wise, offload=False",
    "median, offload=False",
    *COMPRESSORS,
    ROUNDS,
)

_WORKER = "import sys; from dectool.cli._gpu_worker import main; main(*sys.argv[1:])"
_CRASH_LINES = 12
_ROW = "{:26}{:8}{:>8}{:>10}{:>10}{:>10}"


class Result(NamedTuple):
    """The outcome of a check.

    Attributes:
        check: Its name.
        failure: Why it has failed, if it has.
        error: The largest difference from the CPU's result, relative to the largest update.
        step_seconds: The time of a step of all ranks [s].
        peak_bytes: The most GPU memory that tensors have taken [byte].
        notes: Its warnings, and the traceback of a failure.
    """

    check: str
    failure: str | None = None
    error: float | None = None
    step_seconds: float | None = None
    peak_bytes: int | None = None
    notes: Sequence[str] = ()


def check_gpu(as_json: bool) -> bool:
    """Run all checks and print the report; return whether they have passed.

    Raises:
        MissingDependencyError: PyTorch is not installed.
        BackendError: It cannot use a GPU.
    """
    if find_spec("torch") is None:
        raise MissingDependencyError(
            "--gpu needs PyTorch, which is not installed; run pip install torch"
        )
    about = {
        "dectool": dectool.__version__,
        "python": platform.python_version(),
        "system": f"{platform.system()} {platform.machine()}",
        "numpy": np.__version__,
    }
    if sys.stderr.isatty():
        print("Checking the GPU, which takes about a minute.", file=sys.stderr)
    results: list[Result] = []
    # After an error of CUDA, a process cannot use the GPU again. A worker ends at any failure.
    while remaining := CHECKS[len(results) :]:
        messages, ending, log = _run_worker(remaining)
        if not (messages or results):
            raise BackendError(redact(f"cannot check a GPU: {log[-1] if log else ending}"))
        about |= messages[0] if messages else {}
        new = [Result(**message) for message in messages[1:]]
        if len(new) < len(remaining) and not (new and new[-1].failure):
            new.append(Result(remaining[len(new)], ending, notes=_shorten_log(log)))
        results += map(_redact_result, new)
    works = not any(result.failure for result in results)
    if as_json:
        print_json({**about, "checks": [one._asdict() for one in results], "works": works})
    else:
        _show(about, results)
        print_verdict(works, "All checks have passed.", "Some checks have failed.")
    return works


def _run_worker(checks: Sequence[str]) -> tuple[list[dict[str, Any]], str, list[str]]:
    """Return a worker's messages, how it has ended, and the lines of its standard error."""
    env = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path), "PYTHONIOENCODING": "utf-8"}
    env["DECTOOL_TRACEBACK"] = "full"
    env.pop("DECTOOL_DEVICE", None)  # a mock would pass without the GPU
    with tempfile.TemporaryDirectory() as directory:
        file = Path(directory, "messages")
        file.touch()
        done = subprocess.run(
            [sys.executable, "-P", "-c", _WORKER, str(file), *checks],
            env=env,
            capture_output=True,
            encoding="utf-8",
            errors="replace",
            check=False,
        )
        lines = file.read_text("utf-8").splitlines()
    status = done.returncode
    how = f"signal {-status}" if status < 0 else f"status {status}"
    log = [line for line in done.stderr.splitlines() if line.strip()]
    return [*map(json.loads, lines)], f"the process has ended with {how}", log


def _shorten_log(log: list[str]) -> list[str]:
    """Return the lines around the start of ``faulthandler``'s output, or else the last ones."""
    for index, line in enumerate(log):
        if line.startswith(("Fatal Python error", "Windows fatal exception", "Timeout (")):
            return log[max(0, index - _CRASH_LINES) : index + _CRASH_LINES]
    return log[-_CRASH_LINES:]


def redact(text: str) -> str:
    """Return a text without directories, and without the names of the user and the host.

    Example:
        >>> redact("cannot open /home/ada/lib/libnvrtc.so or '/data/Ada Lovelace/x.py' at 3 GB/s")
        "cannot open .../libnvrtc.so or '.../x.py' at 3 GB/s"
    """
    # These may contain spaces, or end in a personal name.
    known = {os.path.expanduser("~"), os.getcwd(), sys.prefix, *sys.path}
    for directory in sorted(known, key=len, reverse=True):
        if os.path.isabs(directory) and os.path.basename(directory):
            text = re.sub(rf"{re.escape(directory)}(?![\w.-])", "/dir/dir", text)
    root = r"(?:[A-Za-z]:|~\w*)?[/\\]"
    text = re.sub(rf"""(?<=['"]){root}[^'"\n]*[/\\]""", ".../", text)
    text = re.sub(rf"(?<![\w.]){root}\S*[/\\]", ".../", text)
    names = {platform.node(): "<host>"}
    with suppress(ImportError, KeyError, OSError):  # a container's user may have no name
        names[getpass.getuser()] = "<user>"
    for name in filter(None, names):
        text = re.sub(rf"(?<![^\W_]){re.escape(name)}(?![^\W_])", names[name], text)
    return text


def _redact_result(result: Result) -> Result:
    failure = result.failure and redact(result.failure)
    return result._replace(failure=failure, notes=[*map(redact, result.notes)])


def _show(about: dict[str, str], results: list[Result]) -> None:
    """Print the report as plain text, which does not depend on the terminal's width."""
    for name, value in about.items():
        print(f"{name}: {value}")
    print()
    print(_ROW.format("check", "result", "error", "ms/step", "vs plain", "peak MiB"))
    plain = results[0].step_seconds
    for result in results:
        seconds = result.step_seconds
        cells = (
            "FAILED" if result.failure else "ok",
            "-" if result.error is None else f"{result.error:.0e}",
            "-" if seconds is None else f"{1e3 * seconds:.1f}",
            "-" if seconds is None or plain is None else f"{seconds / plain:.2f}",
            "-" if result.peak_bytes is None else f"{result.peak_bytes / 2**20:.0f}",
        )
        print(_ROW.format(result.check, *cells))
    for result in results:
        if result.failure or result.notes:
            print(f"\n{result.check}: {result.failure or 'warnings'}", *result.notes, sep="\n  ")
    print()
