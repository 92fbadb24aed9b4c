"""The commands that a verdict advises, made from that of the study."""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping, Sequence
from typing import Any

_PLACEHOLDER = re.compile(r"\{(\{\w+\})\}|\{(\w+)\}")

_FLAGS = (
    *("-m", "--module", "--control", "--maximize", "--minimize", "--cuda-is-cpu"),
    *("--json", "--debug", "--check"),
)
"""Options of ``dectool compare`` without a value."""

_OF_REAL_RUNS = (
    *("-m", "--module", "--topology", "--ranks-per-node", "--ranks-per-worker"),
    *("--worker-topology", "--hosts", "--launcher"),
)
"""Options of ``dectool compare`` that ``dectool run`` needs on real processes too."""


def fill(text: str, values: Mapping[str, Any]) -> str:
    """Return a text with some of its placeholders filled, and doubled braces halved."""
    return _PLACEHOLDER.sub(lambda match: match[1] or str(values.get(match[2], match[0])), text)


def replace_option(command: str, option: str, *values: str) -> str:
    """Return a command with other values of an option, or none; arguments after ``--`` stay."""
    words = shlex.split(command)
    end = words.index("--") if "--" in words else len(words)
    kept = [
        word
        for k, word in enumerate(words[:end])
        if option not in (word.partition("=")[0], words[k - 1] if k else "")
    ]
    added = [word for value in values for word in (option, value)]
    return shlex.join([*kept, *added, *words[end:]])


def make_run_command(
    command: str,
    strategy: str,
    values: Mapping[str, Any],
    ranks: int | None = None,
    arguments: Sequence[str] | None = None,
) -> str:
    """Return the command that trains with a strategy on real processes; empty for a function.

    Args:
        command: That of the study.
        strategy: The text of the strategy.
        values: What replaces the placeholders in the script's arguments.
        ranks: Their number; default: that of the command.
        arguments: Those of the script; default: those of the command.

    Example:
        >>> make_run_command("dectool compare t.py --gpu a100 -- --lr {lr}", "fp16", {"lr": 1}, 4)
        'dectool run t.py -n 4 --backend mpi --strategy fp16 -- --lr 1'
    """
    options, positional = _split(shlex.split(command)[2:])
    if not positional or ".py:" in positional[0]:
        return ""
    count = [str(ranks)] if ranks else options.get("-n") or options.get("--ranks")
    words = ["dectool", "run", positional[0], *(["-n", *count] if count else [])]
    words += ["--backend", "mpi", "--strategy", strategy]
    words += [word for name in _OF_REAL_RUNS if name in options for word in (name, *options[name])]
    if given := positional[1:] if arguments is None else arguments:
        words += ["--", *(fill(text, {"seed": 0, "dir": ".", **values}) for text in given)]
    return shlex.join(words)


def _split(words: Sequence[str]) -> tuple[dict[str, list[str]], list[str]]:
    """Return the last value of each option, if it has one, and the positional arguments."""
    options: dict[str, list[str]] = {}
    positional: list[str] = []
    rest = list(words)
    while rest:
        word = rest.pop(0)
        if word == "--":
            return options, positional + rest
        name, equals, value = word.partition("=")
        if not word.startswith("-"):
            positional.append(word)
        elif not word.startswith("--") and len(word) > 2:  # as in -n4
            options[word[:2]] = [word[2:]]
        elif equals:
            options[name] = [value]
        elif word in _FLAGS or word.startswith("--no-") or not rest:
            options[word] = []
        else:
            options[word] = [rest.pop(0)]
    return options, positional
