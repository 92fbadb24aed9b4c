"""Imports private modules by their paths in earlier releases, which users' pickles contain."""

from __future__ import annotations

import importlib.util
import sys
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import final

# An earlier package, and the current one of those of its modules that are not listed below.
_PACKAGES = {
    "dectool._experiments": "dectool._frontend",
    "dectool._experiments.solving": "dectool._solve",
    "dectool._experiments.solving.arguments": "dectool._solve.arguments",
    "dectool._experiments.solving.execution": "dectool._solve.execution",
    "dectool._experiments.solving.pilot": "dectool._solve.pilot",
    "dectool._experiments.solving.records": "dectool._solve.records",
    "dectool._experiments.studies": "dectool._studies",
    "dectool._experiments.training": "dectool._training_studies",
    "dectool.kernels": "dectool._kernels",
    "dectool.tables": "dectool._tables",
}

# The earlier package, the current one, and the modules.
_MOVES = (
    ("_experiments", "_studies", "_study"),
    (
        "_experiments.solving.execution",
        "_vectorizer",
        "_blocks _budget _by_rank _fallbacks _group_view _groups _lockstep _lockstep_rank _plans "
        "_rank_axis _split _subset _vectorize",
    ),
    ("_experiments.studies", "_vectorizer", "_joint_backend _joint_oracle _swept"),
    (
        "_experiments.studies",
        "_training_studies",
        "_assumptions _function _logs _notes _retiming _search _session _strategies _training",
    ),
    ("_user_code", "_batched", "_batchable _conversions _pure"),
    ("_user_code", "_runtime", "_named"),
    ("_user_code", "_vectorizer", "_held"),
    ("_user_code.hashing", "_solve", "_variable_keys"),
    ("communicator", "_user_code", "_draw_log"),
    ("communicator", "_utils", "_process_seeds"),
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
    ("problems", "_batched", "_pure"),
    ("backends._jobs", "_user_code", "_modules"),
    ("backends._jobs", "_user_code.hashing", "_fingerprint _hashing"),
    (
        "comparison",
        "comparison.verdict",
        "_bandwidths _commands _ranking _tables _to_target _verdict _whole_run",
    ),
    ("planning", "_frontend", "_planner"),
    ("theory", "topology.spectra", "_arnoldi"),
    ("planning.calibration", "_frontend", "_calibrate"),
)

CURRENT_PATHS = {
    f"dectool.{earlier}.{module}": f"dectool.{current}.{module}"
    for earlier, current, modules in _MOVES
    for module in modules.split()
} | {
    "dectool.cluster": "dectool._runtime._cluster",
    "dectool.communicator._generators": "dectool._user_code._global_generators",
    "dectool.compression._compose": "dectool.compression._sparsifier",
    "dectool.compression._payload": "dectool.compression._compressor",
}


def find_current_path(earlier: str) -> str | None:
    """Return the path that a module of an earlier release has now, if it has moved."""
    package, _, module = earlier.rpartition(".")
    if earlier in CURRENT_PATHS or package not in _PACKAGES:
        return CURRENT_PATHS.get(earlier)
    return f"{_PACKAGES[package]}.{module}"


@final
class MovedModuleFinder(MetaPathFinder, Loader):
    """Resolves an earlier path only when it is imported, since many of the modules load PyTorch."""

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        """Return a specification if ``name`` is an earlier path."""
        if name in _PACKAGES:  # it stays empty, or its modules would be loaded a second time
            return ModuleSpec(name, None, is_package=True)
        current = find_current_path(name)
        return ModuleSpec(name, self) if current and importlib.util.find_spec(current) else None

    def exec_module(self, module: ModuleType) -> None:
        """Replace the empty module of an earlier path by the current module."""
        current = find_current_path(module.__name__)
        sys.modules[module.__name__] = importlib.import_module(str(current))
