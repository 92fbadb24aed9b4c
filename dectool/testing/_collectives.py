"""Checks of collective operations."""

from __future__ import annotations

from typing import Any

import numpy as np

from dectool import compression
from dectool.testing import _oracle as oracle
from dectool.testing._check import SIZES, check
from dectool.testing._compare import assert_same_bits, to_numpy
from dectool.testing._kinds import (
    Kind,
    averageable,
    numpy_kind,
    small_whole_numbers,
    values,
    whole,
)
from dectool.testing._neighborhood import like
from dectool.testing._runner import Runner, apply, apply_all

ALGORITHMS = ("auto", "ring", "recursive_doubling", "rabenseifner", "tree")


def _operators(kind: Kind) -> list[str]:
    ordered = [] if kind.is_complex else ["max", "min"]
    mean = ["mean"] if kind in averageable() or "int" not in kind.name else []
    return ["sum", "prod", *ordered, *mean]


def _by_all_algorithms(comm: Any, x: Any, op: str) -> Any:
    return {algorithm: comm.allreduce(x, op, algorithm) for algorithm in ALGORITHMS}


def _in_payloads(comm: Any, x: Any, op: str) -> Any:
    return comm.allreduce(x, op, compressor=compression.get("identity"))


def _exact(kind: Kind, n: int, shape: tuple[int, ...], op: str) -> list[Any]:
    xs = small_whole_numbers(kind, n, shape, 53)
    if op != "prod":
        return xs
    ones = xs[0] * 0 + 1
    return [x - x + (2 if rank == 1 else 1) * ones for rank, x in enumerate(xs)]


@check()
def allreduce_reduces_over_all_ranks(runner: Runner) -> None:
    """Every operator with every algorithm, on numbers whose sums are exact in any order."""
    for n in SIZES:
        calls: dict[str, Any] = {}
        expected: dict[str, Any] = {}
        for kind in [*averageable(), *whole()]:
            for op in _operators(kind):
                xs, name = _exact(kind, n, (5, 2), op), f"allreduce({op}) of {kind.name}"
                calls[name] = (_by_all_algorithms, xs, op)
                expected[name] = like(kind, oracle.reduced(op, xs))
        for name, got in apply_all(runner, calls).items():
            for rank in range(n):
                for algorithm in ALGORITHMS:
                    where = f"{name} by {algorithm}, rank {rank} of {n}"
                    assert_same_bits(got[rank][algorithm], expected[name], where)


@check()
def allreduce_gives_every_rank_the_same_bits(runner: Runner) -> None:
    """Even if the result depends on the order of the sum, or of -0.0 and 0.0."""
    for n in SIZES:
        xs = values(numpy_kind("float64"), n, (7,), 59)
        zeros = [np.array([-0.0 if rank % 2 else 0.0, rank or np.nan]) for rank in range(n)]
        mean = np.mean([to_numpy(x) for x in xs], axis=0)
        for algorithm in ALGORITHMS:
            got = apply(runner, "allreduce", xs, "mean", algorithm)
            top = apply(runner, "allreduce", zeros, "max", algorithm)
            np.testing.assert_allclose(got[0], mean, rtol=1e-13, atol=1e-15)
            for rank in range(1, n):
                where = f"allreduce({algorithm}), rank {rank} of {n}"
                assert_same_bits(got[rank], got[0], where)
                assert_same_bits(top[rank], top[0], where)


@check()
def half_precision_is_rounded_once(runner: Runner) -> None:
    """Integers whose sums are exact only in float32, and numbers near the largest one."""
    for n in SIZES:
        for kind in averageable():
            digits = {"float16": 11, "bfloat16": 8}.get(kind.name.split()[-1])
            if digits is None:
                continue
            drawn = np.random.default_rng([n, 73]).integers(1 << digits - 1, 1 << digits, (n, 6))
            limits = np.tile([6e4, 1e-7] if digits == 11 else [1e30, 1e-38], (n, 1))
            for op, columns in (("sum", drawn), ("mean", np.hstack([drawn, limits]))):
                xs = [kind.make(row) for row in columns.astype(np.float64)]
                rows = [kind.make(np.tile(row, (n, 1))) for row in columns.astype(np.float64)]
                ways = {
                    "all-reduce": apply(runner, _by_all_algorithms, xs, op),
                    "compressed": apply(runner, _in_payloads, xs, op),
                    "reduce_scatter": apply(runner, "reduce_scatter", rows, op),
                }
                expected = like(kind, oracle.reduced(op, xs))
                for way, got in ways.items():
                    for rank in range(n):
                        each = got[rank] if way == "all-reduce" else {way: got[rank]}
                        for name, value in each.items():
                            where = f"{op} of {kind.name} by {name}, rank {rank} of {n}"
                            assert_same_bits(value, expected, where)


