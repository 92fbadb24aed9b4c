"""Values of the standard library and NumPy in a state: each resumes exactly, or is refused."""

import array
import collections
import copy
import dataclasses
import datetime
import decimal
import enum
import fractions
import functools
import io
import ipaddress
import itertools
import pathlib
import pickle
import random
import re
import types
import uuid
import warnings

import numpy as np

import dectool
from dectool import problems
from dectool.algorithms import Algorithm, State
from dectool.errors import ArgumentTypeError

Phase = enum.IntEnum("Phase", "COARSE FINE")
Mode = enum.StrEnum("Mode", "PUSH PULL")
Side = enum.Enum("Side", {"LEFT": (0, 1), "RIGHT": (1, 0)})
Option = enum.IntFlag("Option", "A B")
Pair = collections.namedtuple("Pair", "low high")
Meters = type("Meters", (float,), {"__module__": __name__})
Row = type("Row", (tuple,), {"__module__": __name__})
Log = type("Log", (list,), {"__module__": __name__})
Window = type("Window", (collections.deque,), {"__module__": __name__})


@dataclasses.dataclass
class Box:
    item: object


@dataclasses.dataclass(frozen=True, slots=True)
class Slots:
    item: object


def _spawned(rng, count):
    rng.spawn(count)
    return rng


def _labeled(value):
    value.label = "a"
    return value


def _twice(value, wrap):
    return [value, wrap(value)]


def _cycle():
    box = Box(None)
    box.item = box
    return box


STORED = {
    "IntEnum": lambda r, x, comm: Phase.COARSE,
    "IntEnum by rank": lambda r, x, comm: Phase(1 + r % 2),
    "IntEnum or int": lambda r, x, comm: 1 if r else Phase.COARSE,
    "StrEnum as a key": lambda r, x, comm: {"push" if r else Mode.PUSH: x},
    "Enum": lambda r, x, comm: [*Side][r % 2],
    "one flag": lambda r, x, comm: Option.B,
    "equal keys": lambda r, x, comm: {(1, 1.0, True)[r % 3]: x},
    "maxlen by rank": lambda r, x, comm: collections.deque([x], maxlen=2 + r),
    "factory by rank": lambda r, x, comm: collections.defaultdict((int, list)[r % 2]),
    "Counter": lambda r, x, comm: collections.Counter("ab" * r),
    "OrderedDict": lambda r, x, comm: collections.OrderedDict(b=x, a=r),
    "frozenset": lambda r, x, comm: frozenset({(r, "a"), 2j}),
    "named tuple": lambda r, x, comm: Pair(x, float("nan")),
    "array in a dataclass": lambda r, x, comm: _twice(x + 1, Box),
    "list in slots": lambda r, x, comm: _twice([r], Slots),
    "view in a dataclass": lambda r, x, comm: _twice(x + 1, lambda y: Box(y[1:])),
    "Fortran in a dataclass": lambda r, x, comm: Box(np.outer(x, x + 1).T),
    "big-endian": lambda r, x, comm: np.arange(3.0).astype(">f8"),
    "structured": lambda r, x, comm: np.array([(r, 0.5)], "i2,f4"),
    "strings": lambda r, x, comm: np.array(["a" * (r + 1)]),
    "datetime64": lambda r, x, comm: np.datetime64(r, ("D", "s")[r % 2]),
    "timedelta64": lambda r, x, comm: np.array([r, "NaT"], "m8[s]"),
    "float16": lambda r, x, comm: np.float16(r),
    "str_": lambda r, x, comm: np.str_("a") if r else "a",
    "empty": lambda r, x, comm: np.zeros((0, r)),
    "broadcast": lambda r, x, comm: _twice(x + 1, lambda y: np.broadcast_to(y, (2, 3))),
    "spawned": lambda r, x, comm: _spawned(np.random.default_rng(7), r),
    "Philox": lambda r, x, comm: np.random.Generator(np.random.Philox(r)),
    "numbered stream": lambda r, x, comm: comm.rng("noise", 3),
    "stream that has spawned": lambda r, x, comm: _spawned(comm.rng("noise"), 2),
    "copy of a stream": lambda r, x, comm: _twice(comm.rng("noise"), copy.deepcopy),
    "stream in a dataclass": lambda r, x, comm: _twice(comm.rng("noise"), Box),
}
"""Functions of a rank, its x and its communicator."""

