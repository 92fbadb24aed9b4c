"""Communication-efficient data parallel training and decentralized optimization.

:func:`run_script` runs an unchanged PyTorch script with a strategy of :mod:`dectool.optim`,
:func:`run` a function of a :class:`Communicator`, and :func:`solve` an algorithm on a problem. Each
runs on a simulated cluster, on MPI processes or on elastic ones, which survive failures.
:func:`compare` and :func:`plan` help to choose a strategy, and :func:`study` runs the experiments
of a paper.
"""

from __future__ import annotations

import importlib as _importlib
import sys as _sys
from types import ModuleType as _ModuleType

from dectool import topology
from dectool._experiments._compare import compare
from dectool._experiments._study import study
from dectool._experiments.solving._solve import solve
from dectool._runtime._cluster import Cluster
from dectool._runtime._elastic import Elastic
from dectool._runtime._init import init
from dectool._runtime._run import Result, run
from dectool.communicator import Communicator, Request, Window
from dectool.comparison import Comparison
from dectool.errors import DeadlockError, DectoolError
from dectool.fault_report import FaultReport
from dectool.history import History
from dectool.integrations.script import run_script
from dectool.planning._planner import plan
from dectool.planning.calibration._calibrate import calibrate

__version__ = "0.5.0"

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

# Released module paths. They are registered now, because an import that had to find one would
# replace the function of the same name, such as dectool.run, by the module.
_MOVED = {
    "calibrate": "planning.calibration._calibrate",
    "cluster": "_runtime._cluster",
    "compare": "_experiments._compare",
    "init": "_runtime._init",
    "plan": "planning._planner",
    "run": "_runtime._run",
    "solve": "_experiments.solving._solve",
}
_sys.modules.update(
    {f"dectool.{old}": _sys.modules[f"dectool.{new}"] for old, new in _MOVED.items()}
)

_LAZY = frozenset(
    {
        "algorithms",
        "cluster",
        "compat",
        "compression",
        "fusion",
        "integrations",
        "optim",
        "problems",
        "sim",
        "testing",
        "theory",
    }
)


def __getattr__(name: str) -> _ModuleType:
    """Import a subpackage on first access, so that ``import dectool`` is fast."""
    if name in _LAZY:
        return _importlib.import_module(f"dectool.{name}")
    raise AttributeError(f"module 'dectool' has no attribute {name!r}")
