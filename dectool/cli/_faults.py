"""Parser of faults on the command line, such as ``crash:3,at=1.5`` or ``crash:3,at=40steps``."""

from __future__ import annotations

import re
from collections.abc import Sequence

from dectool import sim
from dectool._runtime._run import DETECTION
from dectool._utils._units import seconds
from dectool.cli._specs import Form, parse_bool, parse_float, parse_int, parse_spec
from dectool.errors import ArgumentError
from dectool.sim import Fault


def parse_faults(texts: Sequence[str] | None) -> list[Fault]:
    """Parse fault specifications.

    Raises:
        ArgumentError: A fault is unknown or has invalid arguments.

    Example:
        >>> parse_faults(["crash:3,at=1.5", "late_join:4,at=20steps"])
        [Crash(rank=3, at=1.5, restart_after=None), LateJoin(rank=4, at=Steps(20))]
    """
    return [parse_spec("fault", text, FAULTS) for text in texts or ()]


def check_detection(detection: float, texts: Sequence[str] | None) -> None:
    """Check that ``--detection`` is only used together with ``--fault``.

    Args:
        detection: Failure detection delay [s], as in ``run``.
        texts: The fault specifications.

    Raises:
        ArgumentError: ``detection`` differs from its default, and there are no faults.

    Example:
        >>> check_detection(0.5, ["message_loss:0.1"])
    """
    if not texts and detection != DETECTION:
        raise ArgumentError(
            f"--detection {detection:g} has no effect without --fault, such as --fault "
            "message_loss:0.1"
        )


def _parse_ranks(text: str) -> range:
    """Parse one rank, or an inclusive range such as 2-3."""
    first, dash, last = text.partition("-")
    return range(parse_int(first), parse_int(last if dash else first) + 1)


def _parse_time(text: str) -> float | sim.Steps:
    """Parse a time, or a number of steps such as "40steps" or "step 40"."""
    number, has_steps = re.subn(r"^\s*steps?|steps?\s*$", "", text, count=1, flags=re.IGNORECASE)
    if not has_steps:
        try:
            return seconds(text)
        except ArgumentError as error:
            raise ArgumentError(f"{error}; or give steps, such as 40steps") from None
    if not number.strip().isdecimal() or not int(number):
        raise ArgumentError(f"{text!r} is not a positive integer number of steps, such as 40steps")
    return sim.Steps(int(number))


def _parse_mean(text: str) -> float:
    if "step" in text.lower():
        raise ArgumentError(f"{text!r} is in steps, but random faults take times, such as 10s")
    return seconds(text)


_ENDS = {"source": parse_int, "dest": parse_int}
_PERIOD = {"start": _parse_time, "stop": _parse_time}

FAULTS = {
    "message_loss": Form(
        sim.MessageLoss,
        {"probability": parse_float, **_ENDS, "both": parse_bool},
        "message_loss:0.1",
        ("probability",),
    ),
    "link_down": Form(
        sim.LinkDown,
        {**_ENDS, **_PERIOD, "both": parse_bool},
        "link_down:0,1,start=1,stop=2",
        ("source", "dest"),
    ),
    "partition": Form(
        sim.Partition,
        {"ranks": _parse_ranks, **_PERIOD},
        "partition:2-3,start=1,stop=2",
        ("ranks",),
    ),
    "random_link_down": Form(
        sim.RandomLinkDown,
        {"mean_up": _parse_mean, "mean_down": _parse_mean, **_ENDS},
        "random_link_down:mean_up=10,mean_down=0.5",
        ("mean_up", "mean_down"),
    ),
    "slow_link": Form(
        sim.SlowLink,
        {"factor": parse_float, **_ENDS, **_PERIOD},
        "slow_link:10,source=0",
        ("factor",),
    ),
    "slow_period": Form(
        sim.SlowPeriod,
        {"rank": parse_int, "factor": parse_float, **_PERIOD},
        "slow_period:3,factor=4,start=1,stop=2",
        ("rank", "factor"),
    ),
    "random_slow_periods": Form(
        sim.RandomSlowPeriods,
        {
            "factor": parse_float,
            "mean_between": _parse_mean,
            "mean_length": _parse_mean,
            "rank": parse_int,
        },
        "random_slow_periods:5,mean_between=10,mean_length=1",
        ("factor", "mean_between", "mean_length"),
    ),
    "crash": Form(
        sim.Crash,
        {"rank": parse_int, "at": _parse_time, "restart_after": _parse_time},
        "crash:3,at=40steps,restart_after=1.5s",
        ("rank", "at"),
    ),
    "random_crashes": Form(
        sim.RandomCrashes,
        {
            "mean_uptime": _parse_mean,
            "restart_after": _parse_mean,
            "most": parse_int,
            "rank": parse_int,
        },
        "random_crashes:100,restart_after=5",
        ("mean_uptime",),
    ),
    "late_join": Form(
        sim.LateJoin,
        {"rank": parse_int, "at": _parse_time},
        "late_join:3,at=40steps",
        ("rank", "at"),
    ),
}
"""Syntax of each of the simulator's faults, by name."""
