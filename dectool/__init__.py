"""Decentralized optimization and training: write an algorithm once, simulate, prove and run it.

:func:`solve` runs an algorithm on a problem, :mod:`dectool.theory` predicts and proves its rate,
and :func:`compare` and :func:`study` run the experiments of a paper. :func:`run` runs any function
of a :class:`Communicator`, and :func:`run_script` an unchanged PyTorch script with a strategy of
:mod:`dectool.optim`, which :func:`plan` helps to choose. The ranks are simulated, MPI processes, or
elastic processes, which survive failures.
"""

# SciPy must be imported before the modules that use it.

from __future__ import annotations

import importlib as _importlib
import os as _os
import sys as _sys
from importlib.util import find_spec as _find_spec
from typing import TYPE_CHECKING, Any as _Any

# Without symbolic links, Git checks out dectool/sim and dectool/backends as text files.
if _os.path.isfile(_os.path.join(__path__[0], "sim")):
    __path__.append(_os.path.dirname(__path__[0]))

from dectool import _pilot_hook, topology
from dectool._frontend._calibrate import calibrate
from dectool._frontend._compare import compare
from dectool._frontend._planner import plan
from dectool._moved_modules import MovedModuleFinder as _MovedModuleFinder
from dectool._runtime._cluster import Cluster
from dectool._runtime._elastic import Elastic
from dectool._runtime._init import init
from dectool._runtime._run import Result, run
from dectool._solve._solve import solve
from dectool._studies._study import study
from dectool.communicator import Communicator, Request, Window
from dectool.comparison import Comparison
from dectool.errors import DeadlockError, DectoolError
from dectool.fault_report import FaultReport
from dectool.history import History

if TYPE_CHECKING:  # for editors; __getattr__ imports them when a program runs
    from dectool import (
        algorithms as algorithms,
        backends as backends,
        compat as compat,
        compression as compression,
        errors as errors,
        fusion as fusion,
        integrations as integrations,
        metrics as metrics,
        optim as optim,
        planning as planning,
        plotting as plotting,
        problems as problems,
        sim as sim,
        testing as testing,
        theory as theory,
    )
    from dectool.integrations.script import run_script
del TYPE_CHECKING

__version__ = "0.14.0.dev0"

__all__ = [
    "Cluster",
    "Communicator",
    "Comparison",
    "DeadlockError",
    "DectoolError",
    "Elastic",
    "FaultReport",
    "History",
    "Request",
    "Result",
    "Window",
    "__version__",
    "calibrate",
    "compare",
    "init",
    "plan",
    "run",
    "run_script",
    "solve",
    "study",
    "topology",
]

# Old pickles of a Result name this module. Importing it would replace the function dectool.run.
_sys.modules["dectool.run"] = _importlib.import_module("dectool._runtime._run")
_sys.meta_path.append(_MovedModuleFinder())

_LAZY = frozenset(
    {
        "algorithms",
        "compat",
        "compression",
        "fusion",
        "integrations",
        "metrics",
        "optim",
        "planning",
        "plotting",
        "problems",
        "sim",
        "testing",
        "theory",
    }
)


def _build_converging(*args: _Any) -> _Any:
    from dectool._solve.pilot._pilot import build_converging

    return build_converging(*args)


_pilot_hook.build_converging = _build_converging


def __dir__() -> list[str]:
    # Tools such as help() get each listed attribute, and optim cannot be imported without PyTorch.
    has_torch = _sys.modules.get("torch") or _find_spec("torch")
    return sorted({*globals(), *__all__, *(_LAZY if has_torch else _LAZY - {"optim"})})


def __getattr__(name: str) -> _Any:
    """Import a name on first access, so that ``import dectool`` is fast and loads no training."""
    if name == "run_script":
        return _importlib.import_module("dectool.integrations.script").run_script
    if name in _LAZY:
        return _importlib.import_module(f"dectool.{name}")
    raise AttributeError(f"module 'dectool' has no attribute {name!r}")