@check()
def bools_are_reduced_by_max_and_min(runner: Runner) -> None:
    """``max`` is any, ``min`` is all."""
    flags = [np.array([rank == 1, True, False, rank != 1]) for rank in range(3)]
    got = apply(runner, lambda comm, x: {op: comm.allreduce(x, op) for op in ("max", "min")}, flags)
    for value in got:
        assert_same_bits(value["max"], np.array([True, True, False, True]), "any")
        assert_same_bits(value["min"], np.array([False, True, False, False]), "all")


@check()
def reduce_scatter_reduces_row_i_into_rank_i(runner: Runner) -> None:
    """Terms are added in ascending rank order, so inexact sums are defined too."""
    for n in SIZES:
        calls: dict[str, Any] = {}
        expected: dict[str, Any] = {}
        for kind in [*averageable(), *whole()]:
            for op in _operators(kind):
                xs, name = _exact(kind, n, (n, 2), op), f"reduce_scatter({op}) of {kind.name}"
                calls[name] = ("reduce_scatter", xs, op)
                expected[name] = [
                    like(kind, oracle.reduced(op, [x[rank] for x in xs])) for rank in range(n)
                ]
        for name, got in apply_all(runner, calls).items():
            for rank in range(n):
                assert_same_bits(got[rank], expected[name][rank], f"{name}, rank {rank} of {n}")
        inexact = values(numpy_kind("float64"), n, (n, 3), 61)
        ordered = apply(runner, "reduce_scatter", inexact, "sum")
        for rank in range(n):
            total = oracle.reduced("sum", [x[rank] for x in inexact])
            assert_same_bits(ordered[rank], total, f"order of reduce_scatter, rank {rank} of {n}")


@check()
def allgather_and_alltoall_move_rows(runner: Runner) -> None:
    """Row j of the result comes from rank j."""
    for n in SIZES:
        kinds = [*averageable(), *whole(), numpy_kind("bool")]
        inputs = {kind.name: values(kind, n, (n, 2), 67) for kind in kinds}
        gathered, sent = (
            apply_all(runner, {name: (operation, xs) for name, xs in inputs.items()})
            for operation in ("allgather", "alltoall")
        )
        for name, xs in inputs.items():
            for rank in range(n):
                where = f"{name} on rank {rank} of {n}"
                for source in range(n):
                    assert_same_bits(gathered[name][rank][source], xs[source], where)
                    assert_same_bits(sent[name][rank][source], xs[source][rank], where)


@check()
def broadcast_hands_out_what_the_root_holds(runner: Runner) -> None:
    """Every rank serves as root."""
    for n in SIZES:
        calls: dict[str, Any] = {}
        for kind in [*averageable(), *whole(), numpy_kind("bool")]:
            xs = values(kind, n, (3,), 71, special=kind.name == "numpy float64")
            for root in range(n):
                calls[f"broadcast of {kind.name} from {root}"] = ("broadcast", xs, root)
        for name, got in apply_all(runner, calls).items():
            _, xs, root = calls[name]
            for rank in range(n):
                assert_same_bits(got[rank], xs[root], f"{name} to rank {rank} of {n}")


@check()
def barrier_lets_nobody_pass_before_all_have_come(runner: Runner) -> None:
    """After a barrier, no clock is before the latest arrival."""
    for n in SIZES:
        waits = [0.01 * ((rank * 3) % n) for rank in range(n)]

        def program(comm: Any, waits: Any = waits) -> Any:
            comm.elapse(comm.per_rank(waits.__getitem__))
            before = comm.now()
            comm.barrier()
            return {"before": before, "after": comm.now()}

        got = runner(program, n)
        latest = max(float(value["before"]) for value in got)
        for rank in range(n):
            assert float(got[rank]["after"]) >= latest, f"rank {rank} of {n} passed a barrier early"
