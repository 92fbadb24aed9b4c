"""The communicator, the oracle and the clock that one rank sees in :class:`Lockstep`."""

from __future__ import annotations

import copy
from collections.abc import Callable
from functools import cached_property, partial
from typing import Any, ClassVar, NoReturn, final

import numpy as np

from dectool._batched._graph_breaks import NotVectorized
from dectool._vectorizer._group_view import ORACLE
from dectool._vectorizer._lockstep import (
    BY_ITSELF,
    REFUSE,
    WAIT,
    WEIGHTED,
    WEIGHTS,
    Lockstep,
)
from dectool._vectorizer._vectorize import describe_member
from dectool.communicator import Clock, Communicator
from dectool.communicator._checks import check_elapsed
from dectool.communicator._members import NON_BLOCKING, OPERATIONS, SAME_ON_ALL_RANKS
from dectool.communicator._request import LazyRequest
from dectool.communicator._round_counts import ExchangeLog
from dectool.problems import Oracle
from dectool.problems._oracle import COMPUTED, Batch

_LARGEST_WEIGHTED = 1 << 14
"""Size of an array from which stacking those of all ranks costs more than the events of "sim"."""
_NUMBERS = (int, float, np.float64)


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
            _is_ideal=lockstep.clocks.network.is_ideal,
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
        raise NotVectorized(what)  # that call returns only outside a step

    def __setattr__(self, name: str, value: Any) -> None:
        # Ranks before this one must have seen the new value, and those after it the old one.
        self._refuse(f"assigns comm.{name}")

    def __getattr__(self, name: str) -> Any:
        if name in SAME_ON_ALL_RANKS:
            return getattr(self._lockstep.comm, name)
        if name in OPERATIONS:
            method = self._start if name in NON_BLOCKING else self._operate
            bound_method = vars(self)[name] = partial(method, name)
            return bound_method
        self._refuse(describe_member(name))

    def _operate(self, name: str, x: Any, *args: Any, **options: Any) -> Any:
        if not options or options.keys().isdisjoint(WEIGHTS):
            return self._lockstep.call(x, (name, args, options))
        if not name.endswith("neighbor_allreduce") or len(args) > 1:
            self._refuse(f"passes weights to comm.{name}")
        if getattr(x, "size", 0) > _LARGEST_WEIGHTED:
            self._refuse(f"passes weights and a large array to comm.{name}")
        options |= dict(zip(["topology"], args, strict=False))
        # The plan of equal weights is used again, so they must not change.
        given = [options.pop(key, None) for key in WEIGHTS]
        weights = [w if w is None or type(w) is float else copy.copy(w) for w in given]
        if not options.keys() <= {"topology", "compressor"}:
            self._refuse(f"passes weights and further options to comm.{name}")
        return self._lockstep.call((x, *weights), (WEIGHTED, (name,), options))

    def _start(self, name: str, x: Any, *args: Any, **options: Any) -> LazyRequest:
        wait = self._operate(name, x, *args, **options)
        return LazyRequest(partial(self._lockstep.call, None, (WAIT, (wait,), {})))

    def mix(self, edges: Any, topology: Any = None, own: Any = None) -> Any:
        """See :meth:`dectool.Communicator.mix`."""
        request = ("mix", (own is None,), {"topology": topology})
        return self._lockstep.call((edges, own), request)

    def barrier(self) -> None:
        """See :meth:`dectool.Communicator.barrier`."""
        self._lockstep.call(None, ("barrier", (), {}))

    def pair_gossip(self, x: Any, peer: Any, *weights: Any, **options: Any) -> Any:
        """See :meth:`dectool.Communicator.pair_gossip`."""
        if type(x) is not np.ndarray:
            self._refuse("uses comm.pair_gossip on a container")
        return self._lockstep.call((x, peer), ("pair_gossip", weights, options))

    @property
    def topology(self) -> Any:
        """See :attr:`dectool.Communicator.topology`; ``__getattr__`` takes longer."""
        return self._lockstep.comm.topology

    def _check_peer(self, peer: Any) -> int:
        is_rank = (type(peer) is int or isinstance(peer, np.integer)) and 0 <= peer < self.size
        if not (is_rank and peer != self.rank and self._is_ideal):
            self._refuse("sends messages between two ranks")
        return int(peer)

    def send(self, x: Any, dest: int, tag: int = 0) -> None:
        """See :meth:`dectool.Communicator.send`."""
        self._lockstep.send(x, self.rank, self._check_peer(dest), tag)
        self._exchanges.add_message("to", int(dest))

    def recv(self, source: int, tag: int = 0) -> Any:
        """See :meth:`dectool.Communicator.recv`."""
        self._exchanges.add_message("from", self._check_peer(source))
        return self._lockstep.receive(int(source), self.rank, tag)

    def exchange(self, sends: dict[int, Any], sources: Any, tag: int = 0) -> dict[int, Any]:
        """See :meth:`dectool.Communicator.exchange`."""
        lockstep = self._lockstep
        channel = ("exchange", tag)
        expected = [*map(self._check_peer, sources)]
        if len({*expected}) < len(expected):
            self._refuse("lists a source twice")
        for dest in sorted(sends):
            lockstep.send(sends[dest], self.rank, self._check_peer(dest), channel)
        self._exchanges.add_exchange()
        return {source: lockstep.receive(source, self.rank, channel) for source in expected}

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

    now = Communicator.now

    def elapse(self, seconds: Any) -> None:
        """See :meth:`dectool.Communicator.elapse`."""
        self._clock.work.add("elapsed")
        self._clock.elapse(check_elapsed(seconds, ()))

    computing = Communicator.computing

    bytes_sent = Communicator.bytes_sent

    def rng(self, purpose: str, number: int | None = None, *, shared: bool = False) -> Any:
        """See :meth:`dectool.Communicator.rng`."""
        return (self._clock.shared_rng if shared else self._clock.rng)(purpose, number)


