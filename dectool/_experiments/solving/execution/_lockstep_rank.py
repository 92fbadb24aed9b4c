"""The communicator, the oracle and the clock that one rank sees in :class:`Lockstep`."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, ClassVar, NoReturn, final

import numpy as np

from dectool._experiments.solving.execution._lockstep import (
    BY_ITSELF,
    FULL,
    GRADIENT,
    ON_BATCH,
    RECEIVE,
    REFUSE,
    SAMPLE,
    WAIT,
    Lockstep,
    Started,
)
from dectool._experiments.solving.execution._vectorize import OPERATIONS, SAME_ON_ALL_RANKS
from dectool.communicator import Clock, Communicator
from dectool.communicator._checks import check_elapsed
from dectool.communicator._exchanges import ExchangeLog
from dectool.communicator._request import LazyRequest
from dectool.problems import Oracle
from dectool.problems._oracle import Batch

_SHARED = frozenset(SAME_ON_ALL_RANKS) - {"barrier", "computing"}


@final
class RankClock(Clock):
    """One rank's part of the clock of "stacked"."""

    virtual: ClassVar[bool] = True

    def __init__(self, lockstep: Lockstep, rank: int) -> None:
        self._all: Any = lockstep.comm._clock
        super().__init__(self._all.seed, rank)
        self.work = self._all.work
        self._clocks = lockstep.clocks

    def now(self) -> float:
        return float(self._clocks.time[self._me])

    def elapse(self, seconds: Any) -> None:
        self._clocks.advance_one(self._me, seconds)

    def compute(self, flops: float | None) -> None:
        self.elapse(self.draw(flops))

    def draw(self, flops: float | None) -> float:
        return float(self._all.draw_one(self._me, flops))

    def rng(self, purpose: str, number: int | None = None) -> Any:
        if number is not None:
            return super().rng(purpose, number)
        if purpose not in self._generators:  # operations of all ranks may draw from it too
            self._generators[purpose] = self._all.rng(purpose).of(self._me)
        return self._generators[purpose]

    def open_all(self) -> None:
        """Open the streams that only operations of all ranks have drawn from."""
        for purpose in self._all._generators:
            self.rng(purpose)

    @property
    def bytes_sent(self) -> int:
        return int(self._clocks.sent.by_rank[self._me])

    def observe(self, step: int, value: Any) -> None:
        raise AssertionError("the ranks are observed together")


@final
class RankCommunicator:
    """Offers what "stacked" can do for a rank; any other use ends the attempt."""

    backend = "sim"

    def __init__(self, lockstep: Lockstep, rank: int) -> None:
        local_size = lockstep.comm.local_size
        vars(self).update(
            _lockstep=lockstep,
            _exchanges=ExchangeLog(),  # of its own messages; "stacked" counts the rest
            _clock=RankClock(lockstep, rank),
            rank=rank,
            size=lockstep.comm.size,
            local_rank=rank % local_size,
            node_rank=rank // local_size,
        )

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return Communicator

    def _refuse(self, what: str) -> NoReturn:
        # Not an exception, which the user's code might catch.
        self._lockstep.call(what, (REFUSE, (), {}))
        raise AssertionError("a refused call is never answered")

    def __setattr__(self, name: str, value: Any) -> None:
        # Ranks before this one must have seen the new value, and those after it the old one.
        self._refuse(f"comm.{name} = ...")

    def __getattr__(self, name: str) -> Any:
        if name in _SHARED:
            return getattr(self._lockstep.comm, name)
        if name in OPERATIONS or (name[0] == "i" and name[1:] in OPERATIONS):
            method = self._operate if name in OPERATIONS else self._start
            found = vars(self)[name] = partial(method, name)
            return found
        self._refuse(f"comm.{name}")

    def _operate(self, name: str, x: Any, *args: Any, **options: Any) -> Any:
        return self._lockstep.call(x, (name, args, options))

    def _start(self, name: str, x: Any, *args: Any, **options: Any) -> LazyRequest:
        started: Started = self._lockstep.call(x, (name, args, options))
        return LazyRequest(partial(self._lockstep.call, None, (WAIT, (started,), {})))

    def barrier(self) -> None:
        """See :meth:`dectool.Communicator.barrier`."""
        self._lockstep.call(None, ("barrier", (), {}))

    def pair_gossip(self, x: Any, peer: Any, *weights: Any, **options: Any) -> Any:
        """See :meth:`dectool.Communicator.pair_gossip`."""
        if type(x) is not np.ndarray:
            self._refuse("comm.pair_gossip on a container")
        return self._lockstep.call((x, peer), ("pair_gossip", weights, options))

    def _check_peer(self, peer: Any) -> int:
        is_rank = isinstance(peer, int | np.integer) and 0 <= peer < self.size
        if not (is_rank and peer != self.rank and self._lockstep.clocks.network.is_ideal):
            self._refuse("messages between two ranks")
        return int(peer)

    def send(self, x: Any, dest: int, tag: int = 0) -> None:
        """See :meth:`dectool.Communicator.send`."""
        self._lockstep.send(x, self.rank, self._check_peer(dest), tag)
        self._exchanges.add_message("to", int(dest))

    def recv(self, source: int, tag: int = 0) -> Any:
        """See :meth:`dectool.Communicator.recv`."""
        self._exchanges.add_message("from", self._check_peer(source))
        return self._lockstep.call((int(source), self.rank, tag), (RECEIVE, (), {}))

    def sendrecv(self, x: Any, dest: Any, source: Any, tag: int = 0) -> Any:
        """See :meth:`dectool.Communicator.sendrecv`."""
        with self._exchanges.as_one_round():
            self._exchanges.add_exchange()
            if dest is not None and dest != -1:
                self.send(x, dest, tag)
            return None if source is None or source == -1 else self.recv(source, tag)

    def per_rank(self, function: Callable[[int], Any]) -> Any:
        """See :meth:`dectool.Communicator.per_rank`."""
        return function(self.rank)

    def now(self) -> Any:
        """See :meth:`dectool.Communicator.now`."""
        return self._clock.now()

    def elapse(self, seconds: Any) -> None:
        """See :meth:`dectool.Communicator.elapse`."""
        self._clock.work.add("elapsed")
        self._clock.elapse(check_elapsed(seconds, ()))

    @property
    def bytes_sent(self) -> Any:
        """See :attr:`dectool.Communicator.bytes_sent`."""
        return self._clock.bytes_sent

    def rng(self, purpose: str, number: int | None = None, *, shared: bool = False) -> Any:
        """See :meth:`dectool.Communicator.rng`."""
        return (self._clock.shared_rng if shared else self._clock.rng)(purpose, number)


