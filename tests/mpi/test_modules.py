"""Modules on the ranks: the caller's version, even if files have changed since."""

from __future__ import annotations

import importlib
import io
import math
import os
import random
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np
import pytest

import dectool
from dectool._user_code import _modules
from dectool._user_code._variables import digest_roots
from dectool.backends._jobs._changes import Imports
from dectool.backends._jobs._workers import call_afresh
from dectool.errors import ArgumentError, ArgumentTypeError

pytestmark = pytest.mark.slow

pytest.importorskip("mpi4py", reason="needs the extra mpi: pip install '.[mpi]'")

SETTINGS = """
import enum, os
from dataclasses import dataclass, field
from types import SimpleNamespace

LR = 2 * 0.05
SIZES = [1, 2]
PROCESS = os.getpid()
if PROCESS > 0:
    BRANCH = 1
else:
    BRANCH = 2
_ready = False

class Config:
    depth = 3

class Color(enum.IntEnum):
    RED = 1

@dataclass
class Options:
    name: str = "a"
    tags: list = field(default_factory=list)

options = Options(name="b")
loose = SimpleNamespace(x=1)

def double(x):
    return 2 * x

def state():
    return (LR, SIZES, Config.depth, options.name, options.tags, loose.x, double(1), _ready,
            globals().get("ADDED"))
"""
PROGRAM = """
import {0} as settings
from {0} import options

def program(comm):
    return settings.state(), options.name, options is settings.options
"""
Load = Callable[[str, str], ModuleType]


@pytest.fixture
def load(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Load]:
    """Write a module and import it, as a script does with those beside it."""
    monkeypatch.syspath_prepend(str(tmp_path))
    made = []

    def write(name: str, text: str) -> ModuleType:
        made.append(name)
        (tmp_path / f"{name}.py").write_text(text)
        importlib.invalidate_caches()
        return importlib.import_module(name)

    yield write
    for name in made:
        del sys.modules[name]


def both(program: Any, cluster: dectool.Cluster) -> tuple[Any, Any]:
    """Return what a rank gets in the caller's process, and in one of its own."""
    here = dectool.run(program, 2, backend="sim").values[1]
    return here, cluster.run(program, 2).values[1]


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


def test_what_belongs_to_a_process_stays_there(load: Load, cluster: dectool.Cluster) -> None:
    load("process_made_here", SETTINGS)

    def program(comm: Any) -> Any:
        import process_made_here as mine  # type: ignore[import-not-found]

        return os.getpid() == mine.PROCESS, mine.Color.RED is mine.Color(1)

    assert cluster.run(program, 1).values[0] == (True, True)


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


OF_A_RANK = """
import os, tempfile, time, uuid
import numpy as np

RANK = int(os.environ.get("PMI_RANK") or os.environ.get("OMPI_COMM_WORLD_RANK", 0))
SIZE = int(os.environ.get("PMI_SIZE") or os.environ.get("OMPI_COMM_WORLD_SIZE", 1))
SHARD = np.arange(16)[RANK::SIZE]
OPTIONS = {"seed": os.getpid() * 2, "lr": 0.1}
LOG = open(f"{__file__}.{os.getpid()}.log", "w")
LOG.close()
TOKEN = uuid.uuid4().hex
START = time.time()
LR = 0.1
"""


def test_what_a_rank_derives_from_its_process_stays_its_own(
    load: Load, cluster: dectool.Cluster
) -> None:
    module: Any = load("ranked_here", OF_A_RANK)
    Path(module.LOG.name).write_text("of the script")
    module.LR = 0.5

    def program(comm: Any) -> Any:
        is_own = module.OPTIONS["seed"] == 2 * os.getpid() and str(os.getpid()) in module.LOG.name
        return module.RANK, module.SIZE, module.SHARD.tolist(), is_own, module.LR, module.START

    expected = [(rank, 8, [rank, 8 + rank], True, 0.5, module.START) for rank in range(3)]
    assert cluster.run(program, 3).values == expected
    assert Path(module.LOG.name).read_text() == "of the script"


