"""Handles of the operations of a process group, which proceed while the script computes.

No thread completes them. An operation's outputs are written exactly once, by the first call that
waits for it, and only then is its future set.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from datetime import timedelta
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, cast, final

import torch
import torch.distributed as dist
from torch import Tensor
from torch.futures import Future

from dectool._training._torch_compat import in_backward_node
from dectool._utils._scopes import set_attribute
from dectool.communicator import Communicator, _ambient, _stop
from dectool.communicator._timeline import Number
from dectool.communicator.operations._survivors import Fallible
from dectool.errors import UnsupportedOperation
from dectool.integrations.script import _state
from dectool.integrations.script.clock import _clock
from dectool.integrations.script.distributed._threads import (
    admit_helper,
    describe_caller,
    is_helper,
)

if TYPE_CHECKING:
    from dectool.integrations.script.distributed._messages import AnySource


class PendingRequest(Protocol):
    """What an operation waits for, such as a communicator's request."""

    def test(self) -> bool:
        """Return whether it is complete."""

    def wait(self) -> object:
        """Return its result."""


class AsyncOperation(NamedTuple):
    """An operation in flight.

    Attributes:
        outputs: The tensors that it writes.
        requests: What it waits for.
        finish: Returns the values of the outputs, given the results of the requests.
    """

    outputs: Sequence[Tensor]
    requests: Sequence[PendingRequest]
    finish: Callable[[list[Any]], Sequence[Tensor]] = lambda results: results


in_flight: list[ScriptWork] = []
"""The collectives that have not been waited for, oldest first."""

timeouts = weakref.WeakKeyDictionary[dist.ProcessGroup, float]()
"""The ``timeout=`` of each call of ``new_group`` that has one [s]."""


@contextmanager
def count_time(site: tuple[str, str]) -> Iterator[None]:
    """Add the duration of a block to ``rank.waited[site]``; ``site`` is (operation, source line).

    In a simulation the time is simulated time. Steps that a restarted rank only replays (dry steps)
    are not counted.
    """
    rank = _state.current()
    clock = _clock.active
    now: Callable[[], Number] = rank.comm.now if clock is None else clock.clock.peek_deferred
    start = now()
    yield
    if not rank.is_dry:
        rank.waited[site] = rank.waited.get(site, 0.0) + now() - start


def apply_timeout(group: dist.ProcessGroup) -> AbstractContextManager[None]:
    """Let the waits of a block have the ``timeout=`` of a group that was given one."""
    # The waits of dectool read their time limit from this state of the running script.
    script = _ambient.script
    if script is None or group not in timeouts:
        return nullcontext()
    return set_attribute(script, "timeout", timeouts[group])


def finish_collectives(chosen: Callable[[ScriptWork], bool] = lambda work: True) -> None:
    """Wait for the main thread's pending collectives that ``chosen`` selects, oldest first.

    It does nothing in the script's other threads, which cannot wait for them, or while the rank is
    being stopped.
    """
    if not in_flight or is_helper() or _stop.is_unwinding():
        return
    # Each wait removes its work from `in_flight`, and its callbacks may start further ones.
    while (work := next(filter(chosen, in_flight), None)) is not None:
        work.wait()


def check_all_ranks_stay(comm: Communicator) -> None:
    """Raise if ranks may be lost, which PyTorch's own gradient all-reduce cannot survive."""
    ops = comm._operations
    # The backend can have faults, the run continues after them, and this group can lose a member.
    if isinstance(ops, Fallible) and ops.survives and ops.can_shrink:
        raise UnsupportedOperation(
            "PyTorch's DistributedDataParallel divides gradients by the world size and cannot take "
            "a rank back, so it does not survive these faults; pass --strategy allreduce, or "
            "--missing error"
        )


def run_in_helper(
    name: str, start: Callable[[], AsyncOperation], group: dist.ProcessGroup, collective: bool
) -> ScriptWork:
    """Start an operation for a thread other than the main one, and return its untimed work.

    A collective is waited for at once, since only the main thread keeps a list of pending ones.
    """
    admit_helper(name)
    with torch.no_grad():
        work = ScriptWork(start(), None, group)
    if collective:
        work.wait()
    return work


def _span(x: Tensor) -> range:
    """Return the addresses from a tensor's first byte to its last."""
    if x.layout != torch.strided or not x.numel():
        return range(0)
    last = sum((size - 1) * stride for size, stride in zip(x.shape, x.stride(), strict=True))
    return range(x.data_ptr(), x.data_ptr() + (last + 1) * x.element_size())