REFUSED = {
    "two flags": lambda r, x, comm: Option.A | Option.B,
    "masked": lambda r, x, comm: np.ma.array([1.0, 2.0], mask=[r == 2, False]),
    "recarray": lambda r, x, comm: np.rec.array([(1, 0.5)], "i2,f4"),
    "objects": lambda r, x, comm: np.array([None, "a"]),
    "StringDType": lambda r, x, comm: np.array(["a"], "T"),
    "dtype": lambda r, x, comm: np.dtype("f4"),
    "overlap": lambda r, x, comm: (lambda y: [y[:2], y[1:]])(x + 1),
    "RandomState": lambda r, x, comm: np.random.RandomState(r),
    "SeedSequence": lambda r, x, comm: np.random.SeedSequence(r),
    "polynomial": lambda r, x, comm: np.polynomial.Polynomial([1, r]),
    "float subclass": lambda r, x, comm: Meters(r),
    "tuple subclass": lambda r, x, comm: Row((r,)),
    "list subclass": lambda r, x, comm: Log([r]),
    "deque subclass": lambda r, x, comm: Window([r]),
    "local class": lambda r, x, comm: collections.namedtuple("Local", "a")(r),
    "attribute": lambda r, x, comm: _labeled(collections.OrderedDict()),
    "own factory": lambda r, x, comm: collections.defaultdict(Row),
    "cycle": lambda r, x, comm: _cycle(),
    "on one rank": lambda r, x, comm: Meters(1) if r == 3 else 1.0,
    "ChainMap": lambda r, x, comm: collections.ChainMap({"a": r}),
    "UserList": lambda r, x, comm: collections.UserList([r]),
    "namespace": lambda r, x, comm: types.SimpleNamespace(a=r),
    "array": lambda r, x, comm: array.array("d", [r]),
    "bytearray": lambda r, x, comm: bytearray(r),
    "range": lambda r, x, comm: range(r),
    "slice": lambda r, x, comm: slice(r),
    "Fraction": lambda r, x, comm: fractions.Fraction(r, 3),
    "Decimal": lambda r, x, comm: decimal.Decimal(r),
    "date": lambda r, x, comm: datetime.date(2000, 1, 1 + r),
    "struct_time": lambda r, x, comm: datetime.date(2000, 1, 1).timetuple(),
    "path": lambda r, x, comm: pathlib.PurePath("a"),
    "UUID": lambda r, x, comm: uuid.UUID(int=r),
    "address": lambda r, x, comm: ipaddress.ip_address(r),
    "pattern": lambda r, x, comm: re.compile("a"),
    "StringIO": lambda r, x, comm: io.StringIO("a"),
    "Random": lambda r, x, comm: random.Random(r),
    "iterator": lambda r, x, comm: iter([r, 1]),
    "partial": lambda r, x, comm: functools.partial(abs, r),
    "class": lambda r, x, comm: float,
    "Ellipsis": lambda r, x, comm: ...,
}
VALUES = STORED | REFUSED


def describe(value, comm, seen):
    """Return a value's pickle, and what that omits: byte order, and what is one object."""
    if isinstance(value, np.ndarray):
        shared = [np.shares_memory(value, other) for other in seen if type(other) is np.ndarray]
        seen.append(value)
        return type(value), value.dtype.str, value.flags.fnc, repr(value), value.tobytes(), shared
    same = [value is other for other in (*seen, comm.rng("noise"))]
    if isinstance(value, np.random.Generator):
        return same, repr(value.bit_generator.state), copy.deepcopy(value).spawn(1)[0].random()
    if isinstance(value, (Box, Slots)):
        return type(value), describe(value.item, comm, seen)
    if isinstance(value, (list, tuple, collections.deque)):
        seen += [value] * (type(value) is list)
        items = [describe(item, comm, seen) for item in value]
        return type(value), same, getattr(value, "maxlen", None), items
    if isinstance(value, (dict, frozenset)):
        return type(value), repr(value if isinstance(value, dict) else sorted(map(repr, value)))
    return pickle.dumps(value)


@dataclasses.dataclass(frozen=True)
class Holder(Algorithm):
    """Gets the field in step ``since``, and in step 4 replaces it by its description."""

    kind: str
    since: int

    def init(self, comm, x, grad):
        return State(x=x)

    def step(self, comm, s, grad):
        x = comm.neighbor_allreduce(s.x) - 0.01 * grad(s.x)
        if grad.step == 4:
            return State(x=x, seen=repr(describe(s.held, comm, [])))
        if grad.step == self.since:
            return State(x=x, held=VALUES[self.kind](comm.rank, s.x * 2, comm))
        return s.replace(x=x)


def run(kind, since, problem, **options):
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".*creates a random generator")
        return dectool.solve(Holder(kind, since), problem, **options)


def check(kind, file, since=0, size=4, **options):
    """Return whether a value resumes exactly; if not, the checkpoint must be refused."""
    problem = problems.Quadratic.random(size, 3, seed=0)
    solve = functools.partial(run, kind, since, problem)
    try:
        solve(steps=4, checkpoint=file, checkpoint_every=2, **options)
    except ArgumentTypeError as error:
        refusal = error
    else:
        resumed = solve(steps=5, resume=file, backend=options["backend"])
        whole = solve(steps=5, backend="sim")
        assert resumed.state["seen"] == whole.state["seen"], kind
        np.testing.assert_array_equal(resumed.x, whole.x)
        return True
    assert "'held'" in str(refusal), kind
    assert refusal.history.step == (4 if since else 1), kind
    assert dectool.History.load(file).step == 2 if since else not file.exists(), kind
    return False


def count_resumed(folder):
    """Check all values on both simulators; return how many resume, and how many are refused."""
    counts = collections.Counter()
    for number, kind in enumerate(VALUES):
        cases = itertools.product(("stacked", "sim"), (0, 2))
        (verdict,) = {
            check(
                kind, pathlib.Path(folder, f"{number}{backend}{since}.npz"), since, backend=backend
            )
            for backend, since in cases
        }
        counts[verdict] += 1
    return counts[True], counts[False]
