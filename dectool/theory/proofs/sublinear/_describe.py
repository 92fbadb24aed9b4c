"""Writes an algorithm and its class as the data that ``_exact_setting.py`` reads."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator
from fractions import Fraction
from typing import Any

import numpy as np

from dectool.theory.proofs._blocks import find_bases, find_kernel
from dectool.theory.proofs._exact_recursion import Data
from dectool.theory.proofs._fractions import spell
from dectool.theory.proofs._mixing import EXACT_MEAN, MOST_DENSE, Mixing
from dectool.theory.proofs._operators import Call
from dectool.theory.proofs._symbols import Refusal
from dectool.theory.proofs._system import LinearStep, LinearSystem
from dectool.theory.proofs._theorem_drafts import name_compressor
from dectool.theory.proofs._transcript import Action, Cases, Transcript
from dectool.topology import Schedule

_DIGITS = 9
"""Decimals of the computed eigenvalues and blocks, whose own error is below 1e-12."""
_MOST_EIGENVALUES = 2048


def choose_mixing(system: LinearSystem, given: Mixing) -> Mixing:
    """Return the class of W: that of the run, unless the step averages only with one other."""
    calls = (call for step in system.warm_up + system.period for call in step.mixings)
    used = {call for call in calls if isinstance(call, Mixing) and not call.low == call.high == 0}
    only = used.pop() if len(used) == 1 else given
    return only if only.is_enclosed else given


def write_recursion(
    system: LinearSystem, mixing: Mixing, hints: list[float]
) -> tuple[Transcript, Data]:
    """Return the steps as text, and the classes of their compressors by name.

    Raises:
        Refusal: A step has a call that the inequalities do not cover.
    """
    compressors: Data = {}

    def act(step: LinearStep, call: int, outcome: int) -> Action | None:
        kind: Call = step.mixings[call]
        if kind is None and not step.inputs[call, len(step.fields) + call]:
            return Action("grad", call)
        if kind is None:
            raise _refuse("grad.prox or grad.conjugate")
        if isinstance(kind, Mixing):
            if kind not in (mixing, EXACT_MEAN) and not kind.low == kind.high == 0:
                raise _refuse(
                    "a second topology; comm.laplacian counts as one unless each graph is "
                    "undirected and has weights='max_degree'"
                )
            return Action("mean" if kind.low == kind.high == 0 else "W", call)
        match kind.kind:
            case "branch":
                return Action("") if kind.index == outcome else None
            case "noise":
                return Action("noise", call, float(kind.index))
            case "delay":
                return Action("maybe", call)
            case "contractive" | "projection" | "unbiased":
                return Action(name_compressor(kind, compressors), call)
        raise _refuse("neighbor_allreduce(compressor=); compress with comm.compress")

    cases: list[Cases] = []
    for step in system.warm_up + system.period:
        outcomes = [(1.0, frozenset(range(len(step.mixings))))]
        if step.has_coin:
            outcomes = [(outcome.probability, outcome.calls) for outcome in step.outcomes]
        cases.append(
            [
                (chance, {call: action for call in sorted(calls) if (action := act(step, call, k))})
                for k, (chance, calls) in enumerate(outcomes)
            ]
        )
    return Transcript(system, cases, hints), compressors


def _refuse(call: str) -> Refusal:
    return Refusal("no proof found", f"a bound for mu <= 0 does not cover {call}")


def list_classes(mixing: Mixing, is_used: bool) -> Iterator[Data]:
    """Yield descriptions that hold the mixing matrices, beginning with the most accurate."""
    graphs = mixing.graphs
    count = {} if graphs is None else {"count": graphs.size - 1}
    if not is_used:
        bands = [{"low": "0", "high": "0", **count}] if count.get("count", 1) else []
        yield {"bands": bands, "symmetric": True, "changes": False}
        return
    is_plain = mixing.symmetric and not mixing.changes
    if graphs is not None and not is_plain and graphs.size <= MOST_DENSE:
        yield _list_blocks(graphs)
    if mixing.high > 1.0 - 1e-9 or mixing.low < -1.0 + 1e-9:
        return
    flags = {"symmetric": bool(mixing.symmetric), "changes": mixing.changes}
    if is_plain and graphs is None:
        yield {"bands": [_enclose(band.low, band.high) for band in mixing.split()], **flags}
    elif (
        is_plain
        and graphs is not None
        and graphs.size <= _MOST_EIGENVALUES
        and not mixing.is_scalar
    ):
        yield {"bands": _count_eigenvalues(graphs, mixing), **flags}
    yield {"bands": [_enclose(mixing.low, mixing.high) | count], **flags}


def _enclose(low: float, high: float) -> Data:
    """Return an interval that is wider than the error of its computed ends."""
    scale = 10**_DIGITS
    return {
        "low": spell(Fraction(math.floor(low * scale - 1e-3), scale)),
        "high": spell(Fraction(math.ceil(high * scale + 1e-3), scale)),
    }


def _count_eigenvalues(graphs: Schedule, mixing: Mixing) -> list[Data]:
    """Return the bands that hold eigenvalues, with their counts, which weigh the noise."""
    eigenvalues = np.linalg.eigvalsh(graphs.at(0).to_dense())[:-1]
    places = np.searchsorted([band.high for band in mixing.split()[:-1]], eigenvalues)
    bands = [eigenvalues[places == place] for place in np.unique(places)]
    return [_enclose(band[0], band[-1]) | {"count": len(band)} for band in bands]


def _list_blocks(graphs: Schedule) -> Data:
    """Return the rounded blocks of a period's matrices, with a radius that covers the rounding."""
    size = graphs.size
    matrices = np.array([graphs.at(k).to_dense() for k in range(graphs.period or 0)])
    bases = find_bases(np.array([np.full((size, size), 1.0 / size), *matrices]))
    bases = [U for U in bases if np.abs(U.sum(axis=0)).max() < 1e-9]
    if sum(U.shape[1] for U in bases) < size - 1:  # the matrices have no common blocks
        bases = [find_kernel(np.ones((1, size)))]
    blocks = [(U.T @ matrices @ U).round(_DIGITS) + 0.0 for U in bases]
    near: Any = sum(U @ block @ U.T for U, block in zip(bases, blocks, strict=True)) + 1.0 / size
    distance = np.linalg.norm(matrices - near, 2, axis=(1, 2)).max()
    counts = Counter(tuple(tuple(map(tuple, M)) for M in block.tolist()) for block in blocks)
    return {
        "blocks": [
            {
                "count": count,
                "matrices": [[[spell(Fraction(repr(w))) for w in row] for row in M] for M in block],
            }
            for block, count in counts.items()
        ],
        "radius": _enclose(0.0, distance)["high"],
    }
