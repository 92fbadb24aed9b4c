"""Python numbers and arrays without axes keep their types and bits, without a call per rank."""

import itertools
import operator
from dataclasses import dataclass

import numpy as np
import pytest

import dectool
from dectool import topology
from dectool._batched._buffered_generators import Streams
from dectool._batched._graph_breaks import TALLY, NotVectorized, Tally
from dectool._batched._rank_objects import Served
from dectool._batched._values import RANKS, Batched, combine_numbers
from dectool.algorithms import Algorithm, State

N = 4


def list_operands():
    """Return values of all ranks, each with the list of the ranks' own."""
    numbers = [
        [3, -7, 1, 2**31],
        [0, 1, 2, 2**62],
        [0.1, -0.0, 1e308, np.inf],
        [-2.5, 3.0, 0.3, 7.0],
    ]
    operands = [(combine_numbers(np.array(each)), each) for each in numbers]
    operands += [(Batched(each), each) for each in ([True, True, False, True], [5, 0, -1, 2])]
    operands += [(plain, [plain] * N) for plain in (3, 0.7, 2**70, np.float32(0.3))]
    for rows in np.float32([0.1, 2, -3, 0]), np.int8([1, 2, 100, 4]), np.arange(8.0).reshape(N, 2):
        operands.append((Batched(rows), [*rows]))
    flags = np.array([True, False, True, False])
    for other in np.float32(0.1), 2:
        chosen = np.where(Batched(flags), other, 1)
        operands.append((chosen, [np.where(flag, other, 1) for flag in flags]))
    return operands


def describe(value):
    return type(value), repr(value)


def select(a, b):
    return np.where(a, b, 0.5)


def select_two(a, b):
    return np.where(True, a, b)


def stack(a, b):
    return np.stack([a, b])


FUNCTIONS = [
    *(getattr(operator, name) for name in ("sub", "mul", "truediv", "floordiv", "mod")),
    *(operator.lt, operator.eq, np.maximum, np.divide, np.append, select, select_two, stack),
    lambda a, b: a + b,
    lambda a, b: -abs(a) * np.sqrt(abs(b)),
]


@pytest.mark.parametrize("function", FUNCTIONS, ids=lambda function: function.__name__)
@pytest.mark.filterwarnings("ignore:np.append converted")
def test_an_operation_gives_each_rank_its_own_result(function):
    with RANKS.set(N), np.errstate(all="ignore"):
        for (a, own_a), (b, own_b) in itertools.product(list_operands(), repeat=2):
            try:
                expected = [*map(describe, map(function, own_a, own_b, strict=True))]
            except ArithmeticError, TypeError, ValueError:
                with pytest.raises((NotVectorized, ArithmeticError, TypeError, ValueError)):
                    function(a, b)
                continue
            try:
                result = function(a, b)
            except NotVectorized:
                assert len({kind for kind, _ in expected}) > 1 or 2**70 in (*own_a[:1], *own_b[:1])
                continue
            rows = result._rows if type(result) is Batched else [result] * N
            assert [*map(describe, rows)] == expected, (own_a, own_b)


def test_ordinary_scalars_take_no_call_for_each_rank():
    star = topology.star(N)
    with RANKS.set(N), TALLY.set(tally := Tally()):
        rank = combine_numbers(np.arange(N))
        count = 1 + star.in_degree(rank) * star.out_degree(rank)
        mean = np.where(count - 2, (count * 0.5 + Batched(np.ones(N))) / (count + 1), 0.0)
        alias = mean
        mean += 1 / count
        vector = np.append(np.stack([alias, mean]), 1.0)
    assert tally.loops == 0
    assert vector._rows.tolist() == [[6 / 11 + 0.1] * 2 + [1.0]] + [[0.5, 0.5, 1.0]] * 3


@dataclass(frozen=True)
class Pairwise(Algorithm):
    """Only the two ranks of a step update their number."""

    is_numpy: bool

    def init(self, comm, x, grad):
        return State(x=x, count=0, mass=np.float64(0.0) if self.is_numpy else 0.0)

    def step(self, comm, s, grad):
        theirs = comm.neighbor_allgather(s.x)
        if comm.topology.in_degree(comm.rank):
            s = s.replace(count=s.count + 1, mass=s.mass + theirs[0, 0] / (1 + s.count))
        mass = comm.neighbor_allreduce(s.mass)
        return s.replace(x=s.x + mass + theirs.sum(axis=0), mass=mass)


def solve_pairwise(*, is_numpy, **options):
    method = Pairwise(is_numpy)
    graphs = topology.random_pair(topology.ring(64))
    return dectool.solve(method, x0=np.arange(64.0)[:, None], topology=graphs, steps=3, **options)


def test_the_reason_for_mixed_numbers_has_the_field_the_line_and_a_fix_that_works():
    reason = solve_pairwise(is_numpy=False).about["fallback"]
    line = Pairwise.step.__code__.co_firstlineno + 4
    assert f"(test_scalars.py, line {line})" in reason
    assert "start s.mass in init with np.float64(0.0) in place of 0.0" in reason
    fixed = solve_pairwise(is_numpy=True)
    assert fixed.about["execution"] == "batched"
    alone = solve_pairwise(is_numpy=False, backend="sim")
    np.testing.assert_equal(dict(fixed.state), dict(alone.state))


CALLS = [
    lambda rng, a: rng.normal(),
    lambda rng, a: rng.normal(a, 0.3),
    lambda rng, a: rng.normal(0.1, a * a, size=(2, 3)),
    lambda rng, a: rng.standard_normal(5),
    lambda rng, a: rng.uniform(-a * a, 0.7),
    lambda rng, a: rng.random(size=(2, 1)),
    lambda rng, a: rng.integers(7),
    lambda rng, a: rng.integers(2, 2**40, 3),
    lambda rng, a: rng.binomial(9, 0.3),
    lambda rng, a: rng.gamma(0.5, size=2),
    lambda rng, a: rng.integers(5, size=3, dtype=np.int8),
    lambda rng, a: rng.permutation(3),
]


@pytest.mark.parametrize("seed", range(len(CALLS)))
def test_draws_in_blocks_are_those_of_single_calls(seed, monkeypatch):
    monkeypatch.setattr("dectool._batched._buffered_generators._MOST_CALLS", 4)
    chance = np.random.default_rng(seed)
    values = chance.normal(size=(N, 3))
    streams = Streams([*map(np.random.default_rng, range(N))])
    generators = [*map(np.random.default_rng, range(N))]
    for turn in range(40):
        call = CALLS[seed if turn < 20 or turn % 3 else chance.integers(len(CALLS))]
        rows = np.sort(chance.permutation(N)[: chance.integers(1, N + 1)])
        with RANKS.set(len(rows)):
            drawn = call(Batched(Served(streams, rows)), Batched(values[rows]))
        each = drawn._rows if type(drawn) is Batched else [drawn] * len(rows)
        for own, row in zip(each, rows, strict=True):
            expected = call(generators[row], values[row])
            assert (type(own), np.shape(own)) == (type(expected), np.shape(expected))
            assert np.asarray(own).tobytes() == np.asarray(expected).tobytes()
