"""Proved, found and published rates of all built-in algorithms, or why there is no proof.

The class has mu = 1 and L = 10 on a ring of 5. Each algorithm has the hyperparameters that its
``for_problem`` suggests. A second table has schedules, directed graphs, compressors and draws, for
mu = 0.1 and L = 1, and a third one floors. Pass "algorithms", "kinds" or "floors" for one table.
"""

from __future__ import annotations

import math
import os
import sys
import time
from collections import defaultdict
from dataclasses import dataclass, replace
from statistics import median
from typing import Any, ClassVar

# Idle threads of BLAS spin, which counts as CPU time.
os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1")

import numpy as np

from dectool import algorithms, compression, problems, theory, topology
from dectool.algorithms import Algorithm, State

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


@dataclass(frozen=True)
class ProximalDiffusion(Algorithm):
    """Exact diffusion, followed by a proximal step."""

    lr: float
    composite: ClassVar[bool] = True

    def init(self, comm: Any, x: Any, grad: Any) -> State:
        """Start without a correction."""
        return State(x=x, psi=x, z=x)

    def step(self, comm: Any, s: State, grad: Any) -> State:
        """Adapt, correct, combine, and apply the regularizer."""
        psi = s.x - self.lr * grad(s.x)
        phi = psi + s.z - s.psi
        z = (phi + comm.neighbor_allreduce(phi)) / 2
        return State(x=grad.prox_regularizer(z, self.lr), psi=psi, z=z)


@dataclass(frozen=True)
class Delayed(Algorithm):
    """Diffusion with gradients that are up to three steps old."""

    lr: float

    def init(self, comm: Any, x: Any, grad: Any) -> State:
        """Fill the past with the start."""
        return State(x=x, past=[x, x, x])

    def step(self, comm: Any, s: State, grad: Any) -> State:
        """Descend along the gradient at an iterate of random age."""
        points = [s.x, *s.past]
        age = comm.rng("delay", grad.step).integers(4)
        x = comm.neighbor_allreduce(s.x - self.lr * grad(points[age]))
        return State(x=x, past=points[:3])


def build_problem(size: int, dim: int, mu: float, L: float) -> problems.Problem:
    """Return quadratics with the extreme curvatures, and different minimizers."""
    h = np.tile(np.linspace(mu, L, dim), (size, 1))
    return problems.Quadratic(h=h, b=np.random.default_rng(0).normal(size=h.shape))


def list_kinds() -> list[tuple[Algorithm, Any]]:
    """Return an algorithm and its graphs for each kind of proof."""
    ring = topology.ring(5)
    one_peer = topology.one_peer_exponential
    top = compression.TopK(0.25)
    return [
        (algorithms.ATC(1.0), one_peer(8)),
        (algorithms.DIGing(0.36), one_peer(8)),
        (algorithms.DIGing(0.1), one_peer(12)),
        (algorithms.DIGing(0.1), one_peer(16)),
        (algorithms.PushPull(0.2), topology.random_digraph(5, 0.4, seed=1)),
        (algorithms.SGP(0.3), topology.random_digraph(4, 0.4, seed=1, weights="uniform_push")),
        (algorithms.CHOCOGossip(algorithms.choco_gamma(ring, 0.25), top), ring),
        (algorithms.CHOCOGossip(0.1, top), ring),
        (algorithms.EF21(0.0986, top), topology.complete(4)),
        (algorithms.LEAD(1.0, 0.13, 0.04, compression.RandomK(4, unbiased=True)), ring),
        (algorithms.LowPrecisionDecentralized(0.3), ring),
        (algorithms.ProxSkip(1.0, 0.4, 0.8), ring),
        (ProximalDiffusion(1.0), ring),
        (algorithms.DIGing(0.1), topology.random_pair(ring)),
        (algorithms.DIGing(0.3), topology.random_pair(ring)),
        (Delayed(0.2), ring),
        (Delayed(0.3), ring),
    ]


