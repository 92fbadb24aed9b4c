"""Runs a step that cannot be vectorized once per rank, and its operations once for all ranks.

Invariant: the bits and the times are those of "sim", without its events.

Each rank is a greenlet, which stops at a call that needs the others. When all have stopped at the
same call, "stacked" serves them in one array operation. Anything else raises
:class:`NotVectorized`, and the run starts over on "sim".
"""

from __future__ import annotations

import contextvars
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import repeat
from typing import Any, Self, cast, final

import greenlet
import numpy as np

from dectool._batched._graph_breaks import NotVectorized
from dectool._batched._values import RANKS, Batched, are_alike, combine
from dectool._user_code._generators import OwnGenerators
from dectool._utils._greenlets import create_greenlet
from dectool._vectorizer._fallbacks import note_hidden
from dectool._vectorizer._group_view import ORACLE
from dectool._vectorizer._subset import SubsetOracle
from dectool._vectorizer._vectorize import VectorizedCommunicator
from dectool.algorithms._states import _like, _parts
from dectool.communicator import Communicator
from dectool.communicator._members import NON_BLOCKING
from dectool.communicator.arrays._packing import own, pack, row_bytes, unpack
from dectool.problems import Oracle
from dectool.problems._oracle import Batch
from dectool.sim._global_rng import RNGState
from dectool.sim._process_state import ProcessState
from dectool.sim.stacked._clocks import Clocks
from dectool.sim.stacked._plan import OwnWeights

RETURN, RECEIVE, WAIT, REFUSE = "return", "receive", "wait", "refuse"
"""Calls besides those of the oracle and the communicator's operations, which go by their names."""

WEIGHTS = ("self_weight", "src_weights", "dst_weights")
WEIGHTED = "weighted"
"""An average whose value is x with a rank's own :data:`WEIGHTS`; its argument is the method."""

BY_ITSELF = object()
"""The answer to a call of the oracle that too few ranks make."""

_FEWEST_TOGETHER = 4
_NUMBERS = (bool, int, float, np.number, np.bool_)


Request = tuple[str, tuple[Any, ...], dict[str, Any]]
"""The name, the arguments and the options of a call, which must be equal on all ranks."""

Call = tuple[Any, Request]
"""Where a rank has stopped: its own value, and the request. Plain tuples save a tenth of a step."""

_RETURN: Request = (RETURN, (), {})
_RECEIVE: Request = (RECEIVE, (), {})
_FLOAT64 = np.dtype(np.float64)


