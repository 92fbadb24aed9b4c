"""One-sided operations.

BlueFog's window is the program's tensor, and dectool's holds a copy. So the tensor is copied in
before a transfer, and an update writes to both. The associated p travels in the same message.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from dectool._utils._types import T
from dectool.communicator import Message, Request
from dectool.communicator.arrays._devices import SUMMED, are_on_device
from dectool.communicator.arrays._packing import Buffer, Layout, unpack
from dectool.communicator.windows._window import pack_value
from dectool.compat.bluefog.torch._basics import timeline_context
from dectool.compat.bluefog.torch._collectives import poll, synchronize
from dectool.compat.bluefog.torch._session import PendingHandle as _Pending, current as _current
from dectool.errors import ArgumentError, ArgumentTypeError


class _View(NamedTuple):
    """A buffer that shares the memory of a tensor, while :func:`_locate` returns ``location``."""

    buffer: Buffer
    layout: Layout
    location: tuple[Any, ...]


def _locate(tensor: Tensor) -> tuple[Any, ...]:
    return tensor.data_ptr(), tensor.shape, tensor.stride(), tensor.dtype


@functools.lru_cache(maxsize=256)
def _layout_with_p(layout: Layout) -> Layout:
    """Return the layout of the tuple (x, p), with a buffer for each."""
    (leaf,) = layout.leaves
    pair = Layout((leaf, leaf._replace(dtype="float64", shape=(1,))), (tuple, [None, None], ()))
    # Only with a code are arrays of one dtype kept apart; joining them would copy x.
    return Layout(pair.leaves, pair.structure, (str(pair), pair.signature))


class _Window:
    """A window, and the tensor that it stands for.

    Attributes:
        p: The associated push-sum weight.
        always_p: Whether operations change p even if that is turned off.
        seen: Version of each slot at the last update.
        held: The ranks whose mutexes this one holds.
    """

    def __init__(self, tensor: Tensor, name: str, zero_init: bool) -> None:
        s = self._session = _current()
        self.tensor, self.p, self.always_p = tensor, 1.0, False
        self._view: _View | None = None
        self._resident: Collection[str] = SUMMED
        first = self.pack(tensor, 0.0)  # slots start with p = 0
        if not are_on_device(first.buffers):
            self._resident = ()
        self.window = s.comm.window(first, name, s.graph.topology, zero_init=zero_init)
        self.seen = dict.fromkeys(s.graph.sources, 0)
        self.held: set[int] = set()

    @property
    def with_p(self) -> bool:
        return self.always_p or self._session.with_p

    def pack(self, tensor: Tensor, p: float) -> Message:
        """Return a tensor and p as a value of the window, if possible without a copy."""
        view = self._view
        if view is not None and tensor is self.tensor and view.location == _locate(tensor):
            return Message((view.buffer, np.array([p], np.float64)), view.layout)
        ops = self._session.comm._operations
        x = tensor.detach() if tensor.is_floating_point() else tensor.double()
        (buffer,), x_layout = pack_value(ops, x, self._resident)
        layout = _layout_with_p(x_layout)
        if not isinstance(buffer, np.ndarray):
            weight = torch.full((1,), p, dtype=torch.float64, device=x.device)
            return Message((buffer, *ops.pack_resident(weight, self._resident)[0]), layout)
        if tensor is self.tensor and buffer.ctypes.data == tensor.data_ptr():
            self._view = _View(buffer, layout, _locate(tensor))
        return Message((buffer, np.array([p], np.float64)), layout)

    def publish(self) -> None:
        self.window.set(self.pack(self.tensor, self.p))

    def update(self, weights: dict[str, Any], reset: bool) -> Tensor:
        """Replace the tensor and the window's value by their average with the slots."""
        value = self.pack(self.tensor, self.p)
        self._note_versions()
        self.window._set_and_update(value, **weights, reset=reset)
        if self._view is not None and value.buffers[0] is self._view.buffer:
            torch.autograd.graph.increment_version(self.tensor)
            p: Any = value.buffers[1]
        else:
            assert value.layout is not None
            x, p = unpack(value.buffers, value.layout)
            _write_back(self.tensor, x)
        if self.with_p:
            self.p = float(p[0])
        return self.tensor

    def average(self, weights: dict[str, Any], reset: bool) -> Tensor:
        """Return the average of the tensor with the slots, as a new tensor."""
        self.publish()
        self._note_versions()
        result = torch.empty_like(self.tensor)
        into = self.pack(result, self.p)
        x, _ = self.window._update_into(into, **weights, reset=reset, inplace=False)
        _write_back(result, x)
        return result

    def _note_versions(self) -> None:
        self.seen = {source: self.window.version(source) for source in self.seen}

    @contextmanager
    def locked(self, ranks: Any) -> Iterator[None]:
        new = set(ranks) - self.held
        with self.window.lock(new) if new else nullcontext():
            self.held |= new
            try:
                yield
            finally:
                self.held -= new


