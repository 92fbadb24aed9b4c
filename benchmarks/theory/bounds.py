"""Proves bounds for convex and nonconvex functions, with L = 1.

- "steps": the largest proved step size of seven methods, and whether a quadratic diverges at 6%
  more. W has its other eigenvalues all over [0, 1 - p].
- "constants": their constants at the step size p / 20.
- "kinds": momentum, local steps, coins, compressors and one-peer graphs.
- "algorithms": the built-in algorithms that get each kind of proof, at their suggested values.
"""

from __future__ import annotations

import dataclasses
import re
import sys
import time
from collections import Counter

import numpy as np

from benchmarks.theory.proofs import build_problem
from dectool import algorithms, problems, theory, topology

METHODS = ("DGD", "ATC", "DIGing", "ATCGradientTracking", "D2", "ExactDiffusion", "EXTRA")


def build_graph(gap: float, n: int = 32) -> topology.Topology:
    """Return a W whose other eigenvalues fill [0, 1 - gap], and are densest near 1 - gap."""
    eigenvalues = 1.0 - np.geomspace(gap, 1.0, n // 2)
    return topology.from_matrix(_build_circulant([1.0, *eigenvalues], n), name=f"gap {gap}")


def _build_circulant(spectrum: list[float], n: int) -> np.ndarray:
    row = np.fft.irfft(spectrum, n)
    W = np.array([np.roll(row, k) for k in range(n)])
    return (W + W.T) / 2


def diverges(algorithm: algorithms.Algorithm, gap: float, mu: float) -> bool:
    """Return whether two groups of ranks with the curvatures mu and 1 make it unstable."""
    for eigenvalue in (0.0, 1.0 - gap):
        for n, concave in ((50, 0), (50, 1), (10, 3), (20, 9), (50, 24)):
            graph = topology.from_matrix(eigenvalue * np.eye(n) + (1.0 - eigenvalue) / n)
            h = np.where(np.arange(n)[:, None] < concave, mu, 1.0)
            if theory.rate(algorithm, problems.Quadratic(h=h, b=h), graph) > 1.0 + 1e-7:
                return True
    return False


def read_constants(proof: theory.Proof) -> dict[str, float]:
    """Return the printed constants by their terms."""
    right = str(proof).splitlines()[1].partition(" <= ")[2]
    return {m[2]: float(m[1]) for m in re.finditer(r"([\d.e+-]+) (.+?)(?: \+ |$)", right)}


def print_steps() -> None:
    """Print the largest step sizes."""
    for mu, gap in ((-1, 0.1), (-1, 0.01), (0, 0.1)):
        for name in METHODS:
            start = time.process_time()
            method = algorithms.ALGORITHMS[name](lr=gap / 3 if mu else 0.3)
            best = theory.tune(method, topology=build_graph(gap), mu=mu, L=1).values["lr"]
            seconds = time.process_time() - start
            beyond = diverges(dataclasses.replace(method, lr=1.06 * best), gap, mu)
            print(
                f"mu {mu}, p {gap}, {name}: lr {best}; 6% more diverges: {beyond}; {seconds:.1f} s",
                flush=True,
            )


def print_constants() -> None:
    """Print A lr, B / lr, C / lr^2 and D / lr^2 of the nonconvex theorem."""
    for name in METHODS:
        for gap in (0.1, 0.01):
            start = time.process_time()
            lr = gap / 20
            method = algorithms.ALGORITHMS[name](lr=lr)
            found = read_constants(theory.certify(method, topology=build_graph(gap), mu=-1, L=1))
            powers = {"(f(x0) - f*) / K": 1, "sigma^2 / n": -1, "sigma^2": -2, "zeta^2": -2}
            row = ", ".join(
                f"{found.get(term, 0) * lr**power:.3g}" for term, power in powers.items()
            )
            print(f"{name}, p {gap}: {row}; {time.process_time() - start:.1f} s", flush=True)


def print_kinds() -> None:
    """Print the nonconvex theorems of further kinds of methods."""
    ring = topology.ring(8).lazy()
    for method, graphs in [
        (algorithms.DmSGD(0.001, 0.9), ring),
        (algorithms.DecentLaM(0.001, 0.9), ring),
        (algorithms.QuasiGlobalMomentum(0.001, 0.9), ring),
        (algorithms.LocalSGD(0.002, period=16), ring),
        (algorithms.GossipPGA(0.02, period=4), ring),
        (algorithms.SlowMo(0.005, period=4), ring),
        (algorithms.ProxSkip(0.01, 0.4, 0.8), ring),
        (algorithms.EF21(0.05, "topk:0.5"), ring),
        (algorithms.CHOCO(0.002, 0.1, "topk:0.5"), ring),
        (algorithms.BEER(0.001, 0.1, "topk:0.5"), ring),
        (algorithms.ATC(0.05), topology.one_peer_exponential(16)),
        (algorithms.DIGing(0.02), topology.one_peer_exponential(8)),
        (algorithms.DIGing(0.01), topology.directed_ring(6)),
    ]:
        start = time.process_time()
        proof = theory.certify(method, topology=graphs, mu=-1, L=1)
        print(f"{proof!r} on {graphs.name}; {time.process_time() - start:.1f} s", flush=True)


def count_algorithms() -> None:
    """Print how many built-in algorithms get a bound: as suggested, or at a smaller step size."""
    ring = topology.ring(5).lazy()
    problem = build_problem(5, 8, 0.1, 1.0)
    counts: Counter[str] = Counter()
    for kind in algorithms.ALGORITHMS.values():
        suggested = kind(**kind.suggested(problem, ring))
        for title, mu in (("convex", 0.0), ("nonconvex", -1.0)):
            start = time.process_time()
            h = np.ones((5, 8))
            h[0] = mu
            given = problems.Quadratic(h=h, b=np.eye(5, 8))
            proof = theory.certify(suggested, topology=ring, problem=given)
            if "theory.tune" in proof.reason and isinstance(getattr(suggested, "lr", None), float):
                smaller = dataclasses.replace(suggested, lr=0.005)
                proof = theory.certify(smaller, topology=ring, problem=given)
            counts[title] += not proof.reason
            verdict = proof.reason[:90] or f"proved for {proof.algorithm!r}"
            print(
                f"{kind.__name__}, {title}: {verdict}; {time.process_time() - start:.1f} s",
                flush=True,
            )
    print(f"of {len(algorithms.ALGORITHMS)} algorithms: {dict(counts)}")


PARTS = {
    "steps": print_steps,
    "constants": print_constants,
    "kinds": print_kinds,
    "algorithms": count_algorithms,
}

if __name__ == "__main__":
    for part in sys.argv[1:] or PARTS:
        PARTS[part]()