@final
class Lockstep:
    """The greenlets of all ranks; as a context, it gives each the process to itself, as "sim" does.

    Args:
        comm: The communicator of "stacked".
        grad: Its oracle.
        generators: The generators that the user's code holds.

    Attributes:
        comm, grad: The arguments.
        clocks: The times and counters of all ranks.
        rng_states: The global generators of each rank.
    """

    def __init__(self, comm: Communicator, grad: SubsetOracle, generators: OwnGenerators) -> None:
        self.comm, self.grad, self._generators = comm, grad, generators or None
        self.clocks: Clocks = cast(Any, comm._clock).clocks
        self.rng_states = [RNGState(comm._clock.seed, rank) for rank in range(comm.size)]
        self._every = np.arange(comm.size)
        self._vectorized = VectorizedCommunicator(comm)
        self._mail: dict[tuple[int, int, Any], deque[tuple[Any, float]]] = defaultdict(deque)
        self._exit, self._has_ended = ExitStack(), False

    def __enter__(self) -> Self:
        self._process = self._exit.enter_context(ProcessState())
        self._hub, self._lines = greenlet.getcurrent(), []
        for rng_state in self.rng_states:
            line = create_greenlet(self._work)
            line.gr_context, line.rng_state = contextvars.copy_context(), rng_state
            self._lines.append(line)
        return self

    def __exit__(self, *error: object) -> None:
        self._has_ended = True
        with self._exit:
            for line in filter(None, self._lines):
                line.throw(greenlet.GreenletExit)

    # -- on a rank -------------------------------------------------------------------------------

    def _work(self, job: Callable[[], Any]) -> None:
        try:
            while True:
                job = self.call(job(), _RETURN)
        except Exception as error:  # "sim" raises it again, with the rank and the time
            if not self._has_ended:
                note_hidden(error)
                raise NotVectorized(f"raises {error!r}", "") from error
        finally:
            self._process.leave()

    def call(self, value: Any, request: Request) -> Any:
        """Stop the running rank until its call is answered."""
        if self._has_ended:
            raise greenlet.GreenletExit
        saved = self._process.save()
        try:
            return self._hub.switch((value, request))
        finally:
            if saved is not None:
                self._process.restore(saved)

    def send(self, x: Any, source: int, dest: int, tag: Any) -> None:
        """Send a message over a network that takes no time."""
        if type(x) is np.ndarray and x.ndim == 1 and x.dtype is _FLOAT64:
            message = x.copy()
            size = x.nbytes
        else:
            buffers, layout = pack(x)
            message = unpack(own(buffers), layout)
            size = row_bytes(buffers)
        self.clocks.messages += 1
        self.clocks.sent.by_rank[source] += size
        self._mail[source, dest, tag].append((message, self.clocks.time.item(source)))

    def receive(self, source: int, dest: int, tag: Any) -> Any:
        """Return the next message; the running rank stops only if that has not been sent yet."""
        waiting = self._mail[source, dest, tag]
        if not waiting:
            self.call(waiting, _RECEIVE)
        message, sent_at = waiting.popleft()
        if sent_at > self.clocks.time.item(dest):
            self.clocks.set_one(dest, sent_at)
        return message

    # -- for all ranks ---------------------------------------------------------------------------

    def run(self, jobs: Sequence[Callable[[], Any]]) -> list[Any]:
        """Run a function on each rank; return the results.

        Raises:
            NotVectorized: The ranks do not make the same calls, or one of them raises.
        """
        calls = self._resume_all(jobs)
        while True:
            values, requests = zip(*calls, strict=True)
            name = requests[0][0]
            if name in (RECEIVE, REFUSE) or not _are_alike(requests):
                self._answer_singly(calls)
                continue
            if self._generators is not None:
                self._generators.turn(None)
            if name == RETURN:
                return list(values)
            calls = self._resume_all(self._answer(requests[0], values, self._every))

    def check_delivered(self) -> None:
        """Raise :class:`NotVectorized` if a message was never received, which "sim" reports."""
        if any(self._mail.values()):
            raise NotVectorized("leaves a message unreceived", "")

    def _resume_all(self, answers: Sequence[Any]) -> list[Call]:
        if self._generators is None and self._process.torch is None:
            return [*map(greenlet.greenlet.switch, self._lines, answers, strict=True)]
        return [*map(self._resume, range(len(answers)), answers, strict=True)]

    def _resume(self, rank: int, answer: Any) -> Call:
        if self._generators is not None:
            self._generators.turn(rank)
        if self._process.torch is not None:
            self._process.use_rng_state(self.rng_states[rank])
        call: Call = self._lines[rank].switch(answer)
        return call

    def _answer_singly(self, calls: list[Call]) -> None:
        """Let some ranks go on that need no other rank's call; replace their calls."""
        by_request: dict[Any, list[int]] = defaultdict(list)
        has_moved = False
        for rank, (value, (name, args, _)) in enumerate(calls):
            if name == REFUSE:
                raise NotVectorized(value)
            if name == ORACLE:
                by_request[args].append(rank)
            elif name == RECEIVE and value:
                calls[rank] = self._resume(rank, None)
                has_moved = True
        if has_moved:  # more ranks may reach the same call of the oracle
            return
        if not by_request:
            raise NotVectorized("makes different calls on different ranks")
        # The fewest come first, since they may then join the next call of the others.
        ranks = min(by_request.values(), key=len)
        answers: Sequence[Any] = [BY_ITSELF] * len(ranks)
        if self._can_join(len(ranks)):
            if self._generators is not None:
                self._generators.turn(None)
            values = [calls[rank][0] for rank in ranks]
            answers = self._answer(calls[ranks[0]][1], values, np.array(ranks))
        for rank, answer in zip(ranks, answers, strict=True):
            calls[rank] = self._resume(rank, answer)

    def _can_join(self, count: int) -> bool:
        """Return whether some ranks share a call of the oracle; a model serves only all at once."""
        if self.grad._problem.smooth._is_costly:
            return self.grad.is_whole(count)
        return count >= _FEWEST_TOGETHER

    def _answer(self, request: Request, values: Sequence[Any], ranks: Any) -> Sequence[Any]:
        try:
            with RANKS.set(len(values)):
                if request[0] == ORACLE:
                    answers: list[Any] = self.grad.call(
                        ranks, partial(_evaluate, values, *request[1])
                    )
                    return answers
                return self._operate(request, values)
        except Exception as error:
            note_hidden(error)
            raise NotVectorized(f"raises {error!r}") from error

    def _operate(self, request: Request, values: Sequence[Any]) -> Sequence[Any]:
        name, args, options = request
        n = len(values)
        if name == WAIT:
            return args[0]()  # type: ignore[no-any-return]
        if name == "barrier":
            self.comm.barrier()
            return [None] * n
        if name == "pair_gossip":
            points, peers = zip(*values, strict=True)
            return list(self.comm.pair_gossip(_merge(points)._rows, peers, *args, **options))
        if name == WEIGHTED:
            (name,) = args
            points, *columns = zip(*values, strict=True)
            given = zip(WEIGHTS, columns, strict=True)
            weights = {key: OwnWeights(each) for key, each in given if each.count(None) < n}
            result = self._vectorized._operate(name, _merge(points), options | weights)
        elif name == "mix":
            edges, mine = zip(*values, strict=True)
            own_values = None if mine[0] is None else _merge(mine)
            result = self._vectorized.mix(_merge(edges), own=own_values, **options)
        else:
            result = getattr(self._vectorized, name)(_merge(values), *args, **options)
        if name in NON_BLOCKING:
            return [lambda: _split(result.wait(), n)] * n  # the ranks wait for it together
        return _split(result, n)


