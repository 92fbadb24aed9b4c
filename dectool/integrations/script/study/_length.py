"""The option that sets how long a script trains, and the arguments for another length."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from dectool._studies._arguments import placeholders

_TOTAL = r"((num|number_of|n|nb|max|total|train|training)_?)*"
_EPOCHS = re.compile(rf"{_TOTAL}epochs?(_num)?")
_STEPS = re.compile(rf"{_TOTAL}(steps?|iters?|iterations?|updates)")
_OTHER_SECTION = re.compile(r"(sched|warm|eval|val|test|log|save|checkpoint|profil)[^.]*\.")
_SCHEDULE = re.compile(r"(decay|sched|anneal|cosine|cycle).*(epoch|step|iter|update)|\bt_?max$")
_NUMBER = re.compile(r"\d[\d_]*(\.\d*)?(e\+?\d+)?")


class _Given(NamedTuple):
    """An option among a script's arguments: its spelling, its value, and that value's argument."""

    option: str
    text: str
    position: int


def _list_given(args: Sequence[str]) -> Iterator[_Given]:
    """Yield the options with a value: ``--name value``, ``--name=value`` and ``name=value``."""
    for position, text in enumerate(args):
        option, equals, value = text.partition("=")
        if equals:
            yield _Given(option, value, position)
        elif re.match(r"--?[A-Za-z]", text) and position + 1 < len(args):
            yield _Given(option, args[position + 1], position + 1)


def _normalize(option: str) -> str:
    return option.lstrip("-+").replace("-", "_").lower()


def _simplify(value: float) -> float:
    return int(value) if value == int(value) else value


def _parse(text: str) -> float | None:
    return _simplify(float(text.replace("_", ""))) if _NUMBER.fullmatch(text) else None


def _is_schedule(option: str) -> bool:
    name = _normalize(option)
    return bool(_SCHEDULE.search(name)) and "warm" not in name


def find_length(
    template: Sequence[str], args: Sequence[str], parsed: Sequence[Sequence[Any]], steps: int | None
) -> dict[str, Any] | None:
    """Find the command-line option that sets how long a script trains, such as ``--epochs``.

    The result has its "option" and "value", or is ``None`` if no option is certain. An option with
    the placeholder ``{steps}`` comes first, then those whose name and value fit the steps taken.

    The entry "schedules" lists the other options that have this value and name the length of a
    schedule; it is absent if there are none.

    Args:
        template: The script's arguments, with their placeholders.
        args: The arguments of the run.
        parsed: The spellings and the value of each numeric option that ``argparse`` has parsed.
        steps: The optimizer steps that the run has taken; ``None`` if it was stopped early.

    Example:
        >>> find_length([], [], [(["--max_steps"], -1), (["--epochs"], 3.0)], 60)
        {'option': '--epochs', 'value': 3}
    """
    # Each option's value and spellings: from the command line, then from argparse, which also knows
    # the defaults.
    values = {given.option: _parse(given.text) for given in _list_given(args)}
    names = {option: [option] for option in values}
    declared = {spelling for spellings, _ in parsed for spelling in spellings}
    for spellings, value in parsed:
        # argparse also accepts the beginning of a long option.
        used = [
            option
            for option in values
            if option in spellings
            or (option not in declared and any(s.startswith(option) for s in spellings))
        ]
        # Keep the user's spelling, or take the longest for an option that was left at its default.
        option = used[-1] if used else max(spellings, key=len)
        values[option] = _simplify(value)
        names[option] = spellings
    variables = {given.option: placeholders(given.text) for given in _list_given(template)}
    candidates = [option for option in variables if variables[option] == ["steps"]]
    # {steps} may also set the length of a learning rate schedule, which is not that of the run.
    candidates.sort(key=_is_schedule)
    # A limit on the steps overrides the epochs.
    for kind in (_STEPS, _EPOCHS):
        candidates += [
            option
            for option, value in values.items()
            if any(_is_named(kind, name) for name in names[option])
            and _is_consistent(value or 0, steps, counts_epochs=kind is _EPOCHS)
        ]
    # An option with any other placeholder is swept by the study, so it has no single value.
    if not candidates or variables.get(candidates[0]) not in (None, [], ["steps"]):
        return None
    # Zero, or a value that is no number, cannot be scaled.
    if not (value := values.get(option := candidates[0])):
        return None
    schedules = [
        other
        for other in values
        if other != option and values[other] == value and any(map(_is_schedule, names[other]))
    ]
    return {"option": option, "value": value, **({"schedules": schedules} if schedules else {})}


def _is_named(kind: re.Pattern[str], option: str) -> bool:
    name = _normalize(option)
    return bool(kind.fullmatch(name.rpartition(".")[2])) and not _OTHER_SECTION.search(name)


def _is_consistent(value: float, steps: int | None, *, counts_epochs: bool) -> bool:
    """Return whether an option's ``value``, in steps or epochs, fits a run of ``steps`` steps."""
    if value <= 0:
        return False
    if steps is None:
        return True
    if not counts_epochs:
        return abs(steps - value) <= 1  # some loops count inclusively
    # Every epoch has at least one step, and whole epochs have equally many.
    return steps >= value and (value != int(value) or steps % value == 0)


def estimate_steps(
    length: Mapping[str, Any] | None, taken: int, epoch_steps: int | None
) -> int | None:
    """Return the steps of a whole run that was stopped after ``taken``, if its length tells them.

    Example:
        >>> estimate_steps({"option": "--epochs", "value": 3}, 8, epoch_steps=20)
        60
    """
    if length is None:
        return None
    if _is_named(_STEPS, length["option"]):
        steps = length["value"]
    elif _is_named(_EPOCHS, length["option"]) and epoch_steps:
        steps = length["value"] * epoch_steps
    else:
        return None
    return round(steps) if steps >= taken else None


def lengthen(args: Sequence[str], length: Mapping[str, Any]) -> list[str]:
    """Return a script's arguments for another length, in the user's spelling.

    Options that have the same value and name the length of a schedule change with it.

    Args:
        args: The arguments.
        length: The result of :func:`find_length`, with the new value as "to".

    Example:
        >>> length = {"option": "--max_iters", "value": 300, "to": 450}
        >>> lengthen(["--max_iters=300", "--lr_decay_iters", "300", "--width=300"], length)
        ['--max_iters=450', '--lr_decay_iters', '450', '--width=300']
    """
    options = [length["option"], *length.get("schedules", ())]
    value = str(_simplify(length["to"]))
    changed = list(args)
    missing = dict.fromkeys(options)
    for option, text, position in _list_given(args):
        is_same = text == "{steps}" or _parse(text) == length["value"]
        if option in options or (is_same and _is_schedule(option)):
            changed[position] = args[position].removesuffix(text) + value
            missing.pop(option, None)
    # Add the options that were left at their defaults, before a "--" that ends the options.
    end = changed.index("--") if "--" in changed else len(changed)
    for option in reversed(missing):
        changed[end:end] = [option, value] if option.startswith("-") else [f"{option}={value}"]
    return changed
