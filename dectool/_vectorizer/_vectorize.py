"""A user's algorithm on "stacked": its code sees one rank, while every call serves all of them.

Invariant: each rank gets the bits that it would compute alone.

The communicator and the oracle here convert between :class:`Batched` values and arrays with a rank
axis. They offer only what has the same meaning in both forms; anything else raises
:class:`NotVectorized`, and ``solve`` continues rank by rank.
"""

from __future__ import annotations

import copy
import functools
import inspect
import os
import traceback
from collections.abc import Callable, Collection
from dataclasses import replace
from typing import Any, final

import numpy as np

from dectool._batched._graph_breaks import GRAPH_BREAKS, NotVectorized
from dectool._batched._ragged import LARGEST, Lengths, Ragged, find_lengths
from dectool._batched._rules import is_dense, share
from dectool._batched._values import NUMBERS, RANKS, Batched, combine, combine_numbers, stacked
from dectool._device_arrays._placement import current_device, is_device_array, to_host
from dectool._user_code._code import is_user_module
from dectool._user_code._generators import USE_RNG
from dectool._user_code._walk import find_reachable
from dectool._utils._origin import is_dectool
from dectool._vectorizer._cohorts import CohortGenerator
from dectool._vectorizer._fallbacks import note_hidden
from dectool._vectorizer._joint_graphs import read_topology
from dectool._vectorizer._one_row import copy_row, is_own_object
from dectool._vectorizer._per_rank import call_per_rank
from dectool.algorithms._states import ByRank, _parts, gather, is_plain, map_leaves
from dectool.communicator import Communicator
from dectool.communicator._members import (
    NON_BLOCKING,
    NOT_VECTORIZED,
    OPERATIONS,
    RANKS as RANK_NUMBERS,
    SAME_ON_ALL_RANKS,
)
from dectool.communicator._request import LazyRequest
from dectool.compression import Payload
from dectool.problems._oracle import Batch, Oracle, check_vector
from dectool.sim.stacked._operations import AS_VIEWS
from dectool.topology import Topology

_CONVERTING = ("dectool._batched.", Batch.__module__)


def run_vectorized(function: Callable[..., Any], size: int, *args: Any) -> Any:
    """Call an algorithm's ``init`` or ``step`` on batched values.

    Raises:
        NotVectorized: It has to run rank by rank, which includes any error: only a real rank can
            tell a mistake from a limit of :class:`Batched`.
    """
    graph_breaks: list[NotVectorized] = []
    try:
        with RANKS.set(size), GRAPH_BREAKS.set(graph_breaks):
            result = function(*args)
    except NotVectorized as graph_break:
        # NumPy asks an index for a number, then for an array.
        if graph_breaks and graph_break.fallback == "lookups":
            graph_break.keys = graph_breaks[0].keys
        raise
    except Exception as error:
        if graph_breaks:  # NumPy has replaced it
            raise graph_breaks[0].with_traceback(error.__traceback__) from None
        note_hidden(error)
        failure = NotVectorized(f"raises {error!r} when it runs for all ranks at once")
        raise failure.with_traceback(error.__traceback__) from error
    if graph_breaks:  # a bare `except:` has caught it
        raise graph_breaks[0]
    return result


def batch_state(state: Any) -> Any:
    """Return a gathered state as batched values."""

    def batch(leaf: Any) -> Any:
        return combine(leaf, copies=False) if isinstance(leaf, ByRank) else Batched(leaf)

    return map_leaves(lambda v: batch(v) if isinstance(v, (np.ndarray, ByRank)) else v, state)


def gather_state(state: Any, size: int) -> Any:
    """Return a state of batched values in the form in which per-rank states are gathered."""

    def rows(leaf: Any) -> Any:
        if type(leaf) is BatchedPayload:
            return ByRank(leaf.payload.row(rank) for rank in range(size))
        if type(leaf) is Batch and type(leaf.indices) is Batched:
            return ByRank(replace(leaf, indices=row) for row in leaf.indices._rows)
        if issubclass(type(leaf), np.random.Generator):  # each rank resumes with its own copy
            return ByRank(copy.deepcopy(leaf) for _ in range(size))
        if is_common_array(leaf):
            return share(leaf, size).copy()
        if type(leaf) in (bool, int, str):
            return leaf
        if type(leaf) is not Batched:
            return gather(_list_rank_values(leaf, size))
        rank_rows = leaf._rows
        if isinstance(rank_rows, np.ndarray) and rank_rows.ndim > 1:
            return rank_rows
        if type(rank_rows) is np.ndarray:  # a number on which all ranks agree appears once
            return rank_rows[0] if (rank_rows == rank_rows[0]).all() else rank_rows.copy()
        return gather([*map(to_host, to_host(leaf._rows))])

    _check_keys(state)
    return rows(state) if type(state) is Batched else map_leaves(rows, state)


