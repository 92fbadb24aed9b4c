"""A script as the subject of a study: its runs, and what they show."""

from __future__ import annotations

import importlib
import json
import math
import os
import re
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, final

import numpy as np

from dectool._studies._arguments import filled, placeholders
from dectool._studies._trial import Outcome
from dectool._training.replay import _databases
from dectool._training.retiming._log import RunLog
from dectool._training.retiming._recording import logging_run
from dectool._training.studies._loss_scales import FirstLoss
from dectool._training.studies._retiming import Stamps, evaluate_tapes, store_timing
from dectool._training.studies._study import StrategyEntry, Trainable
from dectool._user_code._files import digest
from dectool._utils._processes import start_method
from dectool.backends._jobs._worker_process import record_runtime_warnings
from dectool.backends._jobs._workers import WorkerPool, call_in_new_process
from dectool.errors import ContractError
from dectool.integrations.script import _source
from dectool.integrations.script._launch import launch, list_gpus
from dectool.integrations.script._state import SIMULATED, Options, RunIsolation
from dectool.integrations.script._workspace import mirror_directory
from dectool.integrations.script.findings._findings import Observed
from dectool.integrations.script.study._length import estimate_steps, find_length, lengthen
from dectool.integrations.script.study._metrics import Metrics, count_steps, shorten
from dectool.optim._parsing import is_plain_ddp
from dectool.topology._study_seed import use_study_seeds

_WARNINGS = 3

_prepared: Options | None = None
"""What this process is patched for, if it is a study's server or a single-use fork of it."""


