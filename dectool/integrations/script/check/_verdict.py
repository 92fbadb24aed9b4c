"""Runs a script briefly without a strategy, with ``allreduce`` and with a strategy, and judges it.

Invariant: a script is safe only if every run has shown what it is meant to. One that could not, as
with a learning rate of zero, leaves the verdict undecided.
"""

from __future__ import annotations

import os
import re
import sys
import tempfile
import warnings
from collections import Counter
from collections.abc import Mapping
from contextlib import closing, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Literal, NamedTuple, final

from dectool._runtime._nodes import Nodes
from dectool.backends._jobs._forkserver import preload_libraries
from dectool.backends._jobs._worker_process import record_runtime_warnings
from dectool.backends._jobs._workers import WorkerPool
from dectool.errors import AdviceWarning
from dectool.integrations.script import _source
from dectool.integrations.script._launch import build_strategy, count_ranks, launch
from dectool.integrations.script._report import ScriptReport
from dectool.integrations.script._state import Options, RunIsolation, Trial
from dectool.integrations.script._workspace import mirror_directory
from dectool.integrations.script.check._comparison import compare, has_moved
from dectool.integrations.script.check._trial import MOST_IDLE_STEPS, TrialRecord
from dectool.integrations.script.findings._findings import is_note
from dectool.sim import Constant

DEFAULT_STRATEGY = "local_sgd:every=4"
_COMPARED_STEPS = 3
_LEAST_STEPS = 6
"""Steps of the strategy, however short its rounds; some of a run's checks wait for the fifth."""
_COPIED = 256 << 20
"""Most bytes of small files that a run gets copies of, for native code and programs to write to."""
_SHOWN_LINES = 20

_DRIFT = "drift apart"
"""Part of the warning that replicas are not averaged."""
_SAME_BATCH = "got the same first batch"
"""Part of the warning that averaging the replicas shows nothing."""


@dataclass
class ScriptCheck:
    """Result of :func:`check_script`.

    Attributes:
        strategy: The strategy that was checked.
        ranks: Number of ranks.
        wrappers: The script's kinds of data parallelism, such as "DDP"; none if it has its own.
        optimizers: The number of its optimizers, by class.
        compared_steps: Steps that were compared with and without ``allreduce``.
        distance: The largest relative distance in them; ``None`` unless the runs agree.
        workers: Number of workers under the strategy; ``None`` if that run has not finished.
        steps: Number of its steps.
        period: The steps of one round.
        script_bytes: Payload that the script's own calls have sent between workers in these steps.
        faults: Why the script is unsafe.
        doubts: Why the check cannot decide.
        notes: What does not change the result, such as warnings about speed.
        output: The end of what the script has printed in a run that has failed.
    """

    strategy: str
    ranks: int
    wrappers: list[str] = field(default_factory=list)
    optimizers: dict[str, int] = field(default_factory=dict)
    compared_steps: int = 0
    distance: float | None = None
    workers: int | None = None
    steps: int | None = None
    period: int = 1
    script_bytes: int | None = None
    faults: list[str] = field(default_factory=list)
    doubts: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    output: str = ""

    @property
    def verdict(self) -> Literal["safe", "unsafe", "undecided"]:
        """The answer."""
        return "unsafe" if self.faults else "undecided" if self.doubts else "safe"


class _FinishedRun(NamedTuple):
    """A run that has finished: its report, each rank's record, and all its warnings."""

    report: ScriptReport
    records: list[TrialRecord]
    warned: list[str]


def check_script(options: Options, n: int | None, settings: Mapping[str, Any]) -> ScriptCheck:
    """Check in the simulator that a strategy trains a script correctly; no file of it is written.

    Args:
        options: The script; without a strategy, ``DEFAULT_STRATEGY`` is checked.
        n: Number of ranks; default: that of the topology or the network.
        settings: Other arguments of :func:`dectool.run`, without faults and hosts.

    Returns:
        The verdict and its reasons, among which are the errors of the script.

    Raises:
        ArgumentError: The script does not exist, or the strategy is invalid.
    """
    # Called only to raise early if the script is missing or is not valid Python.
    _source.parse(_source.locate(options.target, module=options.module))
    # With measured times, a script that reads the clock would not be reproducible.
    settings = {**settings, "compute": settings.get("compute") or Constant(0.1)}
    size = count_ranks(n, settings)
    nodes = Nodes.requested(size, settings.get("ranks_per_node"), settings.get("network"))
    chosen = options.strategy or DEFAULT_STRATEGY
    result = ScriptCheck(chosen if isinstance(chosen, str) else repr(chosen), size)
    with warnings.catch_warnings(record=True) as caught:  # that it has no effect on these nodes
        warnings.simplefilter("always")
        strategy = build_strategy(chosen, size, nodes)
    result.period = _find_period(strategy)
    for warning in caught:
        kept = result.notes if warning.category is AdviceWarning else result.doubts
        kept.append(str(warning.message))
    # The runs are forks of one server, so they also agree on the order of sets of strings.
    workers = WorkerPool("the check", preload_libraries("torch"), is_single_use=True)
    # The name is short, since the script's sockets get paths below it.
    with closing(workers), tempfile.TemporaryDirectory(prefix="check-") as directory:
        checker = _Checker(options, settings, workers, Path(directory).resolve(), result)
        if (idle := checker.compare_with_allreduce()) is not None:
            checker.run_rounds(strategy, idle)
    return result


