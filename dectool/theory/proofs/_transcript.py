"""Writes the steps of a linear system as text, with exact coefficients in the algorithm's units."""

from __future__ import annotations

import re
from collections.abc import Hashable, Iterable, Sequence
from fractions import Fraction
from typing import NamedTuple, final

import numpy as np

from dectool._utils._types import Floats
from dectool.theory.proofs._exact_algebra import Row, combine
from dectool.theory.proofs._fractions import find_fractions, spell, to_fraction
from dectool.theory.proofs._system import LinearStep, LinearSystem

_NEGLIGIBLE = 1e-14
_LETTERS = {"grad": "u", "solve": "p", "prox": "p", "noise": "e"}


class Action(NamedTuple):
    """What a call does in a case.

    Attributes:
        operator: Its name in the text; empty if the call returns its argument.
        key: Identifies an unknown result within the step.
        parameter: The step size of a proximal step, or the batch of a minibatch's noise.
    """

    operator: str
    key: int | None = None
    parameter: float | None = None


Cases = list[tuple[float, dict[int, Action]]]
"""The probability and the calls of each case of a step. Other calls return 0."""


@final
class Transcript:
    """The text of a system's warm-up, and of one or more complete periods.

    Args:
        system: A normalized system.
        cases: The cases of each of those steps.
        hints: Numbers that the coefficients may be computed from.

    Attributes:
        start: The steps of the warm-up.
        period: The other steps.
        names: For each of ``period``, the name of the result of each action, by its key.
        units: For each of ``period``, the ratios of the text's signals to those of the system.
    """

    def __init__(self, system: LinearSystem, cases: list[Cases], hints: Iterable[float]) -> None:
        first = len(system.warm_up)
        steps = [*system.warm_up, *system.period * ((len(cases) - first) // len(system.period))]
        following = [*steps[1:], steps[first]]
        units = [_choose_units(system, step, k - first) for k, step in enumerate(steps)]
        rows = [
            _restore_rows(*parts, system.gradient_unit)
            for parts in zip(steps, following, units, strict=True)
        ]
        actions = [action for step in cases for _, calls in step for action in calls.values()]
        values = [action.parameter or 0.0 for action in actions]
        values += [value for matrix in rows for value in matrix[matrix != 0]]
        self._exact = find_fractions(values, hints)
        fields = [["x0"], *(_name_fields(step.fields) for step in following)]
        written = list(map(self._write_step, rows, cases, fields, fields[1:], strict=False))
        self.start = [text for text, _ in written[:first]]
        self.period = [text for text, _ in written[first:]]
        self.names = [names for _, names in written[first:]]
        self.units = units[first:]

    def _write_step(
        self, rows: Floats, cases: Cases, fields: list[str], next_fields: list[str]
    ) -> tuple[str, dict[int, str]]:
        count = rows.shape[1] - len(fields)
        inputs, outputs, results = np.split(rows, [count, 2 * count])
        names = list(fields)
        signals = [[{k: Fraction(1)} for k in range(len(fields))] for _ in cases]
        places: dict[Hashable, int] = {}
        keyed = {}
        lines: list[str] = []
        for call in range(count):
            own = len(fields) + call
            for (_, actions), values in zip(cases, signals, strict=True):
                operator, key, parameter = actions.get(call, Action(""))
                given = self._combine(inputs[call, :own], values)
                if not operator:
                    values.append(given if call in actions else {})
                    continue
                if inputs[call, own]:
                    operator = "solve"
                    given = self._combine(outputs[call, :own], values)
                    parameter = -outputs[call, own]
                is_additive = operator == "noise" and parameter is None
                arguments = "" if is_additive else _write_sum(given, names)
                if parameter is not None:
                    arguments += f", {spell(self._exact[parameter])}"
                place = places.setdefault((call, key, operator, arguments), len(names))
                if place == len(names):
                    letter = _LETTERS.get(operator, "v")
                    names.append(_make_unique(f"{letter}{len(lines) + 1}", names + next_fields))
                    lines.append(f"{names[place]} = {operator}({arguments})")
                if key is not None:
                    keyed[key] = names[place]
                values.append({place: Fraction(1)})
        chances = [to_fraction(chance) for chance, _ in cases]
        chances[-1] += 1 - sum(chances)
        targets = [*(f"{name}'" for name in next_fields), "output"]
        indent = "    " if len(cases) > 1 else ""
        for chance, values in zip(chances, signals, strict=True):
            if indent:
                lines.append(f"with probability {spell(chance)}:")
            for target, row in zip(targets, results, strict=True):
                lines.append(f"{indent}{target} = {_write_sum(self._combine(row, values), names)}")
        return "\n".join(lines), keyed

    def _combine(self, row: Floats, values: list[Row]) -> Row:
        return combine(zip((self._exact[factor] for factor in row), values, strict=True))


def _choose_units(system: LinearSystem, step: LinearStep, phase: int) -> Floats:
    """Return a step's units; subtracted means get those that undo their irrational norms."""
    units = step.units.copy()
    if system.centered and phase >= -1:
        hidden = system.centered[(phase + 1) % len(system.centered)]
        fields = system.period[(phase + 1) % len(system.period)].units[: hidden.shape[1]]
        for k, row in enumerate(hidden / fields, start=len(units) - len(hidden)):
            units[k] = 1.0 / row[np.abs(row).argmax()]
    return units


def _restore_rows(step: LinearStep, then: LinearStep, units: Floats, L: float) -> Floats:
    """Return the rows of the inputs, the outputs, the next state and x, without normalization."""
    is_gradient = np.array([mixing is None for mixing in step.mixings], bool)
    results = units[len(step.fields) :]
    scales = np.concatenate(
        [
            np.where(is_gradient, 1.0, results),
            np.where(is_gradient, L, results),
            then.units[: len(then.fields)],
            [1.0],
        ]
    )
    rows = np.vstack([step.inputs, step.outputs, step.next, step.x])
    rows[np.abs(rows) < _NEGLIGIBLE] = 0.0
    return np.asarray(scales[:, None] * rows / units, np.float64)


def _name_fields(fields: Sequence[str]) -> list[str]:
    names: list[str] = []
    for field in fields:
        name = re.sub(r"\W+", "_", field).strip("_")
        names.append(_make_unique(name if name.isidentifier() else f"s{name}", names))
    return names


def _make_unique(name: str, taken: list[str]) -> str:
    while name in (*taken, "output"):
        name += "_"
    return name


def _write_sum(row: Row, names: list[str]) -> str:
    text = ""
    for index, factor in sorted(row.items(), key=lambda term: (term[1] < 0, term[0])):
        signs = (" + ", " - ") if text else ("", "-")
        size = "" if abs(factor) == 1 else f"{spell(abs(factor))}*"
        text += f"{signs[factor < 0]}{size}{names[index]}"
    return text or "0"
