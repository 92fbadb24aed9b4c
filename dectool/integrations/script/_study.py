"""A script as the subject of a study: its runs, and the metrics in its output."""

from __future__ import annotations

import importlib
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

from dectool._experiments.studies._arguments import filled, placeholders
from dectool._experiments.studies._execution import Outcome, digest
from dectool._experiments.studies._logs import RankLog, curves_of, records_of
from dectool._experiments.studies._retiming import Stamps, evaluate_tapes, store_timing
from dectool._experiments.studies._training import StrategyEntry, Trainable
from dectool._utils._processes import start_method
from dectool._utils._text import listing
from dectool.backends._jobs._workers import WorkerPool, call_in_new_process, record_runtime_warnings
from dectool.comparison._run import COSTS
from dectool.errors import ArgumentError, ContractError
from dectool.integrations.script import _source
from dectool.integrations.script._findings import Observed
from dectool.integrations.script._launch import SIMULATED, launch, list_gpus
from dectool.integrations.script._state import Options, RunIsolation
from dectool.integrations.script._workspace import mirror_directory
from dectool.optim._parsing import is_plain_ddp
from dectool.sim.retiming._log import RunLog, logging_run

_NUMBER = re.compile(
    r"[-+]?(([1-9]\d{0,2}(,\d{3})+(?!\d)|\d+)\.?\d*|\.\d+)(e[-+]?\d+)?|(?<![a-z])[-+]?(nan|inf)",
    re.IGNORECASE,
)
_COLORS = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")
_WARNINGS = 3
_KEPT = 10_000
"""Characters that a comparison keeps of each end of a run's output."""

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
        """Return the options that decide a run's patches, unless its ranks apply their own."""
        if settings["backend"] not in SIMULATED or start_method() != "fork":
            return None
        has_gpus = bool(list_gpus(settings.get("compute"), settings["n"]))
        # Patches depend on whether there are a strategy and an isolation, but not on which.
        return Options(
            self.options.target,
            module=self.options.module,
            strategy="any",
            cuda_is_cpu=self.options.cuda_is_cpu or has_gpus,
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
        """Train once; an exception gets the attribute ``output``."""
        temporary = tempfile.TemporaryDirectory(prefix="dectool-run-")
        with temporary, nullcontext(Path(directory or temporary.name).resolve()) as run:
            try:
                with mirror_directory(self.origin, run / "files") as work:
                    options = self._options(strategy, values, settings["seed"], run, work)
                    if _prepared is not None and _prepared == self._select_patches(settings):
                        return _run(options, work, dict(settings))
                    return call_in_new_process(_run, options, work, dict(settings))
            except Exception as error:
                with suppress(OSError):
                    text = (run / "rank-0.log").read_text(errors="replace")
                    vars(error)["output"] = _shorten(text)
                    if lines := text.strip().splitlines():
                        error.add_note(f"the last line of rank 0 was: {lines[-1][-200:]}")
                raise

    @staticmethod
    def retime(
        outcome: Outcome, settings: Mapping[str, Any], known: Stamps | None = None
    ) -> Outcome:
        """Return an outcome with the marks of other settings; its output stays as it was."""
        pairs = zip(outcome["logs"].items(), evaluate_tapes(outcome, settings, known), strict=True)
        return {**outcome, "logs": {rank: {**log, "marks": marks} for (rank, log), marks in pairs}}

    def _options(
        self, strategy: Any, values: Mapping[str, Any], seed: int, run: Path, work: Path
    ) -> Options:
        """Return the options of one run, with the placeholders in its arguments filled in."""
        args = []
        roots = [str(self.origin), os.path.dirname(self.options.target)]
        for text in self.options.args:
            option, path = re.fullmatch(r"(-[^=]*=)?(.*)", text, re.DOTALL).groups("")  # type: ignore[union-attr]
            if path.startswith("../../"):  # beyond what the mirror has
                path = os.path.abspath(self.origin / path)
            args.append(filled(option + path, {**values, "dir": work}))
            if path.startswith(os.sep):
                roots.append(filled(path, {**values, "dir": work}))
        shift = 0 if self.uses("seed") else seed
        isolation = RunIsolation(str(run), tuple(filter(None, roots)), shift)
        return self.options._replace(
            args=tuple(args), strategy=strategy, curve=True, isolation=isolation
        )


def _prepare(options: Options) -> None:
    """Patch this process and import the script's frameworks, once."""
    from dectool.integrations.script._rank import prepare_simulated

    global _prepared
    if _prepared is None:
        file = _source.locate(options.target, module=options.module)
        compat = _source.library(_source.parse(file), options.compat)
        prepare_simulated(options._replace(compat=compat), file)
        importlib.import_module("dectool.backends._jobs._simulated")  # or each run would
        _prepared = options


def _run(options: Options, work: Path, settings: dict[str, Any]) -> Outcome:
    """Run a script as the last thing that this process does."""
    os.chdir(work)
    os.environ["PWD"] = str(work)
    start = time.time()
    n = settings.pop("n")
    backend = settings.pop("backend")
    with record_runtime_warnings() as texts, logging_run(has_processes=True) as log:
        everyone = launch(options, n, backend, settings, last=True)._observed
    ranks = [observed for observed in everyone if observed]
    warned = [" ".join(text.split()) for text in texts]
    if not (ranks := [observed for observed in ranks if observed.log is not None]):
        raise ContractError("the script took no optimizer step after a backward pass")
    if written := sorted({path for observed in ranks for path in observed.written}):
        warned.append(
            f"the script wrote outside of the run's own directory, so the runs share "
            f"{listing(written, most=2)} and may resume from each other; use a relative path or "
            "one that begins with {dir}, not an absolute one or one based on __file__"
        )
    printed = "".join(ranks[0].output.values())  # the warnings of a rank are in its output
    warned += re.findall(r"RuntimeWarning: (.*)", printed)[:_WARNINGS]
    read = {path for observed in ranks for path in observed.read} - {*written}
    # A file that was edited during the run may not be the one that it has read.
    inputs = {path: digest(path) if _is_older(path, start) else "edited" for path in sorted(read)}
    logs = {
        str(rank): {
            "marks": observed.log.marks.ravel(),
            "loss": np.array([*observed.log.values.get("loss", {}).items()]).ravel(),
            "output": {str(step): text for step, text in observed.output.items()},
            "first": observed.log.first,
        }
        for rank, observed in enumerate(ranks)
    }
    timing = _store_timing(log, everyone, settings)
    return {"logs": logs, "inputs": inputs, "warnings": "\n".join(warned), "timing": timing}


def _store_timing(
    log: RunLog, ranks: Sequence[Observed | None], settings: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the entry "timing" of an outcome, with the patterns of the "printed" times."""
    tapes = {}
    readings = [observed.readings for observed in ranks if observed and observed.readings]
    for own in readings:
        log.refuse(own.obstacle)
    for rank, observed in enumerate(ranks):
        if observed and observed.log is not None:
            tapes[rank] = observed.log.tape
            if observed.log.tape is None:
                log.refuse("its ranks have kept no record of their costs")
    doubt = next((own.doubt for own in readings if own.doubt), "")
    if log.takes_turns and not doubt:  # a sleep has its doubt
        log.refuse("the script uses a store")
    printed = dict.fromkeys((pattern for own in readings for pattern in own.printed), True)
    return {**store_timing(log, tapes, settings, doubt), "printed": printed}


def _is_older(path: str, moment: float) -> bool:
    """Return whether a file has not been modified since a time; a missing one has not."""
    return not os.path.exists(path) or not moment < os.path.getmtime(path) <= time.time()


def _to_plain(text: str) -> str:
    return _COLORS.sub("", text).replace("\r", "\n")


def _shorten(text: str) -> str:
    return text if len(text) <= 2 * _KEPT else f"{text[:_KEPT]}\n[...]\n{text[-_KEPT:]}"


@final
class Metrics:
    r"""Finds metrics in a script's output.

    Args:
        patterns: Regular expressions, in which each group captures a number.

    Raises:
        ArgumentError: A pattern is invalid, or two metrics have the same name.

    Example:
        >>> Metrics([r"val loss (\S+)", r"top-1: (?P<accuracy>\S+)%"]).names
        ['val_loss', 'accuracy']
    """

    def __init__(self, patterns: Sequence[str]) -> None:
        self._groups: dict[str, tuple[re.Pattern[str], int]] = {}
        for text in patterns:
            try:
                pattern = re.compile(text, re.MULTILINE)
            except re.error as error:
                raise ArgumentError(f"metric '{text}' is no regular expression: {error}") from None
            groups = dict(pattern.groupindex)
            if not groups and pattern.groups == 1:
                words = re.findall(r"[A-Za-z]\w*", re.sub(r"\\.|\[.*?\]", " ", text.split("(")[0]))
                name = "_".join(words) or "metric"
                groups = {f"printed_{name}" if name in ("loss", *COSTS) else name: 1}
            if not groups or not groups.keys().isdisjoint(["loss", *COSTS, *self._groups]):
                raise ArgumentError(
                    f"metric '{text}' needs one group that captures the number, as in "
                    r"'val loss (\S+)', or groups with names of their own, as in '(?P<val>\S+)'; "
                    f"these are taken: {', '.join(['loss', *COSTS, *self._groups])}"
                )
            self._groups |= {name: (pattern, group) for name, group in groups.items()}

    @property
    def names(self) -> list[str]:
        """The names of the metrics."""
        return list(self._groups)

    def find_timed(self, outcome: Outcome) -> str:
        """Return the name of a metric that is found where a run has printed a time, or nothing."""
        timed = [re.compile(pattern, re.MULTILINE) for pattern in outcome["timing"]["printed"]]
        for log in outcome["logs"].values() if timed and self._groups else ():
            for plain in map(_to_plain, log["output"].values()):
                is_timed = np.zeros(len(plain), bool)
                for match in (match for pattern in timed for match in pattern.finditer(plain)):
                    for group in range(1, len(match.groups()) + 1):
                        is_timed[slice(*match.span(group))] = True
                for name, (pattern, group) in self._groups.items():
                    if any(is_timed[slice(*m.span(group))].any() for m in pattern.finditer(plain)):
                        return name
        return ""

    def read(self, outcome: Outcome) -> dict[str, Any]:
        """Return the records and the output of a run."""
        logs = []
        for log in outcome["logs"].values():
            losses = {int(step): loss for step, loss in log["loss"].reshape(-1, 2)}
            values = {"loss": losses} if losses else {}
            for step, text in log["output"].items():
                plain = _to_plain(text)
                for name, (pattern, group) in self._groups.items():
                    for match in pattern.finditer(plain):
                        if number := _NUMBER.search(match[group] or ""):
                            values.setdefault(name, {})[int(step)] = float(
                                number[0].replace(",", "")
                            )
            logs.append(RankLog(log["marks"].reshape(-1, 3), values, int(log.get("first", 0))))
        output = _shorten("".join(outcome["logs"]["0"]["output"].values()))
        return {"records": records_of(curves_of(logs, "")), "output": output}
