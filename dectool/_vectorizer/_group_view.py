"""The communicator, the generators and the oracle that the ranks of a group see."""

from __future__ import annotations

import copy
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, final

import numpy as np

from dectool._batched._graph_breaks import TALLY, NotVectorized
from dectool._batched._rank_objects import take_rows
from dectool._batched._rules import share
from dectool._batched._values import (
    RUNNING_RANK,
    Batched,
    combine,
    combine_numbers,
    list_by_rank,
    stacked,
)
from dectool._utils._grouping import group_by
from dectool._vectorizer._by_rank import DataByRank
from dectool._vectorizer._joint_graphs import read_topology
from dectool._vectorizer._per_rank import call_per_rank
from dectool._vectorizer._row_columns import Opaque
from dectool._vectorizer._subset import SubsetClock, SubsetOracle
from dectool._vectorizer._vectorize import (
    BatchedPayload,
    VectorizedCommunicator,
    VectorizedOracle,
    describe_member,
    name_options,
)
from dectool.communicator import Communicator
from dectool.communicator._checks import check_elapsed
from dectool.communicator._members import NON_BLOCKING, OPERATIONS, RANKS, SAME_ON_ALL_RANKS
from dectool.communicator._request import LazyRequest
from dectool.problems import Oracle
from dectool.problems._arrays import IndexArray
from dectool.problems._oracle import Batch
from dectool.sim.stacked._clock import RowsClock

if TYPE_CHECKING:
    from dectool._vectorizer._groups import Group

Request = tuple[str, Any]
"""The name of a call, and the arguments that all its rows have in common."""
ORACLE = "oracle"
"""A call of the oracle; its arguments are the method, and the form of its own arguments."""
_WAIT = "wait"


@final
class Services:
    """What the groups of a run share.

    Args:
        comm: The communicator of all rows.
        oracle: Their oracle.
        data: The variables that are replaced during a step.
        outer: The ids of the objects that the code refers to outside of its calls.
        batches_draws: Whether the arrays from a shared generator are batched, for ``rank in a``.

    Attributes:
        every: All rows.
    """

    def __init__(
        self,
        comm: Communicator,
        oracle: SubsetOracle,
        data: DataByRank,
        outer: set[int],
        *,
        batches_draws: bool,
    ) -> None:
        self.comm = comm
        self.clock: RowsClock = comm._clock  # type: ignore[assignment]
        self.oracle = oracle
        self.data = data
        self.outer = outer
        self.batches_draws = batches_draws
        self.every = np.arange(len(oracle.numbers))
        self._vectorized = VectorizedCommunicator(comm)
        self._drawn: dict[tuple[str, int], tuple[Hashable, list[Any]]] = {}

    def begin_step(self) -> None:
        """Forget the shared draws of the last step."""
        self._drawn.clear()

    def answer(self, request: Request, rows: IndexArray, value: Any) -> Any:
        """Return the result of a call of the oracle for some rows, or of an operation for all."""
        name, common = request
        if name == ORACLE:
            return self.oracle.call(rows, partial(_evaluate, common, value))
        if name == _WAIT:
            return common.wait()
        if name == "barrier":
            return self.comm.barrier()
        if name == "compress":
            args, options = common
            return Opaque(self._vectorized.compress(value, *args, **options).payload)
        x, own = value
        if type(x) is Opaque:
            x = BatchedPayload(x.value)
        result = getattr(self._vectorized, name)(
            x, **common | ({} if own is None else {"own": own})
        )
        return Opaque(result) if name in NON_BLOCKING else result

    def draw_shared(self, purpose: str, index: int, method: str, args: Any, options: Any) -> Any:
        """Return each run's result of the draw at some position in this step; it is made once."""
        call = _describe((method, args, sorted(options.items())))
        if (purpose, index) not in self._drawn:
            generators = self.clock.list_shared(purpose, None)
            try:
                drawn = [getattr(rng, method)(*args, **options) for rng in generators]
            except Exception as error:
                raise NotVectorized(f"raises {error!r}") from error
            self._drawn[purpose, index] = call, drawn
        first, results = self._drawn[purpose, index]
        if first != call:
            raise NotVectorized("draws unequally from a shared generator")
        return results


