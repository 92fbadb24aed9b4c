"""Searches quadratics, with linear compressors, proximal steps and delays, on given graphs.

Each oracle gets e = slope z. A complex slope is a rotation in a plane of two variables. Centered
errors have their largest variance, and the rate is then that of the root mean square.
The numbered equations are in ``_certificate.py``.
"""

from __future__ import annotations

import math
from contextlib import suppress
from functools import reduce
from itertools import product
from typing import Any, NamedTuple, final

import numpy as np
import scipy.sparse.linalg

from dectool._display._progress import refresh_progress
from dectool._utils._types import Floats
from dectool.theory.proofs._blocks import Block, build_block, find_kernel, find_span, fits
from dectool.theory.proofs._operators import Operator
from dectool.theory.proofs._phases import Phases

_TRIES = 24
_TRIES_IF_RANDOM = 4
_MOST_DENSE = 10
_MOST_STATES = 80


class _Map(NamedTuple):
    """A phase in rows of the state and the centered errors: each next state, and their inputs."""

    after: Any
    inputs: list[Any]


def search_blocks(
    phases: Phases, blocks: tuple[Block, ...], *, unequal: bool
) -> tuple[float, Floats]:
    """Return the largest (R14) or ``weight_rate``, and each rank's curvature from -1 to 1."""
    size = phases.schedule.size
    kinds = {oracle.kind for phase in phases.period for oracle in phase.oracles}
    turns = [0.0]
    if kinds & {"contractive", "projection", "prox", "delay"}:
        turns = np.linspace(0.0, np.pi, 7 if "contractive" in kinds else 2).tolist()
    parts = [_Rates(phases, block) for block in blocks]
    whole = parts[0] if len(blocks) == 1 else None
    is_small = size * len(phases.period[0].step.fields) <= _MOST_STATES and fits(phases, [size])
    if whole is None and is_small and (unequal or "unbiased" in kinds):
        whole = _Rates(phases, build_block(phases, np.eye(size)[None]))
    if whole is not None and "unbiased" in kinds:
        parts = [whole]
    rate, level, turn = max(
        (max(part.compute(level, turn) for part in parts), level, turn)
        for level, turn in product((-1.0, 1.0), turns)
    )
    levels = np.full((size, 1), level)
    if whole is not None and unequal and "gradient" in kinds:
        ranks = np.arange(size)[:, None]
        patterns = [ranks % 2 == 0, ranks < size / 2, ranks > 0, *(ranks == ranks[:, None])]
        for flipped in patterns[: _TRIES_IF_RANDOM if phases.is_random else _TRIES]:
            refresh_progress()
            other = np.where(flipped, -levels, levels)
            if (slower := whole.compute(other, turn)) > rate + 1e-9:
                rate = slower
                levels = other
    return max(rate, phases.weight_rate or 0.0), levels[:, 0]


@final
class _Rates:
    """The rates in a block. Centered errors count only in a block of all ranks."""

    def __init__(self, phases: Phases, block: Block) -> None:
        self._period = phases.period
        self._block = block
        self._is_whole = block.size == phases.schedule.size
        self._bases = _find_excited(block)

    def compute(self, levels: Any, turn: float) -> float:
        """Return (R14) for the slopes of the gradients, and an angle for the other oracles."""
        if not all(basis.size for basis in self._bases):
            return 0.0
        maps = [self._close_loop(t, levels, turn) for t in range(len(self._period))]
        if any(len(after) > 1 or inputs for after, inputs in maps):
            return float(_find_growth(maps) ** (0.5 / len(maps)))
        with np.errstate(all="ignore"):
            matrix = reduce(lambda before, step: step @ before, (after[0] for after, _ in maps))
        return float(_find_radius(matrix) ** (1 / len(maps)))

    def _close_loop(self, t: int, levels: Any, turn: float) -> _Map:
        """Return phase t of the M of (R14), each case times the root of its probability."""
        phase = self._period[t]
        step = self._block.steps[t]
        basis = self._bases[t]
        m = self._block.size
        noisy = sum(oracle.kind == "unbiased" for oracle in phase.oracles) * self._is_whole
        count = basis.shape[1]
        state, *errors = np.split(np.eye(count + m * noisy), count + m * np.arange(noisy))
        signals = basis @ state
        inputs = []
        for oracle, rows in zip(phase.oracles, step.inputs, strict=True):
            z = rows[:, : len(signals)] @ signals
            if oracle.kind == "unbiased" and noisy:
                inputs.append(z)
                w = oracle.spread * errors.pop(0)
            else:
                slope = oracle.spread * _choose_slope(oracle, levels, turn)
                w = slope * z / (1.0 - slope * rows[0, len(signals)])
            signals = np.vstack([signals, w])
        roots = np.sqrt([case.probability for case in phase.cases])[:, None, None]
        then = self._bases[(t + 1) % len(self._bases)]
        return _Map(roots * (then.T @ step.next @ signals), inputs)


