"""Time and peak memory of ``dectool plan`` for BERT-large with its default candidates."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Callable

from benchmarks._harness.tables import Row, compare, main

BUDGETS = {128: (120, 2000), 1024: (None, None)}
"""Seconds and megabytes by the number of ranks."""


def measure(tell: Callable[[str], None]) -> tuple[list[Row], list[str]]:
    """Run the command once for each size."""
    rows = []
    for ranks, (seconds, megabytes) in BUDGETS.items():
        tell(f"{ranks} ranks")
        line = f"plan bert-large --network v100-ethernet -n {ranks} --step-time 530ms --json"
        start = time.perf_counter()
        command = [sys.executable, "-m", "dectool", *line.split()]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
            assert process.stdout is not None
            case = f"{ranks} ranks, {len(json.load(process.stdout)['candidates'])} candidates"
            usage = os.wait4(process.pid, 0)[2]
        rows += [
            compare(f"{case}: wall-clock seconds", time.perf_counter() - start, at_most=seconds),
            compare(f"{case}: CPU seconds", usage.ru_utime + usage.ru_stime),
            compare(f"{case}: peak MB", usage.ru_maxrss * 1024e-6, at_most=megabytes),
        ]
    return rows, []


if __name__ == "__main__":
    main("Planning BERT-large", measure, unit="s and MB")
