"""Modules on the ranks: the caller's version, even if files have changed since."""

from __future__ import annotations

import functools
import importlib
import io
import math
import os
import re
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np
import pytest

import dectool
from dectool._user_code import _modules
from dectool.errors import ArgumentTypeError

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
    assert (
        _modules.changes(set())
        .keys()
        .isdisjoint(("settings_made_here", name) for name in dir(settings))
    )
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
    assert [place for place in _modules.changes(set()) if place[0] == "generated_here"] == []


def test_what_belongs_to_a_process_stays_there(load: Load, cluster: dectool.Cluster) -> None:
    settings: Any = load("process_made_here", SETTINGS)
    settings._ready = True

    def program(comm: Any) -> Any:
        import process_made_here as mine  # type: ignore[import-not-found]

        return os.getpid() == mine.PROCESS, mine._ready, mine.Color.RED is mine.Color(1)

    assert cluster.run(program, 1).values[0] == (True, False, True)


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
    assert [name for name in _modules.changes(set()) if name[0] == "overridden_here"] == []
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
    assert [name for name in _modules.changes(set()) if name[0] == "aliased_here"] == []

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
    assert [name for name in _modules.changes(set()) if name[0] == "patched_here"] == []


def test_a_warning_names_values_that_ranks_compute_differently(
    load: Load, cluster: dectool.Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SEED_OF_A_TEST", "3")  # the ranks are older
    own = "import logging, time\nSTART = time.time()\nLOG = logging.getLogger('own')\n"
    settings: Any = load("computed_made_here", COMPUTED + own)
    settings.UNCHANGED = 7
    with pytest.warns(RuntimeWarning, match=r"SEED \(3 here, 0 on rank 0\)") as caught:
        values = cluster.run(lambda comm: (settings.LOG.name, settings.START), 1).values
    assert values[0][0] == "own"
    assert values[0][1] != settings.START
    named = re.findall(r"computed_made_here\.(\w+)", str(caught[0].message))
    assert named == ["SEED", "UNCHANGED", "START"]


CALLABLES = """
import functools, math, numpy as np
class Square:
    def __call__(self, x):
        return x * x
class Identity(Square): ...
POWER = functools.partial(pow, exp=2)
LOSS = Square()
REDUCE = np.add.reduce
XP = np
RHO = 1
def shrink(x, rho=RHO): ...
def load(name, cache={}): ...
"""


def test_a_warning_names_callables_that_differ_on_ranks(
    load: Load, cluster: dectool.Cluster
) -> None:
    settings: Any = load("callables_here", CALLABLES)
    settings.POWER = functools.partial(pow, exp=3)
    settings.LOSS = settings.Identity()
    settings.REDUCE = np.multiply.reduce
    settings.XP = math
    settings.shrink.__defaults__ = (2,)  # as if RHO had changed before the definition
    settings.load.__defaults__[0]["data"] = 1
    with pytest.warns(RuntimeWarning, match="differ between") as caught:
        cluster.run(lambda comm: settings.RHO, 1)
    named = re.findall(r"callables_here\.(\w+) \(", str(caught[0].message))
    assert named == ["POWER", "LOSS", "REDUCE", "XP", "shrink"]


def test_a_change_that_cannot_be_sent_raises_if_the_program_uses_it(
    load: Load, cluster: dectool.Cluster
) -> None:
    settings: Any = load("locked_here", SETTINGS)
    lock = threading.Lock()
    settings.double = lambda x: lock.locked()
    with pytest.raises(ArgumentTypeError, match=r"locked_here\.double was changed.*lock"):
        cluster.run(lambda comm: settings.state())
    with pytest.warns(UserWarning, match=r"locked_here\.double was changed"):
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
