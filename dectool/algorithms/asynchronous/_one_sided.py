"""Base class and helpers of algorithms on one-sided windows."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar

from dectool._utils._fields import format_call
from dectool.algorithms._algorithm import Algorithm
from dectool.algorithms._compressed import plain_compressor
from dectool.communicator import Communicator, Window
from dectool.compression import Compressor
from dectool.errors import WindowError


@dataclass(frozen=True)
class WindowAlgorithm(Algorithm):
    """An algorithm whose ranks write to each other through one-sided windows.

    A state holds only arrays, so ``init`` opens a window under the algorithm's name, and ``step``
    finds it in ``comm.windows``. It stays open, since other ranks may write to a rank that has
    finished its last step. Values that are pending in windows or in flight are not part of the
    state, so such a run cannot be resumed.
    """

    asynchronous: ClassVar[bool] = True
    waits: ClassVar[bool] = False
    resumable: ClassVar[bool] = False

    def _window(self, comm: Communicator) -> Window:
        try:
            return comm.windows[self.name]
        except KeyError:
            raise WindowError(
                f"{self.name}: rank {comm.rank} has no open window {self.name!r}; call init on "
                "every rank first"
            ) from None


@dataclass(frozen=True)
class CompressingWindowAlgorithm(WindowAlgorithm):
    """One with an optional field ``compressor``, which is described only if it is set."""

    def __post_init__(self) -> None:
        """Check the step size, and look up the compressor by name."""
        super().__post_init__()
        if self._codec is not None:
            object.__setattr__(self, "compressor", plain_compressor(self.name, self._codec))

    __repr__ = format_call

    @property
    def _codec(self) -> Compressor | None:
        return getattr(self, "compressor", None)

    def parameters(self) -> dict[str, Any]:
        """Return the hyperparameters by name, with the compressor's name if there is one."""
        shown = super().parameters()
        del shown["compressor"]
        return shown if self._codec is None else {**shown, "compressor": self._codec.name}


def random_neighbor(comm: Communicator, window: Window, purpose: str, k: int) -> int | None:
    """Return a neighbor drawn uniformly for step k, or ``None`` if there is none."""
    near = window.topology.out_neighbors(comm.rank)
    return near[int(comm.rng(purpose, k).integers(len(near)))] if near else None


def average_pair(
    comm: Communicator, window: Window, peer: int | None, scratch: Any = None, k: int = 0
) -> None:
    r"""Atomically replace the values of this rank and a peer by their average.

    .. math:: \delta = \tfrac12 (x_j - x_i), \qquad x_i \leftarrow x_i + \delta, \qquad
       x_j \leftarrow x_j - \delta

    The sum is preserved. Both mutexes are acquired in ascending rank order, so averages that share
    a rank are serialized and cannot deadlock. The peer is passive. Its concurrent additions to its
    own value are not lost, because differences are added instead of values being overwritten. An
    unresponsive peer is skipped. ``scratch`` is an array like the window's value that may be
    overwritten. If the window compresses, both ranks add the same C(δ), drawn for step ``k``.
    """
    if peer is None:
        return
    with window.lock([comm.rank, peer]):
        theirs = window._read_into(window.value if scratch is None else scratch, peer)
        if theirs is None:
            return
        delta = window._add_value_to(theirs, -1.0)
        delta *= 0.5
        factors = {comm.rank: 1.0, peer: -1.0}
        if window._codec is None:
            window.add(delta, factors)
        else:
            window._add_compressed(delta, factors, k)