def _choose_slope(oracle: Operator, levels: Any, turn: float) -> Any:
    """Return a slope for which the linear oracle e = slope z satisfies (R7) and any (R8).

    A gradient has ``levels``: -1 is the curvature μ, and 1 is L. A contractive compressor has
    |slope| = 1 at the angle ``turn``. For a projection, |slope| = 1 and (R8) give the real part
    -spread; at ``turn`` 0 it is the identity. A proximal step or a delay returns z (slope 1) or 0
    (slope -1). All others have no linear error.
    """
    match oracle.kind:
        case "gradient":
            return levels
        case "contractive":
            return np.exp(1j * turn)
        case "projection":
            return complex(-oracle.spread, math.sqrt(1.0 - oracle.spread**2)) if turn else 0.0
        case "prox" | "delay":
            return 1.0 if turn < np.pi / 2 else -1.0
    return 0.0


def _find_excited(block: Block) -> list[Floats]:
    """Return for each phase a basis for (R14): the motions that starts and oracles cause."""
    reached = [motions[:, :0] for motions in block.motions]
    reached[0] = find_span(block.starts[0][:-1])
    count = -1
    while count != (count := sum(basis.size for basis in reached)):
        for t, step in enumerate(block.steps):
            then = (t + 1) % len(reached)
            images = step.next @ step.embed(reached[t])
            reached[then] = find_span(np.hstack([reached[then], *images]))
    return [
        motions @ find_kernel(motions - basis @ basis.T @ motions)
        for motions, basis in zip(block.motions, reached, strict=True)
    ]


def _find_radius(matrix: Any) -> float:
    """Return the spectral radius ρ of (R14), or infinity if an entry is not finite."""
    return float(np.abs(np.linalg.eigvals(matrix)).max()) if np.isfinite(matrix).all() else math.inf


def _find_growth(maps: list[_Map]) -> float:
    """Return the ρ of (R14) for the second moments over a period, or 0 if it is not found."""
    size = maps[-1].after.shape[1]

    def advance(entries: Any) -> Any:
        """Return the second moments after a period; centered errors have (R9) and a tight (R7)."""
        moments = entries.reshape(size, size)
        for after, inputs in maps:
            known = len(moments)
            joint = np.zeros((after.shape[2],) * 2, np.result_type(after, moments))
            joint[:known, :known] = moments
            for z in inputs:
                places = np.arange(known, known + len(z))
                joint[places, places] = (z @ joint * z.conj()).sum(axis=1)
                known += len(z)
            moments = (after @ joint @ after.conj().swapaxes(1, 2)).sum(axis=0)
        return moments.ravel()

    if size <= _MOST_DENSE:
        return _find_radius(np.array([*map(advance, np.eye(size**2))]))
    start = advance(np.eye(size))
    operator = scipy.sparse.linalg.LinearOperator((size**2,) * 2, advance, dtype=start.dtype)
    with suppress(scipy.sparse.linalg.ArpackError):
        values, _ = scipy.sparse.linalg.eigs(
            operator, 1, which="LR", v0=start, maxiter=60, tol=1e-9
        )
        return float(abs(values[0]))
    return 0.0