def _evaluate(call: tuple[str, Any, bool], arguments: Any, oracle: Oracle) -> Any:
    """Call a method of the oracle; a minibatch of some size comes as its positions and number."""
    name, size, pad = call
    if name == "sample":
        batch = oracle.sample(size)
        positions = None if batch.indices is None else Batched(batch.indices)
        numbers: Any = batch.number
        return positions, combine(numbers.tolist()) if np.ndim(numbers) else numbers
    if size is not ...:
        *points, positions, numbers = arguments
        arguments = (
            *points,
            Batch(positions, size, numbers if type(numbers) is int else stacked(numbers)),
        )
    return getattr(VectorizedOracle(oracle), name)(*arguments, **({"pad": True} if pad else {}))


def _describe(value: Any) -> tuple[object, ...]:
    """Return the argument of a shared draw in a form that can be compared."""
    if type(value) is np.ndarray:
        return value.shape, value.dtype, value.tobytes()
    if type(value) is Batched:
        raise NotVectorized("passes a rank's own value to a shared generator")
    if isinstance(value, (list, tuple)):
        return (*map(_describe, value),)
    return type(value), value


@final
class GroupCommunicator:
    """The communicator of "stacked", as a single rank of a group would see it."""

    def __init__(self, group: Group) -> None:
        self._group = group
        self._services = group.services

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return Communicator

    def __getattr__(self, name: str) -> Any:
        comm = self._services.comm
        if name in OPERATIONS:
            return partial(self._communicate, name)
        if name == "topology" and type(graph := read_topology(comm)) is Batched:
            return Batched(take_rows(graph._rows, self._group.rows))
        if name in SAME_ON_ALL_RANKS:
            return getattr(comm, name)
        if name not in RANKS:
            raise NotVectorized(describe_member(name))
        numbers = np.asarray(getattr(comm, name))[self._group.rows]
        return vars(self).setdefault(name, combine_numbers(numbers))

    def _communicate(self, name: str, x: Any, *args: Any, **options: Any) -> Any:
        if args or options:
            options = name_options(name, args, options)
        own = options.pop("own", None)
        sent = Opaque(x.payload) if type(x) is BatchedPayload else x
        result = self._group.meet((name, options), (sent, own))
        if name in NON_BLOCKING:
            return LazyRequest(partial(self._group.meet, (_WAIT, result.value), None))
        return result

    def barrier(self) -> None:
        """See :meth:`dectool.Communicator.barrier`."""
        self._group.meet(("barrier", None), None)

    def compress(self, x: Any, *args: Any, **options: Any) -> Any:
        """See :meth:`dectool.Communicator.compress`."""
        if Batched in map(type, (*args, *options.values())):
            raise NotVectorized("passes a rank's own options to comm.compress")
        payload = self._group.meet(("compress", (args, options)), x).value
        return BatchedPayload(payload, self._group.rows)

    def per_rank(self, function: Callable[[int], Any]) -> Any:
        """See :meth:`dectool.Communicator.per_rank`."""
        services = self._services
        ranks = (self._group.rows % services.comm.size).tolist()
        if (tally := TALLY.get()) is not None:
            tally.loops += 3  # nothing is known of the function
        return services.data.call_plainly(
            call_per_rank, services.comm, function, ranks, services.outer
        )

    def now(self) -> Any:
        """See :meth:`dectool.Communicator.now`."""
        return self._read("now", self._services.comm.now)

    @property
    def bytes_sent(self) -> Any:
        """See :attr:`dectool.Communicator.bytes_sent`."""
        return self._read("bytes_sent", lambda: self._services.comm.bytes_sent)

    def _read(self, name: str, read: Callable[[], Any]) -> Any:
        return self._group.once(name, lambda: combine(read()[self._group.rows].tolist()))

    def elapse(self, seconds: Any) -> None:
        """See :meth:`dectool.Communicator.elapse`."""
        lead = self._group.rows.shape
        self._spend("elapsed", lambda clock: clock.elapse(check_elapsed(stacked(seconds), lead)))

    @contextmanager
    def computing(self, flops: Any = None) -> Iterator[None]:
        """See :meth:`dectool.Communicator.computing`."""
        if type(flops) is Batched:
            raise NotVectorized("passes a rank's own flops to comm.computing")
        yield
        self._spend("computation", lambda clock: clock.compute(flops))

    def _spend(self, work: str, advance: Callable[[SubsetClock], None]) -> None:
        clock = self._services.clock
        clock.work.add(work)
        self._group.once(work, partial(advance, SubsetClock(clock, self._group.rows, clock.seed)))

    def rng(self, purpose: str, number: int | None = None, *, shared: bool = False) -> Any:
        """See :meth:`dectool.Communicator.rng`."""
        if RUNNING_RANK.get() is not None or type(purpose) is not str:
            raise NotVectorized("asks for a generator in comm.per_rank")
        if number is None:
            return GroupGenerator(partial(self._draw_shared if shared else self._draw, purpose))
        # A numbered generator is new, so a repeated call repeats its draws.
        if not shared:
            return self._select_generators(purpose, int(number))
        first, *others = self._services.clock.list_shared(purpose, int(number))
        if not others:
            return first
        return GroupGenerator(lambda *call: self._by_run(_draw_from([first, *others], *call)))

    def _select_generators(self, purpose: str, number: int | None) -> Batched:
        generators = self._services.comm.rng(purpose, number)._generators
        return Batched(take_rows(generators, self._group.rows))

    def _draw(self, purpose: str, method: str, args: Any, options: Any) -> Any:
        def draw() -> Any:
            return getattr(self._select_generators(purpose, None), method)(*args, **options)

        return self._group.once("rng", draw)

    def _draw_shared(self, purpose: str, method: str, args: Any, options: Any) -> Any:
        index = self._group.shared_draws.get(purpose, 0)
        results = self._services.draw_shared(purpose, index, method, args, options)
        self._group.shared_draws[purpose] = index + 1
        return self._by_run(results)

    def _by_run(self, results: list[Any]) -> Any:
        """Return a copy of each row's value, given one for each run."""
        first = results[0]
        rows = self._group.rows
        is_array = type(first) is np.ndarray and first.ndim and first.dtype.kind in "biufc"
        if len(results) == 1 and is_array and self._services.batches_draws:
            return Batched(share(first, len(rows)).copy())
        if len(results) == 1:
            return copy.deepcopy(first) if type(first) is np.ndarray else first
        runs = rows // self._services.comm.size
        if is_array:
            return Batched(np.array(results)[runs])
        return combine([*map(results.__getitem__, runs.tolist())])


