"""One-sided operations.

BlueFog's window is the program's tensor, and dectool's holds a copy. So the tensor is copied in
before each operation, and back after an update. The associated p travels in the same message.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor

from dectool.communicator import Request
from dectool.compat.bluefog.torch._basics import timeline_context
from dectool.compat.bluefog.torch._collectives import poll, synchronize
from dectool.compat.bluefog.torch._session import PendingHandle as _Pending, current as _current
from dectool.errors import ArgumentError, ArgumentTypeError


class _Window:
    """A window, and the tensor that it stands for.

    Attributes:
        p: The associated push-sum weight.
        always_p: Whether operations change p even if that is turned off.
        seen: Version of each slot at the last update.
        held: The ranks whose mutexes this one holds.
    """

    def __init__(self, tensor: Tensor, name: str, zero_init: bool) -> None:
        s = _current()
        self.tensor, self.p, self.always_p = tensor, 1.0, False
        first = self.value(tensor, 0.0)  # slots start with p = 0
        self.window = s.comm.window(first, name, s.graph.topology, zero_init=zero_init)
        self.seen = dict.fromkeys(s.graph.sources, 0)
        self.held: set[int] = set()

    @property
    def with_p(self) -> bool:
        return self.always_p or _current().with_p

    def value(self, tensor: Tensor, p: float) -> tuple[Tensor, Tensor]:
        x = tensor.detach() if tensor.is_floating_point() else tensor.double()
        return x, torch.full((1,), p, dtype=torch.float64, device=x.device)

    def publish(self) -> None:
        self.window.set(self.value(self.tensor, self.p))

    @contextmanager
    def locked(self, ranks: Any) -> Iterator[None]:
        new = set(ranks) - self.held
        with self.window.lock(new) if new else nullcontext():
            self.held |= new
            try:
                yield
            finally:
                self.held -= new


def _window(name: str) -> _Window:
    windows: dict[str, _Window] = _current().windows
    if name not in windows:
        raise ArgumentError(f"there is no window {name!r}; call bf.win_create(tensor, name) first")
    return windows[name]


@contextmanager
def _operation(name: str, activity: str, mutexes: Any) -> Iterator[_Window]:
    """Hold some mutexes of a window, record the activity, and raise ``ValueError`` for types."""
    one = _window(name)
    try:
        with timeline_context(name, activity), one.locked(mutexes):
            yield one
    except ArgumentTypeError as error:
        raise ArgumentError(str(error)) from None


def _handle(request: Request[None]) -> int:
    """Return the handle of a transfer, which takes at least one cycle, as in BlueFog.

    Asynchronous scripts rely on that pace. Without it, a rank runs many steps on stale values
    before the next one gets the core, or its turn in a simulation without latency.
    """
    s = _current()
    end = s.comm.now() + s.cycle

    def finish(result: None) -> bool:
        if (left := end - s.comm.now()) > 0:
            s.comm.elapse(left)
        return True

    return s.handle(_Pending(request, finish))


def win_create(tensor: Tensor, name: str, zero_init: bool = False) -> bool:
    """Create a window, whose slots hold the tensor or zeros; return ``False`` if it exists."""
    if name in _current().windows:
        return False
    one = _current().windows[name] = _Window(tensor, name, zero_init)
    one.publish()
    one.window.fence()
    return True


def win_free(name: str | None = None) -> bool:
    """Free a window, or all, together with the neighbors; return whether it existed."""
    windows = _current().windows
    if name is not None and name not in windows:
        return False
    for key in sorted(windows) if name is None else [name]:
        with windows.pop(key).window:  # leaving waits for the neighbors
            pass
    return True


def get_current_created_window_names() -> list[str]:
    """Return the names of all windows, sorted."""
    return sorted(_current().windows)


def _writer(kind: str) -> Callable[..., int]:
    def start(
        tensor: Tensor,
        name: str,
        self_weight: float | None = None,
        dst_weights: dict[int, float] | None = None,
        require_mutex: bool = False,
    ) -> int:
        """Start to send the tensor times ``dst_weights``, and scale it by ``self_weight``."""
        s = _current()
        ranks = s.graph.destinations if dst_weights is None else dst_weights
        with _operation(name, f"ENQUEUE_WIN_{kind.upper()}", ranks if require_mutex else ()) as one:
            value = one.value(tensor, one.p if one.with_p else 0.0)
            request = getattr(one.window, f"i{kind}")(value, dst_weights=dst_weights)
            if self_weight not in (None, 1.0):
                tensor.detach().copy_(value[0] * self_weight)
                one.p *= self_weight if one.with_p else 1.0
            if tensor is not one.tensor or self_weight is not None:
                one.publish()
        return _handle(request)

    return start


def win_get_nonblocking(
    name: str, src_weights: dict[int, float] | None = None, require_mutex: bool = False
) -> int:
    """Start to read the tensors of in-neighbors, times ``src_weights``, into the slots."""
    s = _current()
    ranks = s.graph.sources if src_weights is None else src_weights
    with _operation(name, "ENQUEUE_WIN_GET", ranks if require_mutex else ()) as one:
        one.publish()
        request = one.window.iget(src_weights=src_weights)
        if require_mutex:
            request.wait()
    return _handle(request)


def win_poll(handle: int) -> bool:
    """Return whether a window operation is complete; ``False`` for an unknown handle."""
    return handle in _current().pending and poll(handle)


def win_wait(handle: int) -> bool:
    """Wait for a window operation; return ``False`` for an unknown handle."""
    return handle in _current().pending and synchronize(handle) is True


def _blocking(start: Callable[..., int]) -> Callable[..., bool]:
    def call(*args: Any, **named: Any) -> bool:
        """Call the non-blocking form of this operation, and wait for it."""
        return win_wait(start(*args, **named))

    return call


win_put_nonblocking = neighbor_win_put_nonblocking = _writer("put")
win_accumulate_nonblocking = neighbor_win_accumulate_nonblocking = _writer("accumulate")
neighbor_win_get_nonblocking = win_get_nonblocking
win_put = neighbor_win_put = _blocking(win_put_nonblocking)
win_accumulate = neighbor_win_accumulate = _blocking(win_accumulate_nonblocking)
win_get = neighbor_win_get = _blocking(win_get_nonblocking)


def win_update(
    name: str,
    self_weight: float | None = None,
    neighbor_weights: dict[int, float] | None = None,
    reset: bool = False,
    clone: bool = False,
    require_mutex: bool = False,
) -> Tensor:
    """Replace the window's tensor, or a clone, by its weighted average with the slots."""
    s = _current()
    weights: dict[str, Any] = {"self_weight": self_weight, "src_weights": neighbor_weights}
    if self_weight is None and neighbor_weights is None:
        weights = s.graph.weights
        if not weights:  # the weights may have changed since the window was created
            row = dict(zip(*s.graph.topology.row(s.comm.rank), strict=True))
            weights = {"self_weight": row.pop(s.comm.rank, 0.0), "src_weights": row}
    with _operation(name, "WIN_UPDATE", [s.comm.rank] if require_mutex else ()) as one:
        one.publish()
        one.seen = {source: one.window.version(source) for source in one.seen}
        x, p = one.window.update(**weights, reset=reset, inplace=not clone)
    if one.with_p and not clone:
        one.p = float(p)
    result = one.tensor.detach().clone() if clone else one.tensor
    result.detach().copy_(x)
    return result


