"""Validation of the ``hosts`` and ``launcher`` arguments."""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence
from typing import Any, NamedTuple

from dectool.errors import ArgumentError, ArgumentTypeError

_NAME = re.compile(r"[^\s,-][^\s,]*")


class Host(NamedTuple):
    """A host name and its number of slots (ranks)."""

    name: str
    slots: int

    def __str__(self) -> str:
        return f"{self.name}:{self.slots}"


def checked_hosts(hosts: Any) -> tuple[Host, ...]:
    """Parse entries such as "name" (one rank) or "name:2"; return ``()`` for ``None``.

    Raises:
        ArgumentTypeError: ``hosts`` is not a sequence of strings.
        ArgumentError: A name or slot count is invalid, a name is repeated, or the list is empty.

    Example:
        >>> [str(host) for host in checked_hosts(["first:2", "second"])]
        ['first:2', 'second:1']
    """
    if hosts is None:
        return ()
    if isinstance(hosts, str) or not isinstance(hosts, Sequence):
        raise ArgumentTypeError(
            f"hosts is {hosts!r}; expected a list of host names, such as ['first:2']"
        )
    if not hosts:
        raise ArgumentError(
            "hosts is empty; specify at least one host, or omit it to run on this machine"
        )
    parsed = [_parse_host(index, entry) for index, entry in enumerate(hosts)]
    names = [host.name for host in parsed]
    for name in names:
        if names.count(name) > 1:
            raise ArgumentError(
                f"hosts lists {name!r} {names.count(name)} times; list it once with its number of "
                f"ranks: '{name}:{sum(host.slots for host in parsed if host.name == name)}'"
            )
    return tuple(parsed)


def _parse_host(index: int, entry: Any) -> Host:
    """Parse "name" or "name:slots", which is entry ``index`` of ``hosts``."""
    if not isinstance(entry, str):
        raise ArgumentTypeError(
            f"hosts[{index}] is {entry!r}; expected a host name, such as 'first:2'"
        )
    name, colon, slots = entry.partition(":")
    if not _NAME.fullmatch(name):
        raise ArgumentError(f"hosts[{index}]={entry!r} does not start with a host name")
    if colon and not (slots.isascii() and slots.isdecimal() and int(slots) > 0):
        raise ArgumentError(
            f"hosts[{index}]={entry!r}: the value after the colon must be a number of ranks, at "
            f"least 1, such as '{name}:2'"
        )
    return Host(name, int(slots) if colon else 1)


def slots_of(hosts: Sequence[Host]) -> int:
    """Return the total number of slots on the hosts."""
    return sum(host.slots for host in hosts)


def check_slots(n: int, hosts: Sequence[Host]) -> None:
    """Check that the hosts, if any are specified, have slots for ``n`` ranks.

    Raises:
        ArgumentError: They have fewer than ``n`` slots.
    """
    if hosts and n > slots_of(hosts):
        raise ArgumentError(
            f"n={n}, but hosts={[str(host) for host in hosts]} provide only {slots_of(hosts)} "
            "ranks; add hosts, or increase the ranks of a host, such as "
            f"'{hosts[-1].name}:{hosts[-1].slots + n - slots_of(hosts)}'"
        )


def checked_launcher(launcher: Any, hosts: Sequence[Host]) -> tuple[str, ...]:
    """Return the remote shell command as an argument list; ``()`` for ``None``.

    Raises:
        ArgumentTypeError: ``launcher`` is neither a string nor a sequence of strings.
        ArgumentError: It is empty, an argument contains whitespace, or ``hosts`` is empty.

    Example:
        >>> checked_launcher("ssh -p 2222", [Host("first", 2)])
        ('ssh', '-p', '2222')
    """
    if launcher is None:
        return ()
    words = shlex.split(launcher) if isinstance(launcher, str) else launcher
    if not isinstance(words, Sequence) or not all(isinstance(word, str) for word in words):
        raise ArgumentTypeError(
            f"launcher is {launcher!r}; expected a command, such as 'ssh -p 2222' or ['ssh', "
            "'-p', '2222']"
        )
    if not words or any(not word or any(c.isspace() for c in word) for word in words):
        raise ArgumentError(
            f"launcher={launcher!r} must be a non-empty command whose arguments contain no "
            "spaces; wrap a more complex command in a script"
        )
    if not hosts:
        raise ArgumentError(f"launcher={launcher!r} requires hosts; pass hosts=['first:2', ...]")
    return tuple(words)
