"""Proved, found and published rates of all built-in algorithms, or why there is no proof.

The class has mu = 1 and L = 10 on a ring of 5. Each algorithm has the hyperparameters that its
``for_problem`` suggests.
"""

from __future__ import annotations

import math
import os
import time
from collections import defaultdict
from statistics import median

# Idle threads of BLAS spin, which counts as CPU time.
os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1")

import numpy as np

from dectool import algorithms, problems, theory, topology

MU, L = 1.0, 10.0


def published_rate(proof: theory.Proof) -> float:
    """Return the best published contraction of the iterates whose assumptions hold."""
    rates = [
        # The gap is of second order in the distance.
        math.sqrt(bound.value) if bound.column == "gap" else bound.value
        for bound in proof.bounds
        if bound.kind == "contraction" and bound.applies
    ]
    return min(rates, default=math.inf)


def format_rate(rate: float) -> str:
    """Return a rate for the table."""
    return f"{rate:.4f}" if math.isfinite(rate) else "-"


def main() -> None:
    """Print the table in Markdown, and the medians."""
    ring = topology.ring(5)
    constants = problems.Quadratic(h=np.tile([MU, L], (5, 1)), b=np.zeros((5, 2)))
    theory.certify(algorithms.Gossip(), rho=0.5, mu=MU, L=L)  # imports the solver
    seconds = []
    shares = []
    refused = defaultdict(list)
    print("| algorithm | lr | proved | found | published | limit | changing graphs |")
    print("|---|---|---|---|---|---|---|")
    for name, kind in algorithms.ALGORITHMS.items():
        algorithm = kind.for_problem(constants, ring)
        start = time.process_time()
        proof = theory.certify(algorithm, topology=ring, mu=MU, L=L)
        if proof.slowest is None:
            refused[proof.reason.partition(":")[0]].append(name)
            continue
        seconds.append(time.process_time() - start)
        if proof.slowest.rate < 1.0:
            shares.append(max(0.0, 1.0 - proof.rate) / (1.0 - proof.slowest.rate))
        lr = getattr(algorithm, "lr", None)
        cells = [
            name,
            "-" if lr is None else f"{lr:.3g}",
            format_rate(proof.rate) if proof else proof.reason.partition(":")[0],
            format_rate(proof.slowest.rate),
            format_rate(published_rate(proof)),
            ("exact" if proof.exact else "biased") if proof else "-",
            format_rate(proof.changing_graph_rate),
        ]
        print(f"| {' | '.join(cells)} |")
    print("\n| reason | algorithms |\n|---|---|")
    for reason, names in refused.items():
        print(f"| {reason} | {', '.join(names)} |")
    print(
        f"\nCPU seconds per proof: median {median(seconds):.2f}, at most {max(seconds):.2f}\n"
        f"(1 - proved) / (1 - found): median {median(shares):.2%}, and at least 90% for "
        f"{sum(share >= 0.9 for share in shares)} of {len(shares)}"
    )


if __name__ == "__main__":
    main()