def win_update_then_collect(name: str, require_mutex: bool = True) -> Tensor:
    """Add the slots to the window's tensor, and set them to zero."""
    ones = dict.fromkeys(_current().graph.sources, 1.0)
    return win_update(name, 1.0, ones, reset=True, require_mutex=require_mutex)


def win_mutex(
    name: str, for_self: bool = False, ranks: list[int] | None = None
) -> AbstractContextManager[None]:
    """Hold the mutex of this rank, or those of ``ranks``: by default the out-neighbors."""
    s = _current()
    others = s.graph.destinations if ranks is None else ranks
    return _window(name).locked([s.comm.rank] if for_self else others)


def win_lock(name: str) -> AbstractContextManager[None]:
    """Hold the mutex of this rank."""
    return win_mutex(name, for_self=True)


def get_win_version(name: str) -> dict[int, int]:
    """Return the number of writes to each in-neighbor's slot since the last update."""
    one = _window(name)
    return {source: one.window.version(source) - seen for source, seen in one.seen.items()}


def win_associated_p(name: str) -> float:
    """Return the push-sum weight of a window."""
    return _window(name).p


def turn_on_win_ops_with_associated_p() -> None:
    """Make window operations treat p like the tensor."""
    _current().with_p = True


def turn_off_win_ops_with_associated_p() -> None:
    """Make window operations leave p unchanged."""
    _current().with_p = False
