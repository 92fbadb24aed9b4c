"""Rounds the draft of a proof until it passes the exact check, and writes both as one script.

The script contains the source of the modules ``_exact_*.py``, in one namespace. So these import
only each other and the standard library.
"""

from __future__ import annotations

import ast
import inspect
import json
import math
import os
import re
import textwrap
from decimal import ROUND_CEILING, Context
from fractions import Fraction
from pathlib import Path
from types import ModuleType
from typing import Any, NoReturn, final

import numpy as np

from dectool._io._atomic import write_text
from dectool._io._paths import expand_home
from dectool._utils._types import Floats
from dectool.algorithms import Algorithm
from dectool.errors import UnsupportedOperation
from dectool.theory.proofs import (
    _exact_algebra,
    _exact_check,
    _exact_recursion,
    _exact_reference,
    _exact_report,
    _exact_statement,
)
from dectool.theory.proofs._block_analysis import Floor
from dectool.theory.proofs._block_certificate import BlockCertificate
from dectool.theory.proofs._certificate import Certificate
from dectool.theory.proofs._conserved_quantities import Limit
from dectool.theory.proofs._exact_recursion import Data, ProofError
from dectool.theory.proofs._fractions import spell, to_fraction
from dectool.theory.proofs._system import LinearSystem
from dectool.theory.proofs._theorem_drafts import GraphDrafter, draft_on_intervals
from dectool.theory.proofs.sublinear import (
    _exact_inequalities,
    _exact_setting,
    _exact_theorem,
    _exact_window,
)

_COMMON = (_exact_algebra, _exact_recursion, _exact_report)
_FOR_RATES = (_exact_reference, _exact_check, _exact_statement)
_FOR_BOUNDS = (_exact_setting, _exact_window, _exact_inequalities, _exact_theorem)
_DIGITS = (4, 6, 8, 10, 13, 17)
_MOST_ROWS = 400
_WIDTH = 100
_INTRODUCTION = """\
A computer-assisted proof, written by dectool. Run this file to check it in exact arithmetic; it
needs Python 3.11 or later, and no packages.

THEOREMS has the claims, the classes and the recursions, in which x' is the next value of x. All
numbers are exact. CERTIFICATES has the Lyapunov functions. The code below them builds and checks
the inequalities, and its docstrings give the argument from those to the claims.

This comment is not checked. A run prints the statement from the data that it has checked."""


@final
class Script:
    """The theorems about an algorithm that have passed the exact check."""

    def __init__(self, algorithm: Algorithm, mu: float, L: float) -> None:
        self._algorithm = algorithm
        self._functions = {"mu": spell(to_fraction(mu)), "L": spell(to_fraction(L))}
        self._hints = list_hints(algorithm)
        self._theorems: list[Data] = []

    def add_rate(
        self, certificate: Certificate | BlockCertificate, limit: Limit, rate: str, *, changes: bool
    ) -> None:
        """Add a rate; with ``changes``, the certificate allows another matrix in each step."""
        if isinstance(certificate, BlockCertificate):
            draft = self._draft_on_graphs(certificate)
        else:
            draft = draft_on_intervals(certificate, limit, self._hints, changes=changes)
        draft["claim"] = {"rate": rate, **draft["claim"]}
        self._add(draft, certificate.system)

    def add_floor(self, floor: Floor) -> None:
        """Add a floor."""
        draft = self._draft_on_graphs(floor.certificate)
        draft["claim"] = {"floor": _spell_above(floor.value, 4), **draft["claim"]}
        draft["class"]["variance"] = spell(to_fraction(floor.variance))
        if floor.certificate.program.orbit.heterogeneous:
            draft["class"]["heterogeneity"] = _spell_above(floor.heterogeneity, 12)
        self._add(draft, floor.certificate.system)

    def _draft_on_graphs(self, certificate: BlockCertificate) -> Data:
        phases = certificate.program.phases
        vectors = max(len(phase.step.fields) + len(phase.oracles) for phase in phases.period)
        if vectors * phases.schedule.size > _MOST_ROWS:
            self.refuse(
                f"a step has {vectors} vectors on each of {phases.schedule.size} ranks, and the "
                f"exact check covers {_MOST_ROWS} in all; use fewer ranks"
            )
        return GraphDrafter(certificate, self._hints).draft()

    def _add(self, draft: Data, system: LinearSystem) -> None:
        draft["class"] = self._functions | draft["class"]
        draft["not verified"] = list_unverified(self._algorithm, system, draft["not verified"])
        unit = max(system.gradient_unit, 1.0, *(step.units.max() for step in system.period))
        for digits in _DIGITS:
            theorem = _round_draft(draft, digits, unit)
            try:
                _exact_check.Checker(theorem).check()
            except ProofError as error:
                failure = str(error)
            else:
                self._theorems.append(theorem)
                return
        self.refuse(
            f"in exact arithmetic, {failure}. Coefficients or weights that cancel only up to "
            "rounding cause this; use numbers with few digits, such as 0.35"
        )

    def refuse(self, reason: str) -> NoReturn:
        """Raise the error of a proof that cannot be saved."""
        raise UnsupportedOperation(f"cannot save a proof for {self._algorithm!r}: {reason}")

    def write(self, path: str | os.PathLike[str]) -> Path:
        """Write the script atomically."""
        theorems = [dict(theorem) for theorem in self._theorems]
        certificates = [theorem.pop("certificate") for theorem in theorems]
        statements = [*map(_exact_statement.state, theorems)]
        return _write_script(path, statements, theorems, certificates, _FOR_RATES)