@final
class RankOracle:
    """Draws minibatches and evaluates points together with the ranks that make the same call.

    It does anything else with an oracle of its own, which shares the counters.

    Args:
        lockstep: The ranks.
        create: Returns this rank's own oracle.
        rank: The rank.
    """

    def __init__(self, lockstep: Lockstep, create: Callable[[], Oracle], rank: int) -> None:
        self._lockstep = lockstep
        self._create = create
        self._rank = rank
        problem = lockstep.grad._problem
        # A user's gradient may draw from the generators of its rank.
        self._joins = not problem._has_own_code
        self._shape = (problem.dim,)
        self._alone_in: Any = None  # the step, and the method that too few other ranks have called
        self.batch_size = lockstep.grad.batch_size
        self.layers = lockstep.grad.layers

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return Oracle

    @property
    def step(self) -> int:
        """See :attr:`Oracle.step`."""
        return self._lockstep.grad.step

    @cached_property
    def _own(self) -> Oracle:
        oracle = self._create()
        oracle._counts = self._lockstep.grad.lend_counts(self._rank)
        return oracle

    def __getattr__(self, name: str) -> Any:
        return getattr(self._own, name)

    def _join(self, value: Any, *args: Any) -> Any:
        """Return this rank's part of a call of several ranks, or ``BY_ITSELF``."""
        if not self._joins or self._alone_in == (self.step, args[0]):
            return BY_ITSELF
        answer = self._lockstep.call(value, (ORACLE, args, {}))
        if answer is BY_ITSELF:
            self._alone_in = self.step, args[0]
        return answer

    def _evaluate(self, name: str, x: Any, given: Any = None, form: Any = ()) -> Any:
        """Call a method; ranks share the call if their further arguments have the same form."""
        is_point = type(x) is np.ndarray and x.shape == self._shape and x.dtype in COMPUTED
        is_usual = is_point and form is not None
        answer = self._join((x, given), name, (x.dtype, form)) if is_usual else BY_ITSELF
        if answer is not BY_ITSELF:
            return answer
        method = getattr(self._own, name)
        return method(x) if given is None else method(x, given)

    def sample(self, size: int | None = None, *, client: Any = None) -> Any:
        """See :meth:`Oracle.sample`."""
        if client is not None:
            return self._own.sample(size, client=client)
        answer = (
            self._join(None, "sample", size) if size is None or type(size) is int else BY_ITSELF
        )
        return self._own.sample(size) if answer is BY_ITSELF else answer

    def __call__(self, x: Any, batch: Any = None) -> Any:
        return self._evaluate("__call__", x, batch, () if batch is None else _describe_batch(batch))

    def value(self, x: Any, batch: Any = None) -> Any:
        """See :meth:`Oracle.value`."""
        return self._evaluate("value", x, batch, () if batch is None else _describe_batch(batch))

    def full(self, x: Any) -> Any:
        """See :meth:`Oracle.full`."""
        return self._evaluate("full", x)

    def hessian(self, x: Any) -> Any:
        """See :meth:`Oracle.hessian`."""
        return self._evaluate("hessian", x)

    def prox(self, v: Any, weight: Any) -> Any:
        """See :meth:`Oracle.prox`."""
        if type(weight) in _NUMBERS:
            return self._evaluate("prox", v, float(weight))
        return self._own.prox(v, weight)


def _describe_batch(batch: Any) -> Any:
    """Return what batches must share to be one array; ``None`` for an unusual one."""
    if type(batch) is Batch:
        return batch.size, np.shape(batch.indices)
    if type(batch) is np.ndarray:
        return (batch.dtype, len(batch)) if batch.ndim == 1 else None
    is_list = type(batch) is list and {*map(type, batch)} <= {int, np.int64}
    return len(batch) if is_list else None
