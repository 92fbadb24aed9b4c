"""Each statement and special method of Python means on "stacked" what it means on "sim".

The lines follow the chapters "Data model", "Expressions", "Simple statements" and "Compound
statements" of the language reference. Each runs with every kind of value v, from every source. Its
result r, its error, and what it does to the user's data must be those of "sim".
"""

import collections.abc
import contextlib
import copy
import dataclasses
import enum
import itertools
import numbers
import operator
import pickle
import re
import typing
import warnings
from collections import deque
from fractions import Fraction

import numpy as np
import pytest

import dectool
from dectool import topology
from dectool.algorithms._states import ByRank
from tests.vectorizer.idioms import build

pytestmark = pytest.mark.usefixtures("_always_groups")

N = 8
SOURCE = """
@dataclass(frozen=True)
class Generated(Algorithm):
    def init(self, comm, x, grad):
        return State(x=x, r=None{kept})

    def step(self, comm, s, grad):
        v = {value}
        r = None
{line}
        return s.replace(r=r)
"""


class Role(enum.IntEnum):
    CLIENT = 0
    SERVER = 1


class Pair(typing.NamedTuple):
    left: object
    right: object


@dataclasses.dataclass
class Agent:
    """A user's object, with attributes that only some ranks have."""

    weight: float
    memory: np.ndarray
    log: list

    def __post_init__(self):
        self._reads = 0
        self.prox = abs if self.weight < 3 else None
        if self.weight > 1:
            self.extra = 1

    @property
    def tick(self):
        self._reads += 1
        return self._reads

    def report(self, out):
        out.append(self.weight)

    def __add__(self, other):
        return self.weight + 1

    def __iadd__(self, other):
        self.weight += 1
        return self

    def __getitem__(self, index):
        return self.memory[index]

    def __enter__(self):
        return self.weight

    def __exit__(self, *error):
        return None


class Scale:
    def __init__(self, factor):
        self.factor = factor

    def __call__(self, x):
        return self.factor * x


NAMES = {
    **{value.__name__: value for value in (Agent, Fraction, Pair, Role, Scale)},
    **{value.__name__: value for value in (contextlib, copy, dataclasses, itertools, numbers)},
    **{value.__name__: value for value in (operator, pickle, typing)},
    "abc": collections.abc,
    "A": "a",
    "SENTINEL": object(),
}

KINDS = {
    "bool": "i % 2 == 0",
    "int": "i % 3",
    "huge int": "10**20 + i",
    "float": "0.1 * i + 0.3",
    "complex": "i + 1j",
    "fraction": "Fraction(10**20 + i, 3)",
    "float64": "np.float64(0.5) * i",
    "int64": "np.int64(2) * i",
    "array": "np.ones(2) * i",
    "ragged array": "np.ones(1 + i % 2) * i",
    "masked array": "np.ma.array(np.arange(2.0) + i, mask=[0, 1])",
    "tuple": "(i, 1)",
    "ragged tuple": "(1,) * (1 + i % 2)",
    "named tuple": "Pair(i, np.ones(2) * i)",
    "text": "(A, 'b')[i % 2]",
    "list": "[i, 1]",
    "ragged list": "[1] * (1 + i % 2)",
    "nested list": "[[i], np.ones(2) * i]",
    "deque": "deque([i, 1])",
    "dict": "{1: np.ones(2) * i, 0: [i]}",
    "set": "{i, 9}",
    "frozenset": "frozenset({i, 9})",
    "optional": "(None, 0.5, SENTINEL)[i % 3]",
    "enum": "Role(i % 2)",
    "object": "Agent(1.0 * i, np.ones(2) * i, [i])",
    "callable": "Scale(i)",
    "iterator": "iter([i, 1, 2, 3, 4, 5, 6])",
}
"""The value of rank i."""

SOURCES = {
    "looked up": ("", "DATA[comm.rank]"),
    "from an array of objects": ("", "OBJECTS[comm.rank]"),
    "from per_rank": ("", "comm.per_rank(lambda i: DATA[i])"),
    "made by per_rank": ("", "comm.per_rank(lambda i: {kind})"),
    "computed": ("", "(lambda i: {kind})(comm.rank)"),
    "in the state": (", v=comm.per_rank(lambda i: DATA[i])", "s.v"),
}
RECEIVED = {
    "edge numbers": ("", "comm.neighbor_allgather(0.5 + comm.rank)"),
    "edge integers": ("", "comm.neighbor_allgather(comm.rank)"),
    "edge rows": ("", "comm.neighbor_allgather(np.arange(1.0, 3) * comm.rank)"),
    "edge rows in the state": (", v=comm.neighbor_allgather(x + comm.rank)", "s.v"),
    "a shared number": ("", "comm.allreduce(0.5 + comm.rank)"),
    "a shared array": ("", "comm.allgather(0.5 + comm.rank)"),
    "a shared array in the state": (", v=comm.allreduce(x + comm.rank)", "s.v"),
}
"""Results of operations, on a path, whose ranks have one or two neighbors."""
OF_DATA = ("looked up", "from an array of objects", "from per_rank")
"""These sources give a rank the same object."""

