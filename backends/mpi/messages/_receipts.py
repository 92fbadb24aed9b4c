"""What a rank waits for: messages, and the results of background operations."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, ClassVar

import greenlet

from dectool.communicator import Channel, Pending

if TYPE_CHECKING:
    from dectool.backends.mpi.messages._engine import Engine

MISSING: Any = object()


class Receipt(Pending):
    """The result of a receive or of a background operation, once it is complete.

    Args:
        source: Rank that sends it.
        channel: Its channel.
        task: The background operation whose result it is, if any.
        engine: The engine that receives it; ``None``: that of the program.
    """

    __slots__ = ("channel", "content", "engine", "source", "task")

    served: ClassVar[bool] = False
    """Whether the source answers even after its program has returned."""

    def __init__(
        self,
        source: int,
        channel: Channel,
        task: Task | None = None,
        engine: Engine | None = None,
    ) -> None:
        self.source = source
        self.channel = channel
        self.task = task
        self.engine = engine
        self.content: Any = MISSING

    @property
    def complete(self) -> bool:
        """Whether the result is here."""
        return self.content is not MISSING


class Task:
    """A background operation: its greenlet, and what it waits for.

    Attributes:
        waits: The receipts that are missing.
        until: Does as much as it can, and tells whether the operation can go on; ``None``: it can
            when the receipts are complete.
    """

    __slots__ = ("greenlet", "until", "waits")

    def __init__(self, waits: Sequence[Receipt] = ()) -> None:
        self.greenlet: greenlet.greenlet
        self.waits = waits
        self.until: Callable[[], bool] | None = None

    @property
    def ready(self) -> bool:
        """Whether the operation can go on."""
        if self.until is not None:
            return self.until()
        return all(receipt.complete for receipt in self.waits)


def messages_of(pending: Sequence[Receipt]) -> list[Receipt]:
    """Return the receipts of missing messages, also of those that background operations await."""
    found: list[Receipt] = []
    for receipt in pending:
        if not receipt.complete:
            task = receipt.task
            found += [receipt] if task is None else messages_of(task.waits)
    return found
