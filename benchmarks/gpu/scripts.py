"""The real time of simulated scripts whose four ranks share one GPU: ``--device cuda``.

A step of a transformer with 124 million parameters is compared with the ranks' computation: four
steps of the same script in a plain process. A study of one with 10 million is compared with the
same study on this machine's CPUs.

    python -m benchmarks.gpu.scripts [steps] [study]
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from benchmarks._harness.tables import Row, compare, main

SCRIPT = "benchmarks.gpu._gpt_script"
RANKS = 4
COMMON = ("-m", SCRIPT, "-n", str(RANKS), "--network", "1Gbps", "--gpu", "h200")
STRATEGIES = ("allreduce", "localsgd:5", "allreduce:compressor=minmax8")


def time_command(*words: object) -> float:
    """Return the real time of a Python command [s]."""
    start = time.perf_counter()
    subprocess.run([sys.executable, "-m", *map(str, words)], check=True, stdout=subprocess.DEVNULL)
    return time.perf_counter() - start


def measure_steps(folder: Path) -> list[Row]:
    """Return the time of a step under each strategy [s]."""
    report = folder / "seconds"
    arguments = "124M", "--report", report
    time_command(SCRIPT, *arguments)
    computation = RANKS * float(report.read_text())
    rows = []
    for strategy in STRATEGIES:
        options = "--device", "cuda", "--strategy", strategy
        time_command("dectool", "run", *COMMON, *options, "--", *arguments)
        case = f"a step, {strategy}; the ranks' computation"
        rows.append(compare(case, float(report.read_text()), computation, ratio_at_most=2))
    return rows


def measure_study(folder: Path) -> list[Row]:
    """Return the time of a study with one seed of each strategy [s]."""
    study = ["dectool", "compare", *COMMON, "--seeds", "1"]
    study += [f"--strategy={strategy}" for strategy in STRATEGIES]
    ours, theirs = (
        time_command(*study, "--device", device, "-o", folder / device, "--", "10M")
        for device in ("cuda", "cpu")
    )
    return [compare("a study of 3 runs of 30 steps; on the CPUs", ours, theirs)]


PARTS = {"steps": measure_steps, "study": measure_study}

_PARSER = argparse.ArgumentParser(description=__doc__)
_PARSER.add_argument("parts", nargs="*", choices=PARTS, help="default: all")


def measure(tell: Callable[[str], None]) -> tuple[list[Row], list[str]]:
    """Measure the parts of the command line."""
    rows = []
    with tempfile.TemporaryDirectory() as folder:
        for name in _PARSER.parse_args().parts or PARTS:
            tell(name)
            rows += PARTS[name](Path(folder))
    return rows, [f"{os.process_cpu_count()} CPU cores; times in seconds"]


if __name__ == "__main__":
    main("Simulated scripts on one GPU", measure, unit="s", with_notes=True, parser=_PARSER)
