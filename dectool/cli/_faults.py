"""Parser of faults on the command line, such as ``crash:3,at=1.5`` or ``crash:3,at=40steps``."""

from __future__ import annotations

import re
from collections.abc import Sequence

from dectool import sim
from dectool._runtime._run import DETECTION
from dectool._utils._spec import (
    Convert,
    derive_form,
    parse_bool,
    parse_float,
    parse_int,
    parse_spec,
)
from dectool._utils._units import seconds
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


_PARSERS: dict[str, Convert] = {
    **dict.fromkeys(("rank", "source", "dest"), parse_int),
    "most": lambda text: None if text.lower() == "none" else parse_int(text),
    **dict.fromkeys(("probability", "factor"), parse_float),
    "ranks": _parse_ranks,
    "both": parse_bool,
}
"""Parsers of the fields that are not times."""

_KINDS: list[tuple[type[Fault], Convert, str]] = [
    (sim.MessageLoss, _parse_time, "message_loss:0.1"),
    (sim.LinkDown, _parse_time, "link_down:0,1,start=1,stop=2"),
    (sim.Partition, _parse_time, "partition:2-3,start=1,stop=2"),
    (sim.RandomLinkDown, _parse_mean, "random_link_down:mean_up=10,mean_down=0.5"),
    (sim.SlowLink, _parse_time, "slow_link:10,source=0"),
    (sim.SlowPeriod, _parse_time, "slow_period:3,factor=4,start=1,stop=2"),
    (sim.RandomSlowPeriods, _parse_mean, "random_slow_periods:5,mean_between=10,mean_length=1"),
    (sim.Crash, _parse_time, "crash:3,at=40steps,restart_after=1.5s"),
    (sim.RandomCrashes, _parse_mean, "random_crashes:100,restart_after=5"),
    (sim.LateJoin, _parse_time, "late_join:3,at=40steps"),
]
"""Each fault, the parser of its times, and an example, which begins with its name."""

FAULTS = {
    example.partition(":")[0]: derive_form(kind, parse_time, example, **_PARSERS)
    for kind, parse_time, example in _KINDS
}
"""Syntax of each of the simulator's faults, by name."""
