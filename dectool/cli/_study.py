"""The studies that ``dectool compare`` runs, with the choices that the user has left to it."""

from __future__ import annotations

import functools
import inspect
import operator
import re
import shlex
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, final

import typer

import dectool
from dectool._display._users_traceback import UsersTraceback
from dectool._frontend._compare_training import compare_training
from dectool._studies._arguments import filled
from dectool._studies._compare_arguments import CompareArguments
from dectool._utils._text import listing
from dectool.backends.devices._visibility import has_device
from dectool.cli import _script_probe, _script_survey, _specs as specs
from dectool.comparison import Comparison
from dectool.comparison._run import count_steps
from dectool.integrations.script._real_gpu import find_preset, lacks_gpu, select_device
from dectool.integrations.script._state import Options, Trial

DEFAULT_GPU = "a100"

_DEFAULT_STRATEGIES = 5
"""DDP, and the most strategies that the planner adds."""


def count_spawned(error: Exception) -> int | None:
    """Return the processes that a script spawns, if it has failed for another number of ranks."""
    match = re.search(r"the script spawns (\d+) processes", str(error))
    return int(match[1]) if match else None


@final
@dataclass
class StudyRequest:
    """The options of one command.

    Attributes:
        subject: The script or the function.
        common: The arguments of :func:`dectool.compare` for all backends.
        simulated: Those for the simulator, without the compute model.
        real: Those for MPI.
        gpu: The option ``--gpu``, or the GPU that is assumed.
        compute: The option ``--compute``.
        assumes_gpu: Whether it is assumed.
    """

    subject: Any
    common: dict[str, Any]
    simulated: dict[str, Any]
    real: dict[str, Any]
    gpu: str | None
    compute: str | None
    assumes_gpu: bool = False

    @property
    def _ranks(self) -> int:
        return int(self.common["topology"].size)

    @property
    def _network(self) -> Any:
        return next(iter(self.simulated["networks"].values()))

    @property
    def _may_assume_gpu(self) -> bool:
        is_chosen = self.gpu or self.common.get("cuda_is_cpu") or self.simulated["as_model"]
        return isinstance(self.subject, str) and not (is_chosen or self._uses_card)

    @property
    def _uses_card(self) -> bool:
        return str(self.common.get("device")).startswith("cuda")

    def _assume_gpu(self, assumes: bool) -> None:
        fabric_has_gpus = bool(getattr(self._network, "_gpus", list)())
        self.gpu = ("cluster" if fabric_has_gpus else DEFAULT_GPU) if assumes else None
        self.assumes_gpu = assumes

    def _create_compute_model(self) -> Any:
        model = specs.parse_compute(self.compute)
        return specs.apply_gpu_option(self.gpu, model, self._network, "sim")

    def _collect_arguments(self, backend: str) -> dict[str, Any]:
        name = ", ".join(filter(None, (self.gpu, self.compute))) or "none"
        simulated = {**self.simulated, "computes": {name: self._create_compute_model()}}
        return self.common | (self.real if backend == "mpi" else simulated) | {"backend": backend}

    def _compare(self, strategies: Sequence[str], backend: str, **changes: Any) -> Comparison:
        arguments = self._collect_arguments(backend) | changes
        return dectool.compare(strategies, self.subject, **arguments)

    def _needs_gpu(self, error: Exception) -> bool:
        # Even a script that has trained may be repeated, since a study diverts its writes.
        return self._may_assume_gpu and lacks_gpu(error)

    def _run_probe(self, strategies: Sequence[str], limits: Trial | None = None) -> Comparison:
        execute = functools.partial(_script_probe.run_probe, limits or _script_probe.QUICK)
        call = inspect.signature(dectool.compare).bind(strategies, **self._collect_arguments("sim"))
        call.apply_defaults()
        given = CompareArguments(call.arguments)
        with UsersTraceback():
            return compare_training(strategies, self.subject, given, execute)

    def _try_probe(self, run: Callable[[], Comparison]) -> Comparison | None:
        """Run a probe, and print how long DDP waits; a failure is left for the study to report."""
        try:
            probe = run()
        except Exception as error:
            if count_spawned(error) or self._needs_gpu(error):  # the command can correct these
                raise
            return None
        if not count_steps(probe.runs):  # they have neither a scalar loss nor a metric
            return None
        typer.echo(_script_probe.describe_wait(probe))
        return probe

    def _probe_and_compare(self, strategies: Sequence[str], backend: str) -> Comparison:
        can_probe = isinstance(self.subject, str) and backend.startswith("sim")
        if can_probe and (probe := self._try_probe(lambda: self._run_probe(strategies))):
            _script_probe.print_cost(probe, probe.about["planned_runs"])
        return self._compare(strategies, backend)

    def run(self, strategies: Sequence[str], backends: Sequence[str]) -> Comparison:
        """Compare the strategies that the user has named, or else the default ones."""
        is_open = self.common.get("device", "") is None and not self.common["cuda_is_cpu"]
        if is_open and "mpi" not in backends and has_device():
            text = "the ranks compute on the CPU; use this machine's GPU with --device cuda"
            typer.echo(_script_survey.format_row("device", text, "--device"))
        if not strategies:
            return self._run_defaults()
        parts = []
        for backend in backends:
            try:
                parts.append(self._probe_and_compare(strategies, backend))
            except Exception as error:
                if backend == "mpi" or not self._needs_gpu(error):
                    raise
                self._assume_gpu(True)
                parts.append(self._probe_and_compare(strategies, backend))
        if "script" in parts[0].about:
            self._print_opening(parts[0], is_simulated=backends[0] != "mpi")
        else:
            name = parts[0].about["problem"]
            typer.echo(_script_survey.format_row("function", f"{name}: {self._ranks} ranks", "-n"))
        typer.echo()
        return functools.reduce(operator.add, parts)

    def _run_defaults(self) -> Comparison:
        """Run the script with DDP, and then with the strategies that may be faster."""
        script = self._fill_options()
        if self._may_assume_gpu:
            self._assume_gpu(_script_survey.may_use_gpu(script))
        may_need_gpu = self.assumes_gpu
        if answer := self._probe_defaults():
            typer.echo()
            return answer
        try:
            baseline = self._run_without_unused_gpu(self._run_baseline)
        except Exception:
            if self.assumes_gpu or not may_need_gpu:
                raise
            self._assume_gpu(True)  # it may need one only after the probe's steps
            baseline = self._run_baseline()
        self._print_opening(baseline, is_simulated=True)
        typer.echo(_script_survey.describe_wait(baseline))
        strategies = _script_survey.choose_strategies(baseline, self._network, self._ranks)
        if not strategies:
            typer.echo()
            return baseline
        strategies = self._select_safe(strategies, script, baseline)
        typer.echo(_script_survey.format_row("trying", listing(strategies), "--strategy") + "\n")
        return self._compare(["ddp", *strategies], "sim")

    def _probe_defaults(self) -> Comparison | None:
        """Print what the first steps show; return them if they make a study pointless."""
        run = functools.partial(self._run_probe, ["ddp"])
        if (probe := self._try_probe(lambda: self._run_without_unused_gpu(run))) is None:
            return None
        if count_steps(probe.runs) == 1 and _script_probe.hardly_waits(probe):
            probe = self._try_probe(lambda: run(_script_probe.PAST_WARMUP)) or probe
        # Faults may make DDP wait later.
        if _script_probe.hardly_waits(probe) and not self.simulated["faults"]:
            typer.echo(_script_survey.describe_compute(probe, self._name_compute()))
            return probe
        controls = int(self.common["control"])
        runs_per_strategy = probe.about["planned_runs"] // (1 + controls)
        _script_probe.print_cost(probe, runs_per_strategy * (_DEFAULT_STRATEGIES + controls))
        return None

    def _run_without_unused_gpu(self, run: Callable[[], Comparison]) -> Comparison:
        """Run the script, and again without the assumed GPU if it has left that unused."""
        result = run()
        if self.assumes_gpu and not result.about["script"]["uses_gpu"]:
            text = "the script leaves it unused, so its steps are timed again on the CPU"
            typer.echo(_script_survey.format_row("GPU", text, "--gpu"))
            self._assume_gpu(False)
            try:
                result = run()
            except Exception:  # it needs a GPU even so, as to select a device
                self._assume_gpu(True)
        return result

    def _run_baseline(self) -> Comparison:
        equal = None if self.common["steps"] is None else "steps"
        once = {"seeds": range(1), "control": False, "equal": equal, "progress": False}
        if sys.stderr.isatty():
            typer.echo("Running the script once with DDP...\r", nl=False, err=True)
        return self._compare(["ddp"], "sim", **once)

    def _fill_options(self) -> Options:
        """Return the script, with the first value of each placeholder in its arguments."""
        common = self.common
        values = {name: swept[0] for name, swept in common["sweep"].items()}
        values = {"seed": 0, "dir": ".", "steps": common["steps"]} | values
        return Options(
            self.subject,
            tuple(filled(text, values) for text in common["args"]),
            module=common["module"],
            cuda_is_cpu=common["cuda_is_cpu"],
            ranks_per_worker=common["ranks_per_worker"],
            worker_topology=common["worker_topology"],
        )

    def _select_safe(
        self, strategies: list[str], script: Options, baseline: Comparison
    ) -> list[str]:
        settings = {name: self.common[name] for name in ("topology", "ranks_per_node")}
        settings |= {"network": self._network, "compute": self._create_compute_model()}
        script, settings = select_device(self.common["device"], script, "sim", settings)
        run_directory = Path(self.common["directory"], baseline.runs[0].directory)
        safe, text = _script_survey.select_safe(strategies, script, settings, run_directory)
        typer.echo(_script_survey.format_row("check", text, "dectool run --check"))
        return safe

    def _name_compute(self) -> str:
        """Return what sets the simulated time of a step, in words."""
        if self.assumes_gpu:
            gpu = "the cluster's GPU" if self.gpu == "cluster" else f"an {DEFAULT_GPU.upper()}"
            return f"the script asks for CUDA, so {gpu} is assumed"
        if self.simulated["as_model"]:
            return f"that of {self.simulated['as_model']}"
        if self._uses_card and not (self.gpu or self.compute):
            return f"modeled for this machine's {find_preset(self.common['device']).name.upper()}"
        return ", ".join(filter(None, (self.gpu, self.compute))) or "measured on one CPU core"

    def _print_opening(self, comparison: Comparison, *, is_simulated: bool) -> None:
        compute = self._name_compute() if is_simulated else "measured"
        name = Path(self.subject).name
        for line in _script_survey.describe(comparison, name, self._ranks, compute):
            typer.echo(line)

    def format_command(self) -> str:
        """Return the command, with the choices that it has made as options."""
        words = sys.argv[1:]
        end = words.index("--") if "--" in words else len(words)
        has_ranks = any(word.startswith(("-n", "--ranks=")) for word in words[:end])
        added = [] if has_ranks or "--ranks" in words[:end] else ["-n", str(self._ranks)]
        added += ["--gpu", str(self.gpu)] if self.assumes_gpu else []
        return shlex.join(["dectool", *words[:end], *added, *words[end:]])