def test_a_name_that_each_import_makes_up_stays_unless_the_script_sets_it(
    load: Load, cluster: dectool.Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    module: Any = load("named_here", "import uuid\nTOKEN = uuid.uuid4().hex")
    monkeypatch.setattr("linecache.getlines", lambda file: [])  # the tests' helpers use setattr
    assert len({module.TOKEN, *cluster.run(lambda comm: module.TOKEN, 2).values}) == 3
    monkeypatch.setattr("linecache.getlines", lambda file: ["config.TOKEN = other"])
    module.TOKEN = "0" * 32
    assert cluster.run(lambda comm: module.TOKEN, 2).values == [module.TOKEN] * 2


def test_a_changed_value_of_a_rank_is_refused(load: Load, cluster: dectool.Cluster) -> None:
    module: Any = load("conflict_here", OF_A_RANK)
    module.RANK = 1
    module.SHARD *= 2
    module.OPTIONS["lr"] = 0.5
    programs = {
        "RANK": lambda comm: module.RANK,
        "SHARD": lambda comm: module.SHARD,
        "OPTIONS": lambda comm: module.OPTIONS,
    }
    for name, program in programs.items():
        with pytest.raises(ArgumentError, match=rf"conflict_here\.{name} was changed, but each"):
            cluster.run(program, 2)
    assert cluster.run(lambda comm: module.LR, 2).values == [0.1] * 2


def test_data_without_a_seed_are_the_scripts(load: Load, cluster: dectool.Cluster) -> None:
    text = "import numpy as np\nrng = np.random.default_rng()\nA = rng.normal(size=5)\n"
    module: Any = load("unseeded_here", text + "ORDER = list(set('abcdefghijklm'))")
    values = cluster.run(lambda comm: (module.A.sum(), module.ORDER, module.rng.random()), 3).values
    assert [value[:2] for value in values] == [(module.A.sum(), module.ORDER)] * 3
    assert len({value[2] for value in values}) == 3
    sharded: Any = load("sharded_here", f"{OF_A_RANK}{text}A = A[RANK::2]")
    with pytest.raises(ArgumentError, match=r"sharded_here\.A is different each time.*seed"):
        cluster.run(lambda comm: sharded.A, 2)


def test_workers_get_changes_and_keep_their_generators(load: Load, tmp_path: Path) -> None:
    (package := tmp_path / "package_here").mkdir()
    (package / "data.py").write_text("import numpy as np\ndata = np.zeros(2000)")
    text = "import numpy as np\nfrom .data import data\nrng = np.random.default_rng()"
    (package / "__init__.py").write_text(text)
    module: Any = load("script_here", "import package_here").package_here
    module.data = module.data + 1  # it hides a submodule
    load("plugin_here", "import package_here\ndef one(): return 1\npackage_here.plugin = one")

    def program(comm: Any) -> Any:
        return module.data.sum() * module.plugin(), module.rng.random()

    first, second = dectool.run(program, 2, backend="elastic").values
    del sys.modules["package_here"], sys.modules["package_here.data"]
    assert first[0] == second[0] == 2000
    assert first[1] != second[1]


def test_a_memory_map_stays_one_and_cannot_be_replaced(
    load: Load, cluster: dectool.Cluster, tmp_path: Path
) -> None:
    np.save(tmp_path / "data.npy", np.arange(8.0))
    text = f"import numpy as np\nA = np.load({str(tmp_path / 'data.npy')!r}, mmap_mode='r')\n"
    module: Any = load("mapped_here", text + "PART = A[:4]\nOPTIONS = {'data': A, 'lr': 1}")
    module.OPTIONS["lr"] = 2

    def program(comm: Any) -> Any:
        is_mapped = module.OPTIONS["data"] is module.A and module.A.filename is not None
        return is_mapped, module.OPTIONS["lr"], module.PART[0]

    assert cluster.run(program, 2).values == [(True, 2, 0)] * 2
    module.PART = module.A[4:]
    with pytest.raises(ArgumentTypeError, match=r"mapped_here\.PART was changed.*memmap"):
        cluster.run(program, 2)


def test_hosts_with_other_files_get_the_values_of_the_script(load: Load, tmp_path: Path) -> None:
    file = tmp_path / "lr.txt"
    file.write_text("0.1")
    module: Any = load("stale_here", f"with open({str(file)!r}) as file:\n    LR = file.read()")

    def find_changes(hashes_there: Callable[[Any], Any]) -> Any:
        def call_on_ranks(call: Any) -> Any:
            if call.func is digest_roots:
                return [call() | {("stale_here", "LR"): "another value"}] * 2
            return [hashes_there(call)] * 2

        return Imports(call_afresh).find_changes(lambda: module.LR, call_on_ranks, 2).values

    assert find_changes(lambda call: call()) == {}  # the hosts themselves differ
    assert find_changes(lambda call: ()) == {("stale_here", "LR"): "0.1"}


def read_settings(comm: Any = None) -> Any:
    import torch

    backends = torch.backends
    return (
        torch.ones(1).dtype,
        torch.are_deterministic_algorithms_enabled(),
        torch.is_deterministic_algorithms_warn_only_enabled(),
        backends.cuda.matmul.fp32_precision,
        backends.cudnn.conv.fp32_precision,
        backends.cudnn.deterministic,
        np.geterr(),
    )


def test_global_settings_go_with_a_job(cluster: dectool.Cluster) -> None:
    torch = pytest.importorskip("torch")
    before = read_settings()
    backends = torch.backends
    with ExitStack() as undo:
        undo.enter_context(np.errstate(divide="raise", over="ignore"))
        undo.callback(torch.set_default_dtype, torch.get_default_dtype())
        undo.callback(torch.set_deterministic_debug_mode, torch.get_deterministic_debug_mode())
        torch.set_default_dtype(torch.float64)
        torch.set_deterministic_debug_mode("warn")
        for owner, name, value in (
            (backends.cuda.matmul, "fp32_precision", "tf32"),
            (backends.cudnn.conv, "fp32_precision", "ieee"),
            (backends.cudnn, "deterministic", True),
        ):
            undo.callback(setattr, owner, name, getattr(owner, name))
            setattr(owner, name, value)
        assert all(now != old for now, old in zip(read_settings(), before, strict=True))
        assert both(read_settings, cluster) == (read_settings(),) * 2
    assert both(read_settings, cluster) == (before,) * 2


def test_a_setting_of_an_earlier_program_stays_on_a_cluster(cluster: dectool.Cluster) -> None:
    before = cluster.run(lambda comm: np.seterr(under="raise"), 1).values[0]
    assert cluster.run(lambda comm: np.seterr(**before), 1).values[0]["under"] == "raise"


def test_a_change_that_cannot_be_sent_raises_if_the_program_uses_it(
    load: Load, cluster: dectool.Cluster
) -> None:
    settings: Any = load("locked_here", SETTINGS)
    lock = threading.Lock()
    settings.double = lambda x: lock.locked()
    with pytest.raises(ArgumentTypeError, match=r"locked_here\.double was changed.*lock"):
        cluster.run(lambda comm: settings.state())
    assert cluster.run(lambda comm: comm.rank, 2).values == [0, 1]


VERSION = "def program(comm):\n    return 'version {}'\n\nLIMIT = {}\n"


def test_a_module_that_was_loaded_again(load: Load, tmp_path: Path) -> None:
    """Between edit and reload, the caller has the old code; after it, the new one."""
    module = load("version_made_here", VERSION.format(1, 1))
    with dectool.Cluster(2) as cluster:
        assert both(module.program, cluster) == ("version 1", "version 1")
        processes = cluster.run(lambda comm: os.getpid()).values
        (tmp_path / "version_made_here.py").write_text(VERSION.format("two", 22))
        assert both(module.program, cluster) == ("version 1", "version 1")
        assert cluster.run(lambda comm: os.getpid()).values == processes
        importlib.reload(module)
        assert both(module.program, cluster) == ("version two", "version two")
        assert set(cluster.run(lambda comm: os.getpid()).values).isdisjoint(processes)


def test_a_file_that_was_edited_meanwhile(load: Load, tmp_path: Path) -> None:
    """New processes read the new file, and get what the caller has."""
    module = load("edited_made_here", VERSION.format(1, 1))
    (tmp_path / "edited_made_here.py").write_text(VERSION.format("two", 22))

    def program(comm: Any) -> Any:
        return module.program(comm), module.LIMIT

    assert list(dectool.run(program, 1, backend="mpi").values) == [("version 1", 1)]


SCRIPT = """
import pickle, dectool

class Point:
    def __init__(self, x):
        self.x = x

def helper():
    return 1

def program(comm):
    assert pickle.loads(pickle.dumps(helper)) is helper
    return pickle.loads(pickle.dumps(Point(comm.rank)))

if __name__ == "__main__":
    values = dectool.run(program, 2, backend="mpi").values
    print([(type(value) is Point, value.x) for value in values])
"""


@pytest.mark.nightly
def test_ranks_pickle_what_the_script_defines(tmp_path: Path) -> None:
    import subprocess

    (tmp_path / "script.py").write_text(SCRIPT)
    done = subprocess.run(
        [sys.executable, str(tmp_path / "script.py")],
        capture_output=True,
        text=True,
        timeout=50,
        check=False,
    )
    assert done.stdout == "[(True, 0), (True, 1)]\n", done