def _check_keys(value: Any) -> None:
    """Decline a dict whose key stands for the objects of all ranks, since keys are not gathered."""
    keys, items = _parts(value) or ((), ())
    if any(type(key) not in (str, int) and _has_rows(key) for key in keys):
        raise NotVectorized("keeps a dict key with a rank's values in its state")
    for item in items:
        _check_keys(item)


def _list_rank_values(value: Any, size: int) -> list[Any]:
    """Return each rank's own object, in place of one that stands for those of all ranks."""
    has_objects = type(value) is np.ndarray and value.dtype.hasobject
    if (is_plain(value) and not has_objects) or is_dectool(type(value).__module__):
        return [value] * size
    if not (type(value) is set or is_own_object(value) or _has_rows(value)):
        return [value] * size
    copies = [copy_row(value, row) for row in range(size)]
    if _has_rows(copies[0]):  # as in the variables of a function
        raise NotVectorized(f"keeps a {type(value).__name__} with a rank's values in its state")
    return copies


def _has_rows(value: Any) -> bool:
    return Batched in map(type, find_reachable(value))


def is_common_array(value: Any) -> bool:
    """Return whether a value in a batched state is a dense array of numbers that all ranks have."""
    return type(value) is np.ndarray and value.flags.c_contiguous and value.dtype.kind in "biufc"


