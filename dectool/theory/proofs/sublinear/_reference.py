"""Finds the reference of ``_exact_window.py``, by linear equations on the states that runs reach.

The mean and the deviations from it are solved apart, each as one row. No result needs trust.
"""

from __future__ import annotations

import math
from collections import defaultdict
from fractions import Fraction
from typing import Any, final

from dectool.theory.proofs._exact_algebra import (
    Row,
    add,
    combine,
    eliminate,
    find_relations,
    substitute,
)
from dectool.theory.proofs._exact_recursion import Call, Data, Signals, Trace, read_sum
from dectool.theory.proofs._fractions import spell
from dectool.theory.proofs._symbols import Refusal
from dectool.theory.proofs.sublinear._exact_setting import Setting
from dectool.theory.proofs.sublinear._exact_window import measure

_ONE = {0: Fraction(1)}
"""Unknown 0 stands for the number 1."""


def find_reference(setting: Setting) -> list[Data]:
    """Return the reference for each step of the text.

    Raises:
        Refusal: The mean of the iterates does not rest where all gradients are 0.
    """
    steps = _Steps(setting)
    mean = _Part(steps, is_mean=True)
    deviation = _Part(steps, is_mean=False)
    period = steps.all[setting.first :]
    center = mean.find_center()
    shift = mean.find_rest(steps.all, [combine([(1, mean.states[0][0]), (-1, _ONE)])])
    # Replicas that start at 0 are not at rest, and their distance from it depends on c.
    keeps_c = shift is None
    if center is not None and shift is None:
        c = combine(zip(center[setting.first], mean.states[setting.first], strict=True))
        shift = mean.find_rest(period, [combine([(1, c), (-1, _ONE)])])
    if center is None or shift is None:
        raise Refusal(
            "no proof found",
            "the step does not rest where all gradients are 0; possible causes are coefficients "
            "that cancel only up to rounding, such as the irrational ones of accelerated gossip, "
            "weight decay, and a compressor that gets x itself instead of a difference",
        )
    sums = deviation.list_known_sums()
    zeros = [row for t in period for name in sums for row in deviation.get_sum(t, name)]
    rest = deviation.find_rest(period, zeros)
    units, sent = steps.measure_units()

    def list_kept(t: int) -> list[str]:
        kept = []
        if t < setting.first or not rest:
            kept.append("b")
        if t < setting.first and keeps_c:
            kept.append("c")
        return kept

    return [
        {
            "center": [*map(spell, center[t])],
            "shift": [*map(spell, shift[t])],
            "rest": [
                spell(value) for value in (rest[t] if rest else [Fraction(0)] * len(units[t]))
            ],
            "unit": [*map(spell, units[t])],
            "keeps": list_kept(t),
            "averages": steps.combine_averages(t, sums, sent),
        }
        for t in steps.all
    ]


@final
class _Steps:
    """The steps of the text, and the sums of averages that their fields accumulate.

    If a field is updated as f' = a f + sum_j c_j W(z_j) + ..., its *sum* is updated as
    z' = a z + sum_j c_j z_j. CHOCO's field W x_hat - x_hat has the sum x_hat.
    """

    def __init__(self, setting: Setting) -> None:
        self.setting = setting
        self.all = range(max(setting.texts) + 1)
        self.then = [*self.all[1:], setting.first]
        self.averages = [
            [line.name for line in setting.steps[t].lines if line.operator == "W"] for t in self.all
        ]
        fields = (name for t in self.all[1:] for name in setting.fields[t])
        self.names = [*dict.fromkeys(fields)] if setting.is_fixed else []

    def read_update(self, t: int, case: int, name: str) -> list[Fraction]:
        """Return a and the c_j of a field."""
        step = self.setting.steps[t]
        signals = [*self.setting.fields[t], *(line.name for line in step.lines)]
        values = {signal: [{k: Fraction(1)}] for k, signal in enumerate(signals)}
        (row,) = read_sum(step.cases[case][1].get(f"{name}'", "0"), values, 1)
        places = [signals.index(s) if s in signals else -1 for s in (name, *self.averages[t])]
        return [row.get(place, Fraction(0)) for place in places]

    def measure_units(self) -> tuple[list[list[Fraction]], dict[str, Fraction]]:
        """Return powers of two for the sizes of the fields, and of what is averaged, by name."""
        setting = self.setting
        sizes: dict[str, Fraction] = defaultdict(Fraction, x0=Fraction(1))

        def find_size(text: str) -> Fraction:
            values = {name: [{k: size}] for k, (name, size) in enumerate(sizes.items())}
            (row,) = read_sum(text, values, 1)
            return measure([row]) if row else Fraction(0)

        for t in [*self.all, *self.all[setting.first :]]:
            step = setting.steps[t]
            for line in step.lines:
                is_gradient = line.operator in ("grad", "noise")
                sizes[line.name] = setting.L if is_gradient else find_size(line.argument)
            sizes |= {
                name: max(sizes[name], *(find_size(case[f"{name}'"]) for _, case in step.cases))
                for name in step.next_fields
            }
        units = {name: Fraction(2) ** round(math.log2(size or 1)) for name, size in sizes.items()}
        return [[units[name] for name in setting.fields[t]] for t in self.all], units

    def combine_averages(self, t: int, sums: list[str], units: dict[str, Fraction]) -> list[Any]:
        """Return the averages that V remembers after each case: the step's own, and some sums."""
        slots = max(map(len, self.averages)) if self.setting.is_fixed else 0
        own = self.averages[t]
        cases = []
        for case in range(len(self.setting.steps[t].cases)):
            rows = [
                [Fraction(0)] * (slots + len(sums) + len(own)) for _ in range(slots + len(sums))
            ]
            for k, name in enumerate(own[:slots]):
                rows[k][slots + len(sums) + k] = 1 / units[name]
            for k, name in enumerate(sums, start=slots):
                rows[k][k], *factors = self.read_update(t, case, name)
                rows[k][slots + len(sums) :] = [factor / units[name] for factor in factors]
            cases.append([[*map(spell, row)] for row in rows])
        return cases


