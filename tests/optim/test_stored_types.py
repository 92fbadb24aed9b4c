"""Every way to save a state accepts the same types, and keeps them."""

import argparse
import copy
import dataclasses
import enum
import io
import json
import pickle
import sys
import tempfile
from collections import Counter, OrderedDict, defaultdict, deque, namedtuple
from pathlib import Path, PureWindowsPath
from typing import Any, NamedTuple

import numpy as np
import pytest
import torch
from hypothesis import example, given, settings, strategies as st

import dectool
from dectool import optim, problems, sim, topology
from dectool._io._containers import KINDS, rebuild, take_apart
from dectool._io._json import from_json, to_json
from dectool.algorithms import Algorithm, State, _states
from dectool.errors import ArgumentTypeError, DataError
from dectool.optim._checkpoint._storage import flatten, unflatten
from dectool.optim._engine._merge import merge


class Phase(enum.IntEnum):
    WARM = 1


class Best(NamedTuple):
    loss: Any
    step: int


@dataclasses.dataclass
class Record:
    value: Any


@dataclasses.dataclass(frozen=True, slots=True)
class Frozen:
    value: Any


def describe(value):
    """Return a form of a value that is equal only for equal types and contents."""
    if isinstance(value, (np.ndarray, np.generic)):
        content = value.dtype, value.shape, repr(value.tolist())
    elif isinstance(value, np.random.Generator):
        content = copy.deepcopy(value).random(2).tolist()
    elif isinstance(value, (dict, State)):
        content = [*map(describe, value.items())], getattr(value, "default_factory", None)
    elif isinstance(value, (set, frozenset)):
        content = sorted(map(repr, map(describe, value)))
    elif isinstance(value, (list, tuple, deque)):
        content = [*map(describe, value)], getattr(value, "maxlen", None)
    else:
        content = describe(value.value) if isinstance(value, (Record, Frozen)) else repr(value)
    return type(value), content


SCALARS = [None, True, -(2**70), float("inf"), 1 - 2j, "é", b"", b"\xff", np.float64(0.1)]
SCALARS += [np.float32(0.1), np.uint64(2**63), np.bool_(True), np.str_(""), np.datetime64("2020")]
DTYPES = ["?", "u4", "f2", "c16", "U2", "m8[s]", "g", [("a", "i2"), ("b", "f4")]]
LEAVES = [*SCALARS, *(np.ones((2, 1), dtype) for dtype in DTYPES), np.ones(()), np.ones(0, "u8")]
LEAVES += [Phase.WARM, np.random.default_rng(1), np.random.Generator(np.random.MT19937(2))]
KEYS = ["k", 1, (1, "a"), frozenset([2]), Best(1, 2), Frozen(3), np.int8(4), b"k", (1j,)]
CONTAINERS = [
    lambda x, key: [x],
    lambda x, key: (x, {key}),
    lambda x, key: {key: x},
    lambda x, key: deque([x], maxlen=3),
    lambda x, key: OrderedDict([("z", 0), (key, x)]),
    lambda x, key: defaultdict(list, {key: x}),
    lambda x, key: Best(x, Counter({key: 2})),
    lambda x, key: Record(x),
    lambda x, key: Frozen(x),
    lambda x, key: State(inner=x),
]
VALUES = st.recursive(
    st.sampled_from(LEAVES),
    lambda inner: st.builds(
        lambda wrap, x, key: wrap(x, key),
        st.sampled_from(CONTAINERS),
        inner | st.lists(inner, max_size=3),
        st.sampled_from(KEYS),
    ),
    max_leaves=8,
)
EVERYTHING = [LEAVES, dict.fromkeys(KEYS), [wrap(np.ones(1), KEYS[3]) for wrap in CONTAINERS]]


@dataclasses.dataclass(frozen=True)
class Carrier(Algorithm):
    """Has a value in its state, and reports what each step finds."""

    create: Any = dataclasses.field(repr=False)
    report: Any = dataclasses.field(repr=False, default=lambda value: None)

    def init(self, comm, x, grad):
        return State(x=x, extra=self.create())

    def step(self, comm, s, grad):
        self.report(s.extra)
        return s.replace(x=s.x - 0.1 * grad(s.x))


