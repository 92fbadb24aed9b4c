"""States theorems in words, from the data that is checked."""

from __future__ import annotations

import textwrap

from dectool.theory.proofs._exact_check import Checker
from dectool.theory.proofs._exact_recursion import Data, ProofError, Recursion

OPERATORS = {
    "grad": "grad(v) is the gradient of f_i at v",
    "solve": "solve(v, c) is the point y with grad(y) + c*y = v",
    "prox": "prox(v, t) is the proximal step of t*h, for one closed, proper, convex function h",
    "mean": "mean(v) is the mean over the ranks",
    "maybe": "maybe(v) is v or 0 on each rank, chosen in any way without knowing later draws",
}
UNBIASED = "Given all earlier values, e has mean 0 and is independent between ranks"
COMPRESSORS = {
    "contractive": "",
    "projection": ". The result is orthogonal to e",
    "unbiased": f". {UNBIASED}",
}


def list_assumptions(recursion: Recursion) -> list[str]:
    """Return the class in words."""
    assumed = recursion.assumed
    used = {line.operator for step in recursion.start + recursion.period for line in step.lines}
    lines = [f"The number of ranks is {recursion.ranks or 'arbitrary'}; vectors have any length"]
    if used & {"grad", "solve"}:
        lines.append(f"Each f_i is {assumed['L']}-smooth and {assumed['mu']}-strongly convex")
    lines += [meaning for operator, meaning in OPERATORS.items() if operator in used]
    for name, W in assumed["matrices"].items():
        lines.append(f"{name}(v) is sum_j {name}[i, j] v_j, for {describe_matrix(W)}")
    for name, C in recursion.compressors.items():
        bound = f"E|e|^2 <= {C['error']} |v|^2 on each rank{COMPRESSORS[C['kind']]}"
        lines.append(f"{name}(v) = {C['gain']}*v + e, with {bound}")
    if "noise" in used:
        variance = assumed.get("variance", 0)
        lines.append(f"noise() is a vector e with mean_i E|e_i|^2 <= {variance}. {UNBIASED}")
    if "heterogeneity" in assumed:
        lines.append(
            "The deviations zeta_i of the gradients at x* from their mean have "
            f"mean_i |zeta_i|^2 <= {assumed['heterogeneity']}"
        )
    if any(len(step.cases) > 1 for step in recursion.start + recursion.period):
        lines.append("All ranks take the same case, which is drawn independently of all else")
    return lines


def describe_matrix(W: Data | list[list[str]]) -> str:
    """Return a matrix or its class in words."""
    if isinstance(W, list):
        return f"the matrix {W}".replace("'", "")
    if "circulant" in W:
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
    sections = {
        "Assumptions": list_assumptions(recursion),
        "Claim": [describe_claim(recursion, theorem["claim"])],
        "Not verified": unverified,
    }
    lines = []
    for title, items in sections.items():
        lines.append(f"{title}:")
        lines += [textwrap.fill(f"- {item}.", 96, subsequent_indent="  ") for item in items]
    return "\n".join(lines)


def report(theorems: list[Data], certificates: list[Data]) -> int:
    """Check all theorems, print them if they hold, and return the exit status."""
    try:
        for theorem, certificate in zip(theorems, certificates, strict=True):
            Checker(theorem | {"certificate": certificate}).check()
        statements = list(map(state, theorems))
    except ProofError as error:
        print(f"FAILED: {error}.")
        return 1
    except (LookupError, ValueError) as error:
        print(f"FAILED: a name, a number or a shape in the data is invalid: {error!r}.")
        return 1
    for theorem, statement in zip(theorems, statements, strict=True):
        for key, title in (("start", "Each rank i starts with:"), ("period", "It then repeats:")):
            steps = [textwrap.dedent(text).strip() for text in theorem[key]]
            print(title, textwrap.indent("\n\n".join(steps), "    "), sep="\n")
        print(statement)
        print("VERIFIED in exact arithmetic: the Lyapunov conditions that imply the claim.\n")
    return 0