def _draw_from(generators: list[Any], method: str, args: Any, options: Any) -> list[Any]:
    _describe((args, [*options.values()]))
    return [getattr(rng, method)(*args, **options) for rng in generators]


@final
class GroupGenerator:
    """Passes the name and the arguments of each draw to a function."""

    def __init__(self, draw: Callable[[str, Any, Any], Any]) -> None:
        self._draw = draw

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return np.random.Generator

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or not hasattr(np.random.Generator, name):
            raise AttributeError(name)
        if name in ("bit_generator", "shuffle", "spawn"):
            raise NotVectorized(f"uses rng.{name}", "use rng.permutation" * (name == "shuffle"))
        return partial(self._call, name)

    def _call(self, name: str, /, *args: Any, **options: Any) -> Any:
        # A log cannot repeat a draw into an array.
        takes_out = name == "random" or name.startswith("standard_")
        if "out" in options or (takes_out and len(args) > 2) or RUNNING_RANK.get() is not None:
            raise NotVectorized(f"calls rng.{name} with out=, or in comm.per_rank")
        return self._draw(name, args, options)


@final
class GroupOracle:
    """The oracle of all rows, as a single rank of a group would see it; see :class:`Oracle`."""

    def __init__(self, group: Group) -> None:
        self._group = group
        self._oracle = group.services.oracle

    def __getattr__(self, name: str) -> Any:
        oracle = self._oracle
        rows = self._group.rows
        if name in ("step", "batch_size", "layers"):
            return getattr(oracle, name)
        if name == "samples":
            return combine(oracle.count_samples(rows).tolist())
        if name in ("number", "evaluations"):
            counts = oracle.numbers if name == "number" else oracle.totals
            return self._group.once(name, lambda: combine(counts[rows].tolist()))
        raise NotVectorized(f"uses grad.{name}")

    def _evaluate(self, name: str, x: Any, *given: Any, pad: bool = False) -> Any:
        if given and type(batch := given[-1]) is Batch:
            request = ORACLE, (name, batch.size, pad)
            return self._group.meet(request, (x, *given[:-1], batch.indices, batch.number))
        return self._group.meet((ORACLE, (name, ..., pad)), (x, *given))

    def __call__(self, x: Any, batch: Any = None) -> Any:
        return self._evaluate("__call__", x, batch)

    def value(self, x: Any, batch: Any = None) -> Any:
        """See :meth:`Oracle.value`."""
        return self._evaluate("value", x, batch)

    def per_sample(self, x: Any, batch: Any = None, *, pad: bool = False) -> Any:
        """See :meth:`Oracle.per_sample`."""
        return self._evaluate("per_sample", x, batch, pad=bool(pad))

    def full(self, x: Any) -> Any:
        """See :meth:`Oracle.full`."""
        return self._evaluate("full", x)

    def hessian(self, x: Any) -> Any:
        """See :meth:`Oracle.hessian`."""
        return self._evaluate("hessian", x)

    def hvp(self, x: Any, v: Any, batch: Any = None) -> Any:
        """See :meth:`Oracle.hvp`."""
        return self._evaluate("hvp", x, v, batch)

    def prox(self, v: Any, weight: Any) -> Any:
        """See :meth:`Oracle.prox`."""
        return self._evaluate("prox", v, weight)

    def conjugate(self, y: Any, start: Any = None) -> Any:
        """See :meth:`Oracle.conjugate`."""
        return self._evaluate("conjugate", y, start)

    def sample(self, size: int | None = None, *, client: Any = None) -> Batch:
        """See :meth:`Oracle.sample`."""
        if client is not None:
            raise NotVectorized("samples from a client")
        size = self._oracle.batch_size if size is None else size.__index__()
        positions, number = self._group.meet((ORACLE, ("sample", size, False)), None)
        return Batch(positions, size, number)

    def prox_regularizer(self, v: Any, step: Any) -> Any:
        """See :meth:`Oracle.prox_regularizer`."""
        if self._oracle._problem.regularizer is None:
            return v
        apply = partial(self._group.services.data.call_plainly, self._prox_by_step, v, step)
        return self._group.once("prox_regularizer", apply)

    def _prox_by_step(self, v: Any, step: Any) -> Batched:
        V = stacked(v)
        if type(step) is not Batched:
            return Batched(self._oracle.prox_regularizer(V, step))
        by_step = group_by(range(len(V)), list_by_rank(step, len(V)).__getitem__)
        parts = [
            self._oracle.prox_regularizer(V[rows], step_size) for step_size, rows in by_step.items()
        ]
        return Batched(np.concatenate(parts)[np.concatenate([*by_step.values()]).argsort()])