@final
class ScriptWork(dist.Work):
    """An operation whose outputs are written when it is waited for.

    Args:
        started: The operation.
        site: Its name and the line that has called it; ``None`` if it is not timed.
        group: Its process group.
    """

    def __init__(
        self, started: AsyncOperation, site: tuple[str, str] | None, group: dist.ProcessGroup
    ) -> None:
        """Wrap a started operation as the work handle that the script gets."""
        super().__init__()
        self.group = group
        self._started = started
        # The operation's name and the script's line, under which waits are timed; None if untimed.
        self._site = site
        # Created only if the caller asks for it.
        self._future: _Future | None = None
        self._done = False
        # Whether a background thread has started it; the main thread must then not wait for it.
        self._is_helpers = is_helper()

    def _check_thread(self) -> None:
        """Raise if the main thread waits for another thread's operation, or the reverse.

        They use different communicators, and the main thread's must not be used by any other.
        """
        if is_helper() != self._is_helpers:
            starter = "another" if self._is_helpers else "the main"
            raise UnsupportedOperation(
                f"{describe_caller()} waits for an operation that {starter} thread has started; "
                "wait for it in the thread that starts it"
            )

    def writes(self, tensors: Sequence[Tensor]) -> bool:
        """Return whether the outputs overlap one of some tensors."""
        spans = [*map(_span, tensors)]
        return any(
            a.start < b.stop and b.start < a.stop
            for a in map(_span, self._started.outputs)
            for b in spans
        )

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Wait for the operation, write its outputs and complete its future; always return true.

        Only the first call does anything. ``timeout`` is ignored; that of the group applies.
        """
        if self._done:
            return True
        self._check_thread()
        self._done = True
        # `finish` turns the results of the requests into the values of the outputs.
        outputs, requests, finish = self._started
        # Operations of the script's background (helper) threads are not listed in `in_flight`.
        if not self._is_helpers:
            in_flight[:] = [work for work in in_flight if work is not self]
            # In a simulation, the time of earlier backward passes elapses before the wait. Gradient
            # buckets are exempt: their pass lets its time elapse as it sends them.
            if _clock.active is not None and not (self._site and _state.GRADIENTS in self._site):
                _clock.active.settle()
        # `_site` is the operation's name and the script's line, or None if the wait is untimed.
        with count_time(self._site) if self._site else nullcontext(), torch.no_grad():
            with apply_timeout(self.group) if timeouts and self._site else nullcontext():
                values = finish([request.wait() for request in requests])
            for output, value in zip(outputs, values, strict=True):
                # An inference tensor can be written only in that mode.
                with torch.inference_mode(output.is_inference()):
                    if output.is_sparse:
                        output.copy_(value.to_sparse(output.sparse_dim()))
                    else:  # .data keeps autograd's version counter as it is
                        output.data.copy_(value.reshape(output.shape))
        if self._future is not None:
            self._future.set_result(list(outputs))
        return True

    synchronize = block_current_stream = wait  # type: ignore[assignment]

    def is_completed(self) -> bool:
        """Return whether the outputs are written, without blocking."""
        if self._done:
            return True
        self._check_thread()
        # The outputs are written only by `wait`, which does not block once all requests are done.
        return all(request.test() for request in self._started.requests) and self.wait()

    test = is_completed

    def is_success(self) -> bool:
        """Return true: a failure raises in :meth:`wait`."""
        return True

    def result(self) -> list[Tensor]:
        """Return the outputs."""
        self.wait()
        return list(self._started.outputs)

    def source_rank(self) -> int:
        """Return the sender of a receive from any source."""
        self.wait()
        return cast(int, cast("AnySource", self._started.requests[0]).source)

    _source_rank = source_rank

    def get_future(self) -> _Future:
        """Return a future of the outputs.

        No thread completes it. Within a backward pass, whose end does, it is returned at once;
        elsewhere C++ code might wait for it forever, so this call waits.
        """
        if self._future is None:
            self._future = _Future(self)
            if self._done:
                self._future.set_result(list(self._started.outputs))
            elif not in_backward_node():
                self.wait()
        return self._future


@final
class _Future(torch.futures.Future):  # type: ignore[type-arg]
    """A future that completes its operation when Python code waits for it."""

    def __init__(self, work: ScriptWork) -> None:
        super().__init__()
        self._work: ScriptWork | None = work

    def set_result(self, result: object) -> None:
        self._work = None
        super().set_result(result)

    def wait(self) -> object:
        if self._work is not None:
            self._work.wait()
        return super().wait()

    def then(self, callback: Callable[[Future[Any]], object]) -> Future[Any]:
        """Chain a callback; waiting for the returned future also completes the operation."""
        following = super().then(callback)
        # The operation is complete already, so an ordinary future will do.
        if self._work is None:
            return following
        # PyTorch's own future would block forever, as waiting for it starts nothing.
        chained = _Future(self._work)

        def forward(done: Future[object]) -> None:
            try:
                value = done.value()
            except Exception as error:
                chained.set_exception(error)
            else:
                chained.set_result(value)

        following.add_done_callback(forward)
        return chained
