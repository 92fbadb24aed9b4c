"""Splits the ranks into *blocks*: subspaces that every matrix of an algorithm keeps.

In a block of size m, a vector has m entries instead of one for each rank, and an average is a known
matrix. Only the oracles couple the blocks. Each returns gain z + w, and here w is a free signal.
The numbered equations are in ``_certificate.py``.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple, cast, final

import numpy as np
import scipy.linalg

from dectool._utils._grouping import group_by
from dectool._utils._types import Floats
from dectool.theory.proofs._phases import Phase, Phases
from dectool.theory.proofs._symbols import Refusal

ROUNDING = 1e-11
"""Singular values below this number count as 0; all signals have about size 1."""
_MOST_SIGNALS = 160
_MOST_WORK = 3e8


class BlockStep(NamedTuple):
    """A phase in a block, as rows of its N signals: m for each field, and m for each oracle's w.

    Attributes:
        inputs: What each oracle gets, shape (J, m, N).
        outputs: What it returns, shape (J, m, N).
        next: The next state in each case, shape (cases, p' m, N).
        x: The next iterate in each case, shape (cases, m, N).
    """

    inputs: Floats
    outputs: Floats
    next: Floats
    x: Floats

    @property
    def free(self) -> int:
        """The number of signals that belong to oracles."""
        return int(self.inputs.shape[0] * self.inputs.shape[1])

    def embed(self, states: Floats) -> Floats:
        """Return a basis of the signals whose state is in the span of some columns."""
        return np.asarray(scipy.linalg.block_diag(states, np.eye(self.free)), np.float64)


@final
@dataclass(frozen=True, eq=False)
class Block:
    """One or more subspaces of the ranks in which the algorithm has the same coefficients.

    Attributes:
        bases: Their orthonormal bases, shape (copies, n, m).
        steps: The phases of the period.
        starts: Columns that span the states after the warm-up, from any starting points and from a
            common one. A last row has the mean of the starting points.
        states: For each phase, a basis of the states in which the conserved quantities are 0 that
            every start makes 0.
        motions: For each phase, a basis of the states in which all conserved quantities are 0. It
            holds the difference between a run and its limit.
    """

    bases: Floats
    steps: tuple[BlockStep, ...]
    starts: tuple[Floats, Floats]
    states: tuple[Floats, ...]
    motions: tuple[Floats, ...]

    @property
    def size(self) -> int:
        """The dimension m."""
        return int(self.bases.shape[2])

    @property
    def ones(self) -> Floats:
        """The part (m, 1) of the unit vector with equal entries; its norm is 0 or 1."""
        return _project_ones(self.bases[0])


def split_ranks(phases: Phases) -> tuple[Block, ...]:
    """Return Fourier pairs or common eigenvectors if the matrices keep them, or else one block."""
    size = phases.schedule.size
    cases = [case for phase in phases.warm_up + phases.period for case in phase.cases]
    distinct = {W.tobytes(): W for case in cases for W in case.matrices.values()}
    matrices = np.array([np.full((size, size), 1.0 / size), *distinct.values()])
    copies = group_by(
        find_bases(matrices), lambda U: ((U.T @ matrices @ U).round(13) + 0.0).tobytes()
    )
    if not fits(phases, [alike[0].shape[1] for alike in copies.values()]):
        raise refuse_size(phases)
    return tuple(build_block(phases, np.array(alike)) for alike in copies.values())


def fits(phases: Phases, sizes: list[int]) -> bool:
    """Return whether blocks of some sizes can be analyzed in about a second."""
    signals = [len(phase.step.fields) + len(phase.oracles) for phase in phases.period]
    cases = max(len(phase.cases) for phase in phases.period)
    work = sum(cases * (size * sum(signals)) ** 3 + 2e5 * len(signals) for size in sizes)
    return max(sizes) * max(signals) <= _MOST_SIGNALS and work <= _MOST_WORK


def refuse_size(phases: Phases) -> Refusal:
    """Return the refusal of a program that is too large."""
    return Refusal(
        "no proof found",
        f"the program is too large on {phases.schedule.name}; use fewer ranks, a shorter period, "
        "or circulant graphs, which split into small blocks",
    )


def find_bases(matrices: Floats) -> list[Floats]:
    """Return orthonormal bases (n, m) of subspaces that some matrices (k, n, n) all keep."""
    return next(
        proposed
        for proposed in _propose_bases(matrices)
        if all(np.abs(matrices @ U - U @ (U.T @ matrices @ U)).max() < 1e-13 for U in proposed)
    )


def _propose_bases(matrices: Floats) -> Iterator[list[Floats]]:
    """Yield splits of (R1) to try: eigenvectors if all are symmetric, Fourier pairs, none."""
    size = matrices.shape[1]
    if np.abs(matrices - matrices.swapaxes(1, 2)).max() < 1e-14:
        factors = np.random.default_rng(0).uniform(1.0, 2.0, len(matrices))
        vectors = np.linalg.eigh(np.tensordot(factors, matrices, 1))[1]
        yield [vector[:, None] for vector in vectors.T[::-1]]
    waves = []
    for frequency in range(size // 2 + 1):
        angles = 2 * np.pi * (frequency * np.arange(size) % size) / size
        wave = np.column_stack([np.cos(angles), np.sin(angles)])
        waves.append(wave if 0 < 2 * frequency < size else wave[:, :1])
    yield [wave / np.linalg.norm(wave, axis=0) for wave in waves]
    yield [np.eye(size)]


def build_block(phases: Phases, bases: Floats) -> Block:
    """Return the steps and the subspaces of (R11) for some bases with equal coefficients."""
    U = bases[0]
    ones = _project_ones(U)
    warm_up = [_restrict(phase, U) for phase in phases.warm_up]
    steps = tuple(_restrict(phase, U) for phase in phases.period)
    first = np.vstack([np.eye(len(ones)) / phases.warm_up[0].step.units[0], ones.T])
    starts = (_run_warm_up(warm_up, first), _run_warm_up(warm_up, first @ ones))
    return Block(bases, steps, starts, *_remove_conserved(steps, starts[0][:-1]))


def _combine(coefficients: Floats, signals: Floats) -> Floats:
    """Return linear combinations of the signals, which lie along the first axis."""
    return np.tensordot(coefficients, signals, 1)


def _project_ones(U: Floats) -> Floats:
    """Return the unit vector with equal entries in the basis U, or 0 if U does not hold it."""
    ones = U.sum(axis=0)[:, None] / np.sqrt(len(U))
    is_spanned = float(np.linalg.norm(ones)) > 0.5
    projection: Floats = ones * is_spanned
    return projection


def _restrict(phase: Phase, U: Floats) -> BlockStep:
    """Return a phase in the basis U: each W is Uᵀ W U, and the w of each oracle is free."""
    step = phase.step
    fields = len(step.fields)
    count = (fields + len(phase.oracles)) * U.shape[1]
    basis = np.eye(count).reshape(-1, U.shape[1], count)
    inputs, outputs = np.zeros((2, *basis[fields:].shape))
    ends = []
    for case in phase.cases:
        signals = np.zeros((len(step.x), *basis.shape[1:]))
        signals[:fields] = basis[:fields]
        for call in range(len(step.mixings)):
            index = fields + call
            position = case.oracles.get(call)
            w = 0.0 if position is None else basis[fields + position]
            if call in case.matrices:
                given = _combine(step.inputs[call], signals)
                signals[index] = U.T @ case.matrices[call] @ U @ given + w
            elif position is not None:
                # The call's signal is its output, or its input for grad.prox and grad.conjugate.
                row = step.outputs[call] - phase.oracles[position].gain * step.inputs[call]
                others = _combine(row, signals)
                signals[index] = (w - others) / row[index]
                inputs[position] = _combine(step.inputs[call], signals)
                outputs[position] = _combine(step.outputs[call], signals)
        ends.append(_combine(np.vstack([step.next, step.x]), signals))
    results = np.array(ends)
    return BlockStep(inputs, outputs, results[:, :-1].reshape(len(ends), -1, count), results[:, -1])


def _run_warm_up(steps: list[BlockStep], columns: Floats) -> Floats:
    """Return columns that span the states after some steps, which fix the values of (R11).

    Each step adds a column for each entry of an oracle's w, and joins the columns of all cases.
    QR then shortens the list without changing its span. The last row, the mean of the starting
    points, is carried along so that each state stays paired with the mean that it came from.
    """
    for step in steps:
        carried = np.pad(columns[-1], (0, step.free))
        cases = [np.vstack([after, carried]) for after in step.next @ step.embed(columns[:-1])]
        triangle = np.asarray(np.linalg.qr(np.hstack(cases).T, mode="r"))
        columns = triangle.T / np.sqrt(len(cases))
    return columns


def _remove_conserved(
    steps: tuple[BlockStep, ...], starts: Floats
) -> tuple[tuple[Floats, ...], tuple[Floats, ...]]:
    """Return ``states`` and ``motions`` by (R11), repeatedly: one c may need another to be 0."""

    def remove(states: Floats, quantities: Floats) -> Floats:
        """Return a basis of the states in which some quantities of (R11) are 0."""
        basis: Floats = np.linalg.qr(quantities, mode="complete").Q
        return cast("Floats", states @ basis[:, quantities.shape[1] :])

    states = tuple(np.eye(step.x.shape[2] - step.free) for step in steps)
    while True:
        conserved = _find_conserved(steps, states)
        zeros = find_kernel(starts.T @ states[0] @ conserved[0])
        if not zeros.size:
            return states, tuple(map(remove, states, conserved, strict=False))
        states = tuple(
            map(remove, states, (quantities @ zeros for quantities in conserved), strict=False)
        )


def _find_conserved(steps: tuple[BlockStep, ...], states: tuple[Floats, ...]) -> list[Floats]:
    """Return for each phase the c of (R11), as columns in the coordinates of its basis."""
    ends = np.cumsum([basis.shape[1] for basis in states])
    unknowns = np.split(np.eye(ends[-1]), ends[:-1])
    rows = []
    for t, step in enumerate(steps):
        then = (t + 1) % len(steps)
        before = np.pad(unknowns[t], ((0, step.free), (0, 0)))
        cases = states[then].T @ step.next @ step.embed(states[t])
        rows += [after.T @ unknowns[then] - before for after in cases]
    return np.split(find_kernel(np.vstack(rows)), ends[:-1])


def find_kernel(rows: Floats) -> Floats:
    """Return orthonormal columns that some rows map to 0."""
    _, values, right = np.linalg.svd(rows, full_matrices=len(rows) < rows.shape[1])
    return np.asarray(right[np.count_nonzero(values > ROUNDING) :].T, np.float64)


def find_span(columns: Floats) -> Floats:
    """Return an orthonormal basis of the span of some columns."""
    left, values, _ = np.linalg.svd(columns, full_matrices=False)
    return np.asarray(left[:, values > ROUNDING], np.float64)
