"""What a script has changed in its modules, the ranks have changed too."""

from __future__ import annotations

import functools
import io
import math
import os
import random
import sys
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np
import pytest

import dectool
from dectool._user_code import _modules
from dectool.errors import ArgumentError
from tests.mpi.user_modules import SETTINGS, Load, both

pytestmark = pytest.mark.slow

pytest.importorskip("mpi4py", reason="needs the extra mpi: pip install '.[mpi]'")

PROGRAM = """
import {0} as settings
from {0} import options

def program(comm):
    return settings.state(), options.name, options is settings.options
"""


def test_settings_that_the_script_changed_hold_on_ranks(
    load: Load, cluster: dectool.Cluster
) -> None:
    settings: Any = load("settings_made_here", SETTINGS)
    program = load("program_made_here", PROGRAM.format("settings_made_here")).program
    here, there = both(program, cluster)
    assert here == there
    settings.LR = 0.5
    settings.SIZES.append(7)
    settings.Config.depth = 9
    settings.options.name = "changed"
    settings.options.tags.append(3)
    settings.loose.x = 4
    settings.double = lambda x: 100 * x
    settings.ADDED = {"a": (1, None)}
    here, there = both(program, cluster)
    assert here[0] == (0.5, [1, 2, 7], 9, "changed", [3], 4, 100, False, {"a": (1, None)})
    assert here == there
    settings.LR, settings.Config.depth, settings.options.name = 0.1, 3, "b"
    here, there = both(program, cluster)
    assert here[0][:4] == (0.1, [1, 2, 7], 3, "b")
    assert here == there


def test_generated_methods_are_not_changes(load: Load) -> None:
    """A change makes every rank import the module, even if the program does not use it."""
    text = f"{SETTINGS}\nimport typing\nclass Point(typing.NamedTuple):\n    x: int\n"
    load("generated_here", text)
    assert _modules.changes(["generated_here"]) == {}


COMPUTED = """
import os, pathlib, numpy
BATCH = 32
STEPS = 10 * BATCH
OPT = dict(lr=0.1)
OUT = pathlib.Path("runs")
SEED = int(os.environ.get("SEED_OF_A_TEST", 0))
MASK = None
UNCHANGED = numpy.arange(3) * BATCH
"""


def test_overrides_of_simple_expressions_hold_on_ranks(
    load: Load, cluster: dectool.Cluster
) -> None:
    settings: Any = load("overridden_here", COMPUTED)
    assert _modules.changes(["overridden_here"]) == {}
    # STEPS is what its expression gives for the new BATCH, but ranks compute it from the old one.
    settings.BATCH, settings.STEPS, settings.OPT["lr"] = 8, 80, 0.5
    settings.OUT, settings.SEED, settings.MASK = Path("other"), 3, np.array([True, False])

    def program(comm: Any) -> Any:
        return settings.STEPS, settings.OPT, settings.OUT, settings.SEED, settings.MASK.tolist()

    assert both(program, cluster) == ((80, {"lr": 0.5}, Path("other"), 3, [True, False]),) * 2


ALIASES = """
import math, numpy as np
def relu(x):
    return max(x, 0)
UFUNC = np.sin
BUILTIN = math.sin
OWN = relu
KIND = np.float32
draw = np.random.default_rng(0).normal
"""


def test_another_function_for_an_alias_holds_on_ranks(load: Load, cluster: dectool.Cluster) -> None:
    settings: Any = load("aliased_here", ALIASES)
    assert _modules.changes(["aliased_here"]) == {}

    def program(comm: Any) -> Any:
        return settings.UFUNC(0), settings.BUILTIN(0), settings.OWN(0), settings.KIND.__name__

    settings.UFUNC = np.cos
    settings.BUILTIN = math.exp
    settings.OWN = lambda x: x + 1
    settings.KIND = np.float64
    assert both(program, cluster) == ((1, 1, 1, "float64"),) * 2
    settings.UFUNC = np.sin
    settings.OWN = settings.relu
    assert both(program, cluster) == ((0, 1, 0, "float64"),) * 2


def test_a_patch_of_its_target_is_no_change_of_an_alias(
    load: Load, monkeypatch: pytest.MonkeyPatch
) -> None:
    load("patched_here", "import math, sys\nroot = math.cbrt\nlog = sys.stderr.write\n")
    monkeypatch.setattr(math, "cbrt", math.sqrt)
    monkeypatch.setattr(sys, "stderr", io.StringIO())
    assert _modules.changes(["patched_here"]) == {}