@final
class VectorizedCommunicator:
    """The communicator of "stacked", as a single rank would see it.

    Args:
        comm: The communicator of all rows.
        outer: The ids of the objects that the step refers to outside of its calls.
        shares: Whether a result that is certain to be equal on all ranks is one plain value.
        has_clients: Whether the problem has clients, so that a shared draw may be a cohort.
    """

    def __init__(
        self,
        comm: Communicator,
        outer: Collection[int] = (),
        *,
        shares: bool = False,
        has_clients: bool = False,
    ) -> None:
        (rows,) = comm._operations.lead  # a study has the ranks of several runs
        vars(self).update(_comm=comm, _runs=rows // comm.size, _edges={})
        vars(self).update(_shares=shares, _has_shared=False, _outer=outer)
        vars(self).update(_has_clients=has_clients, _cohorts={})

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return Communicator

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._comm, name, value)

    def __getattr__(self, name: str) -> Any:
        if name == "topology":
            return read_topology(self._comm)
        if name in SAME_ON_ALL_RANKS or name in ("barrier", "computing"):
            return getattr(self._comm, name)
        if name in RANK_NUMBERS or name == "bytes_sent":
            numbers = combine_numbers(np.asarray(getattr(self._comm, name)))
            if name != "bytes_sent":
                vars(self)[name] = numbers
            return numbers
        if name in OPERATIONS:
            return functools.partial(self._communicate, name)  # if kept, a cycle would hold the run
        raise NotVectorized(describe_member(name))

    def neighbor_allreduce(self, x: Any, *args: Any, **options: Any) -> Any:
        """See :meth:`dectool.Communicator.neighbor_allreduce`."""
        if type(x) is Batched and isinstance(x._rows, np.ndarray) and not (args or options):
            return Batched(self._comm.neighbor_allreduce(x._rows))
        if type(x) is tuple and all(map(_has_array, x)) and not (args or options):
            mixed = self._comm.neighbor_allreduce((*[item._rows for item in x],))
            return (*[_batch_result(rows, is_number=False) for rows in mixed],)
        if type(x) is BatchedPayload and not (args or options):
            return Batched(self._comm.neighbor_allreduce(x.payload))
        return self._communicate("neighbor_allreduce", x, *args, **options)

    def per_rank(self, function: Callable[[int], Any]) -> Any:
        """See :meth:`dectool.Communicator.per_rank`."""
        size = self._comm.size
        return call_per_rank(self._comm, function, [*range(size)] * self._runs, self._outer)

    def now(self) -> Any:
        """See :meth:`dectool.Communicator.now`."""
        return combine_numbers(self._comm.now())

    def elapse(self, seconds: Any) -> None:
        """See :meth:`dectool.Communicator.elapse`."""
        self._comm.elapse(stacked(seconds))

    def rng(self, purpose: str, number: int | None = None, *, shared: bool = False) -> Any:
        """See :meth:`dectool.Communicator.rng`."""
        rng = self._comm.rng(purpose, None if number is None else int(number), shared=shared)
        if isinstance(rng, np.random.Generator):
            if not self._has_clients:
                return rng
            cohorts = CohortGenerator(rng)
            # The spot check recognizes a continuing stream by its generator's identity.
            return self._cohorts.setdefault(rng, cohorts) if number is None else cohorts
        if (device := current_device.get()) is not None:
            return Batched([*map(device.wrap_generator, rng._generators)])
        return Batched(rng._generators)

    def compress(self, x: Any, *args: Any, **options: Any) -> Any:
        """See :meth:`dectool.Communicator.compress`."""
        if not isinstance(x, np.ndarray):
            raise NotVectorized("compresses a container", "compress each array separately")
        return BatchedPayload(self._comm.compress(stacked(x), *args, **options))

    def _communicate(self, name: str, x: Any, *args: Any, **options: Any) -> Any:
        if args or options:
            options = name_options(name, args, options)
            if options.get("own") is not None:
                options["own"] = map_leaves(stacked, options["own"])
        return self._operate(name, x, options)

    def _operate(self, name: str, x: Any, options: dict[str, Any]) -> Any:
        """Return an operation on a batched value, with the options as "stacked" takes them."""
        operation = OPERATIONS[name]
        if self._runs > 1 and not operation.joins_runs:
            raise NotVectorized("uses a collective that would mix the members")
        taken = returned = None
        if operation.takes or operation.returns:
            graph = options.get("topology") or self._comm.topology
            taken = operation.takes and self._find_edges(graph, operation.takes)
            returned = operation.returns and self._find_edges(graph, operation.returns)
        is_shared = self._shares and operation.is_common and options.get("compressor") is None
        if is_shared:
            vars(self)["_has_shared"] = True
        is_number: list[bool] = []

        def rows(leaf: Any) -> Any:
            if type(leaf) is BatchedPayload:
                is_number.append(False)
                return leaf.payload
            _check_operand(leaf, name)
            is_number.append(leaf.__class__ in (bool, int, float, complex))
            return _join_edges(taken, leaf, name) if taken else stacked(leaf)

        def finish(result: Any) -> Any:
            if returned:
                return map_leaves(functools.partial(_split_edges, returned), result)
            numbers = iter(is_number)
            convert = _share_result if is_shared else _batch_result
            return map_leaves(lambda leaf: convert(leaf, is_number=next(numbers)), result)

        sent = rows(x) if _has_array(x) else map_leaves(rows, x)
        with AS_VIEWS.set(is_shared):
            result = getattr(self._comm, name)(sent, **options)
        if name in NON_BLOCKING:
            return LazyRequest(lambda: finish(result.wait()))
        return finish(result)

    def _find_edges(self, graph: Topology, direction: str) -> Lengths:
        known: tuple[Topology, Lengths] | None = self._edges.get(direction)
        if known is None or known[0] is not graph:
            degrees = graph.in_degrees if direction == "in" else graph.out_degrees
            copies = self._runs if graph.size == self._comm.size else 1
            known = graph, find_lengths((*degrees.tolist(),) * copies)
            self._edges[direction] = known
        return known[1]


def describe_member(name: str) -> str:
    """Return the use of a member of the communicator that needs single ranks, as a reason."""
    reason = NOT_VECTORIZED.get(name)
    return f"uses comm.{name}" + (f", where {reason}" if reason else "")


def name_options(name: str, args: tuple[Any, ...], options: dict[str, Any]) -> dict[str, Any]:
    """Return the further arguments of an operation by name.

    Raises:
        NotVectorized: They may differ between ranks.
    """
    known = OPERATIONS[name].options
    if args:
        named = dict(zip(_list_positional(name), args, strict=False))
        if len(named) < len(args) or named.keys() & options.keys():
            raise NotVectorized(f"passes too many arguments to comm.{name}")
        options = named | options
    for key, value in options.items():
        # A policy for missing messages, unlike rows for them, is that of all ranks.
        is_common = isinstance(value, str) if key == "missing" else type(value) is not Batched
        if value is not None and not (key in known and (is_common or key == "own")):
            fix = "pass a topology" if key.endswith(("weight", "weights")) else ""
            raise NotVectorized(f"passes a rank's own {key} to comm.{name}", fix)
    return options


