"""Counts the proofs that ``Proof.save`` can write, and runs each script without any package.

The proofs are those of ``benchmarks.theory.proofs``: the built-in algorithms, the further kinds,
and some floors. A third group has hyperparameters of 16 digits. Pass "algorithms", "kinds" or
"irrational" for one group.
"""

from __future__ import annotations

import dataclasses
import math
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.theory.proofs import MU, L, build_problem, list_kinds
from dectool import algorithms, problems, theory, topology
from dectool.algorithms import Algorithm
from dectool.errors import UnsupportedOperation

Setting = tuple[Algorithm, Any, problems.Problem]


def list_algorithms() -> list[Setting]:
    """Return the built-in algorithms, with their suggested hyperparameters."""
    ring = topology.ring(5)
    problem = build_problem(5, 8, MU, L)
    kinds = algorithms.ALGORITHMS.values()
    return [(kind(**kind.suggested(problem, ring)), ring, problem) for kind in kinds]


def list_irrational() -> Iterator[Setting]:
    """Yield the built-in algorithms, with slightly smaller and unrelated hyperparameters."""
    algorithm: Any
    for algorithm, graphs, problem in list_algorithms():
        changed = {
            name: value * math.cos(math.sqrt(k + 1) / 9)
            for k, (name, value) in enumerate(vars(algorithm).items())
            if isinstance(value, float)
        }
        if changed:
            yield dataclasses.replace(algorithm, **changed), graphs, problem


def list_further_kinds() -> Iterator[Setting]:
    """Yield schedules, directed graphs, operators, draws and noise."""
    for algorithm, graphs in list_kinds():
        problem = build_problem(graphs.size, 8, 0.1, 1.0)
        if algorithm.composite:
            problem = problems.Composite(problem, problems.L1(0.1))
        yield algorithm, graphs, problem
    for graphs in (topology.ring(5), topology.one_peer_exponential(8)):
        noisy = build_problem(graphs.size, 8, MU, L).with_noise(1.0)
        yield algorithms.ATC(0.02), graphs, noisy
        yield algorithms.DIGing(0.01), graphs, noisy


def count_saved(settings: Iterable[Setting], path: Path) -> None:
    """Print a row for each proof, and how many were saved."""
    proofs = 0
    seconds = []
    for algorithm, graphs, problem in settings:
        proof = theory.certify(algorithm, topology=graphs, problem=problem)
        if not proof and proof.floor == math.inf:
            continue
        proofs += 1
        try:
            proof.save(path)
        except UnsupportedOperation as error:
            print(error)
            continue
        start = time.perf_counter()
        subprocess.run([sys.executable, "-I", "-S", path], check=True, capture_output=True)
        seconds.append(time.perf_counter() - start)
        size = path.stat().st_size / 1e3
        print(f"{algorithm.name} on {graphs.name}: {size:.0f} kB, {seconds[-1]:.2f} s")
    print(
        f"Saved {len(seconds)} of {proofs}. A check takes {median(seconds):.2f} s in the median, "
        f"and {max(seconds):.2f} s at most.\n"
    )


def main() -> None:
    """Count the groups that are named on the command line, or all."""
    groups: dict[str, Callable[[], Iterable[Setting]]] = {
        "algorithms": list_algorithms,
        "kinds": list_further_kinds,
        "irrational": list_irrational,
    }
    with tempfile.TemporaryDirectory() as directory:
        for name in sys.argv[1:] or groups:
            count_saved(groups[name](), Path(directory) / "proof.py")


if __name__ == "__main__":
    main()