BINARY = ["+", "-", "*", "/", "//", "%", "**", "@", "&", "|", "^", "<<", ">>"]
OPERATORS = [
    *(f"r = v {op} v, v {op} 2, 2 {op} v" for op in ("+", "*")),
    *(f"r = v {op} v" for op in (*BINARY, "<", "<=", "==", "!=", ">", ">=", "and", "or")),
    *(f"r = 2 {op} v" for op in BINARY),
    *(f"r = w = v; r {op}= v; r = r, w" for op in BINARY),
    *(f"r = w = v; r {op}= 2; r = r, w" for op in BINARY),
    *(f"r = {op} v" for op in ("-", "+", "~", "not")),
    *(f"r = w = {a}; r += v; r = r, w" for a in ("[0]", "(0,)", "'c'", "deque([0])", "np.ones(2)")),
    "r = w = [0]; r *= v; r = r, w",
    "r = w = {0}; r |= v; r = r, w",
    "r = w = {0: 0}; r |= v; r = r, w",
    "r = w = [0]; r = operator.iadd(r, v), w",
    "r = [0] + v",
    "r = divmod(v, 2), divmod(7, v + 1), pow(v, 2)",
    "r = pow(v, 2, 5)",
]
CALLS = """
abs all any ascii bin bool bytes callable complex copy.copy copy.deepcopy dict float frozenset hex
int len list math.ceil math.floor math.trunc max min np.array np.copy np.iterable np.isscalar
np.ndim np.shape np.sum operator.index operator.length_hint range repr round set sorted str sum
tuple dataclasses.is_dataclass dataclasses.replace comm.allreduce
"""
EXPRESSIONS = """
v is None
v is True
v is not False
v is A
v is Role.SERVER
v is SENTINEL
v is v
v is DATA[1]
v[0] is v[0]
(None if v else A) is v
operator.is_(v, A)
id(v) == id(A)
type(v) == int
v.__class__.__name__
[isinstance(v, kind) for kind in (int, float, str, tuple, list, dict, np.ndarray, Agent)]
[isinstance(v, kind) for kind in (numbers.Number, abc.Sequence, abc.Mapping, abc.Iterator)]
isinstance(v, abc.Hashable)
isinstance(v, abc.Container)
isinstance(v, typing.SupportsFloat)
hasattr(v, "__add__")
hasattr(v, "shape"), hasattr(v, "extra"), hasattr(v, "_reads"), hasattr(v, "_fields")
getattr(v, "extra", 0)
v.tick
v._reads
v.prox is None
v.real, v.imag
v.weight + 1
v(2)
v[0]
v[-1:]
v[comm.rank % 2]
(5, 6, 7)[v]
{0: 5, 1: 6, A: 7, (1,): 8}.get(v)
1 in v
v in (1, A, None)
v in {1, A}
1 if v else 2
0 < v < 2
[*v]
[*reversed(v)]
[*zip(v, v)]
[*itertools.islice(v, 1)]
next(v)
next(iter(v))
{**v}
{v: 1}
[item for item in v]
(lambda *items: items)(*v)
(w := v), w
f"{v}"
f"{v!r}"
f"{v:>8}"
"%s" % v
"{}".format(v)
str((v, 1))
"-".join(v)
hash(v) == hash(1)
round(v, 1)
sum([v, v * 1e-17, v * 3, v * 1e-17 + 0.1, -4 * v])
pickle.loads(pickle.dumps(v))
vars(v).keys() >= {"extra"}
np.ma.sum(v)
(np.ma.zeros(2) + v).sum()
""".strip().splitlines()
STATEMENTS = """
r, w = v
r, *w = v; r = r, w
v[0] = 5; r = v
v[0] += 5; r = v
v[:1] = [7]; r = v
w = v[1]; w += 5; r = v
w = v[0]; w.append(5); r = v
del v[0]; r = v
v.append(5); r = len(v)
v.extend(k for k in (1, 2)); r = v
w = []; v.append(w); w.append(1); r = v
r = v.pop()
v.add(5); r = v
v.fill(5); r = v
v.sort(); r = v
np.add(v, 1, out=v); r = v
v.weight = 5.0; r = v.weight
v.weight += 1; r = v.weight
w = v.memory; w += 1; r = v.memory
v.log.append(1); r = len(v.log)
del v.weight
r = []; v.report(r)
w = copy.copy(v); w += v; r = v, w
assert v
raise ValueError(v)
global LAST; LAST = 1
import fractions; r = fractions.Fraction(v).numerator
for r in v: break
for item in v:\\n    v[-1] = 3\\n    r = item
for item in v:\\n    item += item\\nr = v
for item in v:\\n    if len(v) < 3: v.append(4)\\n    r = item
r = 0\\nwhile r < 2 and v: r += 1\\nelse: r += 10
with v as r: pass
with contextlib.suppress(TypeError): r = memoryview(v).nbytes
def inner():\\n    nonlocal r\\n    r = v\\ninner()
def items():\\n    yield v\\n    yield from v\\nr = [*items()]
class Local:\\n    value = v\\nr = Local().value
async def get(): return v\\ntry: get().send(None)\\nexcept StopIteration as end: r = end.value
try: r = 1 / v\\nexcept ZeroDivisionError: r = 0
try: r = v[1]\\nexcept LookupError: r = 0
try: r = memoryview(v).nbytes\\nexcept TypeError: r = 0
try: r = memoryview(v).nbytes\\nexcept (KeyError, Exception): r = 0
try: r = memoryview(v).nbytes\\nexcept KeyError: r = 1\\nexcept: r = 0
try: r = memoryview(v).nbytes\\nexcept* TypeError: r = 0
try:\\n  try: r = memoryview(v).nbytes\\n  except TypeError: raise KeyError\\nexcept KeyError: r = 0
for _ in (1,):\\n    try: r = memoryview(v).nbytes\\n    finally: continue
try: r = v\\nfinally: w = 1
match v:\\n    case True: r = 1\\n    case None: r = 2
match v:\\n    case 1 | "a": r = 1\\n    case Role.CLIENT: r = 2
match v:\\n    case [r, _]: pass
match v:\\n    case {1: r}: pass
match v:\\n    case int(r) | str(r): pass\\n    case Agent(extra=r) | Pair(r, _): pass
""".strip().splitlines()
LINES = [
    *OPERATORS,
    *(f"r = {name}(v)" for name in CALLS.split()),
    *(f"r = {expression}" for expression in EXPRESSIONS),
    *(statement.replace("\\n", "\n") for statement in STATEMENTS),
]


