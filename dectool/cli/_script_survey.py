"""What ``dectool compare`` learns from one run of a script with DDP, and how it says so."""

from __future__ import annotations

import dataclasses
import json
import re
import shlex
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from dectool._io._atomic import write_text
from dectool._utils._text import duration, format_size, listing
from dectool.comparison import Comparison, _run
from dectool.comparison.verdict._verdict import LEAST_WAIT
from dectool.errors import ContractError
from dectool.integrations.script import _source
from dectool.integrations.script._state import Options

if TYPE_CHECKING:
    from dectool.sim import NetworkModel


_GPU_WORDS = re.compile(r"(?i)cuda|nccl|gpu|lightning|transformers|accelerate")
_WIDTH = 100


def may_use_gpu(script: Options) -> bool:
    """Return whether a script should be shown a GPU; its run then tells whether it uses it."""
    file = _source.locate(script.target, module=script.module)
    # Helpers beside the script often choose the device.
    texts = [" ".join(script.args)]
    for path in (file, *file.parent.glob("*.py"), *file.parent.glob("*/*.py")):
        with suppress(OSError):
            texts.append(path.read_text(encoding="utf-8", errors="replace"))
    return any(map(_GPU_WORDS.search, texts))


def get_wait(baseline: Comparison) -> float:
    """Return the share of its time that the baseline waits for the network."""
    run = baseline.runs[0]
    return _run.final(run, "exposed") / (_run.final(run, "time") or 1.0)


def _get_step_time(baseline: Comparison) -> float:
    """Return the baseline's time per step without its waits [s], evaluation included."""
    run = baseline.runs[0]
    return (1 - get_wait(baseline)) * _run.final(run, "time") / max(1, _run.count_steps([run]))


def choose_strategies(baseline: Comparison, network: NetworkModel, ranks: int) -> list[str]:
    """Return the strategies that the planner expects to be faster; none if DDP hardly waits."""
    from dectool.planning._shortlist import shortlist

    if get_wait(baseline) < LEAST_WAIT:
        return []
    script = baseline.about["script"]
    return shortlist(
        script["shapes"],
        script["model_bytes"],
        network,
        ranks,
        step_time=max(_get_step_time(baseline), 1e-9),
        steps=_run.count_steps([baseline.runs[0]]),
    )


def select_safe(
    strategies: list[str], script: Options, settings: Mapping[str, Any], run_directory: Path
) -> tuple[list[str], str]:
    """Check a script as ``dectool run --check`` does; return the strategies to try, and why.

    Results are kept with the baseline's run, and so are discarded when that must be repeated.

    Raises:
        ContractError: All of the strategies would train the script wrongly.
    """
    from dectool.optim._parsing import parse_candidate

    result = _check_once(script, settings, run_directory / "check.json")
    findings = []
    if faults := result["faults"]:
        ranks = settings["topology"].size
        parsed = {text: parse_candidate(text, ranks, ranks)[0] for text in strategies}
        strategies = [text for text in strategies if parsed[text].only_averages_gradients]
        if strategies:
            averaged = script._replace(strategy="allreduce")
            result = _check_once(averaged, settings, run_directory / "check-allreduce.json")
        findings.append(f"only gradient averaging is tried, since local SGD is unsafe: {faults[0]}")
    if result["faults"]:
        raise ContractError(
            f"{script.target} is not safe with a strategy: {'; '.join(faults)}. "
            "`dectool run --check` has the details; to compare anyway, name the strategies with "
            "--strategy"
        )
    if result["doubts"]:
        findings.append(f"undecided: {result['doubts'][0]}")
    return strategies, "; ".join(findings) or "strategies train this script correctly"


def _check_once(script: Options, settings: Mapping[str, Any], file: Path) -> dict[str, Any]:
    """Return the fields of a script's check, which ``file`` stores."""
    from dectool.integrations.script.check._verdict import check_script

    try:
        result: dict[str, Any] = json.loads(file.read_bytes())
    except OSError, ValueError:
        result = dataclasses.asdict(check_script(script, settings["topology"].size, settings))
        write_text(file, json.dumps(result))
    return result


def describe(comparison: Comparison, name: str, ranks: int, compute: str) -> Iterator[str]:
    """Yield the choices behind a study of a script, each with the option that changes it.

    Args:
        comparison: One whose first run is the baseline's.
        name: The script.
        ranks: The number of ranks.
        compute: What sets the time of a step, in words.
    """
    script = comparison.about["script"]
    ranking = comparison.ranking()
    facts = [f"{ranks} ranks", f"{format_size(script['model_bytes'])} of gradients"]
    if length := script["length"]:
        facts.append(f"{length['option']} {length['value']:g}")
    facts.append(f"{_run.count_steps([comparison.runs[0]]):,} steps")
    yield format_row("script", f"{name}: {', '.join(facts)}", "-n")
    yield describe_compute(comparison, compute)
    metric = ranking.metric
    labels = script["labels"]
    title = f'"{labels[metric]}"' if metric in labels else f"the training {_run.spell(metric)}"
    direction = "higher" if ranking.maximize else "lower"
    others = [label for column, label in labels.items() if column != metric]
    option = f"--metric {shlex.quote(others[0])}" if others else "--metric"
    yield format_row("metric", f"{title}, {direction} is better", option)
    if line := script["lines"].get(metric):
        yield format_row("", _shorten_around(f"from: {' '.join(line.split())}", labels.get(metric)))
    if len(others) > 1:
        yield format_row("", f"also found: {listing(others, most=4)}")


def describe_compute(baseline: Comparison, compute: str) -> str:
    """Return the line with the time of the baseline's step, and with what sets it."""
    text = f"{compute}: {duration(_get_step_time(baseline))} a step"
    return format_row("compute", text, "--gpu, --compute")


def describe_wait(baseline: Comparison) -> str:
    """Return how long the baseline waits, and the speedup that this allows at most."""
    wait = get_wait(baseline)
    most = 1 / max(1 - wait, 1e-3)
    factor = f"{most:.0f}" if most >= 10 else f"{most:.1f}"
    text = f"DDP waits {wait:.0%} of the time, so steps can be at most {factor} times as fast"
    return format_row("network", text, "--network")


def format_row(title: str, text: str, option: str = "") -> str:
    """Return a line of the opening; the option goes below it if there is no room."""
    line = f"{title:<9} {text}"
    if not option:
        return line
    hint = f"({option})"
    room = _WIDTH - len(line)
    return line + hint.rjust(room) if room > len(hint) else f"{line}\n{hint.rjust(_WIDTH)}"


def _shorten_around(line: str, label: str | None) -> str:
    """Return a line that fits beside a title, and still shows the last place of a label."""
    width = _WIDTH - 10
    if len(line) <= width:
        return line
    start = min(max(line.rfind(label or "") - 20, 0), len(line) - width + 9)
    kept = line if start <= 6 else f"from: ...{line[start:]}"
    return kept if len(kept) <= width else f"{kept[: width - 3]}..."