@final
@dataclass(frozen=True)
class ScriptRunner(Trainable):
    """Runs a script in a working directory of its own.

    Attributes:
        options: The script and its arguments, which may have placeholders.
        origin: The user's working directory.
        source: Digest of the script, so that it is part of each run's key.
    """

    options: Options
    origin: Path
    source: str

    @classmethod
    def of(cls, options: Options) -> ScriptRunner:
        """Return a script that is checked to exist and to be Python."""
        file = _source.locate(options.target, module=options.module)
        _source.parse(file)
        if not options.module:
            options = options._replace(target=os.path.abspath(file))
        return cls(options, Path.cwd(), digest(str(file)))

    @property
    def name(self) -> str:
        """Name of the file or module."""
        return os.path.basename(self.options.target)

    def uses(self, name: str) -> bool:
        """Return whether an argument has this placeholder."""
        return any(name in placeholders(text) for text in self.options.args)

    def create_workers(self, settings: Mapping[str, Any]) -> WorkerPool:
        """Return workers whose server has patched and imported the script's frameworks."""
        if (options := self._select_patches(settings)) is None:
            return WorkerPool("compare")
        return WorkerPool("compare", partial(_prepare, options), is_single_use=True)

    def _select_patches(self, settings: Mapping[str, Any]) -> Options | None:
        """Return the options that decide which patches a run needs, with dummies for all others.

        Runs with equal results can be forked from one patched server. The result is ``None`` if the
        ranks are not forked simulated ones, and so patch themselves.
        """
        if settings["backend"] not in SIMULATED or start_method() != "fork":
            return None
        has_gpus = bool(list_gpus(settings.get("compute"), settings["n"]))
        # Patches depend on whether there are a strategy and an isolation, but not on which.
        return Options(
            self.options.target,
            module=self.options.module,
            strategy="any",
            cuda_is_cpu=self.options.cuda_is_cpu or (has_gpus and not self.options.device),
            device=self.options.device,
            compat=self.options.compat,
            curve=True,
            isolation=RunIsolation("", (), 0),
        )

    def select_strategy(self, entry: StrategyEntry, backend: object) -> Any:
        """Return the strategy; on MPI, "ddp" stays a text, which stands for PyTorch's own."""
        return "ddp" if backend == "mpi" and is_plain_ddp(entry.text) else entry.strategy

    def run(
        self,
        strategy: Any,
        values: Mapping[str, Any],
        settings: Mapping[str, Any],
        directory: Path | None,
    ) -> Outcome:
        """Run the script once in a private mirror of the working directory; return its outcome.

        ``values`` fill the placeholders in its arguments. ``directory`` keeps the run's files;
        without it they are temporary. An exception gets rank 0's output as its attribute
        ``output``.

        Among the values, a "length" as for :func:`lengthen` changes the script's arguments.
        """
        temporary = tempfile.TemporaryDirectory(prefix="dectool-run-")
        with temporary, nullcontext(Path(directory or temporary.name).resolve()) as run:
            try:
                with mirror_directory(self.origin, run / "files") as work:
                    options = self._options(strategy, values, settings["seed"], run, work)
                    # A single-use fork of a server with the right patches needs no new process.
                    if _prepared is not None and _prepared == self._select_patches(settings):
                        return _run(options, self.origin, work, dict(settings))
                    return call_in_new_process(_run, options, self.origin, work, dict(settings))
            except Exception as error:
                # Read the output before the directory is removed; the run may not have written any.
                with suppress(OSError):
                    text = (run / "rank-0.log").read_text("utf-8", "replace")
                    vars(error)["output"] = shorten(text)
                    if lines := text.strip().splitlines():
                        error.add_note(f"the last line of rank 0 was: {lines[-1][-200:]}")
                raise
            finally:
                _databases.delete_unchanged_copies(run)

    def describe(self, metrics: Metrics, outcome: Outcome) -> dict[str, Any]:
        """Return what a run shows about the script, in a form for JSON.

        Returns:
            The entries of :meth:`Metrics.describe`; "uses_gpu"; the "shapes" and "model_bytes" of
            the trained parameters; and the "length", as from :func:`find_length`. A run that
            dectool 0.4 or older has stored knows only the given options. A probe adds "probe", with
            the real "step_seconds", and the "run_steps" of a whole run if they are known.
        """
        facts = json.loads(outcome.get("facts", "{}"))
        steps = count_steps(outcome)
        args = facts.get("args", self.options.args)
        pace = facts.get("pace", {})
        is_partial = pace.get("has_stopped", False)
        parsed = facts.get("options", ())
        length = find_length(self.options.args, args, parsed, None if is_partial else steps)
        description = {
            "uses_gpu": facts.get("uses_gpu", self.options.cuda_is_cpu),
            "shapes": facts.get("shapes", []),
            "model_bytes": facts.get("model_bytes", 0),
            "length": length,
            **metrics.describe(outcome),
        }
        if pace:
            total = estimate_steps(length, steps, pace["epoch_steps"]) if is_partial else steps
            description["probe"] = {"step_seconds": pace["step_seconds"], "run_steps": total}
        return description

    def read_first_loss(self, outcome: Outcome) -> FirstLoss:
        """Return the loss of the first step, and the factor that a ``Trainer`` has put on it."""
        losses = [
            # "loss" has flattened rows of (step, loss).
            float(log["loss"][1]) if len(log["loss"]) and not log.get("first") else math.nan
            for log in outcome["logs"].values()
        ]
        factor = json.loads(outcome.get("facts", "{}")).get("loss_scale", 1)
        return FirstLoss(sum(losses) / len(losses), len(losses), factor)

    @staticmethod
    def retime(
        outcome: Outcome, settings: Mapping[str, Any], known: Stamps | None = None
    ) -> Outcome:
        """Return an outcome with its times and costs recomputed for other ``settings``.

        The script does not run again, so its losses and its output stay as they were.
        """
        pairs = zip(outcome["logs"].items(), evaluate_tapes(outcome, settings, known), strict=True)
        return {**outcome, "logs": {rank: {**log, "marks": marks} for (rank, log), marks in pairs}}

    def _options(
        self, strategy: Any, values: Mapping[str, Any], seed: int, run: Path, work: Path
    ) -> Options:
        """Return the options of one run, with the placeholders in its arguments filled in."""
        args = []
        # The directories of the user's code and data, in which reads and writes are recorded.
        roots = [str(self.origin), os.path.dirname(self.options.target)]
        for text in self.options.args:
            # Split off a leading "--name=", since the value may be a path.
            option, path = re.fullmatch(r"(-[^=]*=)?(.*)", text, re.DOTALL).groups("")  # type: ignore[union-attr]
            # The run works among links to the files of the working directory and its parent, so
            # a path that leads further up must point to the original.
            if path.startswith("../../"):
                path = os.path.abspath(self.origin / path)
            args.append(filled(option + path, {**values, "dir": work}))
            if path.startswith(os.sep):
                roots.append(filled(path, {**values, "dir": work}))
        # A mapping asks for another length of training; any other "length" is a swept value.
        if isinstance(length := values.get("length"), Mapping):
            args = lengthen(args, length)
        # If the script gets the seed as an argument, the seeds that it sets need no offset.
        shift = 0 if self.uses("seed") else seed
        isolation = RunIsolation(str(run), tuple(filter(None, roots)), shift, time.time())
        trial = self.options.trial and self.options.trial._replace(directory=str(run))
        return self.options._replace(
            args=tuple(args), strategy=strategy, curve=True, isolation=isolation, trial=trial
        )