@dataclasses.dataclass(frozen=True)
class Sharer(optim.Strategy):
    """Has a value that a restarted rank gets only from its peer."""

    value: Any = dataclasses.field(repr=False)
    tolerance = optim.AWC().tolerance
    kinds = {"extra": "shared"}  # noqa: RUF012

    def init(self, r):
        return State(extra=None if r.comm.rejoining else self.value)

    def step(self, r, s):
        r.comm.neighbor_allreduce(np.ones(1))
        return s


def create(comm, strategy):
    x = torch.nn.Parameter(torch.zeros(1))
    return optim.DistributedOptimizer(torch.optim.SGD([x], lr=1.0), comm, strategy)


def step(optimizer):
    optimizer.param_groups[0]["params"][0].sum().backward()
    optimizer.step()


def by_solve(value, folder):
    problem = problems.Quadratic.random(2, 2, seed=0)
    # solve would stack arrays outside a dataclass, and seed the generators of a closure.
    pickled = pickle.dumps(Record(value))
    algorithm = Carrier(lambda: pickle.loads(pickled))
    history = dectool.solve(
        algorithm, problem, topology=topology.complete(2), steps=1, backend="sim"
    )
    extras = dectool.History.load(history.save(f"{folder}/run.npz")).state["extra"]
    return {"solve": extras[1].value}


def by_training(value, folder):
    def train(comm):
        optimizer = create(comm, Carrier(lambda: value))
        optimizer.register(box=[value])
        step(optimizer)
        step(optimizer)
        optim.save(folder, optimizer, extra=value)
        torch.save(optimizer.state_dict(), file := io.BytesIO())
        seen = []
        resumed = create(comm, Carrier(lambda: None, seen.append))
        resumed.register(box=(box := []))
        results = {"keyword": optim.load(folder, resumed)["extra"], "registered": box[0]}
        step(resumed)
        results["strategy"] = seen[-1]
        resumed = create(comm, Carrier(lambda: None, seen.append))
        resumed.load_state_dict(torch.load(io.BytesIO(file.getvalue()), weights_only=True))
        seen.clear()
        step(resumed)
        return {**results, "state_dict": seen[-1]}

    return dectool.run(train, n=1).values[0]


def by_rejoin(value):
    def train(comm):
        optimizer = create(comm, Sharer(value))
        optimizer.register(box=(box := [] if comm.rejoining else [value]))
        for _ in comm.steps(6):
            comm.elapse(1.0)
            step(optimizer)
        return {"rejoin": optimizer._lifecycle.state.extra, "registered in a rejoin": box[0]}

    crash = sim.Crash(rank=1, at=1.5, restart_after=1.0)
    results = dectool.run(train, n=2, faults=[crash], missing="self").values[1]
    assert results["rejoin"] is not value or not isinstance(value, list)
    return results


@pytest.mark.slow
@settings(max_examples=15, derandomize=True, deadline=None, database=None)
@example(EVERYTHING)
@given(VALUES)
def test_all_ways_to_save_keep_a_value(value):
    with tempfile.TemporaryDirectory() as folder:
        results = by_solve(value, folder) | by_training(value, folder) | by_rejoin(value)
    results["message"] = from_json(json.loads(json.dumps(to_json(value, None))), None)
    for way, result in results.items():
        assert describe(result) == describe(value), way


def test_a_checkpoint_keeps_the_settings_of_a_script(tmp_path):
    output, layers = Path("runs") / "first", [1, 2]
    args = argparse.Namespace(output=output, log=output, layers=layers, dtype=torch.bfloat16)
    settings = [torch.__version__, torch.device("cuda", 1), np.dtype("f2"), PureWindowsPath("c:/")]
    settings += [args, Record(output), {output: layers}]

    def train(comm):
        optimizer = create(comm, optim.AWC())
        optimizer.register(box=(box := [output]))
        optim.save(tmp_path, optimizer, extra=settings)
        box.clear()
        return optim.load(tmp_path, optimizer)["extra"], box

    loaded, box = dectool.run(train, n=1).values[0]
    assert (loaded, box) == (settings, [output])
    assert [*map(type, loaded)] == [*map(type, settings)]
    assert loaded[4].layers is loaded[6][output]


