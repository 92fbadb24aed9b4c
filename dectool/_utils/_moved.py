"""Imports private modules by their paths in earlier releases, which users' pickles contain."""

from __future__ import annotations

import importlib
import sys
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import final

# The earlier package, the current one, and the modules.
_MOVES = (
    (
        "_experiments.studies",
        "_experiments.training",
        "_assumptions _function _logs _notes _retiming _search _session _strategies _training",
    ),
    ("_utils", "_training", "_batch_norm _tensors _training_events"),
    (
        "_utils",
        "_training.cost",
        "_cuda_rules _fused_loss _live_memory _meta_values _meter _widening",
    ),
    (
        "integrations.script",
        "integrations.script.clock",
        "_clock _flow _loaders _operators _readings",
    ),
    (
        "integrations.script",
        "integrations.script.findings",
        "_findings _replicas _rising_loss _saving _step_counts _unequal_steps _writers",
    ),
    ("integrations.script", "integrations.script.study", "_facts _length _metrics _pairs _study"),
    ("sim", "planning", "_mirror"),
    ("sim", "_user_code", "_code"),
    ("_runtime", "_user_code", "_generators"),
    ("problems", "_user_code", "_pure"),
    ("backends._jobs", "_user_code", "_modules"),
    ("backends._jobs", "_user_code.hashing", "_fingerprint _hashing"),
    (
        "comparison",
        "comparison.verdict",
        "_bandwidths _commands _ranking _tables _to_target _verdict _whole_run",
    ),
    ("planning", "_experiments", "_planner"),
    ("theory", "topology.spectra", "_arnoldi"),
    ("planning.calibration", "_experiments", "_calibrate"),
)

CURRENT_PATHS = {
    f"dectool.{earlier}.{module}": f"dectool.{current}.{module}"
    for earlier, current, modules in _MOVES
    for module in modules.split()
}


@final
class MovedModuleFinder(MetaPathFinder, Loader):
    """Resolves an earlier path only when it is imported, since many of the modules load PyTorch."""

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        """Return a specification if ``name`` is an earlier path."""
        return ModuleSpec(name, self) if name in CURRENT_PATHS else None

    def exec_module(self, module: ModuleType) -> None:
        """Replace the empty module of an earlier path by the current module."""
        sys.modules[module.__name__] = importlib.import_module(CURRENT_PATHS[module.__name__])
