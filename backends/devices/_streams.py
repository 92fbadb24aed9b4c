"""Stream selection, dependencies between streams, and the lifetime of memory in use.

By default, work runs on the program's stream, which needs no synchronization or extra references
because memory pools are stream-ordered. :meth:`Streams.on_side_stream` moves it to another.
"""

from __future__ import annotations

import threading
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, final

from dectool.backends.devices._device import Device
from dectool.errors import UnsupportedOperation


@final
class Branch:
    """Work on a side stream, ordered after everything that the program has enqueued so far.

    Attributes:
        stream: The side stream.
        library: The array library of the program's stream.
        is_captured: Whether the program's stream was capturing a CUDA graph when it began.
        behind: Whether it must wait for the program's stream before its next work.
        kept: Device arrays that the work uses.
        pinned: Host arrays that the work uses.
        end: The event after the last work; ``None`` until all work is enqueued.
        on_join: Called when the program's stream is made to wait for it.
    """

    def __init__(self, device: Device, library: str, stream: Any) -> None:
        """Begin a series of work on a side stream, beside the current stream of ``library``."""
        self._device = device
        self.library = library
        # The stream on which the user's program was enqueuing work when the branch began.
        self._program = device.program(library)
        self.is_captured = device.is_capturing(self._program)
        self.stream = stream
        # Whether the side stream must wait for the program's before its next work.
        self.behind = True
        # Device arrays and pinned host arrays that must stay alive until the work is done.
        self.kept: list[Any] = []
        self.pinned: list[Any] = []
        # The event after the last work; None while work is still being enqueued.
        self.end: Any = None
        self.on_join: Callable[[], None] = lambda: None

    def catch_up(self) -> None:
        """Make the side stream wait for the program's stream, if necessary."""
        if self.behind:
            self._device.wait(self.stream, self._device.record(self._program))
            self.behind = False

    def join(self) -> None:
        """Make the program's stream wait for the branch; a no-op while the branch is open."""
        if self.end is None:
            return
        # The memory returns to the pool of the original stream, so that stream must wait too, even
        # if the program has switched to another.
        current_stream = self._device.program(self.library)
        for stream in (
            (current_stream,)
            if current_stream == self._program
            else (current_stream, self._program)
        ):
            self._device.wait(stream, self.end)
        # Any reuse of these arrays' memory is now ordered after the branch's work.
        self.kept.clear()
        self.on_join()


_branch: ContextVar[Branch | None] = ContextVar("branch", default=None)
_is_apart: ContextVar[bool] = ContextVar("is_apart", default=False)


