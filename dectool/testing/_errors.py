"""Checks of errors for wrong calls: they name the argument, its value and a valid alternative."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np

from dectool import topology
from dectool.errors import (
    ArgumentError,
    ArgumentTypeError,
    ContractError,
    DectoolError,
    UnsupportedOperation,
)
from dectool.testing._arrays import RING, N
from dectool.testing._check import check
from dectool.testing._runner import Runner

Call = Callable[[Any, Any], Any]


def expect(
    runner: Runner,
    call: Call,
    kind: type[DectoolError],
    *words: str,
    ranks_per_node: int = 1,
) -> None:
    """Raise unless ``call(comm, x)`` fails with ``kind`` and all the words in its message."""

    def program(comm: Any) -> Any:
        x = comm.per_rank(lambda rank: np.arange(3.0) + rank)
        return call(comm, x)

    error: DectoolError | None = None
    try:
        runner(program, N, topology=RING, ranks_per_node=ranks_per_node)
    except DectoolError as raised:
        if isinstance(raised, UnsupportedOperation) and not issubclass(kind, UnsupportedOperation):
            raise
        error = raised
    assert error is not None, f"no {kind.__name__} with {words}"
    message = " ".join([str(error), *getattr(error, "__notes__", [])])
    assert isinstance(error, kind), f"{type(error).__name__}, not {kind.__name__}: {message}"
    for word in words:
        assert word in message, f"the message lacks {word!r}: {message}"


@check()
def averages_of_integers_and_bools_are_refused(runner: Runner) -> None:
    """The message names the dtype and suggests a cast."""
    operations: list[tuple[str, Call]] = [
        ("neighbor_allreduce", lambda comm, x: comm.neighbor_allreduce(x)),
        ("pair_gossip", lambda comm, x: comm.pair_gossip(x, comm.rank ^ 1)),
        ("op='mean'", lambda comm, x: comm.allreduce(x)),
        ("mix", lambda comm, x: comm.mix(comm.neighbor_allgather(x))),
        (
            "hierarchical_neighbor_allreduce",
            lambda comm, x: comm.hierarchical_neighbor_allreduce(x, RING),
        ),
    ]
    for name, call in operations:
        for dtype in ("int64", "uint8", "bool"):

            def cast(comm: Any, x: Any, call: Call = call, dtype: str = dtype) -> Any:
                return call(comm, x.astype(dtype))

            expect(runner, cast, ArgumentTypeError, name, dtype, "cast first")


@check()
def what_is_no_array_is_refused(runner: Runner) -> None:
    """The message names the type and those that are accepted."""
    expect(runner, lambda c, x: c.allreduce("text"), ArgumentTypeError, "str", "NumPy array")
    expect(runner, lambda c, x: c.neighbor_allreduce([x, None]), ArgumentTypeError, "NoneType")
    names = [np.array(["a", "b"])] * N
    expect(
        runner,
        lambda c, x: c.broadcast(c.per_rank(names.__getitem__)),
        ArgumentTypeError,
        "<U1",
        "float64",
    )


@check()
def unknown_names_offer_the_nearest(runner: Runner) -> None:
    """Unknown operators and algorithms."""
    expect(runner, lambda c, x: c.allreduce(x, "summ"), ArgumentError, "op='summ'", "'sum'")
    expect(runner, lambda c, x: c.allreduce(x, None), ArgumentError, "op=None")
    expect(
        runner,
        lambda c, x: c.allreduce(x, "sum", "rings"),
        ArgumentError,
        "algorithm='rings'",
        "'ring'",
    )


@check()
def reductions_without_a_meaning_are_refused(runner: Runner) -> None:
    """Such as the maximum of complex numbers, and the sum of bools."""
    for op in ("max", "min"):
        expect(
            runner,
            lambda c, x, op=op: c.allreduce(x + 1j, op),  # type: ignore[misc]
            ArgumentTypeError,
            f"op='{op}'",
            "complex128",
            "cannot be ordered",
        )
    for op in ("sum", "prod"):
        expect(
            runner,
            lambda c, x, op=op: c.allreduce(x > 1, op),  # type: ignore[misc]
            ArgumentTypeError,
            f"op='{op}' of bool",
            "'max' (any)",
        )


@check()
def ranks_out_of_range_are_named(runner: Runner) -> None:
    """The message names the valid range."""
    expect(runner, lambda c, x: c.broadcast(x, 4), ArgumentError, "root is 4", "0 to 3")
    expect(runner, lambda c, x: c.broadcast(x, -1), ArgumentError, "root is -1", "0 to 3")
    expect(runner, lambda c, x: c.broadcast(x, "a"), ArgumentTypeError, "root is 'a'")
    expect(runner, lambda c, x: c.broadcast(x, True), ArgumentTypeError, "root is True")
    expect(
        runner,
        lambda c, x: c.pair_gossip(x, c.per_rank(lambda r: 9)),
        ArgumentError,
        "peer is 9",
        "0 to 3",
    )
    expect(
        runner,
        lambda c, x: c.sendrecv(x, c.per_rank(lambda r: 7), c.per_rank(lambda r: r)),
        ArgumentError,
        "dest is 7",
        "0 to 3",
    )


def _given(**weights: Callable[[int], Any]) -> Call:
    def call(comm: Any, x: Any) -> Any:
        each = {name: comm.per_rank(make) for name, make in weights.items()}
        return comm.neighbor_allreduce(x, **each)

    return call


@check()
def wrong_weights_are_named(runner: Runner) -> None:
    """Incomplete weights, a rank that names itself, and weights that are not finite numbers."""
    expect(runner, _given(self_weight=lambda r: 0.5), ArgumentError, "src_weights=None", "both")
    expect(
        runner, _given(src_weights=lambda r: {(r + 1) % N: 0.5}), ArgumentError, "self_weight=None"
    )
    for bad, kind, word in (
        (float("nan"), ArgumentError, "nan"),
        (float("inf"), ArgumentError, "inf"),
        ("x", ArgumentTypeError, "'x'"),
    ):

        def sources(rank: int, bad: Any = bad) -> Any:
            return {(rank + 1) % N: bad}

        call = _given(self_weight=lambda r: 0.5, src_weights=sources)
        expect(runner, call, kind, "src_weights[", word)
    own = _given(self_weight=lambda r: 0.5, src_weights=lambda r: {r: 0.5})
    expect(runner, own, ArgumentError, "src_weights", "self_weight")
    absent = _given(self_weight=lambda r: 0.5, src_weights=lambda r: {r + 9: 0.5})
    expect(runner, absent, ArgumentError, "src_weights is", "0 to 3")
    twice = _given(dst_weights=lambda r: [(r + 1) % N, (r + 1) % N])
    expect(runner, twice, ArgumentError, "dst_weights", "twice")
    expect(
        runner,
        lambda c, x: c.pair_gossip(x, c.rank ^ 1, self_weight=float("nan")),
        ArgumentError,
        "self_weight is nan",
    )


@check()
def sends_that_nobody_expects_are_an_error(runner: Runner) -> None:
    """Sends without a receiver and receives without a sender; the message names the ranks."""
    sends_more = _given(
        self_weight=lambda r: 1.0,
        src_weights=lambda r: {},
        dst_weights=lambda r: {2: 1.0} if r == 0 else {},
    )
    expects_more = _given(
        self_weight=lambda r: 1.0,
        src_weights=lambda r: {0: 1.0} if r == 2 else {},
        dst_weights=lambda r: {},
    )
    expect(runner, sends_more, ContractError, "rank 0", "rank 2")
    expect(runner, expects_more, DectoolError, "rank 0", "rank 2")


@check()
def wrong_topologies_are_refused(runner: Runner) -> None:
    """One of another size, a schedule, or another type."""

    def assign(comm: Any, graph: Any) -> None:
        comm.topology = graph

    expect(runner, lambda c, x: c.schedule, ArgumentError, "no schedule", "only a static topology")
    small, steps = topology.ring(3), topology.one_peer_exponential(N)
    for call in (
        lambda c, x: c.neighbor_allreduce(x, small),
        lambda c, x: c.neighbor_allgather(x, small),
        lambda c, x: assign(c, small),
    ):
        expect(runner, call, ArgumentError, "ring of 3", "has 4")
    for call in (lambda c, x: c.neighbor_allreduce(x, steps), lambda c, x: assign(c, steps)):
        expect(runner, call, ArgumentTypeError, "schedule.at(k)")
    expect(runner, lambda c, x: c.neighbor_allreduce(x, 5), ArgumentTypeError, "int", "Topology")
    expect(
        runner,
        lambda c, x: c.hierarchical_neighbor_allreduce(x, RING),
        ArgumentError,
        "2 nodes",
        ranks_per_node=2,
    )
    expect(
        runner,
        lambda c, x: c.hierarchical_neighbor_allreduce(x, small),
        UnsupportedOperation,
        "nodes of 3",
        ranks_per_node=3,
    )


@check()
def wrong_numbers_of_rows_are_refused(runner: Runner) -> None:
    """The leading axis must exist and have one row per rank, in-neighbor or out-neighbor."""
    for name in ("alltoall", "reduce_scatter"):

        def call(comm: Any, x: Any, name: str = name) -> Any:
            return getattr(comm, name)(x)

        def flat(comm: Any, x: Any, name: str = name) -> Any:
            return getattr(comm, name)(comm.per_rank(lambda rank: np.array(1.0)))

        expect(runner, call, ContractError, name, "4", "3")
        expect(runner, flat, ContractError, "axis")
    for short in ("neighbor_alltoall", "mix"):

        def few(comm: Any, x: Any, name: str = short) -> Any:
            return getattr(comm, name)(comm.per_rank(lambda rank: np.zeros((1, 2))))

        def none(comm: Any, x: Any, name: str = short) -> Any:
            return getattr(comm, name)(np.array(1.0))

        expect(runner, few, ContractError, "leading axis")
        expect(runner, none, ContractError, "axis")
    expect(
        runner,
        lambda c, x: c.mix(c.neighbor_allgather(x), own=c.per_rank(lambda r: np.zeros(2))),
        ContractError,
        "own",
        "float64[3]",
        "float64[2]",
    )


@check()
def wrong_times_and_purposes_are_refused(runner: Runner) -> None:
    """Negative or infinite seconds, and a purpose that is not a string."""
    for bad in (-1.0, float("nan"), float("inf")):
        expect(runner, lambda c, x, bad=bad: c.elapse(bad), ArgumentError, f"seconds={bad}")  # type: ignore[misc]
    expect(runner, lambda c, x: c.elapse("1"), ArgumentTypeError, "seconds='1'")
    expect(runner, lambda c, x: c.elapse(None), ArgumentTypeError, "seconds=None")
    expect(runner, lambda c, x: c.rng(7).random(), ArgumentTypeError, "purpose=7")


@check("isend", "irecv")
def wrong_messages_are_refused(runner: Runner) -> None:
    """Invalid ranks as destination and as source."""
    expect(runner, lambda c, x: c.isend(x, 4), ArgumentError, "dest is 4", "0 to 3")
    expect(runner, lambda c, x: c.recv(-1), ArgumentError, "source is -1", "0 to 3")
    expect(runner, lambda c, x: c.send(object(), 0), ArgumentTypeError, "object")


@check("exchange")
def wrong_exchanges_are_refused(runner: Runner) -> None:
    """Duplicate sources, and invalid ranks."""
    expect(runner, lambda c, x: c.exchange({}, [1, 1]), ArgumentError, "[1, 1]", "twice")
    expect(runner, lambda c, x: c.exchange({9: x}, []), ArgumentError, "sends is 9")


@check("split")
def wrong_splits_are_refused(runner: Runner) -> None:
    """Colors and keys must be integers, and colors not negative."""
    expect(runner, lambda c, x: c.split(-2), ArgumentError, "color=-2 must be at least 0")
    expect(runner, lambda c, x: c.split("a"), ArgumentTypeError, "color='a' must be None or an")
    expect(
        runner, lambda c, x: c.split(0, key=1.5), ArgumentTypeError, "key=1.5 must be an integer"
    )


@check("isend")
def ranks_that_disagree_are_told_so(runner: Runner) -> None:
    """Ranks with different shapes, dtypes, structures, numbers of calls or operators."""
    shapes: list[tuple[Callable[[int, Any], Any], tuple[str, str]]] = [
        (lambda rank, x: x[: 2 if rank == 1 else 3], ("float64[2]", "float64[3]")),
        (lambda rank, x: x.astype("f4") if rank == 1 else x, ("float32[3]", "float64[3]")),
        (lambda rank, x: [x] if rank == 1 else (x,), ("list", "tuple")),
        (lambda rank, x: {"a" if rank == 1 else "b": x}, ("'a'", "'b'")),
    ]
    for name in ("neighbor_allreduce", "neighbor_allgather", "allreduce", "allgather", "broadcast"):
        for make, words in shapes:

            def call(comm: Any, x: Any, make: Any = make, name: str = name) -> Any:
                return getattr(comm, name)(make(comm.rank, x))

            expect(runner, call, ContractError, *words, "same shapes and dtypes")

    def once_more(comm: Any, x: Any) -> Any:
        if comm.rank == 0:
            comm.ineighbor_allreduce(x)
        return comm.neighbor_allreduce(x)

    expect(runner, once_more, DectoolError, "neighbor_allreduce", "rank 0")

    def other_operator(comm: Any, x: Any) -> Any:
        return comm.allreduce(x, "max" if comm.rank == 2 else "sum")

    expect(runner, other_operator, DectoolError, "max", "sum")