def _write_back(tensor: Tensor, result: Tensor) -> None:
    """Give a tensor the values of a result, which may lie in its memory already."""
    if result.data_ptr() == tensor.data_ptr():
        torch.autograd.graph.increment_version(tensor)
    else:
        tensor.detach().copy_(result)


def _window(name: str) -> _Window:
    windows: dict[str, _Window] = _current().windows
    if name not in windows:
        raise ArgumentError(f"there is no window {name!r}; call bf.win_create(tensor, name) first")
    return windows[name]


def _perform(name: str, activity: str, mutexes: Any, operation: Callable[[_Window], T]) -> T:
    """Hold a window's mutexes, if any, record the activity, and raise ``ValueError`` for types."""
    window = _window(name)
    try:
        if mutexes is None and _current().timeline is None:
            return operation(window)
        with timeline_context(name, activity), window.locked(() if mutexes is None else mutexes):
            return operation(window)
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
    created = _current().windows[name] = _Window(tensor, name, zero_init)
    created.publish()
    created.window.fence()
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
    activity = f"ENQUEUE_WIN_{kind.upper()}"
    method = f"i{kind}"

    def start(
        tensor: Tensor,
        name: str,
        self_weight: float | None = None,
        dst_weights: dict[int, float] | None = None,
        require_mutex: bool = False,
    ) -> int:
        """Start to send the tensor times ``dst_weights``, and scale it by ``self_weight``."""

        def send(window: _Window) -> Request[None]:
            value = window.pack(tensor, window.p if window.with_p else 0.0)
            request: Request[None] = getattr(window.window, method)(value, dst_weights=dst_weights)
            if self_weight is not None and self_weight != 1.0:
                _scale(tensor.detach(), self_weight)
                if window.with_p:
                    window.p *= self_weight
            if tensor is not window.tensor or self_weight is not None:
                window.publish()
            return request

        ranks = _current().graph.destinations if dst_weights is None else dst_weights
        return _handle(_perform(name, activity, ranks if require_mutex else None, send))

    return start


def _scale(tensor: Tensor, weight: float) -> None:
    if tensor.is_floating_point():
        tensor.mul_(weight)
    else:
        tensor.copy_(tensor.double() * weight)


def win_get_nonblocking(
    name: str, src_weights: dict[int, float] | None = None, require_mutex: bool = False
) -> int:
    """Start to read the tensors of in-neighbors, times ``src_weights``, into the slots."""

    def fetch(window: _Window) -> Request[None]:
        window.publish()
        request = window.window.iget(src_weights=src_weights)
        if require_mutex:
            request.wait()
        return request

    ranks = _current().graph.sources if src_weights is None else src_weights
    return _handle(_perform(name, "ENQUEUE_WIN_GET", ranks if require_mutex else None, fetch))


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
        weights = s.graph.row  # the weights may have changed since the window was created
    mix = _Window.average if clone else _Window.update
    mutexes = [s.comm.rank] if require_mutex else None
    return _perform(name, "WIN_UPDATE", mutexes, lambda window: mix(window, weights, reset))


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
    window = _window(name)
    return {source: window.window.version(source) - seen for source, seen in window.seen.items()}


def win_associated_p(name: str) -> float:
    """Return the push-sum weight of a window."""
    return _window(name).p


def turn_on_win_ops_with_associated_p() -> None:
    """Make window operations treat p like the tensor."""
    _current().with_p = True


def turn_off_win_ops_with_associated_p() -> None:
    """Make window operations leave p unchanged."""
    _current().with_p = False
