"""Joins the traces of a step, one for each outcome of its draws, into one linear step."""

from __future__ import annotations

import math
from dataclasses import replace
from itertools import pairwise
from typing import final

import numpy as np

from dectool._utils._types import Floats
from dectool.theory.proofs._draws import Draws
from dectool.theory.proofs._operators import Call, Operator, Outcome
from dectool.theory.proofs._symbols import Refusal
from dectool.theory.proofs._system import LinearStep

_MOST_SIGNALS = 1000


def join_outcomes(steps: list[LinearStep], draws: list[Draws]) -> LinearStep:
    """Return the step that equals each of some steps if its outcome is drawn."""
    kinds = {toss.source.stream.shared for drawn in draws for toss in drawn.tosses}
    if not kinds:
        return steps[0]
    if len(kinds) > 1:
        raise Refusal("random", "the step has both shared draws and draws of single ranks")
    if any(step.weight is not None for step in steps):
        raise Refusal("random", "the step has both draws and push-sum weights")
    if kinds == {False} and any(drawn.constants != draws[0].constants for drawn in draws):
        raise Refusal("random", "the step averages a number that depends on a rank's own draw")
    joined = _Joined(steps)
    results, calls = joined.add_branches(draws) if kinds == {True} else joined.add_gates(draws)
    outcomes = [
        Outcome(drawn.probability, tuple(drawn.tosses), made)
        for drawn, made in zip(draws, calls, strict=True)
    ]
    return replace(joined.finish(results), outcomes=tuple(outcomes))


def _is_local(kind: Call) -> bool:
    """Return whether a call is a gradient or its noise, which a rank may evaluate in vain."""
    return kind is None or (isinstance(kind, Operator) and kind.kind == "noise")


