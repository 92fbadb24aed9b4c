"""Imports private modules by their paths in earlier releases, which users' pickles contain."""

from __future__ import annotations

import importlib.util
import sys
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import final

# An earlier package, and the later one of those of its modules that are not listed below.
_PACKAGES = {
    "dectool._experiments": "dectool._frontend",
    "dectool._experiments.solving": "dectool._solve",
    "dectool._experiments.solving.arguments": "dectool._solve.arguments",
    "dectool._experiments.solving.execution": "dectool._solve.execution",
    "dectool._experiments.solving.pilot": "dectool._solve.pilot",
    "dectool._experiments.solving.records": "dectool._solve.records",
    "dectool._experiments.studies": "dectool._studies",
    "dectool._experiments.training": "dectool._training_studies",
    "dectool._training_studies": "dectool._training.studies",
    "dectool.kernels": "dectool._kernels",
    "dectool.tables": "dectool._tables",
}

# The earlier package, the later one, and the modules.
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

# The modules that version 0.13 has renamed, as far as stored objects or the moves above name them.
_RENAMED = {
    "_io._source": "_io._input_files",
    "_kernels._room": "_kernels._buffer_pool",
    "_runtime._named": "_runtime._file_objects",
    "_studies._claims": "_studies._run_locks",
    "_studies._families": "_studies._retimed_runs",
    "_studies._in_job": "_studies._launcher_tasks",
    "_studies._review": "_studies._advice",
    "_tables._shape": "_tables._dialect",
    "_training.studies._function": "_training.studies._training_function",
    "_training.studies._training": "_training.studies._study",
    "_user_code._uses": "_user_code._unread_variables",
    "_user_code.hashing._pieces": "_user_code.hashing._chunked_array",
    "_utils._process_seeds": "_seeds._process_seeds",
    "_utils._seed_use": "_seeds._seed_use",
    "_utils._work": "_gpu_work",
    "_vectorizer._blocks": "_vectorizer._row_columns",
    "_vectorizer._held": "_vectorizer._captured_constants",
    "_vectorizer._swept": "_vectorizer._variants",
    "compression._draw": "compression._random_source",
    "integrations.script.clock._flow": "integrations.script.clock._printed_values",
    "integrations.script.study._facts": "integrations.script.study._observations",
    "integrations.script.study._pairs": "integrations.script.study._output_parser",
    "optim._checkpoint._of_run": "optim._checkpoint._elastic_run",
    "optim._checkpoint._together": "optim._checkpoint._collectives",
    "optim._engine._loads": "optim._engine._weight_loads",
    "optim._pipeline._adoption": "optim._pipeline._mean_memory",
    "optim._recovery._founding": "optim._recovery._newest_state",
    "planning._held": "planning._strategy_memory",
    "planning._mirror": "planning._symmetry",
    "planning._ranges": "planning._uncertainty",
    "plotting._key": "plotting._legends",
    "plotting._looks": "plotting._line_styles",
    "problems._calling": "problems._calling_conventions",
    "problems.objectives._absent": "problems.objectives._no_problem",
    "problems.objectives._among": "problems.objectives._rank_subset",
    "problems.torch._copies": "problems.torch._model_copies",
    "problems.torch._loop": "problems.torch._collated_samples",
    "problems.torch._pairs": "problems.torch._tensor_pairs",
    "problems.torch.rounds._judged": "problems.torch.rounds._evaluated_model",
    "sim.fabric._meetings": "sim.fabric._collective_calls",
    "sim.faults._account": "sim.faults._counters",
    "sim.faults._mortal": "sim.faults._crashes",
    "theory._coin": "theory._shared_coin",
    "theory._facts": "theory._constants",
    "theory._probe": "theory._affine_map",
    "theory._rest": "theory._equilibrium",
    "theory._split": "theory._diagonal_blocks",
    "theory._trial": "theory._trial_run",
    "theory._windows": "theory._window_checks",
    "theory.proofs._drafts": "theory.proofs._theorem_drafts",
    "theory.proofs._limit": "theory.proofs._conserved_quantities",
    "theory.proofs._weights": "theory.proofs._push_sum",
    "topology.io._listed": "topology.io._edge_list",
    "topology.spectra._certainty": "topology.spectra._rounding_error",
}

MOVED_PATHS = {
    f"dectool.{earlier}.{module}": f"dectool.{later}.{module}"
    for earlier, later, modules in _MOVES
    for module in modules.split()
} | {
    "dectool.cluster": "dectool._runtime._cluster",
    "dectool.communicator._generators": "dectool._user_code._global_generators",
    "dectool.compression._compose": "dectool.compression._sparsifier",
    "dectool.compression._payload": "dectool.compression._compressor",
}
MOVED_PATHS |= {f"dectool.{earlier}": f"dectool.{later}" for earlier, later in _RENAMED.items()}


def find_current_path(earlier: str) -> str | None:
    """Return the path that a module of an earlier release has now, if it has moved."""
    package, _, module = earlier.rpartition(".")
    later = MOVED_PATHS.get(earlier)
    if later is None and package in _PACKAGES:
        later = f"{_PACKAGES[package]}.{module}"
    if later is None:
        return None
    return find_current_path(later) or later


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
