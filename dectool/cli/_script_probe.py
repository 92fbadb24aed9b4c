"""The first steps of a script with DDP, and what they predict about a whole study."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

import numpy as np
import typer

from dectool._utils._text import duration, format_count
from dectool.cli._script_survey import format_row
from dectool.comparison import Comparison, _run
from dectool.comparison.verdict._verdict import LEAST_WAIT, STAY
from dectool.integrations.script._state import Trial

if TYPE_CHECKING:
    from dectool._training.studies._study import RunEnvironment, Study
    from dectool.integrations.script.study._study import ScriptRunner

QUICK = Trial(steps=8, seconds=15.0)
"""The limits of a probe."""

PAST_WARMUP = Trial(steps=3, seconds=float("inf"))
"""Those of a second probe, if the first step alone has used up the time."""

_DIRECTORY = "probe"


def run_probe(
    limits: Trial, study: Study, places: Sequence[RunEnvironment], about: Mapping[str, Any]
) -> Comparison:
    """Run only the first steps of a study's script, with DDP and without faults.

    The run is stored and reused like any other, but apart from those of the study. The result's
    "planned_runs" is the number of runs with which the study itself starts.
    """
    from dectool._training.studies._study import StrategyEntry
    from dectool.optim import AllReduce

    script = cast("ScriptRunner", study.trainer)
    values = {name: value for name, value in study.entries[0].values.items() if script.uses(name)}
    directory = Path(study.execution.directory or "", _DIRECTORY)
    description: dict[str, Any] = {}

    def read(outcome: Mapping[str, Any]) -> Mapping[str, Any]:
        # A study would not describe a run whose loss has risen, as it may in the first steps.
        assert study.describe is not None
        description.update(study.describe(outcome))
        return study.read(outcome)

    short = replace(
        study,
        trainer=replace(script, options=script.options._replace(trial=limits)),
        entries=[StrategyEntry("ddp", AllReduce(), values, text="ddp")],
        seeds=study.seeds[:1],
        execution=replace(study.execution, progress=False, directory=directory),
        metrics=(),  # the script may report them only later
        read=read,
        equal_time=False,
        is_adaptive=False,
    )
    place = places[0]._replace(settings={**places[0].settings, "faults": ()})
    probe = short.run([place], {**about, "target": None, "margin": None, "maximize": None})
    probe.about["script"] = description
    probe.about["planned_runs"] = len(study.entries) * len(study.seeds)
    probe.about["rests_on"] = [*about["rests_on"], f"a run like its {_name_steps(probe)}"]
    runs = [replace(run, directory=f"{_DIRECTORY}/{run.directory}") for run in probe]
    return Comparison(runs, probe.about)


def _name_steps(probe: Comparison) -> str:
    steps = _run.count_steps(probe.runs)
    return "first step" if steps == 1 else f"first {steps} steps"


def _estimate_wait(probe: Comparison) -> float:
    """Return the share of a typical step that DDP waits, without warm-up and evaluation."""
    records = probe.runs[0].records
    assert records is not None
    is_step = records["step"] > 0
    times, waits = (np.diff(records[name][is_step], prepend=0.0) for name in ("time", "exposed"))
    shares = waits / np.maximum(times, 1e-12)
    return float(np.median(shares[1:] if len(shares) > 1 else shares))


def hardly_waits(probe: Comparison) -> bool:
    """Return whether no strategy can gain much, both in a typical step and in the whole probe."""
    return _estimate_wait(probe) < LEAST_WAIT and probe.ranking().decision == STAY


def describe_wait(probe: Comparison) -> str:
    """Return the line that says how long DDP waits."""
    if probe.about["without_network"]:
        return format_row("probe", "there is no network, so messages take no time", "--network")
    text = f"DDP waits {_estimate_wait(probe):.0%} of the time in the {_name_steps(probe)}"
    return format_row("probe", text, "--network")


def print_cost(probe: Comparison, runs: int) -> None:
    """Print how long some runs will take, and how to shorten them."""
    script = probe.about["script"]
    if (seconds := script["probe"]["step_seconds"]) is None:  # the script has only one step
        return
    text = f"{duration(seconds)} a step on this machine, in about {format_count(runs, 'run')}"
    given_steps = probe.runs[0].length  # the option --steps
    if steps := script["probe"]["run_steps"] or given_steps:
        text += f" of {steps:,} steps: {duration(seconds * steps * runs)} of training"
    else:
        text += f": {duration(seconds * 1000 * runs)} for every 1,000 steps of the script"
    typer.echo(format_row("cost", text))
    if steps == _run.count_steps(probe.runs):  # the probe was a whole run
        return
    if given_steps:
        advice = f"lower --steps {given_steps}"
    elif length := script["length"]:
        advice = f"lower the script's {length['option']} {length['value']}"
    else:
        advice = "let the script train for fewer steps"
    typer.echo(format_row("", f"to shorten it, {advice},"))
    typer.echo(format_row("", "or train a smaller model, timed as this one", "--as-model"))
