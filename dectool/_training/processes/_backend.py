"""Starts "sim-processes", whose ranks get their job as those of real jobs do, unless they fork."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Any

from dectool._training.processes._start import run_processes
from dectool._utils._processes import start_method
from dectool.communicator import Outcome, Settings


def run_simulated(program: Callable[..., Any], args: Sequence[Any], settings: Settings) -> Outcome:
    """Run a program on "sim-processes".

    Forked ranks inherit the program. Others get a function that unpickles it, with its arguments
    and settings.
    """
    if start_method() == "fork":
        return run_processes(program, args, settings)
    from dectool.backends._jobs._pickling import pack_job, unpack_job
    from dectool.backends._jobs._workers import find_changes

    job = (program, args, settings)
    load = functools.partial(unpack_job, pack_job(*job, find_changes(job)))
    return run_processes(program, args, settings, load)