def _evaluate(values: Sequence[Any], name: str, form: Any, oracle: Oracle) -> list[Any]:
    """Call a method of the oracle with the point and the further argument of each rank."""
    if name == "sample":
        batch = oracle.sample(form)
        chosen = repeat(None) if batch.indices is None else batch.indices
        numbers = np.broadcast_to(batch.number, len(values)).tolist()
        return [*map(Batch, chosen, repeat(batch.size), numbers)]
    points, given = zip(*values, strict=True)
    further: list[Any] = []
    if type(first := given[0]) is Batch:
        positions = None if first.indices is None else np.array([batch.indices for batch in given])
        drawn: Any = np.array([batch.number for batch in given])
        further.append(Batch(positions, first.size, drawn))
    elif first is not None:
        further.append(np.array(given))
    results = getattr(oracle, name)(np.array(points), *further)
    return list(results if results.flags.carray else results.copy())


def _are_alike(requests: Sequence[Request]) -> bool:
    try:
        return requests.count(requests[0]) == len(requests)
    except ValueError:  # arrays among the options
        return False


def _merge(values: Sequence[Any]) -> Any:
    """Return the values of all ranks as one, whose arrays and numbers are batched."""
    first = values[0]
    if len({*map(type, values)}) == 1:
        if type(first) is np.ndarray and first.ndim:
            is_regular = are_alike(values) or len({(a.shape, a.dtype) for a in values}) == 1
            return Batched(np.array(values) if is_regular else list(values))
        if isinstance(first, _NUMBERS):
            return combine(values)
        parts: list[Any] = [*map(_parts, values)]
        if parts[0] is not None and all(keys == parts[0][0] for keys, _ in parts):
            columns = zip(*(items for _, items in parts), strict=True)
            return _like(first, [*map(_merge, columns)])
    raise NotVectorized(f"sends a {type(first).__name__}", "")


def _split(value: Any, n: int) -> list[Any]:
    """Invert :func:`_merge`."""
    if type(value) is Batched:
        return list(value._rows)
    if (parts := _parts(value)) is None:
        return [value] * n
    columns: Iterator[Any] = zip(*(_split(item, n) for item in parts[1]), strict=True)
    return [_like(value, items) for items in (columns if parts[1] else [()] * n)]
