"""``dectool run --check``: its settings and its answer."""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING, Any

import typer

from dectool._runtime._nodes import Nodes
from dectool._utils._optional import require
from dectool._utils._system import require_posix
from dectool._utils._text import format_count, format_size, format_table
from dectool.cli._errors import FAILED
from dectool.cli._output import console, print_verdict
from dectool.cli._tables import print_json
from dectool.errors import ArgumentError
from dectool.integrations.script._launch import import_strategies
from dectool.integrations.script._state import Options

if TYPE_CHECKING:
    from dectool.integrations.script.check._verdict import ScriptCheck

_SETTINGS = ("topology", "network", "compute", "seed", "ranks_per_node", "timeout", "stall_timeout")
"""The arguments of ``dectool.run`` that a check keeps; the others are for real runs and faults."""


def refuse_outputs(**options: object) -> None:
    """Raise an ``ArgumentError`` if an option is given that a check cannot serve."""
    for name, value in options.items():
        if value:
            raise ArgumentError(
                f"--check runs only a few steps, without faults, and writes no file; omit --{name}"
            )


def check(script: Options, settings: dict[str, Any], backend: str, *, as_json: bool) -> None:
    """Check a script and print the answer; the command fails unless the script is safe."""
    require_posix("running a script")
    require("torch", extra="torch", purpose="--check")
    import_strategies()
    from dectool.integrations.script.check._verdict import check_script

    size = settings["topology"].size
    kept = {name: settings[name] for name in _SETTINGS if name in settings}
    if settings["hosts"] and kept["ranks_per_node"] is None:  # a simulation takes no hosts
        kept["ranks_per_node"] = len(Nodes.requested(size, hosts=settings["hosts"]).beside(0))
    result = check_script(script, size, kept)
    if as_json:
        about = {"verdict": result.verdict, "safe": result.verdict == "safe", "backend": "sim"}
        print_json({**about, **dataclasses.asdict(result)})
    else:
        instead = "" if backend.startswith("sim") else f" (--check does not use {backend})"
        _show(result, f"{script.target}: {result.strategy} on {size} ranks, simulated{instead}")
    if result.verdict != "safe":
        raise typer.Exit(FAILED)


def _show(result: ScriptCheck, title: str) -> None:
    rows = {}
    if result.optimizers:
        rows["wrapper"] = ", ".join(result.wrappers) or "none"
        rows["optimizers"] = ", ".join(
            kind if count == 1 else f"{count} {kind}" for kind, count in result.optimizers.items()
        )
    if result.distance is not None:
        rows["allreduce"] = (
            f"equals no strategy in {result.compared_steps} steps "
            f"(relative distance {result.distance:.1g})"
        )
    if result.workers is not None:
        size = result.ranks // result.workers
        rows["workers"] = f"{result.workers}, each of {format_count(size, 'rank')}"
        rounds = f", in rounds of {result.period}" if result.period > 1 else ""
        rows["steps"] = f"{result.steps}{rounds}"
        rows["sent by the script"] = f"{format_size(result.script_bytes or 0)} between workers"
    out = console()
    out.print("\n  ".join([title, *format_table([*rows.items()], widths=[18])]), soft_wrap=True)
    if result.output:
        out.print(f"the last output of rank 0:\n{result.output}", soft_wrap=True)
    for kind, texts in ("note", result.notes), ("doubt", result.doubts), ("fault", result.faults):
        for text in texts:
            out.print(f"{kind}: {text}", soft_wrap=True)
    bad = "The script is not safe." if result.faults else "The check cannot decide."
    print_verdict(result.verdict == "safe", "The script is safe.", bad)
