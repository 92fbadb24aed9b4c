"""A training function as the subject of a study."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sized
from contextlib import nullcontext
from dataclasses import dataclass
from numbers import Integral, Real
from pathlib import Path
from typing import Any, final

import numpy as np
import torch

from dectool import optim
from dectool._runtime._run import run
from dectool._studies._trial import Outcome
from dectool._training.retiming._recording import LoggingClock, logging_run
from dectool._training.studies._logs import RankLog, curves_of, records_of, since_start
from dectool._training.studies._retiming import Stamps, evaluate_tapes, store_timing
from dectool._training.studies._study import Trainable
from dectool._user_code._annotations import read_signature
from dectool._user_code._files import ReadFiles
from dectool._user_code._imported_inputs import find_function_inputs
from dectool._user_code._walk import find_reachable
from dectool.backends._jobs._forkserver import preload_libraries
from dectool.backends._jobs._workers import WorkerPool
from dectool.communicator import Communicator
from dectool.communicator._timeline import Tape
from dectool.comparison._run import COSTS
from dectool.errors import ArgumentError
from dectool.optim._params._timing import Spent, costs_of
from dectool.topology._study_seed import use_study_seeds


@final
@dataclass(frozen=True)
class TrainingFunction(Trainable):
    """Runs ``train(comm, strategy, **swept)``; see :func:`dectool.compare`."""

    train: Callable[..., Any]

    @property
    def name(self) -> str:
        """Name of the function."""
        return str(getattr(self.train, "__name__", "a training function"))

    def uses(self, name: str) -> bool:
        """Return whether the function has an argument of this name."""
        parameters = list(read_signature(self.train).parameters.values())
        takes_any = any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters)
        if name != "seed" and takes_any:
            return True
        return name in [parameter.name for parameter in parameters[2:]]

    def create_workers(self, settings: Mapping[str, Any]) -> WorkerPool:
        """Return workers whose server has imported PyTorch."""
        return WorkerPool("compare", preload_libraries())

    def run(
        self, strategy: Any, values: Mapping[str, Any], settings: Mapping[str, Any], _: Path | None
    ) -> Outcome:
        """Train once."""
        # With one thread, results do not depend on how many runs share the machine.
        threads = torch.get_num_threads()
        torch.set_num_threads(1)
        try:
            is_logged = settings.get("backend", "sim") == "sim"
            with (
                logging_run(has_processes=False) if is_logged else nullcontext() as log,
                use_study_seeds([settings.get("seed", 0)]),
            ):
                result = run(_follow_inputs, args=(self.train, strategy, dict(values)), **settings)
        finally:
            torch.set_num_threads(threads)
        reports = [*filter(None, result.values)]
        inputs = {path: known for _, read in reports for path, known in read.items()}
        ranks = [returned for returned, _ in reports if returned is not None]
        logs = [log for log, _ in ranks]
        curves = next((curves for _, curves in ranks if curves is not None), None)
        if curves is None and any(log.values for log in logs):
            records = records_of(curves_of(logs, ""))
        elif curves is not None and len(curves):
            records = _with_marks(records_of(curves), logs)
        else:
            which = "any rank that never crashed" if len(ranks) < len(result.values) else "any rank"
            raise ArgumentError(
                f"train returned no losses on {which}; return record.curves() of an optim.Record, "
                "or yield the loss after each step"
            )
        outcome = {"records": records, "inputs": inputs}
        if log is None:
            return outcome
        tapes = {rank: own.tape for rank, own in enumerate(logs) if own.tape is not None}
        marks = np.array([len(own.marks) for own in logs])
        timing = store_timing(log, tapes, settings)
        return {**outcome, "timing": timing, "marks": marks, "recorded": bool(curves)}

    @staticmethod
    def retime(
        outcome: Outcome, settings: Mapping[str, Any], known: Stamps | None = None
    ) -> Outcome:
        """Return an outcome with the time, bytes and exposed communication of other settings."""
        records = outcome["records"]
        outputs = evaluate_tapes(outcome, settings, known)
        parts = [np.split(own, [3 * n]) for own, n in zip(outputs, outcome["marks"], strict=True)]
        steps = {"": dict.fromkeys(map(int, records["step"]), 0.0)}
        logs = [RankLog(marks.reshape(-1, 3), steps) for marks, _ in parts]
        if outcome["recorded"]:
            time, sent = np.array([rows.reshape(-1, 2).T for _, rows in parts]).swapaxes(0, 1)
            totals = {"step": records["step"], "time": time.max(axis=0), "bytes": sent.sum(axis=0)}
            costs = _with_marks(totals, logs)
        else:
            costs = records_of(curves_of(logs, ""))
        return {**outcome, "records": {**records, **{name: costs[name] for name in COSTS[1:]}}}


def _with_marks(records: dict[str, Any], logs: list[RankLog]) -> dict[str, Any]:
    """Return the records of an ``optim.Record`` with exposed communication, and without set-up."""
    start = max(log.marks[0][0] for log in logs), sum(log.marks[0][1] for log in logs)
    time = np.maximum(0.0, records["time"] - start[0])
    sent = np.maximum(0.0, records["bytes"] - start[1])
    exposed_by_rank = [np.interp(time, marks[:, 0], marks[:, 2]) for marks in since_start(logs)]
    exposed = np.mean(exposed_by_rank, axis=0)
    costs = dict(zip(COSTS, (records["step"], time, sent, exposed), strict=True))
    return costs | {name: column for name, column in records.items() if name not in costs}


def _follow_inputs(
    comm: Communicator, train: Callable[..., Any], strategy: Any, values: dict[str, Any]
) -> tuple[tuple[RankLog, optim.Curves | None] | None, dict[str, str]]:
    """Return the result of :func:`_follow`, and the digests of what the rank has read."""
    files = ReadFiles(only_users=True)
    with files.watch():
        returned = _follow(comm, train, strategy, values)
    return returned, find_function_inputs(find_reachable([train, strategy])) | files.digests


def _follow(
    comm: Communicator, train: Callable[..., Any], strategy: Any, values: dict[str, Any]
) -> tuple[RankLog, optim.Curves | None] | None:
    """Train as one rank; a rank that has restarted after a crash has no complete log."""
    costs = costs_of(comm)
    is_late = comm._operations.rejoining
    timings = costs.timings = []

    def marks() -> list[Spent]:
        return max((timing.marks for timing in timings), key=len, default=[])

    def count_earlier() -> int:
        """Return the steps that a resumed run had taken before its first real one here."""
        return 0 if costs.last_dry_step is None else costs.last_dry_step.position

    result = train(comm, strategy, **values)
    logged = dict[str, dict[int, float]]()
    curves = result if isinstance(result, optim.Curves) else None
    pairs: list[tuple[Any, Any]] = []
    if isinstance(result, Iterator):
        dry = costs.last_dry_step
        for item in result:
            if costs.last_dry_step is not dry:  # nothing so far, nor this item, is of the run
                dry = costs.last_dry_step
                pairs.clear()
            else:
                pairs.append((count_earlier() + len(marks()) - 1, _metrics(item)))
    if not timings:
        raise ArgumentError(
            "train did not use its second argument; pass it to optim.DistributedOptimizer("
            "optimizer, comm, strategy)"
        )
    first = count_earlier()
    steps = first + len(marks()) - 1
    if not (result is None or curves is not None or isinstance(result, Iterator) or is_late):
        skipped = 0 if costs.last_dry_step is None else first - costs.last_dry_step.taken
        by_step = _by_step(result, steps, skipped)
        pairs = [(step, _metrics(item)) for step, item in by_step if step > first or not first]
    for step, metrics in pairs:
        for name, value in metrics.items():
            logged.setdefault(name, {})[max(0, int(step))] = value
    if is_late:
        return None
    tape = _export_tape(comm, marks(), result, first)
    return RankLog(np.array(marks(), np.float64), logged, first, tape), curves


def _export_tape(comm: Communicator, marks: list[Spent], result: Any, first: int) -> Tape | None:
    """Return the tape of a rank's marks and records, if the run is logged."""
    clock = comm._clock
    if not isinstance(clock, LoggingClock) or clock.timeline is None:
        return None
    costs = costs_of(comm)
    numbers = [number for mark in marks for number in mark]
    if first:
        clock.log.refuse("it has resumed")
    if costs.recorded:
        # They have the times, so nothing may follow but to return them.
        curves, rows, steps = costs.recorded[0]
        is_last = len(costs.recorded) == 1 and steps == sum(t.steps for t in costs.timings or ())
        if not (is_last and (result is None or result is curves)):
            clock.log.refuse("the function goes on after record.curves(), which has the times")
        numbers += [number for row in rows for number in row]
    elif isinstance(result, optim.Curves):
        clock.log.refuse("the function returns curves that no Record has made")
    return clock.timeline.export(numbers)