@final
class _Part:
    """The mean, or the deviations from it.

    Attributes:
        states: For each step, rows that span the states that a common start can reach.
        traces: For each step, its run on that state.
    """

    def __init__(self, steps: _Steps, *, is_mean: bool) -> None:
        self._steps = steps
        self._setting = steps.setting
        self._is_mean = is_mean
        self._names = [] if is_mean else steps.names
        self._signals = Signals({"mean": [[1]], "W": [[1]]} if is_mean else {"mean": [[0]]})
        self._signals.create()
        self.states = {0: self._signals.create() if is_mean else [{}]}
        self._sums: dict[int, list[Row]] = {0: [{}] * (2 * len(self._names))}
        self.traces: dict[int, Trace] = {}
        self._reach()

    def _reach(self) -> None:
        counts: dict[int, int] = {}
        pending = [0]
        while pending:
            t = pending.pop()
            then = self._steps.then[t]
            cases = self._run(t)
            cases += [self.states[then] + self._sums[then]] if then in self.states else []
            relations = find_relations(cases, len(cases[0]))
            if counts.get(then) != len(relations):
                counts[then] = len(relations)
                rows = self._signals.create(len(cases[0]), relations)
                fields = len(self._setting.fields[then])
                self.states[then], self._sums[then] = rows[:fields], rows[fields:]
                pending.append(then)

    def _run(self, t: int) -> list[list[Row]]:
        """Return for each case the next state, followed by z and W z of the next sums."""
        setting = self._setting
        trace = self._signals.run(setting.steps[t], setting.fields[t], self.states[t])
        self.traces[t] = trace
        pairs = [call.given + call.result for call in trace.calls if call.line.operator == "W"]
        cases = [list(after) for after in trace.after]
        for case, rows in enumerate(cases):
            for name in self._names:
                factors = self._steps.read_update(t, case, name)
                sides = zip(self.get_sum(t, name), *pairs, strict=True)
                rows += [combine(zip(factors, side, strict=True)) for side in sides]
        return cases

    def get_sum(self, t: int, name: str) -> list[Row]:
        """Return z and W z of the sum of a field."""
        start = 2 * self._names.index(name)
        z, Wz = self._sums[t][start : start + 2]
        return [z, Wz]

    def list_known_sums(self) -> list[str]:
        """Return the fields whose sums the state determines: they relate two fields through W."""
        solved = {t: eliminate(state) for t, state in self.states.items()}
        return [
            name
            for name in self._names
            if any(self.get_sum(self._setting.first, name))
            and not any(substitute(row, solved[t]) for t in solved for row in self.get_sum(t, name))
        ]

    def find_center(self) -> list[list[Fraction]] | None:
        """Return the weights of (2): c is where the mean would rest without further gradients."""
        weights = {t: self._signals.create(len(state)) for t, state in self.states.items()}
        equations = add(1, weights[0], -1, [_ONE])
        for t, trace in self.traces.items():
            gains = {name: gain for name, (gain, _) in self._setting.sectors.items()}
            errors = (
                add(1, c.result, -gains.get(c.line.operator, 0), c.given) for c in trace.calls
            )
            calm = eliminate(row for (row,) in errors)
            terms = [(Fraction(-1), weights[t], self.states[t])]
            for (chance, _), after in zip(self._setting.steps[t].cases, trace.after, strict=True):
                terms.append(
                    (chance, weights[self._steps.then[t]], [substitute(row, calm) for row in after])
                )
            # The expected c is the same before and after, whatever the unknowns of the state are.
            by_unknown = defaultdict(list)
            for chance, rows, state in terms:
                for weight, row in zip(rows, state, strict=True):
                    for j, factor in row.items():
                        by_unknown[j].append((chance * factor, weight))
            equations += map(combine, by_unknown.values())
        return _solve(equations, [weights[t] for t in self._steps.all])

    def find_rest(self, steps: range, equations: list[Row]) -> list[list[Fraction]] | None:
        """Return the states of (3) at which some steps rest, if there are any; others get 0.

        For the mean, all points are 1 and all gradients 0. For the deviations, all points are 0 and
        all gradients L. Compressors and the unknown W get zeros, so that their errors vanish.
        """
        point = [_ONE if self._is_mean else {}]
        equations = list(equations)
        for t in steps:
            trace = self.traces[t]
            for after, output in zip(trace.after, trace.outputs, strict=True):
                equations += add(1, after + output, -1, self.states[self._steps.then[t]] + point)
            for call in trace.calls:
                equations += self._list_equations(call, point)
        rows: list[list[Row]] = [
            self.states[t] if t in steps else [{}] * len(self.states[t]) for t in self._steps.all
        ]
        return _solve(equations, rows)

    def _list_equations(self, call: Call, point: list[Row]) -> list[Row]:
        if call.line.operator == "noise":
            return call.result
        if call.line.operator != "grad":
            return call.given + call.result
        gradient = [{} if self._is_mean else {0: self._setting.L}]
        return add(1, call.given + call.result, -1, point + gradient)


def _solve(equations: list[Row], rows: list[list[Row]]) -> list[list[Fraction]] | None:
    """Return the values of some rows in a solution whose free unknowns are 0, if there is one."""
    solved = eliminate(equations)
    if 0 in solved:
        return None
    return [[substitute(row, solved).get(0, Fraction(0)) for row in part] for part in rows]
