"""The checkpoint that real processes write when a scheduler's signal comes.

Signals arrive at different steps, or on some ranks only, and a rank that stopped at once could
leave another waiting inside a step. So rank 0 leads the ranks to a common step:

1. A rank that has a signal tells rank 0.
2. From then on, rank 0 gives all ranks a *permit* for one more step whenever it has ended one.
3. A rank answers its first permit with the step that it has reached, and then needs a permit for
   each further step. No rank is left waiting, since a step needs no later step of another.
4. Once all have answered, rank 0 names the latest of these steps and its own, where all save.

Nothing is sent before a signal.
"""

from __future__ import annotations

import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, final

import numpy as np

from dectool._solve.records._shard_meter import create_side_communicator
from dectool.communicator import EARLY, Communicator, Message, _stop
from dectool.communicator._supervision import STOP_TIMEOUT

_WISH, _PERMIT, _ANSWER, _SAVE = range(4)
"""The kinds of message; each also has a step, and whether the run is to end there."""

_INTERVAL = 0.05
"""Time between two checks for messages, until a signal is known [s]."""


@final
class SaveOnSignal:
    """One rank's part in finding the step at which all save.

    A signal ends the run after the save, unless the user's own handler has taken it.

    Args:
        comm: The rank's communicator, on "mpi" or "elastic".
        gives_up: Whether to stop without a save if that takes long, as when the slowest of
            asynchronous ranks is far behind.
    """

    def __init__(self, comm: Communicator, *, gives_up: bool) -> None:
        self._ops: Any = create_side_communicator(comm, "signals")._operations
        self._channel = (*self._ops.context, EARLY)  # the run may end before a message is read
        self._is_first = comm.rank == 0
        self._gives_up = gives_up
        peers = range(1, comm.size) if self._is_first else [0]
        self._receipts = {peer: self._ops.expect(peer, self._channel) for peer in peers}
        self._checked_at = 0.0
        self._raised: BaseException | None = None  # by the user's handler
        self._reset()

    def _reset(self) -> None:
        self._is_signaled = False
        self._has_wished = False
        self._has_answered = False
        self._answers: dict[int, int] = {}
        self._permit: int | None = None
        self._target: int | None = None
        self.ends_run = False  # whether the run ends after the save that is due

    @contextmanager
    def watch(self) -> Iterator[None]:
        """Put off the effect of signals in a block until :meth:`end_save`, or else its end."""
        own: dict[int, Callable[[int, Any], object]] = {}
        if threading.current_thread() is threading.main_thread():
            own = _stop.list_own_handlers()
        wrappers = {number: partial(self._call_handler, own[number]) for number in own}
        for number, wrapper in wrappers.items():
            signal.signal(number, wrapper)
        try:
            with _stop.whole_step():
                yield
        finally:
            for number, wrapper in wrappers.items():
                if signal.getsignal(number) is wrapper:
                    signal.signal(number, own[number])
            if self._raised is not None:
                raise self._raised

    def _call_handler(self, handler: Callable[[int, Any], object], number: int, frame: Any) -> None:
        self._is_signaled = True
        try:
            handler(number, frame)
        except BaseException as error:  # such as that of sys.exit, which must wait for the save
            self._raised = error

    def is_due(self, step: int) -> bool:
        """Return whether all ranks save after this many steps; it may wait for rank 0."""
        is_signaled = self._is_signaled or _stop.is_requested()
        requested_at = _stop.get_request_time() if self._gives_up else None
        if requested_at is not None and time.monotonic() > requested_at + STOP_TIMEOUT / 2:
            raise _stop.begin_unwinding()
        is_agreeing = is_signaled or self._permit is not None
        if self._target is None and (
            is_agreeing or time.monotonic() > self._checked_at + _INTERVAL
        ):
            self._checked_at = time.monotonic()
            self._receive()
            if self._is_first:
                self._lead(step, is_signaled or self._has_wished)
            else:
                self._follow(step, is_signaled)
        return step == self._target

    def end_save(self) -> None:
        """End the run or let it continue, now that the checkpoint is written."""
        if self._raised is not None:
            raise self._raised
        if self.ends_run:
            raise _stop.begin_unwinding()
        self._reset()

    def _lead(self, step: int, is_wanted: bool) -> None:
        if not is_wanted:
            return
        self._has_wished = True
        if len(self._answers) < len(self._receipts):
            self._permit = step + 1
            self._post(_PERMIT, step + 1)
        else:
            self._target = max([step, *self._answers.values()])
            self.ends_run |= self._must_stop()
            self._post(_SAVE, self._target)

    def _follow(self, step: int, is_signaled: bool) -> None:
        if self._permit is None:
            if is_signaled and not self._has_wished:
                self._has_wished = True
                self._post(_WISH, step)
            return
        if not self._has_answered:
            self._has_answered = True
            self._post(_ANSWER, step)
        while self._target is None and self._permit <= step:
            self._ops.wait([self._receipts[0]])
            self._receive()

    def _must_stop(self) -> bool:
        return _stop.is_requested() or self._raised is not None

    def _post(self, kind: int, step: int) -> None:
        """Send a message from rank 0 to all others, or from another rank to rank 0."""
        stops = self.ends_run if kind == _SAVE else self._must_stop()
        for peer in self._receipts:
            message = Message((np.array([kind, step, stops], np.int64),), None)
            self._ops.post_uncounted(message, peer, self._channel)

    def _receive(self) -> None:
        """Handle the messages that have arrived, up to the one that names the step of the save."""
        for peer in self._receipts:
            while self._target is None and self._ops.ready([self._receipts[peer]]):
                (message,) = self._ops.wait([self._receipts[peer]])
                self._receipts[peer] = self._ops.expect(peer, self._channel)
                kind, step, stops = message.buffers[0].tolist()
                self.ends_run |= bool(stops) and kind in (_ANSWER, _SAVE)
                if kind == _WISH:
                    self._has_wished = True
                elif kind == _PERMIT:
                    self._permit = step
                elif kind == _ANSWER:
                    self._answers[peer] = step
                else:
                    self._target = step