def _find_period(strategy: Any) -> int:
    """Return the steps after which a strategy has done everything that it does."""
    every = getattr(getattr(strategy, "between", strategy), "every", 1)
    return int(strategy.round_length or (every if isinstance(every, int) else max(every)))


@final
@dataclass
class _Checker:
    """Runs a script, and writes what the runs show into ``result``."""

    options: Options
    settings: dict[str, Any]
    workers: WorkerPool
    directory: Path
    result: ScriptCheck

    def compare_with_allreduce(self) -> int | None:
        """Check that the first steps with ``allreduce`` equal those without a strategy.

        Findings go into ``result``. It returns the number of steps with a learning rate of zero,
        which :meth:`run_rounds` must get past, or ``None`` if the check cannot continue.
        """
        result = self.result
        # A sharded model's initial weights pass through here from the first run to the second.
        (weights := self.directory / "weights").mkdir()
        trial = Trial(_COMPARED_STEPS, compares=True, weights=str(weights))
        # An error without a strategy is the script's own, so it only leaves the check undecided (a
        # doubt). One that occurs only with allreduce fails it (a fault).
        if (plain := self._run(None, trial, result.doubts, "without a strategy")) is None:
            return None
        optimizers = plain.records[0].optimizers
        result.wrappers = plain.records[0].wrappers
        result.optimizers = dict(Counter(record.kind for record in optimizers))
        result.compared_steps = max((len(record.steps) for record in optimizers), default=0)
        if not has_moved(plain.records):
            result.doubts.append(
                f"no step of a torch.optim.Optimizer has changed a parameter (steps taken: "
                f"{max((record.count for record in optimizers), default=0)}); let the script train "
                "with nonzero gradients and a learning rate above zero within its first "
                f"{MOST_IDLE_STEPS} steps"
            )
            return None
        if (averaged := self._run("allreduce", trial, result.faults, "with allreduce")) is None:
            return None
        if any(record.has_adopted_weights for record in averaged.records):
            result.notes.append(
                "the initial weights depend on the sharding, as random ones do, so the run with "
                "allreduce has started from those of the run without a strategy"
            )
        difference = compare(plain.records, averaged.records)
        # The excess is the distance as a multiple of what rounding explains.
        if difference.excess <= 1:
            result.distance = difference.distance
        # The runs differ. Repeat the first, to tell a fault from a script that is not reproducible.
        elif again := self._run(None, trial._replace(weights=None), result.doubts, "a second time"):
            self._explain(difference.text, plain, again)
        return None if result.faults else max(record.idle for record in optimizers if record.steps)

    def _explain(self, difference: str, plain: _FinishedRun, again: _FinishedRun) -> None:
        """Blame a difference on the strategy, unless the script also differs from itself."""
        # A script whose own noise is near the tolerance exceeds it by chance.
        if (noise := compare(plain.records, again.records)).excess > 0.25:
            self.result.doubts.append(
                "the script is not reproducible, so allreduce cannot be compared: between two runs "
                f"without a strategy, {noise.text}; seed its own generators, such as "
                "numpy.random.default_rng(), and take no seed from the clock"
            )
        else:
            self.result.faults.append(
                f"allreduce does not train as the script does without a strategy: {difference}. "
                "Look for code that takes the world for the ranks that shard the model, such as a "
                "sum of the shards' norms, and for a DDP communication hook"
            )

    def run_rounds(self, strategy: Any, idle: int) -> None:
        """Run two rounds of the strategy, and sort its warnings into faults, doubts and notes.

        The script first takes ``idle`` steps with a learning rate of zero; rounds that end within
        them do not count.
        """
        result = self.result
        period = result.period
        needed = (idle // period + 2) * period
        trial = Trial(max(needed, _LEAST_STEPS), period)
        if (run := self._run(strategy, trial, result.faults, f"with {result.strategy}")) is None:
            return
        report = run.report
        result.steps = report.steps or 0
        # A worker is the group of ranks that shards one replica; without FSDP, it is one rank.
        result.workers = run.records[0].workers or result.ranks
        result.script_bytes = sum(site.bytes for rank in report.ranks for site in rank.call_sites)
        if result.steps < needed:
            result.doubts.append(
                f"the script has ended after {result.steps} steps, and two rounds need {needed}; "
                "let it train longer, or check shorter rounds"
            )
        if result.workers == 1:
            result.doubts.append(
                "there is only one worker, so the strategy has nothing to do; pass a larger -n, or "
                "divide FSDP's ranks with --ranks-per-worker"
            )
        # A fault fails the check: drifting replicas, or a finding of the report that is not a mere
        # note. A doubt leaves it undecided: with equal batches, averaging shows nothing. A note
        # only informs.
        for text in dict.fromkeys(run.warned):
            is_finding = text in report.warnings and not is_note(text)
            if is_finding or _DRIFT in text:
                result.faults.append(text)
            elif _SAME_BATCH in text:
                result.doubts.append(text)
            elif text not in result.doubts:
                result.notes.append(text)

    def _run(
        self, strategy: Any, trial: Trial, reasons: list[str], how: str
    ) -> _FinishedRun | None:
        """Run the script briefly in a new process, in a private mirror of the working directory.

        If it fails, the result is ``None``, and the error is appended to ``reasons``: the result's
        faults or doubts. ``how`` names the run in that message, as in "with allreduce".
        """
        origin = Path.cwd()
        with (
            tempfile.TemporaryDirectory(prefix="", dir=self.directory) as run,
            mirror_directory(origin, Path(run, "files"), _COPIED) as work,
        ):
            options = _move(self.options, origin, work)._replace(
                strategy=strategy,
                curve=True,
                isolation=RunIsolation(run, (), 0),
                trial=trial._replace(directory=str(self.directory)),
            )
            job = partial(_run_here, options, work, self.result.ranks, self.settings)
            [(_, outcome)] = self.workers.run([job], 1)
            try:
                finished: _FinishedRun = outcome()
            except Exception as error:
                notes = "; ".join(getattr(error, "__notes__", ()))
                text = f"{type(error).__name__}: {error}" + (f" ({notes})" if notes else "")
                reasons.append(f"the script fails {how}: {text}".replace(str(work), str(origin)))
                with suppress(OSError):
                    lines = Path(run, "rank-0.log").read_text("utf-8", "replace").splitlines()
                    self.result.output = "\n".join(lines[-_SHOWN_LINES:])
                return None
        return finished


def _move(options: Options, origin: Path, work: Path) -> Options:
    """Return options whose absolute paths into ``origin`` point to its private mirror ``work``.

    This covers the script and its arguments, also as ``--option=path``, so that a check does not
    write to the user's files.
    """

    def move(text: str) -> str:
        option, path = re.fullmatch(r"([^=/]*=)?(.*)", text, re.DOTALL).groups("")  # type: ignore[union-attr]
        if path.startswith("../../"):  # beyond what the mirror has
            return option + os.path.abspath(origin / path)
        if os.path.isabs(path) and (inner := Path(os.path.normpath(path))).is_relative_to(origin):
            return option + str(work / inner.relative_to(origin)) + "/" * path.endswith("/")
        return text

    target = options.target
    if not options.module and not os.path.exists(target := move(os.path.abspath(target))):
        target = os.path.abspath(options.target)  # the mirror omits the directories of studies
    return options._replace(target=target, args=tuple(map(move, options.args)))


def _run_here(options: Options, work: Path, n: int, settings: dict[str, Any]) -> _FinishedRun:
    """Simulate a script in the directory ``work``, and return its report, records and warnings.

    This process is patched and its environment is changed, so it must end afterwards.
    """
    assert options.isolation is not None
    os.chdir(work)
    # Writes elsewhere are diverted to an overlay. Temporary files go to the run's directory, where
    # they are real, so that all ranks and their children see them.
    tempfile.tempdir = options.isolation.directory
    os.environ.update(PWD=str(work), TMPDIR=tempfile.tempdir, PYTHONDONTWRITEBYTECODE="1")
    sys.dont_write_bytecode = True
    with record_runtime_warnings() as warned:
        report = launch(options, n, "sim", dict(settings), last=True)
    ranks = [observed for observed in report._observed if observed]
    for observed in ranks:  # the warnings of a rank are in its output
        warned += re.findall(r"(?:Runtime|Advice)Warning: (.*)", "".join(observed.output.values()))
    records = [observed.trial for observed in ranks]
    return _FinishedRun(ScriptReport(report.result, report.warnings), records, warned)
