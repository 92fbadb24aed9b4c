"""How ranks that start together find the newest state among them, and share it.

Invariant: all ranks of a new generation continue from the same step. After an outage, sites without
a common disk have checkpoints of different steps.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple, TypeVar

import numpy as np

from dectool.communicator import Communicator, Message
from dectool.communicator.arrays._packing import Buffer
from dectool.optim._engine import _snapshot
from dectool.optim._engine._snapshot import RunState
from dectool.optim._params._collectives import run_among_survivors

_T = TypeVar("_T")


class NewestState(NamedTuple):
    """The steps of the ranks' states.

    Attributes:
        step: The highest.
        is_loaded: Whether a program has loaded that one, as opposed to the run's checkpoint.
        is_everywhere: Whether all ranks have it in that form.
    """

    step: int
    is_loaded: bool
    is_everywhere: bool


def _among_founders(comm: Communicator, work: Callable[[Communicator], _T]) -> _T:
    # In a group of its own, since ranks may have begun different numbers of gradient buckets.
    result: _T = run_among_survivors(comm.subgroup("resume", range(comm.size)), work)
    return result


def find_newest(comm: Communicator, loaded: int, saved: int) -> NewestState:
    """Compare the steps that the programs have loaded and that the sites have saved; collective."""
    rows = _among_founders(comm, lambda group: group.allgather(np.array([loaded, saved])))
    step = int(rows.max())
    is_loaded = bool(rows[:, 0].max() == rows.max())
    return NewestState(step, is_loaded, bool(rows[:, 0 if is_loaded else 1].min() == step))


def share_state(comm: Communicator, state: RunState | None) -> RunState | None:
    """Return a copy of the lowest rank's state, or ``None`` if no rank has one; collective."""
    own_buffers = () if state is None else _snapshot.encode(state, copy=False).buffers

    def exchange(group: Communicator) -> list[Buffer]:
        counts = group.allgather(np.array([len(own_buffers)]))[:, 0]
        root = int(np.argmax(counts > 0))
        sized = own_buffers if group.rank == root else [np.empty(0, np.uint8)] * int(counts[root])
        # The leading zero keeps the array of integers and non-empty if no rank has a state.
        sizes = group.broadcast(np.array([0, *(buffer.nbytes for buffer in sized)]), root)[1:]
        outgoing = (
            own_buffers if group.rank == root else (np.empty(size, np.uint8) for size in sizes)
        )
        return [group.broadcast(buffer, root) for buffer in outgoing]

    buffers = _among_founders(comm, exchange)
    return _snapshot.decode(Message(tuple(buffers), None), copy=False) if buffers else None