def write_bound(path: str | os.PathLike[str], theorem: Data, certificate: Data) -> Path:
    """Write the script of a bound of order 1/K, which has passed the exact check."""
    statement = _exact_theorem.state(theorem)
    return _write_script(path, [statement], [theorem], [certificate], _FOR_BOUNDS)


def _write_script(
    path: str | os.PathLike[str],
    statements: list[str],
    theorems: list[Data],
    certificates: list[Data],
    modules: tuple[ModuleType, ...],
) -> Path:
    path = expand_home(path)
    header = "\n\n".join([_INTRODUCTION, *statements])
    imports, sources = _read_checker(_COMMON + modules)
    parts = [
        "\n".join(f"# {line}".rstrip() for line in header.splitlines()),
        "\n".join(imports),
        f"THEOREMS = {_format(theorems)}",
        f"CERTIFICATES = {_format(certificates)}",
        *sources,
        'if __name__ == "__main__":\n    raise SystemExit(report(THEOREMS, CERTIFICATES))\n',
    ]
    write_text(path, "\n\n\n".join(parts))
    return Path(path)


def list_hints(algorithm: Algorithm) -> list[float]:
    """Return the hyperparameters from which the coefficients of a step may be computed."""
    values = getattr(algorithm, "__dict__", {}).values()
    return [value for value in values if isinstance(value, float) and math.isfinite(value)]


def list_unverified(algorithm: Algorithm, system: LinearSystem, others: list[str]) -> list[str]:
    """Return what the check of a script leaves open."""
    origin = f"That the recursion is {algorithm!r}, from whose code it was extracted"
    if system.centered:
        origin += "; it also subtracts a mean of the state that affects no output"
    last = "That a given problem satisfies the assumptions, or the effect of rounding in a run"
    return [origin, *others, last]


def _spell_above(value: float, digits: int) -> str:
    return spell(Fraction(Context(digits, ROUND_CEILING).create_decimal(value)))


def _round_draft(draft: Data, digits: int, unit: float) -> Data:
    """Return a theorem with integer multipliers, whose intervals are rounded outward."""
    ranks = draft["class"].get("ranks", 1)
    scale = 10.0**digits * unit**2

    def convert(value: Any, key: str = "") -> Any:
        if isinstance(value, dict):
            return {name: convert(item, name) for name, item in value.items()}
        if isinstance(value, list):
            return [convert(item) for item in value]
        if isinstance(value, float):
            outward = {"low": math.floor, "high": math.ceil}[key]
            # The margin covers the error of a computed eigenvalue.
            end = Fraction(value + (1e-14 if key == "high" else -1e-14))
            return spell(Fraction(outward(end * 10**digits), 10**digits))
        return _round_array(scale * value, ranks) if isinstance(value, np.ndarray) else value

    return dict(convert(draft))


def _round_array(values: Floats, ranks: int) -> Any:
    if values.ndim == 1:
        integers = [round(value) for value in values.tolist()]
        return integers if len(integers) > 1 else integers[0]
    blocks = values.reshape(len(values) // ranks, ranks, -1, ranks)
    shifted = np.roll(blocks, (1, 1), (1, 3))
    if ranks > 1 and np.abs(shifted - blocks).max() <= 1e-14 * np.abs(blocks).max():
        return {"circulant": _round_array(values[::ranks], 1)}
    return [[round(value) for value in row] for row in values.tolist()]


def _format(value: Any, depth: int = 0) -> str:
    """Return a literal, with a line for each row of a matrix and each line of a recursion."""
    indent = "    " * depth
    if isinstance(value, str):
        if re.fullmatch(r"[\w\s=+\-*/.,:()']+", value) and "\n" in value:
            return f'"""\n{textwrap.indent(value, indent)}\n{indent}"""'
        return json.dumps(value, ensure_ascii=False)
    if isinstance(value, dict):
        brackets = "{}"
        items = [f'"{key}": {_format(item, depth + 1)}' for key, item in value.items()]
    elif isinstance(value, list):
        brackets = "[]"
        items = [_format(item, depth + 1) for item in value]
    else:
        return repr(value)
    line = ", ".join(items)
    is_short = "\n" not in line and "], [" not in line and len(indent + line) < _WIDTH - 20
    if not (is_short or all(isinstance(item, int | float) for item in value)):
        line = "".join(f"\n{indent}    {item}," for item in items) + f"\n{indent}"
    return line.join(brackets)


def _read_checker(modules: tuple[ModuleType, ...]) -> tuple[list[str], list[str]]:
    """Return the checker's imports from the standard library, and its modules without imports."""
    imports: dict[str, set[str]] = {}
    sources = []
    for module in modules:
        source = inspect.getsource(module)
        lines = source.splitlines()
        docstring, *body = ast.parse(source).body
        nodes = [node for node in body if isinstance(node, ast.Import | ast.ImportFrom)]
        for node in nodes:
            prefix = f"from {node.module} import" if isinstance(node, ast.ImportFrom) else "import"
            if "dectool" not in prefix:
                imports.setdefault(prefix, set()).update(alias.name for alias in node.names)
        kept = ["# " + "-" * (_WIDTH - 2), *lines[: docstring.end_lineno]]
        sources.append("\n".join(kept + lines[nodes[-1].end_lineno :]))
    return [f"{prefix} {', '.join(sorted(imports[prefix]))}" for prefix in sorted(imports)], sources
