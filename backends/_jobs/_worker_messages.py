"""What a caller and its worker send each other: jobs, and their results."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, final

from dectool._utils._warnings import warn

Job = Callable[[], Any]


class _JobResult(NamedTuple):
    """What a job has returned or raised, and its warnings; pickle would drop an error's cause."""

    value: Any = None
    error: BaseException | None = None
    cause: BaseException | None = None
    warned: Sequence[str] = ()

    def unwrap(self) -> Any:
        """Repeat the job's warnings, and return its value or raise its exception."""
        for text in self.warned:
            warn(text)
        if self.error is not None:
            raise self.error from self.cause
        return self.value


@final
@dataclass(frozen=True)
class Part:
    """An item of a job that returns a generator; it is sent at once, to survive an interrupt."""

    item: Any

    def __call__(self) -> list[Any]:
        """Return the item in a list, which can be iterated like the generator."""
        return [self.item]


class _Submission(NamedTuple):
    """The caller's message that starts a job in a worker.

    Attributes:
        number: Index of the job in its batch.
        cores: Number of cores that its simulations may use.
        argv: The caller's ``sys.argv``; only in a worker's first submission.
        jobs: The pickled batch; only in a worker's first submission.
    """

    number: int
    cores: int
    argv: list[str] | None = None
    jobs: bytes = b""