@final
class Streams:
    """The streams of a rank.

    Args:
        device: Its device.

    Attributes:
        check: Raises if a transfer has failed; called after every host synchronization.
    """

    def __init__(self, device: Device) -> None:
        """Manage the side streams of a rank, on which work overlaps with the program's."""
        self._device = device
        # Holds each thread's own side streams, which are created on first use.
        self._thread = threading.local()
        self._lock = threading.Lock()
        # The branches (series of work) that may be unfinished, oldest first, by id of their stream.
        self._running: dict[int, deque[Branch]] = defaultdict(deque)
        # Raises if a transfer has failed; the session sets it to the watchdog's check.
        self.check: Callable[[], None] = lambda: None
        # The number of open `brief_work` blocks, and the libraries that were drained within them.
        self._brief_blocks = 0
        self._drained: set[str] = set()

    @property
    def copies(self) -> Any:
        """This thread's stream for work that does not depend on other ranks."""
        if not hasattr(self._thread, "copies"):
            self._thread.copies = self._device.stream()
        return self._thread.copies

    @property
    def is_on_side_stream(self) -> bool:
        """Whether work is currently enqueued on a side stream."""
        return _branch.get() is not None

    def current(self, library: str, *used: Any) -> Any:
        """Return the stream for the next work; a side stream keeps the ``used`` arrays alive.

        Within :meth:`on_side_stream` it is that stream, which first waits for the program's if
        necessary. Otherwise it is the program's current stream in ``library``.
        """
        branch = _branch.get()
        if branch is None:
            return self._device.program(library)
        branch.catch_up()
        branch.kept += used
        return branch.stream

    def record_allocation(self) -> None:
        """Note an allocation from a pool; the program's stream may still be using that memory."""
        branch = _branch.get()
        if branch is not None:
            branch.behind = True

    @contextmanager
    def on_side_stream(self, library: str, stream: Any = None) -> Iterator[Branch]:
        """Run the block on a side stream; default: the current branch, else :attr:`copies`.

        It yields a :class:`Branch`, whose work is ordered after what the program has enqueued so
        far. The program's stream waits for that work only when the caller joins the branch. A
        nested block on the same stream shares the outer branch.
        """
        outer = _branch.get()
        if outer is not None and (stream is None or stream is outer.stream):
            yield outer
            return
        branch = Branch(self._device, library, self.copies if stream is None else stream)
        if branch.stream is not getattr(self._thread, "copies", None):
            branch.on_join = self._drained.clear  # its work may wait for other ranks
        # Events must not be queried while a CUDA graph is being captured.
        if not branch.is_captured:
            self._forget_finished()
        try:
            with _branch.set(branch):
                branch.catch_up()
                yield branch
        finally:
            # The branch is remembered so that its arrays stay alive until this event has completed.
            branch.end = self._device.record(branch.stream)
            with self._lock:
                self._running[id(branch.stream)].append(branch)

    def synchronize(self, library: str) -> None:
        """Block the host until the work on the current stream is done.

        It raises if a transfer has failed meanwhile. On a side stream, it also releases the arrays
        that were kept alive for the finished work.
        """
        self.refuse_capture(library)
        self._device.synchronize(self._device.record(self.current(library)))
        self.check()
        branch = _branch.get()
        if branch is not None:
            branch.kept.clear()

    def drain(self, library: str) -> bool:
        """Block until the program's stream has at most brief work; return whether it has waited.

        It does nothing on a side stream, and within :meth:`apart`.
        """
        if self.is_on_side_stream or _is_apart.get() or library in self._drained:
            return False
        self.synchronize(library)
        if self._brief_blocks:
            self._drained.add(library)
        return True

    @contextmanager
    def brief_work(self) -> Iterator[None]:
        """Return a context in which :meth:`drain` waits once, and again after each transfer."""
        self._brief_blocks += 1
        try:
            yield
        finally:
            self._brief_blocks -= 1
            if not self._brief_blocks:
                self._drained.clear()

    def poll(self, branch: Branch) -> bool:
        """Return whether the work of a branch is done, without blocking; raise if it has failed."""
        if branch.end is None:  # the caller is inside the branch, and so ordered after its work
            return True
        self.refuse_capture(branch.library)
        is_done = self._device.poll(branch.end)
        self.check()  # a failed transfer never completes
        return is_done

    @contextmanager
    def apart(self, library: str) -> Iterator[None]:
        """Return a context whose work does not wait for what the program has queued.

        In it, a separate stream of this thread is the current one of ``library``, and any enclosing
        :meth:`on_side_stream` is suspended.
        """
        if not hasattr(self._thread, "apart"):
            self._thread.apart = self._device.stream()
        with (
            _branch.set(None),
            _is_apart.set(True),
            self._device.as_program(library, self._thread.apart),
        ):
            yield

    def is_capturing(self, library: str) -> bool:
        """Return whether the program's stream is capturing a CUDA graph."""
        return self._device.is_capturing(self._device.program(library))

    def refuse_capture(self, library: str) -> None:
        """Raise during CUDA graph capture, since replays would skip the host's work.

        Raises:
            UnsupportedOperation: A graph is being captured.
        """
        if self.is_capturing(library):
            raise UnsupportedOperation(
                "a CUDA graph cannot capture this operation, because it involves the host; "
                "capture only NCCL operations, after one warm-up call outside the graph"
            )

    def _forget_finished(self) -> None:
        """Drop the branches whose work is done, so that their memory can be reused."""
        with self._lock:
            for branches in self._running.values():
                while branches:
                    first = branches[0]
                    # A stream completes its branches in order. One that holds no memory can be
                    # dropped without a query.
                    if (first.kept or first.pinned) and not self._device.is_done(first.end):
                        break
                    branches.popleft().kept.clear()
