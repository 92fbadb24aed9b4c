"""Receipts: futures for messages and for the results of background operations."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, ClassVar, final

import greenlet

from dectool.communicator import Channel, Pending
from dectool.communicator._wait_report import ANY_RANK

if TYPE_CHECKING:
    from dectool.backends.mpi.messages._mailbox import MPIMailbox

MISSING: Any = object()


class MPIReceipt(Pending):
    """A future for the result of a receive or of a background operation.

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
        task: BackgroundTask | None = None,
        engine: MPIMailbox | None = None,
    ) -> None:
        """Create a future for a message from ``source``, or for a background operation."""
        self.source = source
        self.channel = channel
        self.task = task  # the background operation whose result it is, if any
        self.engine = engine  # the engine that receives it; `None` means the program's
        self.content: Any = MISSING  # the result, once the receipt is complete

    @property
    def complete(self) -> bool:
        """Whether the result is available."""
        return self.content is not MISSING


@final
class AnySourceReceipt(MPIReceipt):
    """Stands for a message from any rank in checks for stalls; it never completes.

    Args:
        members: The ranks that may send it.
        channel: Its channel.
    """

    __slots__ = ("members",)

    def __init__(self, members: Sequence[int], channel: Channel) -> None:
        super().__init__(ANY_RANK, channel)
        self.members = members


class DerivedReceipt(MPIReceipt):
    """A function of the contents of other receipts, called when its result is first read."""

    __slots__ = ("_finish", "_parts", "_result")

    def __init__(self, parts: Sequence[MPIReceipt], finish: Callable[..., Any]) -> None:
        """Create a future whose result is ``finish`` of the contents of the futures ``parts``."""
        self._result: Any  # set to MISSING by the base class, through the `content` setter
        # It has no source (-1) or channel of its own. The task lists the parts for stall reports.
        super().__init__(-1, (), BackgroundTask(parts))
        self._parts = parts
        self._finish = finish

    @property
    def complete(self) -> bool:
        """Whether all the underlying receipts are complete."""
        return all(part.complete for part in self._parts)

    @property
    def content(self) -> Any:
        """The result."""
        if self._result is MISSING:
            self._result = self._finish(*(part.content for part in self._parts))
        return self._result

    @content.setter
    def content(self, result: Any) -> None:
        self._result = result


@final
class OptionalReceipt(DerivedReceipt):
    """A function of one message, called with :data:`MISSING` if the source returns without it."""

    __slots__ = ()

    @property
    def complete(self) -> bool:
        """Whether the message has arrived or can no longer arrive."""
        (part,) = self._parts
        engine = part.engine
        assert engine is not None
        # After a failure it stays incomplete, so that the wait raises for that failure instead.
        return part.complete or (engine.has_received_all(part.source) and not engine.failed)


class BackgroundTask:
    """A background operation: its greenlet, and what it waits for."""

    __slots__ = ("greenlet", "thread", "until", "waits")

    def __init__(self, waits: Sequence[MPIReceipt] = ()) -> None:
        """Track a background operation, which runs in a greenlet, and what it waits for."""
        self.greenlet: greenlet.greenlet  # set by the engine when it starts the operation
        # The thread that owns the greenlet; autograd hooks of GPU tensors run on another one.
        self.thread = threading.get_ident()
        self.waits = waits  # the receipts that are missing
        # Makes progress and returns whether the operation can resume. If it is `None`, the
        # operation can resume once the receipts are complete.
        self.until: Callable[[], bool] | None = None

    @property
    def ready(self) -> bool:
        """Whether the operation can resume."""
        # A greenlet can only be resumed by the thread that created it.
        if self.thread != threading.get_ident():
            return False
        if self.until is not None:
            return self.until()
        return all(receipt.complete for receipt in self.waits)


def list_missing(pending: Sequence[MPIReceipt]) -> list[MPIReceipt]:
    """Return the receipts of missing messages, including those of background operations."""
    missing: list[MPIReceipt] = []
    for receipt in pending:
        if not receipt.complete:
            task = receipt.task
            missing += [receipt] if task is None else list_missing(task.waits)
    return missing