@functools.cache
def _list_positional(name: str) -> list[str]:
    """Return the parameters of an operation that may follow its value without a keyword."""
    parameters = [*inspect.signature(getattr(Communicator, name)).parameters.values()][2:]
    return [each.name for each in parameters if each.kind is each.POSITIONAL_OR_KEYWORD]


def _has_array(value: Any) -> bool:
    return type(value) is Batched and type(value._rows) is np.ndarray


def _check_operand(value: Any, operation: str) -> None:
    """Decline a value whose result would not have the form that a single rank gets."""
    kind = value.__class__
    if kind is not np.ndarray and not issubclass(kind, NUMBERS):
        qualifier = "rank's own " if type(value) is Batched else ""
        raise NotVectorized(f"passes a {qualifier}{kind.__name__} to comm.{operation}")
    if kind is np.ndarray and not np.ndim(value._rows[0] if type(value) is Batched else value):
        what = f"passes an array without axes to comm.{operation}"
        raise NotVectorized(what, "use a number, or the shape (1,)")


def _batch_result(rows: Any, *, is_number: bool) -> Any:
    if is_number and rows.ndim == 1:
        return combine_numbers(to_host(rows))
    is_writable = is_device_array(rows) or rows.flags.writeable
    return Batched(rows if is_writable and is_dense(rows) else rows.copy())


def _share_result(rows: Any, *, is_number: bool) -> Any:
    """Return the one value that all rows view; those that a channel has altered stay batched."""
    if rows.strides[0]:
        return _batch_result(rows, is_number=is_number)
    return rows.item(0) if is_number and rows.ndim == 1 else rows[0].copy()


def _split_edges(degrees: Lengths, edges: Any) -> Batched:
    """Return an edge array as the rows of ranks with these numbers of neighbors."""
    size = len(degrees.each)
    if degrees.is_regular:
        return Batched(edges.reshape(size, degrees.each[0], *edges.shape[1:]))
    is_usual = type(edges) is np.ndarray and edges.flags.carray
    if is_usual and 0 < edges.size <= max(size, 64) * LARGEST:
        return Batched(Ragged(edges, degrees))
    return Batched([*map(edges.__getitem__, degrees.parts)])


def _join_edges(degrees: Lengths, value: Any, operation: str) -> Any:
    """Invert :func:`_split_edges`, in a new array."""
    rows = value._rows if type(value) is Batched else stacked(value)
    if type(rows) is Ragged and rows.lengths is degrees:
        return rows.flat.copy()
    if type(rows) is np.ndarray and rows.shape[1:2] * len(rows) == degrees.each:
        return rows.copy().reshape(len(degrees.owners), *rows.shape[2:])
    parts = list(rows)
    if (*map(len, parts),) != degrees.each:
        raise NotVectorized(f"passes comm.{operation} other rows than one per neighbor")
    if len({part.dtype for part in parts}) > 1:
        raise NotVectorized(f"passes comm.{operation} rows of different dtypes")
    return np.concatenate(parts)


@final
class BatchedPayload:
    """The compressed values of all ranks, which can be sent and decompressed.

    A group sees only its ``rows`` of the decompressed values.
    """

    def __init__(self, payload: Payload, rows: Any = None) -> None:
        self.payload = payload
        self._rows = rows

    def decompress_by(self, compressor: Any, reference: Any) -> Batched:
        """Return the result of ``compressor.decompress``, which defers to this method."""
        if self._rows is None:
            near = None if reference is None else stacked(reference)
            return Batched(compressor.decompress(self.payload, near))
        if reference is not None:
            raise NotVectorized("decompresses near a reference after a branch")
        return Batched(compressor.decompress(self.payload)[self._rows])


