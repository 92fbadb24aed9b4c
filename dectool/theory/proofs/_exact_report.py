"""Prints theorems in words, once they have passed their check."""

from __future__ import annotations

import textwrap
from collections.abc import Callable

from dectool.theory.proofs._exact_recursion import Data, ProofError, Step, check_fields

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


def describe_calls(steps: list[Step], compressors: Data) -> list[str]:
    """Return the meaning of the calls and cases of some steps, except matrices and noise."""
    used = {line.operator for step in steps for line in step.lines}
    lines = [meaning for operator, meaning in OPERATORS.items() if operator in used]
    for name, C in compressors.items():
        bound = f"E|e|^2 <= {C['error']} |v|^2 on each rank{COMPRESSORS[C['kind']]}"
        lines.append(f"{name}(v) = {C['gain']}*v + e, with {bound}")
    if any(len(step.cases) > 1 for step in steps):
        lines.append("All ranks take the same case, which is drawn independently of all else")
    return lines


def format_statement(assumptions: list[str], claim: list[str], unverified: list[str]) -> str:
    """Return the sections of a statement."""
    lines = []
    for title, items in (
        ("Assumptions", assumptions),
        ("Claim", claim),
        ("Not verified", unverified),
    ):
        lines.append(f"{title}:")
        lines += [textwrap.fill(f"- {item}.", 96, subsequent_indent="  ") for item in items]
    return "\n".join(lines)


def print_verdict(
    verify: Callable[[Data, Data], str], theorems: list[Data], certificates: list[Data]
) -> int:
    """Check all theorems, print them if they hold, and return the exit status.

    ``verify`` returns the statement of a theorem that its certificate proves, or raises.
    """
    try:
        for theorem in theorems:
            check_fields(theorem, ["claim", "class", "start", "period", "not verified"])
        statements = [verify(*pair) for pair in zip(theorems, certificates, strict=True)]
    except ProofError as error:
        print(f"FAILED: {error}.")
        return 1
    except (ArithmeticError, AttributeError, LookupError, TypeError, ValueError) as error:
        print(f"FAILED: a name, a number or a shape in the data is invalid: {error!r}.")
        return 1
    for theorem, statement in zip(theorems, statements, strict=True):
        for key, title in (("start", "Each rank i starts with:"), ("period", "It then repeats:")):
            steps = [textwrap.dedent(text).strip() for text in theorem[key]]
            print(title, textwrap.indent("\n\n".join(steps), "    "), sep="\n")
        print(statement)
        print("VERIFIED in exact arithmetic: the Lyapunov conditions that imply the claim.\n")
    return 0