@final
class RankOracle:
    """Draws minibatches and evaluates gradients together with the other ranks.

    It does anything else by itself. The ranks share their oracle for as long as all have drawn the
    same number of minibatches.

    Args:
        lockstep: The ranks.
        create: Returns this rank's own oracle, given the number of draws so far.
        rank: The rank.
    """

    def __init__(self, lockstep: Lockstep, create: Callable[[int], Oracle], rank: int) -> None:
        self._lockstep, self._create, self._rank = lockstep, create, rank
        self._own: Oracle | None = None
        self._is_detached = False
        self.batch_size = lockstep.grad.batch_size
        self.layers = lockstep.grad.layers

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return Oracle

    @property
    def step(self) -> int:
        """See :attr:`Oracle.step`."""
        return self._lockstep.grad.step

    def detach(self) -> Oracle:
        """Return this rank's own oracle, which continues from the shared one."""
        own = self._catch_up()
        self._is_detached, self._lockstep.shares_oracle = True, False
        return own

    def _catch_up(self) -> Oracle:
        """Return this rank's own oracle, with the shared one's counts unless it is detached."""
        shared = self._lockstep.grad
        own = self._own = self._own or self._create(0)
        if not self._is_detached:
            counts = shared.evaluations
            own.number = shared.number
            own.evaluations = int(counts[self._rank] if np.ndim(counts) else counts)
        own.step = shared.step
        return own

    def __getattr__(self, name: str) -> Any:
        if name in ("hessian", "per_sample", "value"):
            return partial(self._call_alone, name)
        return getattr(self._catch_up() if name == "samples" else self.detach(), name)

    def _call_alone(self, name: str, *args: Any, **options: Any) -> Any:
        """Call this rank's own oracle, and go on sharing if that draws no minibatch."""
        lockstep, shared = self._lockstep, self._lockstep.grad
        own = self._catch_up() if lockstep.shares_oracle else self.detach()
        try:
            return getattr(own, name)(*args, **options)
        finally:
            if lockstep.shares_oracle and own.number == shared.number:
                shared.evaluations = shared.evaluations + np.zeros(lockstep.comm.size, np.int64)
                shared.evaluations[self._rank] = own.evaluations
            else:
                self._is_detached, lockstep.shares_oracle = True, False

    def _join(self, name: str, value: Any, *args: Any) -> Any:
        """Return this rank's part of a call of all ranks, or ``BY_ITSELF``."""
        lockstep = self._lockstep
        return lockstep.call(value, (name, args, {})) if lockstep.shares_oracle else BY_ITSELF

    def sample(self, size: int | None = None) -> Any:
        """See :meth:`Oracle.sample`."""
        found = self._join(SAMPLE, None, size)
        return self._call_alone("sample", size) if found is BY_ITSELF else found

    def __call__(self, x: Any, batch: Any = None) -> Any:
        found = BY_ITSELF
        if _is_point(x) and batch is None:
            found = self._join(GRADIENT, x)
        elif _is_point(x) and type(batch) is Batch:
            found = self._join(ON_BATCH, (x, batch.indices), batch.size, batch.number)
        return self._call_alone("__call__", x, batch) if found is BY_ITSELF else found

    def full(self, x: Any) -> Any:
        """See :meth:`Oracle.full`."""
        found = self._join(FULL, x) if _is_point(x) else BY_ITSELF
        return self._call_alone("full", x) if found is BY_ITSELF else found


def _is_point(x: Any) -> bool:
    return type(x) is np.ndarray and x.ndim == 1
