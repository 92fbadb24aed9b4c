"""States rates and floors in words, from the data that is checked."""

from __future__ import annotations

from typing import Any

from dectool.theory.proofs._exact_check import Checker
from dectool.theory.proofs._exact_recursion import Data, Recursion
from dectool.theory.proofs._exact_report import (
    UNBIASED,
    describe_calls,
    format_statement,
    print_verdict,
)


def list_assumptions(recursion: Recursion) -> list[str]:
    """Return the class in words."""
    assumed = recursion.assumed
    used = {line.operator for step in recursion.start + recursion.period for line in step.lines}
    lines = [f"The number of ranks is {recursion.ranks or 'arbitrary'}; vectors have any length"]
    if used & {"grad", "solve"}:
        lines.append(f"Each f_i is {assumed['L']}-smooth and {assumed['mu']}-strongly convex")
    lines += describe_calls(recursion.start + recursion.period, recursion.compressors)
    for name, W in assumed["matrices"].items():
        lines.append(
            f"{name}(v) is sum_j {name}[i, j] v_j, for {describe_matrix(W, recursion.ranks)}"
        )
    if "noise" in used:
        variance = assumed.get("variance", 0)
        lines.append(f"noise() is a vector e with mean_i E|e_i|^2 <= {variance}. {UNBIASED}")
    if "heterogeneity" in assumed:
        lines.append(
            "The deviations zeta_i of the gradients at x* from their mean have "
            f"mean_i |zeta_i|^2 <= {assumed['heterogeneity']}"
        )
    return lines


def describe_matrix(W: Any, ranks: int | None) -> str:
    """Return a matrix in words, or its class if the check has read it as one."""
    if ranks is not None and not isinstance(W, dict):
        return f"the matrix {W}".replace("'", "")
    if ranks is not None:
        return f"the circulant matrix with the first row {W['circulant'][0]}".replace("'", "")
    if W["symmetric"]:
        bound = f"symmetric, and has its other eigenvalues in [{W['low']}, {W['high']}]"
    else:
        bound = f"within {W['high']} of the matrix of the mean, in the spectral norm"
    changes = "may change in every step" if W["changes"] else "is the same in all steps"
    return f"any matrix with row and column sums of 1 that is {bound}. It {changes}"


def describe_claim(recursion: Recursion, claim: Data) -> str:
    """Return the conclusion in words."""
    start = "any x0 that all ranks share" if claim["common start"] else "any x0 on each rank"
    limit = "x*" if claim["exact"] else "z_i(k)"
    error = f"mean_i {'E' if recursion.is_random else ''}|output_i(k) - {limit}|^2"
    if "floor" in claim:
        bound = f"the average of {error} over K steps is at most {claim['floor']} + C/K"
    else:
        bound = f"{error} <= C * ({claim['rate']})^(2k) after k steps"
    if not claim["exact"]:
        meaning = (
            f"z is the output of any run with period {len(recursion.period)} that has the same "
            "conserved linear quantities, IF there is one"
        )
        if recursion.is_random:
            meaning += ". In that run, e = 0, maybe(v) = v/2, and the cases are averaged"
    elif recursion.has_gradient:
        meaning = f"x* minimizes mean_i f_i{' + h' if 'prox' in recursion.used else ''}"
    else:
        meaning = "x* is the mean of x0"
    return f"From {start}, {bound}. C depends on the start and the problem, and {meaning}"


def state(theorem: Data) -> str:
    """Return the assumptions and the claim of a theorem, and what its check leaves open."""
    recursion = Recursion(theorem)
    unverified = list(theorem["not verified"])
    if not theorem["claim"]["exact"]:
        unverified.append("That z exists, or how far it is from the optimum")
    claim = describe_claim(recursion, theorem["claim"])
    return format_statement(list_assumptions(recursion), [claim], unverified)


def report(theorems: list[Data], certificates: list[Data]) -> int:
    """Check rates and floors, print them if they hold, and return the exit status."""

    def verify(theorem: Data, certificate: Data) -> str:
        Checker(theorem | {"certificate": certificate}).check()
        return state(theorem)

    return print_verdict(verify, theorems, certificates)
