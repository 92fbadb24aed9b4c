"""Runs ``for_problem`` of every built-in algorithm on random problems and graphs.

    python -m tests.algorithms.suggestions FIRST COUNT

Each case is judged by its distance to the optimum, which the pilot does not know, in a longer run
with another seed. The status is 1 if a case diverges without a warning, or if a value changes that
converges.
"""

import sys
import warnings
from collections import Counter

import numpy as np

import dectool
from dectool import algorithms, problems, topology

FRAGILE = ["GTSAGA", "GTSARAH", "DIGing", "ATCGradientTracking", "DmSGD", "DecentLaM"]
GRAPHS = [
    lambda n, seed: topology.ring(n),
    lambda n, seed: topology.path(n),
    lambda n, seed: topology.star(n),
    lambda n, seed: topology.tree(n, 2),
    lambda n, seed: topology.grid(2, n // 2),
    lambda n, seed: topology.complete_bipartite(n // 2, n // 2),
    lambda n, seed: topology.random_regular(n, 3, seed=seed),
    lambda n, seed: topology.barabasi_albert(n, 2, seed=seed),
    lambda n, seed: topology.directed_ring(n),
    lambda n, seed: topology.exponential(n),
    lambda n, seed: topology.one_peer_exponential(n),
    lambda n, seed: topology.alternating_ring(n),
]


def is_slow(name):
    kind = algorithms.ALGORITHMS[name]
    return (
        kind.asynchronous or kind.oracle in ("prox", "conjugate") or name in ("ByteGrad", "QAdam")
    )


def list_names():
    """Return one cycle of the cases: every algorithm, and the cheap and fragile ones more often."""
    kinds = algorithms.ALGORITHMS
    fast = [name for name in kinds if not is_slow(name) and kinds[name].uses_gradient]
    plain = [name for name in fast if not hasattr(kinds[name], "compressor")]
    return [*kinds, *FRAGILE * 2, *plain * 6]


def draw_problem(rng, n):
    d = int(rng.integers(3, 9))
    A = rng.normal(size=(n * int(rng.integers(5, 25)), d)) * rng.uniform(0.3, 3.0, d)
    y = A @ rng.normal(size=d) + rng.normal(size=len(A))
    match rng.integers(4):
        case 0:
            kappa, skew = 10 ** rng.uniform([0.3, -2.0], [2.5, 1.0])
            return problems.Quadratic.random(n, d, kappa=kappa, heterogeneity=skew, seed=len(A))
        case 1:
            return problems.LeastSquares(A, y, n=n, l2=0.01)
        case 2:
            order = np.argsort(y)
            return problems.LogisticRegression(A[order], np.sign(y[order]), n=n, l2=0.05)
    return problems.SoftmaxRegression(A, np.digitize(y, [-1.0, 1.0]), n=n, l2=0.02)


def draw_case(name, seed):
    """Return the algorithm with its unchecked values, and a problem and a graph that it accepts."""
    kind = algorithms.ALGORITHMS[name]
    rng = np.random.default_rng(seed)
    while True:
        n = 4 if is_slow(name) else int(rng.choice([6, 8, 10, 14, 20]))
        problem = draw_problem(rng, n)
        if not kind.uses_gradient:
            problem = problems.Averaging(rng.normal(size=(n, 12)))
        try:
            graph = GRAPHS[rng.integers(len(GRAPHS))](n, seed)
            unchecked = kind(**kind.suggested(problem, graph))
            run(unchecked, problem, graph, 1)
        except dectool.DectoolError:
            continue
        return unchecked, problem, graph


def run(algorithm, problem, graph, steps):
    with warnings.catch_warnings(action="ignore"):
        return dectool.solve(
            algorithm,
            problem,
            topology=graph,
            steps=steps,
            record_every=steps // 40 | 1,
            backend="sim" if algorithm.asynchronous else "stacked",
            seed=1,
        )


def judge(algorithm, problem, graph, steps):
    """Return "diverges", "converges", or "stalls" for an exact method in a bounded oscillation."""
    history = run(algorithm, problem, graph, steps)
    if history.status == "diverged":
        return "diverges"
    start = history.records["distance"][0]
    _, early, middle, late = map(np.mean, np.array_split(history.records["distance"], 4))
    move = history.records["change"][-10:].mean()
    if move < 1e-6 * start or late < 0.9 * min(early, start):
        return "converges"
    grows = late > 1.2 * middle > 1.44 * early or late > 3 * early
    if grows or (late > start and move > 0.1 * start):
        return "diverges"
    return "stalls" if algorithm.exact and move > 0.1 * late else "converges"


def check(name, seed):
    """Return the facts of one case, and its description."""
    unchecked, problem, graph = draw_case(name, seed)
    with warnings.catch_warnings(record=True, action="always") as warned:
        chosen = type(unchecked).for_problem(problem, graph)
    steps = 300 if is_slow(name) else 1500
    before = judge(unchecked, problem, graph, steps)
    after = before if chosen == unchecked else judge(chosen, problem, graph, 2 * steps)
    facts = {
        f"{before} before": True,
        f"{after} after": True,
        "changed": chosen != unchecked,
        "warned": warned,
        "WRONG: diverges silently": after == "diverges" and not warned,
        "WRONG: converging value changed": before == "converges" and chosen != unchecked,
        "WRONG: false warning": before == "converges" and warned,
    }
    return [fact for fact in facts if facts[fact]], f"{chosen}, {problem!r:.22}, {graph.name}"


def main(first, count):
    names = list_names()
    counts = Counter()
    for seed in range(first, first + count):
        facts, case = check(names[seed % len(names)], seed)
        counts.update(facts)
        print(f"{seed}: {case}: {', '.join(facts)}", flush=True)
    for fact, number in sorted(counts.items()):
        print(f"{number:4} of {count}: {fact}")
    return any(fact.startswith("WRONG") for fact in counts)


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
