"""Averages of the models that no rank waits for."""

from __future__ import annotations

import sys
from dataclasses import dataclass, field
from typing import Any, ClassVar

from dectool import algorithms, optim
from dectool.algorithms import State
from dectool.communicator import Communicator
from dectool.communicator.arrays._buckets import Buckets
from dectool.compat.bagua.torch_api.algorithms.base import Algorithm
from dectool.errors import ArgumentError
from dectool.optim._params import _flat


@dataclass(frozen=True)
class _Background(optim.Strategy):
    """Takes the steps itself, and lets an algorithm with zero gradients average the models."""

    options: AsyncModelAverageAlgorithm = field(repr=False)

    kinds: ClassVar[Any] = {}

    def init(self, r: optim.Replica) -> State:
        s = algorithms.AsynchronousModelAverage(1.0).init(r.comm, r.vector.copy(), _zero)
        return s.replace(began=r.comm.now())

    def step(self, r: optim.Replica, s: State) -> State:
        options = self.options
        if warming := r.k < options.warmup_steps:
            r.compute()
            r.average_gradients()
        r.descend()
        now = r.comm.now()  # earlier than the last average if the run has resumed
        due = not 0 <= now - s.began < options.sync_interval_ms / 1e3
        if warming or options._aborted or not (due or s.under_way):
            return s
        algorithm = algorithms.AsynchronousModelAverage(1.0, 1 if due else sys.maxsize)
        new = algorithm.step(r.comm, s.replace(x=r.vector), _zero)
        r.vector = new.x
        return new.replace(began=now if new.average > s.average else s.began)

    def restored(self, r: optim.Replica, saved: dict[str, Any]) -> State:
        s = State(**saved)
        # A checkpoint restores half precision as float32.
        return s.replace(c=_flat.round_like(s.c, r.x)) if isinstance(s.c, Buckets) else s


_zero: Any = lambda x: 0.0  # noqa: E731


@dataclass(eq=False)
class AsyncModelAverageAlgorithm(Algorithm):
    """:class:`dectool.algorithms.AsynchronousModelAverage`, at most once per interval."""

    peer_selection_mode: str = "all"
    sync_interval_ms: float = 500
    warmup_steps: int = 0

    def strategy(self, comm: Communicator) -> optim.Strategy:
        """Return the strategy."""
        if self.peer_selection_mode != "all":
            raise ArgumentError(f"peer_selection_mode={self.peer_selection_mode!r} must be 'all'")
        self._aborted = False
        return _Background(self)

    def abort(self, bagua_ddp: Any) -> None:
        """Wait for all ranks, and stop averaging."""
        getattr(bagua_ddp, "bagua_ddp", bagua_ddp).barrier()
        self._aborted = True

    def resume(self, bagua_ddp: Any) -> None:
        """Wait for all ranks, and average again."""
        getattr(bagua_ddp, "bagua_ddp", bagua_ddp).barrier()
        self._aborted = False