def test_ranks_that_are_older_than_a_variable_get_its_value(
    load: Load, cluster: dectool.Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SEED_OF_A_TEST", "3")
    monkeypatch.setattr(sys, "argv", ["script.py", "7"])
    settings: Any = load("older_here", f"{COMPUTED}\nimport sys\nSIZE = int(sys.argv[1])")
    assert both(lambda comm: (settings.SEED, settings.SIZE), cluster) == ((3, 7),) * 2


MODEL = """
import argparse, contextlib, functools, operator, threading
from collections import defaultdict
from dataclasses import dataclass
import numpy as np

A = np.linspace(0, 1, 6000).reshape(3, -1)
FIRST = A[0]
ROWS = [[float(i), str(i)] for i in range(2000)]
WORDS = {"a", "bc", "def"}
_scale = 1.0
args = argparse.Namespace(lr=0.1, layers=[1, 2])
alias = args
OPTIONS = np.tanh, defaultdict(int)
shift = functools.partial(operator.add, 1)
LOCK = threading.Lock()
MISSING = object()
OPTIONAL = 5
rng = np.random.default_rng(0)

class Loss:
    _power = 2
    def __init__(self, weight=1.0):
        self.weight = weight
    def __call__(self, x):
        return self.weight * x**self._power
    @staticmethod
    def offset():
        return 0

class Other(Loss):
    _power = 3

@dataclass
class Step:
    size: float = 1.0
    def __post_init__(self): ...

loss = Loss()

def make(factor):
    return lambda x: factor * _scale * x

times = make(2)

def clip(x, most=10.0, *, least=MISSING):
    return min(x, most) if least is MISSING else max(least, min(x, most))

clip.bias = 0

@functools.cache
def cached(x=1):
    return x

@contextlib.contextmanager
def opened(x=1):
    yield x

def read():
    with LOCK, opened() as value:
        return [
            A.sum(), FIRST.sum(), np.shares_memory(A, FIRST), ROWS[-1][0], sorted(WORDS), args.lr,
            alias.layers, alias is args, OPTIONS[0](1.0), dict(OPTIONS[1]), shift(1), loss(2.0),
            Loss()(3.0), Loss.offset(), Step().size, times(1), clip(20), clip.bias, cached(), value,
            globals().get("OPTIONAL"), rng.bit_generator.seed_seq.entropy,
        ]
"""
EDITS = [
    "m.A = m.A / {0}",
    "m.A[2, 5] += {0}",
    "m.A *= {0}",
    "m.FIRST = m.A[1, {0}:]",
    "m.FIRST = m.FIRST + {0}",
    "m.ROWS[-1][0] = {0}",
    "m.WORDS.add('{0}')",
    "m._scale = {0}",
    "m.args.lr = {0}",
    "m.alias.layers.append({0})",
    "m.args = m.argparse.Namespace(lr={0})",
    "m.OPTIONS = np.cos, m.OPTIONS[1]",
    "m.OPTIONS[1]['count'] += {0}",
    "m.shift = m.functools.partial(m.operator.mul, {0})",
    "m.loss.weight = {0}",
    "m.loss = m.Other({0})",
    "m.Loss = m.Other",
    "m.Loss._power = {0}",
    "m.Loss.__call__ = lambda self, x: {0} * x",
    "m.Loss.offset = staticmethod(lambda: {0})",
    "m.Loss.__init__.__defaults__ = ({0},)",
    "m.Step.__init__.__defaults__ = ({0},)",
    "m.times = m.make({0})",
    "m.clip.__defaults__ = ({0},)",
    "m.clip.__kwdefaults__ = dict(least=m.MISSING, unused={0})",
    "m.clip.bias = {0}",
    "m.clip = m.functools.wraps(m.clip)(lambda x, old=m.clip: {0} + old(20))",
    "m.cached.__wrapped__.__defaults__ = ({0},)",
    "m.opened.__wrapped__.__defaults__ = ({0},)",
    "vars(m).pop('OPTIONAL', None)",
    "m.rng = np.random.default_rng({0})",
]


def edit(module: ModuleType, statement: str) -> None:
    """Run a statement as a script does."""
    exec(statement, {"__name__": "__main__", "m": module, "np": np})


@pytest.fixture
def model(load: Load, request: pytest.FixtureRequest) -> Any:
    return load(f"model_{abs(hash(request.node.name))}", MODEL)


def test_every_kind_of_edit_reaches_the_ranks(model: Any, cluster: dectool.Cluster) -> None:
    for number, statement in enumerate(["pass", *EDITS], start=2):
        edit(model, statement.format(number))
        model.cached.cache_clear()
        assert cluster.run(lambda comm: model.read(), 2).values == [model.read()] * 2, statement


@pytest.mark.sample(3)
@pytest.mark.parametrize("seed", range(30))
def test_generated_edits_give_the_bits_of_the_simulator(
    seed: int, model: Any, cluster: dectool.Cluster
) -> None:
    def program(comm: Any) -> Any:
        model.cached.cache_clear()
        return model.read(), comm.allreduce(model.loss(model.A + comm.rank)).tobytes()

    rng = random.Random(seed)
    for _ in range(4):
        for statement in rng.choices(EDITS, k=rng.randint(1, 4)):
            edit(model, statement.format(rng.randint(2, 9)))
        here, there = both(program, cluster)
        assert here == there


def test_a_cluster_follows_ties_caches_and_modules_that_change_others(
    load: Load, cluster: dectool.Cluster
) -> None:
    text = "import functools\nLR = 1\na, b = [0], [0]\nscaled = functools.cache(lambda: 10 * LR)"
    config: Any = load("swept_here", text)
    for config.LR in (1, 2):
        assert cluster.run(lambda comm: config.scaled(), 2).values == [10 * config.LR] * 2
    config.b = config.a
    assert cluster.run(lambda comm: config.a is config.b, 2).values == [True] * 2
    load("override_here", "import swept_here\nswept_here.LR = 5\nswept_here.loss = lambda: 3")
    config.LR = 1
    assert cluster.run(lambda comm: (config.LR, config.loss()), 2).values == [(1, 3)] * 2


def test_an_alias_in_the_script_stays_one(model: Any, cluster: dectool.Cluster) -> None:
    args, missing = model.args, model.MISSING
    args.lr = 2

    def program(comm: Any) -> Any:
        return args is model.args, model.clip(20, least=missing)

    assert cluster.run(program, 2).values == [(True, 10)] * 2


def test_an_unchanged_module_is_not_sent_nor_imported_again(
    model: Any, cluster: dectool.Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dectool.backends._jobs._workers.WorkerPool.call", None)
    cluster.run(lambda comm: model.ROWS.append([comm.rank]), 2)
    assert cluster.run(lambda comm: model.read()[3], 2).values == [0, 1]


STATE = """
import contextvars, functools, logging, os

log = logging.getLogger(f"{__name__}.model")
own_log = logging.getLogger(f"{__name__}.own")
own_log.setLevel(os.getpid())
MODE = contextvars.ContextVar("mode", default="train")

@functools.singledispatch
def convert(x):
    return "any"

@convert.register
def _(x: str):
    return "text"

class Base: ...

def list_kinds():
    return [kind().name for kind in Base.__subclasses__()]

def read():
    assert own_log.level == os.getpid()
    return log.getEffectiveLevel(), MODE.get(), convert(1), convert("a"), list_kinds()
"""
STATE_EDITS = [
    "m.convert(1)",
    "m.logging.getLogger(m.__name__).setLevel(10)",
    "m.log.setLevel(20)",
    "m.MODE.set('test')",
    "m.convert.register(int, lambda x: 'integer')",
    "class Mine(m.Base): name = 'mine'\nm.unread = Mine",
]


def test_state_that_no_pickle_has_reaches_the_ranks(load: Load, cluster: dectool.Cluster) -> None:
    module: Any = load("state_here", STATE)
    for statement in STATE_EDITS:
        edit(module, statement)
        assert cluster.run(lambda comm: module.read(), 2).values == [module.read()] * 2, statement
    module.MODE.set("train")
    module.log.setLevel(0)
    assert cluster.run(lambda comm: module.read(), 2).values == [module.read()] * 2


def test_workers_get_that_state(load: Load) -> None:
    module: Any = load("workers_state_here", STATE.replace("os.getpid()", "30"))
    for statement in STATE_EDITS:
        edit(module, statement)
    assert dectool.run(lambda comm: module.read(), 1, backend="elastic").values == [module.read()]


CACHED = """
import functools, os
import numpy as np

SCALE = 1

@functools.cache
def load(size):
    return SCALE * np.ones(size)

@functools.cache
def process():
    return [os.getpid(), SCALE]

@functools.cache
def shard():
    return [os.environ.get("RANK")]
"""


def test_ranks_get_the_cached_results_that_they_would_not_compute(
    load: Load, cluster: dectool.Cluster
) -> None:
    module: Any = load("cached_here", CACHED)

    def program(comm: Any) -> Any:
        assert module.process()[0] == os.getpid()
        return module.load(1)[0], module.load(2)[0]

    module.load(1)[0] = 7
    assert cluster.run(program, 3).values == [(7, 1)] * 3
    module.load.cache_clear()
    assert cluster.run(program, 2).values == [(1, 1)] * 2
    module.load(1)
    module.SCALE = 2
    module.process()
    assert cluster.run(program, 3).values == [(1, 2)] * 3
    module.shard().append(1)
    with pytest.raises(ArgumentError, match=r"cache of shard.*cache_clear"):
        cluster.run(lambda comm: module.shard(), 2)


def test_so_they_do_for_a_function_of_the_script(cluster: dectool.Cluster) -> None:
    @functools.cache
    def load() -> list[int]:
        return [os.getpid()]

    load()
    assert cluster.run(lambda comm: load() == [os.getpid()], 2).values == [True] * 2
    load()[0] = 7
    assert cluster.run(lambda comm: load(), 2).values == [[7]] * 2