def print_kinds() -> None:
    """Print the rates on given graphs."""
    print("| algorithm | graphs | proved | found | CPU s |\n|---|---|---|---|---|")
    for algorithm, graphs in list_kinds():
        dim = 1000 if isinstance(algorithm, algorithms.LowPrecisionDecentralized) else 8
        problem = build_problem(graphs.size, dim, 0.1, 1.0)
        if algorithm.composite:
            problem = problems.Composite(problem, problems.L1(0.1))
        start = time.process_time()
        proof = theory.certify(algorithm, topology=graphs, problem=problem)
        seconds = time.process_time() - start
        proved = proof.reason or format_rate(proof.rate)
        slowest = format_rate(proof.slowest.rate if proof.slowest else math.inf)
        print(f"| {algorithm!r} | {graphs.name} | {proved} | {slowest} | {seconds:.1f} |")


def print_floors() -> None:
    """Print the floors of ATC on one-peer graphs, with equal functions and a variance of 1."""
    print("| lr | ranks | floor | CPU s |\n|---|---|---|---|")
    for lr, size in [(0.05, 4), (0.05, 16), (0.05, 64), (0.002, 4), (0.002, 16)]:
        h = np.tile([0.1, 1.0], (size, 1))
        problem = problems.Quadratic(h=h, b=h).with_noise([1.0, 0.0])
        graphs = topology.one_peer_exponential(size)
        start = time.process_time()
        floor = theory.certify(algorithms.ATC(lr), topology=graphs, problem=problem).floor
        print(f"| {lr} | {size} | {floor:.3g} | {time.process_time() - start:.1f} |")


def print_algorithms() -> None:
    """Print the rates of the built-in algorithms, and the medians."""
    ring = topology.ring(5)
    problem = build_problem(5, 8, MU, L)
    covered = []
    seconds = []
    shares = []
    refused = defaultdict(list)
    print("| algorithm | lr | proved | found | published | limit | changing graphs |")
    print("|---|---|---|---|---|---|---|")
    for name, kind in algorithms.ALGORITHMS.items():
        algorithm = kind.for_problem(problem, ring)
        start = time.process_time()
        proof = theory.certify(algorithm, topology=ring, problem=problem)
        label = name
        if "the worst compressor" in proof.reason:
            milder: dict[str, Any] = {"compressor": "topk:0.75"}
            proof = theory.certify(replace(algorithm, **milder), topology=ring, problem=problem)
            label += " with topk:0.75"
        if proof.slowest is None:
            refused[proof.reason.partition(":")[0]].append(name)
            continue
        has_floor = not proof and proof.floor < math.inf
        if proof or has_floor:
            covered.append(label)
        failure = f"floor {proof.floor:.3g}" if has_floor else proof.reason.partition(":")[0]
        seconds.append(time.process_time() - start)
        if proof.slowest.rate < 1.0 and not has_floor:
            shares.append(max(0.0, 1.0 - proof.rate) / (1.0 - proof.slowest.rate))
        lr = getattr(algorithm, "lr", None)
        cells = [
            label,
            "-" if lr is None else f"{lr:.3g}",
            format_rate(proof.rate) if proof else failure,
            format_rate(proof.slowest.rate),
            format_rate(published_rate(proof)),
            ("exact" if proof.exact else "biased") if proof else "-",
            format_rate(proof.changing_graph_rate),
        ]
        print(f"| {' | '.join(cells)} |")
    print("\n| reason | algorithms |\n|---|---|")
    for reason, names in refused.items():
        print(f"| {reason} | {', '.join(names)} |")
    as_suggested = sum(label in algorithms.ALGORITHMS for label in covered)
    print(
        f"\n{as_suggested} of {len(algorithms.ALGORITHMS)} have a rate or a floor, and "
        f"{len(covered) - as_suggested} more with topk:0.75"
        f"\nCPU seconds per proof: median {median(seconds):.2f}, at most {max(seconds):.2f}\n"
        f"(1 - proved) / (1 - found): median {median(shares):.2%}, and at least 90% for "
        f"{sum(share >= 0.9 for share in shares)} of {len(shares)}"
    )


def main() -> None:
    """Print the tables in Markdown."""
    theory.certify(algorithms.Gossip(), rho=0.5, mu=MU, L=L)  # imports the solver
    tables = {"algorithms": print_algorithms, "kinds": print_kinds, "floors": print_floors}
    for name in sys.argv[1:] or tables:
        tables[name]()
        print()


if __name__ == "__main__":
    main()
