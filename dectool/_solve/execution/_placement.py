"""What the backend of a solve means for its records, and for what each process holds."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, final

import numpy as np

from dectool._solve.arguments._memory import check_fits
from dectool._solve.arguments._start import find_compact_start
from dectool._utils._types import Array
from dectool.history import History

if TYPE_CHECKING:
    from dectool._solve.execution._tasks import Tasks
    from dectool.algorithms import Algorithm
    from dectool.problems import Problem


@final
@dataclass(frozen=True)
class Placement:
    """Where the ranks of a solve run.

    Attributes:
        backend: The backend's name.
        algorithm: The algorithm.
        missing: The policy for lost messages.
        tasks: The tasks of the job, if this process is one of them.
    """

    backend: str
    algorithm: Algorithm
    missing: str
    tasks: Tasks | None = None

    @property
    def records_here(self) -> bool:
        """Whether the recorder that this process creates is used; not in a task besides rank 0."""
        return self.tasks is None or self.tasks.rank == 0

    @property
    def is_synchronous(self) -> bool:
        """Whether all ranks take their steps together."""
        return self.algorithm.waits and not self.algorithm.asynchronous

    @property
    def can_measure_on_ranks(self) -> bool:
        """Whether the ranks are real processes that can measure their records together."""
        if self.backend == "elastic":
            return self.is_synchronous and self.missing == "error"
        return self.backend == "mpi"

    @property
    def can_sample(self) -> bool:
        """Whether a simulator runs ranks at their own pace, and can read them at any time."""
        return self.backend in ("sim", "sim-processes") and not self.algorithm.waits

    def is_asynchronous(self, *, on_gpus: bool) -> bool:
        """Return whether ranks may pass on their records at different steps."""
        # A rank that waits for another inside NCCL could not do so.
        return not (self.is_synchronous or (on_gpus and self.algorithm.waits))

    def is_live(self, *, is_timed: bool, needs_each: bool, needs_some: bool, on_gpus: bool) -> bool:
        """Return whether the recorder gets each record without delay.

        Args:
            is_timed: Whether the run has a duration.
            needs_each: Whether each record may stop the run, or has the whole state.
            needs_some: Whether the run writes checkpoints, or its ranks measure themselves.
            on_gpus: Whether the steps run on GPUs.
        """
        if is_timed and self.algorithm.waits:  # the recorder ends all ranks at one step
            return True
        if on_gpus and self.algorithm.waits:  # asynchronous ranks then meet only after a block
            return self.is_synchronous
        if self.backend == "mpi":
            return needs_each
        if self.backend == "elastic" and not self.algorithm.waits:  # the launcher stops them late
            return False
        return needs_each or needs_some

    def find_start(
        self, problem: Problem, x0: Any, resume: History | None, *, is_stacked_on_device: bool
    ) -> Array:
        """Return the starting points, (n, dim), or (1, dim) if they are equal."""
        start = find_compact_start(problem, x0) if resume is None else resume._starts
        if not (is_stacked_on_device or self.backend in ("mpi", "elastic")):
            what = f"The iterates from x0 of {problem.size:,} ranks, and their record,"
            check_fits(2 * problem.size * start[0].nbytes, what)
        return start.reshape(len(start), problem.dim)

    def select_for_ranks(
        self, start: Array, resume: History | None
    ) -> tuple[Array | None, History | None]:
        """Return the program's ``start`` and ``resume``; on MPI, without other ranks' values."""
        if self.backend != "mpi":
            return start, resume
        if resume is not None:
            last = {name: column[-1:] for name, column in resume.records.items()}
            return None, History(last, {}, np.empty(0), resume.status, resume.about)
        if len(start) == 1:
            return start, None
        return None if self.tasks is None else start[[self.tasks.rank]], None
