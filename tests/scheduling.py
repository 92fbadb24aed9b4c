"""Distribution of tests over the workers of pytest-xdist."""

from __future__ import annotations

import json
from functools import cached_property
from pathlib import Path

from xdist.scheduler import LoadFileScheduling

_EARLY = tuple(
    f"tests/{folder}/"
    for folder in (
        "integrations",
        "optim",
        "docs",
        "examples",
        "display",
        "solve",
        "studies",
        "training_studies",
    )
)
"""The places with the slowest files."""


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

    def _split_scope(self, nodeid: str) -> str:
        return self._groups.get(nodeid) or super()._split_scope(nodeid)

    def _assign_work_unit(self, node: object) -> None:
        groups = set(self._groups.values())
        first = max(self.workqueue, key=lambda scope: (scope in groups, scope.startswith(_EARLY)))
        self.workqueue.move_to_end(first, last=False)
        super()._assign_work_unit(node)