@final
class _Joined:
    """The calls of the joined step so far, as rows with room for all its signals."""

    def __init__(self, steps: list[LinearStep]) -> None:
        self._steps = steps
        self._fields = len(steps[0].fields)
        most = sum(len(step.x) + len(step.next) + 1 for step in steps)
        if most > _MOST_SIGNALS:
            raise Refusal("no proof found", f"a step has more than {_MOST_SIGNALS} signals")
        self._signals = np.eye(most)
        self._calls: list[Call] = []
        self._inputs: list[Floats] = []
        self._outputs: list[Floats] = []
        self._coin: list[Draws] = []

    def add_branches(self, draws: list[Draws]) -> tuple[list[Floats], list[frozenset[int]]]:
        """Add the calls of all outcomes; return the results, and the calls of each outcome."""
        ends = []
        made = []
        for step in self._steps:
            signals = self._signals[: len(step.x)].copy()
            for call in range(len(step.mixings)):
                self._copy_call(step, call, signals, 0.0)
            ends.append(np.vstack([step.next, step.x]) @ signals)
            made.append(set((signals[self._fields :].argmax(axis=1) - self._fields).tolist()))
        first_branch = len(self._calls)
        branches = [
            Operator("branch", drawn.probability, index=index) for index, drawn in enumerate(draws)
        ]
        results = [
            rows[0]
            if (rows == rows[0]).all()
            else np.sum([*map(self._gate, branches, rows, strict=False)], 0)
            for rows in np.swapaxes(ends, 0, 1)
        ]
        gates = range(first_branch, len(self._calls))
        return results, [frozenset({*calls, *gates}) for calls in made]

    def add_gates(self, draws: list[Draws]) -> tuple[list[Floats], list[frozenset[int]]]:
        """Like :meth:`add_branches`, for ranks that each have their own outcome."""
        steps = self._steps
        if all(toss.method != "integers" for drawn in draws for toss in drawn.tosses):
            self._coin = draws
        # If only some outcomes evaluate a gradient, every rank evaluates it, and may ignore it.
        is_alike = all(step.mixings == steps[0].mixings for step in steps)
        common = [
            [call for call, kind in enumerate(step.mixings) if is_alike or not _is_local(kind)]
            for step in steps
        ]
        kinds = [
            [step.mixings[c] for c in calls] for step, calls in zip(steps, common, strict=True)
        ]
        is_explicit = all(
            np.array_equal(s.outputs, np.eye(len(s.x))[self._fields :]) for s in steps
        )
        has_same_results = all(np.array_equal(step.outputs, steps[0].outputs) for step in steps)
        if kinds != kinds[:1] * len(kinds) or not (has_same_results if is_alike else is_explicit):
            raise Refusal("random", "a rank's own draw decides which calls the step makes")
        signals = [self._signals[: len(step.x)].copy() for step in steps]
        done = [0] * len(steps)
        for calls in zip(*common, strict=True):
            given = []
            for step, rows, first, call in zip(steps, signals, done, calls, strict=True):
                for local in range(first, call):
                    self._copy_call(step, local, rows, 0.0)
                given.append(step.inputs[call] @ rows)
            self._copy_call(steps[0], calls[0], signals[0], self._add_changes(np.array(given)))
            for rows, call in zip(signals, calls, strict=True):
                rows[self._fields + call] = signals[0][self._fields + calls[0]]
            done = [call + 1 for call in calls]
        ends = []
        for step, rows, first in zip(steps, signals, done, strict=True):
            for local in range(first, len(step.mixings)):
                self._copy_call(step, local, rows, 0.0)
            ends.append(np.vstack([step.next, step.x]) @ rows)
        results = [rows[0] + self._add_changes(rows) for rows in np.swapaxes(ends, 0, 1)]
        return results, [frozenset(range(len(self._calls)))] * len(steps)

    def finish(self, results: list[Floats]) -> LinearStep:
        """Return the step whose state and iterate are these rows."""
        count = self._fields + len(self._calls)
        shape = (-1, len(self._signals))
        return replace(
            self._steps[0],
            mixings=tuple(self._calls),
            inputs=np.reshape(self._inputs, shape)[:, :count],
            outputs=np.reshape(self._outputs, shape)[:, :count],
            next=np.reshape(results[:-1], shape)[:, :count],
            x=results[-1][:count],
            units=np.ones(count),
        )

    def _add_changes(self, rows: Floats) -> Floats:
        """Return the drawn row minus the first, as a sum of changes that may each be missing."""
        total = np.zeros(len(self._signals))
        for index, (before, after) in enumerate(pairwise(rows), start=1):
            total += self._gate(self._choose_gate(index, after - before), after - before)
        return total

    def _choose_gate(self, index: int, row: Floats) -> Operator:
        """Return the operator that passes a row if the rank has drawn ``index`` or a later outcome.

        A coin with probability q is q plus an independent error of mean 0 and variance q (1 - q).
        That holds for one vector only: the errors of others would be correlated with its error.
        """
        delay = Operator("delay", 0.5, 0.5, index)
        if not self._coin:
            return delay
        q = sum(drawn.probability for drawn in self._coin[index:])
        source = self._coin[0].tosses[0].source
        coin = Operator("unbiased", q, math.sqrt(q * (1.0 - q)), index, source=source)
        gates = [
            (kind, given)
            for kind, given in zip(self._calls, self._inputs, strict=True)
            if isinstance(kind, Operator) and kind.is_coin
        ]
        unit = row / (row[np.abs(row).argmax()] or 1.0)
        is_only = all(kind == coin and np.array_equal(given, unit) for kind, given in gates)
        return coin if is_only else delay

    def _gate(self, operator: Operator, row: Floats) -> Floats:
        """Return a row that is switched on or off; its multiples share one call."""
        if not row.any():
            return row
        factor = float(row[np.abs(row).argmax()])
        return factor * self._add(operator, row / factor, self._get_signal(len(self._calls)))

    def _copy_call(
        self, step: LinearStep, call: int, signals: Floats, change: Floats | float
    ) -> None:
        """Add a call of a step, and put its result among that step's ``signals``."""
        own = self._fields + call
        signals[own] = self._get_signal(len(self._calls))
        given = step.inputs[call] @ signals + change
        signals[own] = self._add(step.mixings[call], given, step.outputs[call] @ signals)

    def _add(self, kind: Call, given: Floats, result: Floats) -> Floats:
        """Return the signal of a call; an equal earlier call is not repeated."""
        for call, other in enumerate(self._calls):
            signal = self._get_signal(call)
            is_explicit = np.array_equal(self._outputs[call], signal)
            if other == kind and is_explicit and np.array_equal(self._inputs[call], given):
                return signal
        self._calls.append(kind)
        self._inputs.append(given)
        self._outputs.append(result)
        return self._get_signal(len(self._calls) - 1)

    def _get_signal(self, call: int) -> Floats:
        signal: Floats = self._signals[self._fields + call]
        return signal
