"""A solve in the tasks of ``mpiexec``, ``srun`` or torchrun, each of which builds the run."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, final

from dectool._runtime._arguments import check_timeout, checked_variables
from dectool._runtime._launcher_tasks import may_be_task
from dectool._solve._signatures import differ, probe_graphs, probe_shards, project
from dectool._solve.arguments._checkpoint import is_missing, read_resume
from dectool._utils._text import listing
from dectool._utils._types import Array, T
from dectool.communicator import Settings
from dectool.errors import ArgumentError
from dectool.problems.objectives._no_problem import NoProblem

if TYPE_CHECKING:
    from dectool._solve.execution._program import Program
    from dectool.problems import Problem


_CAUSES = {
    "topology": "a random graph or random weights may lack a seed",
    "x0": "a random x0, or the initial weights of a model, may lack a seed",
    "data": "a shuffle, a split or generated data may lack a seed. If each task has only its own "
    "shard, pass a function of the rank to problems.from_functions",
}


def join_tasks(size: int, timeout: Any, env: Any) -> Tasks | None:
    """Start MPI if a run of this size joins the tasks of a launcher, and return these."""
    if not may_be_task():
        return None
    from dectool.backends._jobs._mpi_runs import report_run
    from dectool.backends.mpi.job._launch import enter_job, would_join

    if not would_join(size):
        return None
    settings = Settings(size, timeout=check_timeout("timeout", timeout), env=checked_variables(env))
    report_run(settings)
    enter_job(settings.timeout, settings.env)
    from mpi4py import MPI

    # The run itself reports another size.
    return Tasks(MPI.COMM_WORLD.rank) if MPI.COMM_WORLD.size == size else None


@final
@dataclass(eq=False)
class Tasks:
    """What the tasks of a job agree on before a solve; all methods are collective.

    Attributes:
        rank: This task's rank.
    """

    rank: int

    def gather(self, value: Any) -> list[Any]:
        """Return the values of all tasks."""
        from dectool.backends.mpi.job._tasks import call_roll

        return call_roll().allgather(value)

    def call_on_first(self, function: Callable[[], T]) -> T:
        """Call a function on rank 0; all tasks return its result, or raise its exception."""
        from dectool.backends.mpi.job._tasks import call_on_first

        return call_on_first("starts a solve", function)

    def check_resume(self, resume: Any) -> None:
        """Check that all tasks resume at the same step, or that none finds anything to resume.

        Raises:
            ArgumentError: They differ.
        """
        is_blind = resume is None or is_missing(resume)
        step = None if is_blind else read_resume(resume, with_values=False).step
        given, steps = zip(*self.gather((None if is_blind else str(resume), step)), strict=True)
        if len(set(steps)) == 1:
            return
        what = f"resume={next(filter(None, given))!r}"
        if blind := [rank for rank, step in enumerate(steps) if step is None]:
            found = f"only some ranks can see {what}: it is missing on rank {listing(blind, 4)}"
        else:
            rank = next(rank for rank, step in enumerate(steps) if step != steps[0])
            found = f"{what} ends at step {steps[0]} on rank 0, but at {steps[rank]} on rank {rank}"
        raise ArgumentError(f"{found}; keep the checkpoint on a file system that all ranks share")

    def list_differences(
        self, settings: Mapping[str, Any], program: Program, start: Array, problem: Problem
    ) -> list[str]:
        """Return a message for each part of the run that a task has built unlike rank 0.

        Rank 0 records the run. So a rank's own shard and initial point are compared with what rank
        0 takes them to be, and no other rank reads a shard that is not its own.

        Args:
            settings: Plain values, by the name of their argument.
            program: The program of the ranks.
            start: The initial points, (n, dim) or (1, dim).
            problem: The problem, as it is evaluated on the CPU.
        """
        ranks = [self.rank] if self.rank else range(problem.size)
        graphs = probe_graphs(program.schedule, range(program.first, program.steps))
        common = {name: _describe(value) for name, value in settings.items()}
        common |= {"steps": str(program.steps), "record_every": str(program.record_every)}
        parts: dict[str, list[Any]] = {name: [text] * len(ranks) for name, text in common.items()}
        parts["topology"] = [graphs] * len(ranks)
        if program.resume is None:
            points = [project(start[rank % len(start), :, None]) for rank in ranks[: len(start)]]
            parts["x0"] = points * (len(ranks) // len(points))
        point = self.call_on_first(lambda: start[0])
        if not (program.is_spread or isinstance(problem, NoProblem)):
            shards = probe_shards(problem, point, slice(ranks[0], ranks[-1] + 1))
            parts["data"] = shards or [None] * len(ranks)
        first, *others = self.gather(parts)
        messages = []
        for name, expected in first.items():
            found = {rank: own[name][0] for rank, own in enumerate(others, 1) if name in own}
            if differing := [rank for rank in found if _differ(expected[rank], found[rank])]:
                cause = _CAUSES.get(name) or (
                    f"it has {found[differing[0]]:.200} instead of {expected[0]:.200}, which may "
                    "be random without a seed, or depend on the rank or the host"
                )
                messages.append(
                    f"rank {listing(differing, 4)} differs from rank 0 in {name}; {cause}"
                )
        return messages


def _describe(value: Any) -> str:
    """Return a repr without what differs between equal processes: addresses, and last digits."""
    text = re.sub(r" at 0x\w+", "", repr(value))
    return re.sub(r"\d+\.\d{10,}", lambda number: f"{float(number[0]):.9g}", text)


def _differ(first: Any, second: Any) -> bool:
    """Return whether two probes differ by more than the rounding of different processors."""
    if first is None or second is None:
        return False
    return bool(first != second) if isinstance(first, str) else differ(first, second)
