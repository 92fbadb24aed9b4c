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
from typing import Any, Self, cast, final

import greenlet
import numpy as np

from dectool._batched._values import RANKS, Batched, NotVectorized, combine
from dectool._experiments.solving.execution._fallbacks import note_hidden
from dectool._experiments.solving.execution._vectorize import VectorizedCommunicator
from dectool._user_code._generators import OwnGenerators
from dectool._utils._greenlets import create_greenlet
from dectool.algorithms._states import _like, _parts
from dectool.communicator import Communicator
from dectool.communicator.arrays._packing import own, pack, row_bytes, unpack
from dectool.problems import Oracle
from dectool.problems._oracle import Batch
from dectool.sim._global_rng import RNGState
from dectool.sim._process_state import ProcessState
from dectool.sim.stacked import Clocks

RETURN, RECEIVE, WAIT, REFUSE = "return", "receive", "wait", "refuse"
"""Calls besides those of the oracle and the communicator's operations, which go by their names."""

FULL, ON_BATCH, SAMPLE, GRADIENT = _OF_ORACLE = "full", "on batch", "sample", "gradient"
"""The calls of the oracle; the first two draw no minibatch."""

BY_ITSELF: Any = object()
"""The answer to a rank that must evaluate its gradient with its own oracle."""

_NOT_YET: Any = object()
_NUMBERS = (bool, int, float, np.number, np.bool_)


Request = tuple[str, tuple[Any, ...], dict[str, Any]]
"""The name, the arguments and the options of a call, which must be equal on all ranks."""

Call = tuple[Any, Request]
"""Where a rank has stopped: its own value, and the request. Plain tuples save a tenth of a step."""

_RETURN: Request = (RETURN, (), {})


@final
class Started:
    """A non-blocking operation of all ranks, which they wait for together."""

    def __init__(self, wait: Callable[[], list[Any]]) -> None:
        self.wait = wait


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
        shares_oracle: Whether ``grad`` still serves all ranks. Once their draws differ, each has
            its own.
    """

    def __init__(self, comm: Communicator, grad: Oracle, generators: OwnGenerators) -> None:
        self.comm, self.grad, self._generators = comm, grad, generators or None
        self.clocks: Clocks = cast(Any, comm._clock).clocks
        self.rng_states = [RNGState(comm._clock.seed, rank) for rank in range(comm.size)]
        # A user's gradient may draw from the generators of its rank.
        self.shares_oracle = not grad._problem._has_own_code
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
        buffers, layout = pack(x)
        self.clocks.messages += 1
        self.clocks.sent.by_rank[source] += row_bytes(buffers)
        self._mail[source, dest, tag].append(
            (unpack(own(buffers), layout), self.clocks.time[source])
        )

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
            calls = self._resume_all(self._answer_all(requests[0], values))

    def check_delivered(self) -> None:
        """Raise :class:`NotVectorized` if a message was never received, which "sim" reports."""
        if any(self._mail.values()):
            raise NotVectorized("leaves a message unreceived", "")

    def _resume_all(self, answers: Sequence[Any]) -> list[Call]:
        if self._generators is None and self._process.torch is None:
            return [*map(greenlet.greenlet.switch, self._lines, answers)]
        return [*map(self._resume, range(len(answers)), answers)]

    def _resume(self, rank: int, answer: Any) -> Call:
        if self._generators is not None:
            self._generators.turn(rank)
        if self._process.torch is not None:
            self._process.use_rng_state(self.rng_states[rank])
        call: Call = self._lines[rank].switch(answer)
        return call

    def _answer_singly(self, calls: list[Call]) -> None:
        """Let the ranks go on that need no other rank's call; replace their calls."""
        names = [request[0] for _, request in calls]
        # After a call that draws nothing, a rank may join the next one of the others.
        first = next((name for name in (FULL, ON_BATCH) if name in names), None)
        has_moved = False
        for rank, call in enumerate(calls):
            is_due = first in (None, names[rank])
            if is_due and (answer := self._answer_one(rank, call)) is not _NOT_YET:
                calls[rank], has_moved = self._resume(rank, answer), True
        if not has_moved:
            raise NotVectorized("makes different calls on different ranks", "")

    def _answer_one(self, rank: int, call: Call) -> Any:
        value, (name, _, _) = call
        if name == REFUSE:
            raise NotVectorized(f"uses {value}", "")
        if name in _OF_ORACLE:
            return BY_ITSELF
        if name == RECEIVE and self._mail.get(value):
            message, sent_at = self._mail[value].popleft()
            if sent_at > self.clocks.time[rank]:
                self.clocks.set_one(rank, sent_at)
            return message
        return _NOT_YET

    def _answer_all(self, request: Request, values: Sequence[Any]) -> Sequence[Any]:
        if request[0] in _OF_ORACLE and not self.shares_oracle:
            return [BY_ITSELF] * len(values)
        token = RANKS.set(len(values))
        try:
            return self._operate(request, values)
        except Exception as error:
            note_hidden(error)
            raise NotVectorized(f"raises {error!r}", "") from error
        finally:
            RANKS.reset(token)

    def _operate(self, request: Request, values: Sequence[Any]) -> Sequence[Any]:
        n, (name, args, options) = len(values), request
        if name == WAIT:
            return args[0].wait()  # type: ignore[no-any-return]
        if name in _OF_ORACLE:
            return self._call_oracle(name, values, *args)
        if name == "barrier":
            self.comm.barrier()
            return [None] * n
        if name == "pair_gossip":
            X, peers = _merge([x for x, _ in values])._rows, [peer for _, peer in values]
            return list(self.comm.pair_gossip(X, peers, *args, **options))
        result = getattr(self._vectorized, name)(_merge(values), *args, **options)
        if name.startswith("i"):
            return [Started(partial(_wait_and_split, result, n))] * n
        return _split(result, n)

    def _call_oracle(self, name: str, values: Sequence[Any], *args: Any) -> Sequence[Any]:
        if name == SAMPLE:
            batch = self.grad.sample(*args)
            rows = [None] * len(values) if batch.indices is None else batch.indices
            return [Batch(row, batch.size, batch.number) for row in rows]
        if name == ON_BATCH:
            points, chosen = zip(*values, strict=True)
            batch = Batch(None if chosen[0] is None else np.array(chosen), *args)
            G = self.grad(_merge(points)._rows, batch)
        else:
            G = (self.grad.full if name == FULL else self.grad)(_merge(values)._rows)
        return list(np.require(G, requirements=("C", "W")))


def _wait_and_split(request: Any, n: int) -> list[Any]:
    return _split(request.wait(), n)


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
            is_regular = len({(one.shape, one.dtype) for one in values}) == 1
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