def test_the_example_has_every_kind():
    text = json.dumps(flatten(EVERYTHING).structure)
    assert [kind for kind in KINDS if f'"typed": ["{kind}"' not in text] == []


def test_a_class_that_is_not_loaded_is_replaced_and_not_imported():
    pair = rebuild("namedtuple", ("this", "Pair", ("a", "b")), [1, 2])
    record = rebuild("dataclass", ("this", "Outer.Record", ("a",), True), {"a": 1})
    assert (repr(pair), repr(record)) == ("Pair(a=1, b=2)", "Outer.Record(a=1)")
    assert take_apart(pair).about == ("this", "Pair", ("a", "b"))
    assert "this" not in sys.modules
    assert type(rebuild("namedtuple", (__name__, "Best", ("other",)), [1])) is not Best
    assert type(rebuild("dataclass", ("io", "BytesIO", (), False), {})) is not io.BytesIO
    with pytest.raises(ValueError, match="OBJECT"):
        rebuild("scalar", "|O", "00" * 8)
    with pytest.raises(DataError, match="upgrade"):
        rebuild("later", None, None)


def test_a_module_is_not_stored_as_a_dataclass():
    module = dataclasses.make_dataclass("Net", [], bases=(torch.nn.Module,))()
    with pytest.raises(ArgumentTypeError, match="net has type Net"):
        flatten({"net": module})


def test_merge_takes_from_the_live_value_what_is_not_stored():
    @dataclasses.dataclass
    class Local:
        function: Any
        k: int

    pair = namedtuple("Pair", "function k")

    def build(function, k):
        cyclic = Local(function, k)
        cyclic.me = cyclic
        table = defaultdict(lambda: 7, k=k)
        return [cyclic, pair(function, k), deque([function, k], 2), table, {function}]

    own = build(len, 1)
    merged = merge(own, unflatten(*flatten(build(print, 2), lenient=True)))
    assert merged == [Local(len, 2), (len, 2), deque([len, 2]), {"k": 2}, {len}]
    assert (type(merged[1]), merged[2].maxlen, merged[3]["new"]) == (pair, 2, 7)


@pytest.mark.slow
def test_containers_are_restored_in_place(tmp_path):
    def build(k):
        return {"a": deque([k], 2), "b": {k}, "c": Record({k: k}), "d": Counter({k: k})}

    def train(comm):
        optimizer = create(comm, optim.DiLoCo(2))
        optimizer.register(**build(1))
        step(optimizer)
        assert optimizer.state_dict()["distributed"]["format"] == 1  # earlier versions read it
        assert create(comm, Sharer({1})).state_dict()["distributed"]["format"] == 2
        optim.save(tmp_path, optimizer)
        optimizer.register(**(objects := build(2)))
        optim.load(tmp_path, optimizer)
        return objects

    assert describe(dectool.run(train, n=1).values[0]) == describe(build(1))


def test_the_nodes_of_earlier_formats_are_read():
    two = {"kind": "plain", "value": 2}
    pairs = [{"kind": "tuple", "items": [{"kind": "plain", "value": "a"}, two]}]
    nodes = [
        ({"kind": "deque", "items": [two], "fields": None, "maxlen": 3}, deque([2], 3)),
        ({"kind": "frozenset", "items": [two], "fields": None, "maxlen": None}, frozenset([2])),
        ({"kind": "Counter", "items": pairs}, Counter(a=2)),
        ({"kind": "State", "items": pairs}, State(a=2)),
        ({"kind": "plain", "value": {"other": "2j"}}, 2j),
        ({"kind": "scalar", "key": "k"}, np.int8(1)),
    ]
    for node, value in nodes:
        assert describe(_states.decode(node, {"k": np.ones((), "i1")})) == describe(value)
    assert repr(_states.decode({"kind": "P", "items": [two], "fields": ["a"]}, {})) == "P(a=2)"
    stored = {"list": [{"set": [1]}, {"counter": [["a", 2]]}, {"bytes": "ff"}]}
    assert describe(unflatten(stored, {})) == describe([{1}, Counter(a=2), b"\xff"])