def _by_step(result: Any, steps: int, skipped: int) -> Iterable[tuple[Any, Any]]:
    """Return a result's items by step; a list may lack the steps that a resumed loop skipped."""
    is_list = isinstance(result, Sized) and getattr(result, "ndim", 1) > 0
    if isinstance(result, Mapping):
        if all(isinstance(step, Integral) and 0 <= int(step) <= steps for step in result):
            return result.items()
        if all(isinstance(name, str) for name in result):
            return [(steps, result)]
    elif is_list and len(result) in (0, steps, steps - skipped):
        return enumerate(result, steps - len(result) + 1)
    raise ArgumentError(
        f"train returned {result!r:.60} after {steps} optimizer steps; return record.curves() of "
        "an optim.Record, a dict of losses by step or a list with one per step, or yield them"
    )


def _metrics(item: Any) -> dict[str, float]:
    """Return the numbers of a loss, a dict of metrics or ``None``."""
    metrics = {}
    for name, reported in item.items() if isinstance(item, Mapping) else [("loss", item)]:
        if name == "step" or (isinstance(item, Mapping) and isinstance(reported, str)):
            continue  # steps are counted anyway, and labels are no metrics
        value = reported.item() if getattr(reported, "shape", None) in ((), (1,)) else reported
        if not isinstance(value, Real | None) or not isinstance(name, str) or name in COSTS:
            raise ArgumentError(
                f"train reported {name}={reported!r:.60}; expected a loss, None, or a dict of "
                f"numbers by name (other than {', '.join(COSTS[1:])})"
            )
        if value is not None:
            metrics[name] = float(value)
    return metrics
