"""Handle of a non-blocking operation."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Any, Protocol, Self, final

from dectool._utils._types import T
from dectool.communicator import _stop

if TYPE_CHECKING:
    from dectool.communicator._communicator import Communicator
    from dectool.communicator.operations import Pending


class Waitable(Protocol):
    """A :class:`Request`, or an operation that consists of several."""

    def wait(self) -> Any:
        """Block until the operation is complete and return its result."""


class BaseRequest(ABC):
    """A request, or what stands for one; a copy of a state shares it."""

    __slots__ = ()

    @abstractmethod
    def wait(self) -> Any:
        """Return the result, once the operation is complete."""

    def __deepcopy__(self, memo: dict[int, Any]) -> Self:
        return self


@final
class LazyRequest(BaseRequest):
    """The request of a vectorized step, which calls a function at the first ``wait``."""

    def __init__(self, finish: Callable[[], Any]) -> None:
        self._finish = finish

    @cached_property
    def result(self) -> Any:
        """The result of the operation."""
        return self._finish()

    def wait(self) -> Any:
        """Return the result."""
        return self.result


@final
class Request[T](BaseRequest):
    """Handle of a non-blocking operation, like an MPI request.

    Returned by every operation whose name starts with ``i``. The result can be read any number of
    times.

    In an MPI job with several nodes or with GPUs, a progress thread advances the operation while
    the program computes. Otherwise it advances only while the program waits in a dectool operation.

    Example:
        >>> import numpy as np, dectool
        >>> from dectool import topology
        >>> def program(comm):
        ...     request = comm.ineighbor_allreduce(np.array([float(comm.rank)]))
        ...     comm.elapse(1.0)                      # compute while the messages travel
        ...     return request.wait()
        >>> float(dectool.run(program, n=3, backend="sim", topology=topology.ring(3)).values[0][0])
        1.0
    """

    __slots__ = ("_comm", "_finish", "_pending", "_result")

    def __init__(
        self,
        comm: Communicator,
        pending: Sequence[Pending],
        finish: Callable[[Sequence[Any]], T],
    ) -> None:
        self._comm = comm
        self._pending: Sequence[Pending] | None = pending
        self._finish: Callable[[Sequence[Any]], T] | None = finish
        self._result: T | None = None

    def wait(self) -> T:
        """Block until the operation is complete and return its result."""
        if self._finish is not None:
            _stop.check_unwinding()
            messages = self._comm._operations.wait(self._pending or ())
            finish, self._finish, self._pending = self._finish, None, None
            self._result = finish(messages)
        return self._result  # type: ignore[return-value]

    def test(self) -> bool:
        """Return whether the operation is complete, without blocking.

        Over NCCL this queries the GPU, whereas :meth:`wait` blocks only the current stream.

        Raises:
            LivelockError: The request was polled 10,000 times without time advancing. A simulated
                clock advances only through ``comm.elapse`` or a blocking call.
        """
        if self._finish is None:
            return True
        if not self._comm._operations.ready(self._pending or ()):
            _stop.check()
            return False
        self.wait()
        return True

    @property
    def result(self) -> T:
        """The result of the operation; blocks until it is available."""
        return self.wait()


def combine_requests(
    comm: Communicator, requests: Sequence[Request[Any]], finish: Callable[[list[Any]], T]
) -> Request[T]:
    """Combine requests not yet waited for into one; ``finish`` receives their results."""
    parts = [tuple(request._pending or ()) for request in requests]

    def finished(contents: Sequence[Any]) -> T:
        results, start = [], 0
        for request, part in zip(requests, parts, strict=True):
            assert request._finish is not None
            results.append(request._finish(contents[start : start + len(part)]))
            start += len(part)
        return finish(results)

    return Request(comm, [one for part in parts for one in part], finished)
