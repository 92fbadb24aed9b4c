"""Keeps in the state the gradients that a step evaluates again, as in grad(x) - grad(s.x).

Two calls at one point would otherwise be two unknowns, and a proof would lose their equality.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise, starmap

import numpy as np

from dectool._utils._types import Floats
from dectool.theory.proofs._system import LinearStep, LinearSystem


def remember_gradients(system: LinearSystem) -> LinearSystem:
    """Return a system with the same iterates, whose period repeats no gradient of the last step."""
    first, period = len(system.warm_up), system.period
    repeated = [_list_repeated(period[t - 1], step) for t, step in enumerate(period)]
    if not any(repeated):
        return system
    repeated = [[], *starmap(_list_repeated, pairwise(system.warm_up)), *repeated]
    steps = system.warm_up + period
    points = [
        step.inputs[calls, : len(step.fields)] for step, calls in zip(steps, repeated, strict=True)
    ]
    keeping = map(_keep_gradients, steps, [*points[1:], points[first]], strict=False)
    steps = tuple(map(_read_from_state, keeping, repeated, strict=False))
    return replace(system, warm_up=steps[:first], period=steps[first:])


def _list_explicit(step: LinearStep) -> list[int]:
    """Return the calls of ``grad``; those of ``grad.prox`` have their point as their signal."""
    return [call for call in step.gradient_calls if not step.inputs[call, len(step.fields) + call]]


def _find_gradient(step: LinearStep, point: Floats) -> int | None:
    """Return a call that evaluates the gradient at a point, in all outcomes of the step's draws."""
    for call in _list_explicit(step):
        is_certain = all(call in outcome.calls for outcome in step.outcomes)
        if is_certain and np.allclose(step.inputs[call], point, rtol=1e-14, atol=0.0):
            return call
    return None


def _list_repeated(before: LinearStep, step: LinearStep) -> list[int]:
    """Return the calls of a step whose gradient the step before it has evaluated."""
    count = len(step.fields)
    return [
        call
        for call in _list_explicit(step)
        if not step.inputs[call, count:].any()
        and _find_gradient(before, step.inputs[call, :count] @ before.next) is not None
    ]


def _keep_gradients(step: LinearStep, points: Floats) -> LinearStep:
    """Return a step whose next state also has the gradients at some combinations of that state."""
    for combination in points:
        point = combination @ step.next[: len(combination)]
        if (call := _find_gradient(step, point)) is None:  # init need not have evaluated it
            call = len(step.mixings)
            step = _append_gradient(step, point)
        step = replace(step, next=np.vstack([step.next, step.outputs[call]]))
    return step


def _append_gradient(step: LinearStep, point: Floats) -> LinearStep:
    signals = np.eye(len(step.x) + 1)
    return replace(
        step,
        mixings=(*step.mixings, None),
        inputs=np.vstack([step.inputs, point]) @ signals[:-1],
        outputs=np.vstack([step.outputs @ signals[:-1], signals[-1]]),
        next=step.next @ signals[:-1],
        x=step.x @ signals[:-1],
        units=np.append(step.units, 1.0),
        outcomes=tuple(o._replace(calls=o.calls | {len(step.mixings)}) for o in step.outcomes),
    )


def _read_from_state(step: LinearStep, repeated: list[int]) -> LinearStep:
    """Return a step in which the results of some calls are the last fields of the state."""
    count = len(step.fields)
    kept = [call for call in range(len(step.mixings)) if call not in repeated]
    order = [*range(count), *(count + call for call in repeated + kept)]
    names = (f"grad({step.fields[abs(step.inputs[call, :count]).argmax()]})" for call in repeated)
    outcomes = (
        outcome._replace(calls=frozenset(k for k, call in enumerate(kept) if call in outcome.calls))
        for outcome in step.outcomes
    )
    return replace(
        step,
        fields=(*step.fields, *names),
        mixings=tuple(step.mixings[call] for call in kept),
        inputs=step.inputs[kept][:, order],
        outputs=step.outputs[kept][:, order],
        next=step.next[:, order],
        x=step.x[order],
        units=step.units[order],
        outcomes=tuple(outcomes),
    )
