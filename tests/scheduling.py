"""Distribution of tests over the workers of pytest-xdist.

``python -m tests.scheduling build/tests/parallel.xml`` updates the recorded durations.
"""

from __future__ import annotations

import json
import math
import sys
from collections import Counter
from functools import cached_property
from pathlib import Path
from xml.etree import ElementTree

from xdist.scheduler import LoadFileScheduling

DURATIONS = Path(__file__).with_name("durations.txt")
"""Seconds and path of the slowest test files. They only set the order, so they may be stale."""


class ByFileOrProcesses(LoadFileScheduling):
    """Sends the tests that share MPI processes to one worker, and the others file by file.

    So each cluster starts once, and the module-scoped fixtures of a file are computed once. The
    groups of process tests start first, then the slowest files, so that the workers finish
    together. A scheduler cannot see markers, and ``xdist_group`` has no effect with pytest 9.2 and
    pytest-xdist 3.8, so workers list the process tests in a temporary file during collection.
    """

    @cached_property
    def _groups(self) -> dict[str, str]:
        path = Path(self.nodes[0].workerinput["process_tests"])
        return json.loads(path.read_text(encoding="utf-8"))

    @cached_property
    def _seconds(self) -> dict[str, float]:
        rows = map(str.split, DURATIONS.read_text(encoding="utf-8").splitlines())
        files = {path: float(seconds) for seconds, path in rows}
        return files | dict.fromkeys(self._groups.values(), math.inf)

    def _split_scope(self, nodeid: str) -> str:
        return self._groups.get(nodeid) or super()._split_scope(nodeid)

    def _assign_work_unit(self, node: object) -> None:
        slowest = max(self.workqueue, key=lambda scope: self._seconds.get(scope, 0.0))
        self.workqueue.move_to_end(slowest, last=False)
        super()._assign_work_unit(node)


def record_durations(report: str) -> None:
    """Write the files that took at least 10 s in a JUnit XML report."""
    seconds: Counter[str] = Counter()
    for case in ElementTree.parse(report).iter("testcase"):
        seconds[case.get("classname").replace(".", "/") + ".py"] += float(case.get("time"))
    lines = [f"{total:.0f} {path}\n" for path, total in seconds.most_common() if total >= 10]
    DURATIONS.write_text("".join(lines), encoding="utf-8")


if __name__ == "__main__":
    record_durations(sys.argv[1])
