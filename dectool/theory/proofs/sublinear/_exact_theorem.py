"""Checks the claim of a bound, and states it in words, from the same fields."""

from __future__ import annotations

from fractions import Fraction

from dectool.theory.proofs._exact_recursion import Data, check_fields, require
from dectool.theory.proofs._exact_report import describe_calls, format_statement, print_verdict
from dectool.theory.proofs.sublinear._exact_inequalities import Inequalities
from dectool.theory.proofs.sublinear._exact_setting import Setting

POWERS = {
    "(f(x0) - f*) / K": 1,
    "|x0 - x*|^2 / K": 0,
    "|x0|^2 / K": 0,
    "zeta0^2 / K": 2,
    "zeta^2 / K": 2,
    "sigma^2 / K": 2,
    "sigma^2 / n": 2,
    "sigma^2": 2,
    "zeta^2": 2,
}
"""The terms of a bound, and the power of L by which the inequalities divide each."""


def compute_constants(inequalities: Inequalities, multipliers: Data) -> dict[str, Fraction]:
    """Return the constants that some multipliers prove, in the units of the functions."""
    setting = inequalities.setting
    constants = inequalities.check(multipliers)
    power = 1 if setting.is_convex else 2
    return {
        term: constants[term] * setting.L ** (power - POWERS[term])
        for term in POWERS
        if term in constants
    }


def write_bound(claim: Data) -> str:
    """Return the inequality of a claim."""
    error = {"value": "E f(mean x) - f*", "gradient": "E|grad f(mean x)|^2"}[claim["error"]]
    terms = (f"{constant} {term}" for term, constant in claim["bound"].items())
    return f"mean {error} <= {' + '.join(terms)}"


def define_heterogeneity(claim: Data) -> list[str]:
    """Return the meaning of the zetas of a claim."""
    variance = "mean_i |grad f_i({0}) - grad f({0})|^2"
    lines = []
    if "zeta0^2 / K" in claim["bound"]:
        lines.append(f"zeta0^2 = {variance.format('x0')}")
    if {"zeta^2", "zeta^2 / K"} & {*claim["bound"]}:
        at_optimum = "zeta^2 = mean_i |grad f_i(x*)|^2"
        everywhere = f"zeta^2 >= {variance.format('x')} for all x"
        lines.append(at_optimum if claim["error"] == "value" else everywhere)
    return lines


def describe_class(W: Data) -> str:
    """Return the class of the mixing matrices in words."""
    if "bands" not in W:
        blocks = "; ".join(f"{block['count']} of {block['matrices']}" for block in W["blocks"])
        return (
            f"within {W['radius']}, in the spectral norm, of a matrix that is block diagonal in "
            "one orthonormal basis: 1 for the mean, and these blocks, whose matrices take turns "
            f"from step to step (init takes the first): {blocks}"
        ).replace("'", "")
    changes = "may change in every step" if W["changes"] else "is the same in all steps"
    if W["bands"] and not W["symmetric"]:
        norm = W["bands"][0]["high"]
        return f"within {norm} of the matrix of the mean, in the spectral norm. It {changes}"
    bands = ", ".join(f"{b.get('count', 'any')} in [{b['low']}, {b['high']}]" for b in W["bands"])
    return f"symmetric, and has these other eigenvalues: {bands or 'none'}. It {changes}"


def state(theorem: Data) -> str:
    """Return the assumptions and the claim of a bound, and what its check leaves open."""
    setting = Setting(theorem)
    assumed = setting.assumed
    lowest = "has a minimizer x*, with the value f*" if setting.is_convex else "is at least f*"
    assumptions = [
        f"The number n of ranks is {setting.ranks or 'arbitrary'}; vectors have any length",
        f"Each f_i has curvatures from {assumed['mu']} to {assumed['L']}. Their mean f {lowest}",
        *describe_calls(setting.steps, setting.compressors),
        "W(v) is sum_j W[i, j] v_j, for any matrix with row and column sums of 1 that does not "
        f"depend on the draws, and is {describe_class(assumed['W'])}",
    ]
    if any(line.operator == "noise" for step in setting.steps for line in step.lines):
        assumptions.append(
            "noise(v, b) is the error e of the gradient at v on batch b of the step. Given all "
            "values before the first use of that batch, e has mean 0, is independent between "
            "ranks, and has E|e|^2 <= sigma^2 on each rank"
        )
    claim = [
        f"From any x0 that all ranks share, {write_bound(setting.claim)}",
        "The first mean is over the outputs x of the steps 0 to K - 1, or 1 to K, for any K >= 1; "
        "init is step 0. The second is over the ranks",
        *define_heterogeneity(setting.claim),
    ]
    return format_statement(assumptions, claim, theorem["not verified"])


def verify(theorem: Data, certificate: Data) -> str:
    """Return the statement of a bound, or raise a ``ProofError`` unless it is proved."""
    setting = Setting(theorem)
    check_fields(certificate, ["reference", "multipliers"])
    inequalities = Inequalities(setting, certificate["reference"])
    proved = compute_constants(inequalities, certificate["multipliers"])
    claimed = check_fields(setting.claim["bound"], proved)
    for term, constant in proved.items():
        require(
            constant <= Fraction(claimed.get(term, 0)), f"the proved factor of {term} is higher"
        )
    return state(theorem)


def report(theorems: list[Data], certificates: list[Data]) -> int:
    """Check bounds, print them if they hold, and return the exit status."""
    return print_verdict(verify, theorems, certificates)