class VectorizedOracle:
    """The oracle of all ranks, as a single rank would see it; see :class:`Oracle`."""

    def __init__(self, oracle: Oracle) -> None:
        self._oracle = oracle

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self._oracle, name)
        if name in ("full", "hessian", "prox", "conjugate"):
            return functools.partial(self._evaluate, attribute)
        if name in ("samples", "evaluations"):
            return combine_numbers(np.full(RANKS.get(), attribute))
        return attribute

    @property
    def step(self) -> int:
        """See :attr:`Oracle.step`."""
        return self._oracle.step

    def __call__(self, x: Any, batch: Any = None) -> Any:
        if batch is None:
            return Batched(self._oracle(stacked(x)))
        return self._evaluate(self._oracle, x, check_vector(batch))

    def of(self, problem: Any, batch_size: int | None = None) -> VectorizedOracle:
        """See :meth:`Oracle.of`."""
        return VectorizedOracle(self._oracle.of(problem, batch_size))

    def value(self, x: Any, batch: Any = None) -> Any:
        """See :meth:`Oracle.value`."""
        return self._evaluate(self._oracle.value, x, check_vector(batch))

    def hvp(self, x: Any, v: Any, batch: Any = None) -> Any:
        """See :meth:`Oracle.hvp`."""
        return self._evaluate(self._oracle.hvp, x, v, check_vector(batch))

    def sample(self, size: int | None = None, *, client: Any = None) -> Batch:
        """See :meth:`Oracle.sample`."""
        clients = None if client is None else stacked(client)
        batch = self._oracle.sample(None if size is None else size.__index__(), client=clients)
        return batch if batch.indices is None else replace(batch, indices=Batched(batch.indices))

    def per_sample(self, x: Any, batch: Any = None, *, pad: bool = False) -> Any:
        """See :meth:`Oracle.per_sample`."""
        counts = self._oracle.samples
        whole = batch is None or (isinstance(batch, Batch) and batch.indices is None)
        if pad or not whole or (counts == counts[0]).all():
            per_sample = functools.partial(self._oracle.per_sample, pad=pad)
            return self._evaluate(per_sample, x, check_vector(batch))
        call, G, _ = self._oracle._differentiate_each(stacked(x), batch)
        return Batched(np.split(G.astype(call.dtype, copy=False), np.cumsum(counts)[:-1]))

    def prox_regularizer(self, v: Any, step: Any) -> Any:
        """See :meth:`Oracle.prox_regularizer`."""
        if self._oracle._problem.regularizer is None:
            return v
        if type(step) is Batched:
            what = "passes a step size per rank to grad.prox_regularizer"
            raise NotVectorized(what, fallback="groups")
        return Batched(self._oracle.prox_regularizer(stacked(v), step))

    def _evaluate(self, method: Any, *args: Any, **options: Any) -> Any:
        def rows(value: Any) -> Any:
            if isinstance(value, Batch):
                known = value.indices is not None
                return replace(value, indices=stacked(value.indices)) if known else value
            return None if value is None else stacked(value)

        return Batched(method(*map(rows, args), **{key: rows(v) for key, v in options.items()}))


def is_mixing_product(graph_break: NotVectorized, size: int) -> bool:
    """Return whether code has stopped at ``W @ x``, with a matrix of one row and column per rank.

    The manual of version 0.4 offers this form for all ranks' arrays, without ``vectorized``.
    """
    for frame, _ in traceback.walk_tb(graph_break.__traceback__):
        name, given = frame.f_code.co_name, frame.f_locals
        if name == "__matmul__":  # of a sparse matrix
            operands = [*given.values()][:2]
        elif name == "array_ufunc" and given["ufunc"] is np.matmul:
            operands = given["inputs"]
        else:
            continue
        W, x = operands
        if type(W) is not Batched and type(x) is Batched:
            return getattr(W, "shape", None) == (size, size)
    return False


def describe_graph_break(graph_break: NotVectorized) -> tuple[str, str]:
    """Return the operation that cannot run for all ranks at once, with its line, and the fix."""
    what, fix = graph_break.args
    frames = [*traceback.walk_tb(graph_break.__traceback__)]
    modules = [frame.f_globals.get("__name__") for frame, _ in frames]
    user_frames = [index for index, module in enumerate(modules) if is_user_module(module)]
    if not user_frames:
        return what, fix
    (frame, line), *called = frames[user_frames[-1] :]
    # A conversion inside a library is not the user's to change.
    if (
        graph_break.may_index
        and called
        and not str(modules[user_frames[-1] + 1]).startswith(_CONVERTING)
    ):
        what = f"passes a value that differs between ranks to {called[0][0].f_code.co_qualname}"
        fix = ""
    return f"{what} ({os.path.basename(frame.f_code.co_filename)}, line {line})", fix


def explain(name: str, graph_break: NotVectorized, consequence: str) -> str:
    """Return why an algorithm cannot run for all ranks at once, with the line that causes it."""
    what, fix = describe_graph_break(graph_break)
    vectorize = f". To vectorize it, {fix}" if fix else ""
    return (
        f"{name} {what}, which backend 'stacked' cannot do for all ranks at once; "
        f"{consequence}{vectorize}"
    )


def draws_outside(kind: str) -> NotVectorized:
    """Return the reason for code that draws from a generator other than ``comm.rng``."""
    return NotVectorized(f"draws from {kind}", USE_RNG)
