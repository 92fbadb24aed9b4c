"""Whether an algorithm has a *resting orbit*, from which its Lyapunov function is measured.

That is a run that satisfies (R12) of ``_certificate.py``. Without one, (R1) proves no convergence.
Each of two arguments shows that there is one for every function of the class:

- At the optimum, only x* and the local gradients there matter. The conditions are linear in them.
- Replace compressors and delays by their gains, and take the mean over the cases. The secants of
  this map satisfy the inequalities, so it has a fixed point (see ``_certificate.py``). That point
  rests if its linear equations imply so, whatever the gradients and proximal steps return.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

import numpy as np
import scipy.linalg

from dectool._utils._types import Floats
from dectool.theory.proofs._blocks import ROUNDING, Block, BlockStep, find_kernel
from dectool.theory.proofs._phases import Phase, Phases


class Orbit(NamedTuple):
    """What the signals are measured from.

    Attributes:
        optimal: Whether its iterates and the points of its gradients are the optimum.
        common_start: Whether it exists only if all ranks start at the same point.
        heterogeneous: Whether it rests only if the local gradients at the optimum are equal. Their
            deviations ζ from their mean then disturb the run, which has a floor and no rate.
    """

    optimal: bool
    common_start: bool = False
    heterogeneous: bool = False


def find_orbit(phases: Phases, blocks: tuple[Block, ...], *, floor: bool) -> Orbit | None:
    """Return an orbit (R12) for a rate or for a floor, if there is one; (R13) is tried first."""
    for heterogeneous in (False, True) if floor else (False,):
        for common_start in (False, True):
            orbit = Orbit(True, common_start, heterogeneous)
            if all(_rests_at_optimum(phases, block, orbit) for block in blocks):
                return orbit
    if not floor and all(_fixed_points_rest(phases, block) for block in blocks):
        return Orbit(optimal=False)
    return None


def _unroll(phases: Phases, block: Block) -> Iterator[tuple[Phase, BlockStep, Floats, Floats]]:
    """Yield each phase with its rows, its w and its next state, in the signals of a period."""
    bases = list(map(BlockStep.embed, block.steps, block.states, strict=False))
    signals = np.split(scipy.linalg.block_diag(*bases), np.cumsum([*map(len, bases)])[:-1])
    for t, (phase, step) in enumerate(zip(phases.period, block.steps, strict=True)):
        unrolled = BlockStep(*(rows @ signals[t] for rows in step))
        w = signals[t][len(block.states[t]) :].reshape(unrolled.inputs.shape)
        yield phase, unrolled, w, signals[(t + 1) % len(signals)][: step.next.shape[1]]


def _rests_at_optimum(phases: Phases, block: Block, orbit: Orbit) -> bool:
    """Return whether (R12) and (R13) are solvable for every start, x* and gradients at x*."""
    # The columns of the right-hand sides stand for the start, x* and the local gradients at x*.
    starts = block.starts[orbit.common_start]
    count = starts.shape[1]
    start, optimum, local = np.split(np.eye(count + 1 + block.size), [count, count + 1])
    point = block.ones @ (optimum if phases.system.uses_gradient else starts[-1:] @ start)
    mean = block.ones @ block.ones.T @ local
    subgradient = -mean * phases.system.regularized
    gradient = (local - mean) * (not orbit.heterogeneous) - subgradient
    zero = np.zeros_like(point)
    equations = []
    for phase, step, w, following in _unroll(phases, block):
        equations += [(x, point) for x in step.x]
        equations += [(after - following, zero[[0] * len(after)]) for after in step.next]
        for j, oracle in enumerate(phase.oracles):
            if oracle.kind == "gradient":
                equations += [(step.inputs[j], point), (step.outputs[j], gradient)]
            elif oracle.kind == "prox":
                unit = phase.step.units[len(phase.step.fields) + phase.calls[j]]
                shifted = point + oracle.step * phases.system.gradient_unit * subgradient
                equations += [(unit * step.inputs[j], shifted), (unit * step.outputs[j], point)]
            else:
                equations += [(step.inputs[j], zero), (w[j], zero)]
    conserved = find_kernel(block.motions[0].T).T
    equations.append((conserved @ following, conserved @ starts[:-1] @ start))
    A, b = map(np.vstack, zip(*equations, strict=True))
    solution = np.linalg.lstsq(A, b, rcond=ROUNDING)[0]
    return bool(np.abs(A @ solution - b).max() <= ROUNDING)


def _fixed_points_rest(phases: Phases, block: Block) -> bool:
    """Return whether every fixed point of the mean over the cases satisfies (R12)."""
    given = []
    needed = []
    for phase, step, w, following in _unroll(phases, block):
        chances = [case.probability for case in phase.cases]
        given.append(np.tensordot(chances, step.next, 1) - following)
        needed += [*(step.next - step.next[0]), *(step.x - step.x[0])]
        for j, oracle in enumerate(phase.oracles):
            if oracle.kind not in ("gradient", "prox"):
                given.append(w[j])
            if oracle.rests_at_zero:
                needed.append(step.inputs[j])
    residual = np.vstack(needed) @ find_kernel(np.vstack(given))
    return bool(np.abs(residual).max(initial=0.0) <= ROUNDING)