def _prepare(options: Options) -> None:
    """Patch this process and import the script's frameworks, once."""
    from dectool.integrations.script._rank import prepare_simulated

    global _prepared
    if _prepared is None:
        file = _source.locate(options.target, module=options.module)
        compat = _source.library(_source.parse(file), options.compat)
        prepare_simulated(options._replace(compat=compat), file)
        importlib.import_module(
            "dectool._training.processes._backend"
        )  # or each run would import it
        _prepared = options


def _run(options: Options, origin: Path, work: Path, settings: dict[str, Any]) -> Outcome:
    """Run a script in the mirror ``work`` of ``origin``; return its outcome as it is stored.

    The outcome has each rank's log, digests of the files that were read, the warnings, and what is
    needed to time the run for another network. This process is patched, so it must end afterwards.
    """
    os.chdir(work)
    os.environ["PWD"] = str(work)
    start = time.time()
    n = settings.pop("n")
    backend = settings.pop("backend")
    # `log` records the run's communication, so that it can be timed for another network.
    with (
        record_runtime_warnings() as texts,
        logging_run(has_processes=True) as log,
        use_study_seeds([settings["seed"]]),
    ):
        everyone = launch(options, n, backend, settings, last=True)._observed
    warned = [" ".join(text.split()) for text in texts]
    if not (ranks := [observed for observed in everyone if observed and observed.log is not None]):
        raise ContractError("the script took no optimizer step after a backward pass")
    written = {path for observed in ranks for path in observed.written}
    printed = "".join(ranks[0].output.values())  # the warnings of a rank are in its output
    warned += re.findall(r"(?:Runtime|Advice)Warning: (.*)", printed)[:_WARNINGS]
    # The inputs, whose digests tell later whether the stored run is outdated.
    read = {path for observed in ranks for path in observed.read} - written
    read |= _databases.list_inputs(work.parents[1], work.parent, origin.parent)
    inputs = {path: _digest_as_read(path, start) for path in sorted(read)}
    logs = {
        str(rank): {
            # Flattened rows of cumulative costs, then of (step, loss). "first" counts the steps
            # before the log begins.
            "marks": observed.log.marks.ravel(),
            "loss": np.array([*observed.log.values.get("loss", {}).items()]).ravel(),
            "output": {str(step): text for step, text in observed.output.items()},
            "first": observed.log.first,
            "scalars": json.dumps(observed.facts["scalars"]),
        }
        for rank, observed in enumerate(ranks)
    }
    timing = _store_timing(log, everyone, settings)
    facts = {name: value for name, value in ranks[0].facts.items() if name != "scalars"}
    if options.trial is not None:
        facts["pace"] = ranks[0].trial.pace
    return {
        "logs": logs,
        "inputs": inputs,
        "warnings": "\n".join(warned),
        "timing": timing,
        # As a text, since the lists of a stored outcome are loaded as arrays.
        "facts": json.dumps({**facts, "args": options.args}),
    }


def _store_timing(
    log: RunLog, ranks: Sequence[Observed | None], settings: Mapping[str, Any]
) -> dict[str, Any]:
    """Return what is needed to time a run for another network without running it again.

    ``log.refuse`` records a reason why that is impossible; an empty one is ignored. "printed" has
    the regular expressions that locate times in the script's output.
    """
    # By rank, its tape: the record of its costs. A reading says what a rank has done with the time;
    # its obstacle rules out another timing, and its warning may do so.
    tapes = {}
    readings = [observed.readings for observed in ranks if observed and observed.readings]
    for reading in readings:
        log.refuse(reading.obstacle)
    for rank, observed in enumerate(ranks):
        if observed and observed.log is not None:
            tapes[rank] = observed.log.tape
            if observed.log.tape is None:
                log.refuse("its ranks have kept no record of their costs")
    warning = next((reading.doubt for reading in readings if reading.doubt), "")
    # A rank lets the others catch up before it uses a store, and in a sleep. A sleep has already
    # raised a warning, so without one it was a store.
    if log.takes_turns and not warning:
        log.refuse("the script uses a store")
    printed = dict.fromkeys((pattern for reading in readings for pattern in reading.printed), True)
    return {**store_timing(log, tapes, settings, warning), "printed": printed}


def _digest_as_read(path: str, start: float) -> str:
    """Return the digest of an input of a run that began at a time [s since the epoch]."""
    known = digest(path)
    # A file that was edited during the run may not be the one that it has read.
    if known and os.path.exists(path) and start < os.path.getmtime(path) <= time.time():
        return "edited"
    return known
