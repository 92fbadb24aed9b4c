"""``dectool status``: the workers of a running elastic job, their rates and its checkpoints."""

from __future__ import annotations

from collections import Counter
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated

import typer

from dectool._runtime._arguments import check_timeout
from dectool._utils._text import digits, duration, format_size, format_table
from dectool._utils._units import seconds
from dectool.backends.elastic._ranges import format_ranges
from dectool.cli import _options as options
from dectool.cli._errors import FAILED
from dectool.cli._link_check import SiteBackend, parse_site
from dectool.cli._options import make_option
from dectool.cli._output import console
from dectool.cli._tables import print_json

if TYPE_CHECKING:
    from dectool.backends.elastic._status import RunStatus, SlotStatus

_HEADINGS = ("rank", "host", "process", "state", "restarts", "step", "steps/s", "sent", "notes")

_PAUSE = 10.0
"""Time without a step from which the table says so [s]."""


def status(
    join: Annotated[
        str, make_option("ADDRESS", "Where the sites of the run meet, as given to dectool run.")
    ],
    backend: SiteBackend = None,
    timeout: Annotated[
        float,
        make_option(
            "TIME",
            "Longest wait for an answer of the store or a worker, such as 10s.",
            parse=seconds,
        ),
    ] = 3.0,
    as_json: options.Json = False,
    debug: options.Debug = False,
) -> None:
    """Show the state, step and rates of each slot of an elastic run, and its last checkpoints.

    The exit status is 0 if all slots train or the run has finished, 1 if not, and 2 if the run
    cannot be read. It needs the run's DECTOOL_TOKEN, and changes nothing.

    With --json, "state" is training, finished, degraded (only some ranks train), waiting or down.
    Only etcd reports a finished run, and a run with --missing error counts no steps. On the store's
    own host behind NAT, add --backend elastic:address=PUBLIC_ADDRESS.
    """
    site = parse_site(backend, join)
    from dectool.backends.elastic._status import read_status

    run = read_status(site, check_timeout("--timeout", timeout))
    if as_json:
        print_json(asdict(run))
    else:
        _show(run)
    if run.state not in ("training", "finished"):
        raise typer.Exit(FAILED)


def _show(run: RunStatus) -> None:
    lines = format_table([_HEADINGS, *map(_format_slot, run.slots)], "><><>>>>")
    for one in run.checkpoints:
        found = "none yet"
        if one.age is not None:
            found = f"step {one.step}, {duration(one.age)} old, {one.path}"
        lines.append(f"checkpoint on {one.host} (ranks {format_ranges(one.ranks)}): {found}")
    console().print("\n".join(lines), soft_wrap=True)
    counts = Counter(slot.state for slot in run.slots)
    states = ", ".join(f"{count} {state}" for state, count in counts.most_common())
    style = "bold green" if run.state in ("training", "finished") else "bold red"
    console().print(f"The run at {run.join} is {run.state}: {states}.", style=style, soft_wrap=True)


def _format_slot(slot: SlotStatus) -> list[str]:
    notes = [slot.cause] if slot.cause else []
    if slot.silent:
        notes.append(f"does not hear {format_ranges(slot.silent)}")
    if slot.state == "training" and (slot.seconds_since_step or 0.0) > _PAUSE:
        notes.append(f"no step for {duration(slot.seconds_since_step or 0.0)}")
    cells = (
        slot.rank,
        slot.host,
        slot.pid,
        slot.state,
        None if slot.host is None else slot.restarts,
        slot.step,
        None if slot.steps_per_second is None else digits(slot.steps_per_second),
        None if slot.bytes_per_second is None else f"{format_size(slot.bytes_per_second)}/s",
        "; ".join(notes),
    )
    return ["-" if cell is None else str(cell) for cell in cells]
