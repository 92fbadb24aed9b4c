"""Output of ``dectool run`` for scripts: the final report and the loss curve."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import mean
from typing import Any

import typer

from dectool._utils._text import format_size, format_table
from dectool.cli._errors import FAILED, print_message
from dectool.cli._output import check_target, console, format_number, new_figure, save_figure
from dectool.cli._tables import TABLES, save_records
from dectool.errors import ArgumentError, ContractError
from dectool.integrations.script import ScriptReport

owns_process = False
"""Whether the process exits after the command, so that a simulated script may patch it."""


_FIGURES = (".png", ".svg", ".pdf")


def check_curve(path: Path | None) -> None:
    """Check the path of ``--curve`` before the run starts."""
    check_target("--curve", path)
    if path is not None and path.suffix.lower() not in (known := (".npz", *TABLES, *_FIGURES)):
        raise ArgumentError(f"--curve {path} has no supported extension; use {', '.join(known)}")


def save_curve(curves: Any, path: Path, strategy: str | None) -> None:
    """Save the curves recorded from a script or returned by a function."""
    from dectool.optim import Curves

    if not isinstance(curves, Curves) or not len(curves):
        raise ContractError(
            "--curve has nothing to save: a script must call backward() on a loss and step an "
            "optimizer, and a function must return record.curves() of an optim.Record"
        )
    curves.name, records = strategy or curves.name, curves.records
    if path.suffix.lower() in _FIGURES:
        figure, x = new_figure(path, 6.4, 4.4), "time" if records["time"].any() else "step"
        curves.plot([*records][3], x, ax=figure.add_subplot())  # the first metric
        save_figure(figure, path)
    elif path.suffix.lower() in TABLES:
        save_records(records, path)
    else:
        curves.save(path)


def check_complete(report: ScriptReport | None) -> None:
    """End the command with a failure if the script's final output is probably missing."""
    if report is not None and not report.is_complete:
        print_message(
            "Error",
            "the script has ended without rank 0, so what only that rank saves is missing; the "
            "final state is in checkpoint_dir (default: dectool-checkpoint). Run the same command "
            "again to continue from it",
        )
        raise typer.Exit(FAILED)


def summarize_script(report: ScriptReport) -> dict[str, Any]:
    """Return the script-specific fields of the JSON output."""
    values = [
        rank and {**rank._asdict(), "call_sites": [site._asdict() for site in rank.call_sites]}
        for rank in report.result.values
    ]
    return {"values": values, "warnings": list(report.warnings)}


def describe_hardware(
    network: str | None, compute: str | None, gpus: Sequence[str]
) -> dict[str, str]:
    """Return the rows that say what a simulation assumes, from its options and its GPUs' names."""
    work = compute or "measured on one core of this machine"
    if gpus:
        model = compute or "a model of its operators and of the host that issues them"
        work = f"{' and '.join(dict.fromkeys(gpus))}, {model}"
    return {"compute": work, "network": network or "infinitely fast; choose one with --network"}


def show(report: ScriptReport, title: str, assumed: Mapping[str, str]) -> None:
    """Print the final report; ``assumed`` is the hardware of a simulation, and else empty."""
    rows = {"time": f"{format_number(report.time)} s"}
    if report.step_seconds is not None:
        rows["step time"] = (
            f"{report.mean_step_seconds:.4g} s (median {report.step_seconds:.4g} s), "
            f"{report.steps} steps"
        )
        if report.exposed_seconds is not None:
            rows["exposed communication"] = f"{report.exposed_seconds:.4g} s per step"
        if report.consensus_distance is not None:
            rows["consensus distance"] = f"{report.consensus_distance:.4g}"
    # The workers of other sites, and those that were killed, report nothing.
    lost = report.result.faults.outages if report.result.faults and not assumed else ()
    whose = (
        "the workers that have ended here" if lost or None in report.result.values else "all ranks"
    )
    rows["sent"] = f"{format_size(report.bytes, 6)} by {whose}"
    if report.ranks and (calls := Counter(report.ranks[0].collectives)):
        kinds = ", ".join(f"{count} {name}" for name, count in calls.most_common())
        waited = mean(rank.collective_seconds for rank in report.ranks)
        rows["torch.distributed calls"] = f"{calls.total()} ({kinds}), {waited:.4g} s of waiting"
    if report.ranks and report.ranks[0].kept_lines:
        rows["kept within a worker"] = "; ".join(report.ranks[0].kept_lines)
    if any(one and one.has_widened for one in report._observed):
        rows["half precision"] = "products ran in float32 and were rounded; timed in 16 bits"
    lines = format_table([*rows.items(), *assumed.items()], widths=[23])
    console().print("\n  ".join([title, *lines]), soft_wrap=True)
