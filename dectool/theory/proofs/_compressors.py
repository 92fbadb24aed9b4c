"""The class of a compressor, from the contraction or the variance that it declares."""

from __future__ import annotations

import math
from collections.abc import Iterable

import numpy as np

from dectool._utils._origin import is_builtin
from dectool.compression import BlockTopK, Compressor, RandomK, TopK
from dectool.theory.proofs._operators import Kind, Operator
from dectool.theory.proofs._symbols import Refusal

_LENGTHS = (*range(1, 256), *np.geomspace(256, 2**40, 256).astype(np.int64).tolist())
_DRAWS = 256
_MOST_TESTED = 2**20


def classify(compressor: Compressor, dim: int | None) -> tuple[Operator, bool]:
    """Return the operator of a compressor, and whether it is random.

    Args:
        compressor: The compressor.
        dim: The number of variables. With ``None``, the worst constant of many lengths is taken.

    Raises:
        Refusal: It declares no constant, or one that its results contradict.
    """
    operator = _read_constants(compressor, dim)
    draws = _has_own_code(compressor) and _check_results(compressor, operator, dim or 16)
    return operator, draws or compressor.uses_rng


def _read_constants(compressor: Compressor, dim: int | None) -> Operator:
    def find_worst(lengths: tuple[int, ...]) -> float:
        return max(_read_error(compressor, length) for length in lengths)

    error = find_worst(_LENGTHS if dim is None else (dim,))
    if dim is None and error != find_worst(_LENGTHS[:-64]):
        error = math.inf
    if error == math.inf or compressor.needs_reference:
        lengths = "all lengths; pass problem= for one length" if dim is None else f"length {dim}"
        raise Refusal(
            "random" if compressor.uses_rng else "not linear",
            f"the step compresses with {compressor.name}, which declares no contraction and no "
            f"variance for {lengths}",
        )
    if compressor.unbiased:
        return Operator("unbiased", 1.0, math.sqrt(error), compressor=compressor)
    if type(compressor) is RandomK and dim is not None:
        spread = math.sqrt(error * (1.0 - error))
        return Operator("unbiased", 1.0 - error, spread, compressor=compressor)
    kind: Kind = "projection" if type(compressor) in (TopK, BlockTopK) else "contractive"
    return Operator(kind, 1.0, math.sqrt(error), compressor=compressor)


def _read_error(compressor: Compressor, length: int) -> float:
    """Return the declared bound on the relative squared error, or infinity."""
    if compressor.unbiased and (omega := compressor.variance(length)) is not None:
        return omega if omega >= 0.0 else math.inf
    delta = compressor.contraction(length)
    return 1.0 - delta if delta is not None and 0.0 < delta <= 1.0 else math.inf


def _has_own_code(compressor: Compressor) -> bool:
    if not is_builtin(type(compressor)):
        return True
    parts = vars(compressor).values()
    return any(_has_own_code(part) for part in parts if isinstance(part, Compressor))


def _check_results(compressor: Compressor, operator: Operator, dim: int) -> bool:
    """Refuse constants that some vectors clearly contradict; return whether results vary."""
    rng = np.random.default_rng(0)
    count = min(_DRAWS, max(2, _MOST_TESTED // dim))
    normal = rng.normal(size=dim)
    allowed = operator.spread**2 + 1e-12
    varies = False
    for vector in (normal, 1e-3 * normal, 1e3 * normal, np.sign(normal), normal**5):
        rows = np.tile(vector, (count, 1))
        errors = compressor.decompress(compressor.compress(rows, rng)) - vector
        errors = errors / np.linalg.norm(vector)
        varies |= bool((errors != errors[0]).any())
        squares = np.square(errors).sum(axis=1)
        is_larger = not squares.mean() - 6 * squares.std() / math.sqrt(count) <= allowed
        # Errors with a bias or a common draw do not average out over the rows.
        is_biased = np.square(errors.mean(axis=0)).sum() > 30 * allowed / count
        is_biased |= squares[0] > 0.01 * allowed + 1e-12 and not varies
        if is_larger or (operator.is_centered and is_biased):
            raise Refusal(
                "no proof found",
                f"the results of {compressor.name} contradict what it declares: "
                f"{describe_compressor(operator)}; correct its contraction, variance or unbiased",
            )
    return varies


def describe_operators(operators: Iterable[Operator]) -> list[str]:
    """Return what a proof assumes of compressors, coins and delays."""
    lines = []
    for operator in operators:
        if operator.compressor is not None:
            name = operator.compressor.name
            bound = describe_compressor(operator)
            lines.append(f"as long as {name} satisfies {bound} (no underflow or overflow)")
        elif operator.kind == "branch":
            lines.append("with coins that all ranks share, drawn independently in each step")
        elif operator.is_coin:
            lines.append("with a coin on each rank, drawn independently in each step")
        elif operator.kind == "delay":
            lines.append("for every sequence of the delays that the ranks draw")
    return [*dict.fromkeys(lines)]


def describe_compressor(operator: Operator) -> str:
    """Return what a proof assumes of a compressor C."""
    bound = f"{operator.spread**2:.6g} ‖v‖²"
    if operator.kind == "unbiased":
        mean = "v" if operator.gain == 1.0 else f"{operator.gain:.6g} v"
        return f"E C(v) = {mean} and E‖C(v) - {mean}‖² ≤ {bound}, with independent draws"
    if operator.kind == "projection":
        return f"‖C(v) - v‖² ≤ {bound} and C(v) ⊥ C(v) - v"
    return f"{'' if operator.source is None else 'E'}‖C(v) - v‖² ≤ {bound}"