def describe(value):
    """Return a value in a form that == compares bitwise, and by its types."""
    if isinstance(value, np.ma.MaskedArray):
        return repr(value)
    if isinstance(value, np.ndarray) and not value.dtype.hasobject:
        return type(value), value.dtype, value.shape, value.tobytes()
    if isinstance(value, ByRank) and type(value[0]) is str and " at 0x" in value[0]:
        return describe(value[0])  # the texts of the ranks differ only in addresses
    if isinstance(value, dict):
        return type(value), [*map(describe, value.items())]
    if isinstance(value, np.ndarray):
        return value.shape, [*map(describe, value.flat)]
    if isinstance(value, (list, tuple, deque)):
        return type(value), [*map(describe, value)]
    if isinstance(value, (Agent, Scale)):
        return describe(vars(value))
    if hasattr(value, "__next__"):
        return operator.length_hint(value)
    return type(value), repr(value).partition(" at 0x")[0]


def observe(line, kind, source, backend):
    """Return the results or the error of a run, the user's data after it, and its path."""
    make = eval(f"lambda i: {KINDS[kind]}", {**NAMES, "np": np, "deque": deque})
    data = [*map(make, range(N))]
    objects = np.empty(N, object)
    for rank, value in enumerate(data):
        objects[rank] = value
    kept, value = (SOURCES | RECEIVED)[source]
    graph = topology.path(N) if source in RECEIVED else topology.ring(N)
    body = "\n".join(" " * 8 + part for part in line.splitlines())
    text = SOURCE.format(kept=kept, value=value.format(kind=KINDS[kind]), line=body)
    with warnings.catch_warnings(action="ignore"):
        algorithm = build(text, "of the data model", **NAMES, DATA=data, OBJECTS=objects)
        try:
            history = dectool.solve(
                algorithm, topology=graph, x0=np.zeros(1), steps=2, backend=backend
            )
        except Exception as error:
            return type(error), None, "error"
    return describe(history.state["r"]), describe(data), history.about["execution"]


def find_differences(line):
    """Return the cases of a line that differ from "sim", and the number that were vectorized."""
    differences = []
    vectorized = 0
    for kind in KINDS:
        if "10**20" in KINDS[kind] and re.search(r"\*\*|pow|<<", line):  # that would never end
            continue
        if kind == "enum" and "weight" in line:  # all runs share its members
            continue
        plain = observe(line, kind, "from per_rank", "sim")
        for source in ["from per_rank"] if plain[2] == "error" else SOURCES:
            *found, path = observe(line, kind, source, "stacked")
            vectorized += path in ("batched", "indexed")
            if path == "error" or (source in OF_DATA and found == [*plain[:2]]):
                continue
            *expected, _ = observe(line, kind, source, "sim")
            if found != expected:
                differences.append(f"{kind}, {source}: {path}")
    for source in RECEIVED:
        *found, path = observe(line, "int", source, "stacked")
        if path != "error" and found != [*observe(line, "int", source, "sim")[:2]]:
            differences.append(f"{source}: {path}")
    return differences, vectorized


@pytest.mark.slow
@pytest.mark.sample(8)
@pytest.mark.parametrize("line", LINES)
def test_a_line_equals_sim_for_every_value(line):
    assert find_differences(line)[0] == []


@pytest.mark.slow
def test_the_values_are_vectorized_at_all():
    assert find_differences("r = v")[1] > len(KINDS) * len(SOURCES) / 3
