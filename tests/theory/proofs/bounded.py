"""Holds bounds for mu <= 0 to real runs: ``python -m tests.theory.proofs.bounded FIRST COUNT``.

Of a proof, only its text is read. Each coordinate is a function of its own, so one run tests many
functions, for every number of steps. A draw without a proof runs too, so that the diverging ones
are counted. It exits with 1 if a run exceeds its bound.
"""

import sys
import time
import warnings
from collections import Counter
from dataclasses import dataclass

import numpy as np

import dectool
from benchmarks.theory.bounds import read_constants
from dectool import problems, theory, topology
from dectool.algorithms import Algorithm, State
from tests.theory.proofs.drawn import DIM, Draw

STEPS = 100
FUNCTIONS = 60
REPEATS = 4


class Piecewise(problems.Problem):
    """Piecewise quadratics whose curvatures jump between mu and L, and are L far from 0."""

    vectorized = True

    def __init__(self, rng, n, dim, mu, L):
        super().__init__(n, (dim,), "piecewise")
        self.constants = problems.Curvature(L, L, 0.0, mu)
        knots = np.sort(rng.normal(size=(5, 1, dim)) * 10 ** rng.uniform(-1, 1, dim), axis=0)
        far = np.full((1, 1, dim), np.inf)
        self.low, self.high = np.vstack([-far, knots]), np.vstack([knots, far])
        self.h = rng.choice([mu, L], (6, n, dim))
        self.h[:, :, ::3] = self.h[:, :1, ::3]
        self.h[[0, -1]] = L
        b = L * rng.normal(size=(n, dim)) * 10 ** rng.uniform(-2, 0.5, dim)
        self.b = b - b.mean(axis=0) + L * rng.normal(size=dim) * 10 ** rng.uniform(-2, 0, dim)
        self.origin = np.clip(0.0, self.low, self.high)

    def slopes(self, x, rows=slice(None)):
        """Return the derivatives (ranks, dim) at one point, or at one for each rank."""
        moved = np.clip(x, self.low, self.high) - self.origin
        return self.b[rows] + (self.h[:, rows] * moved).sum(axis=0)

    def heights(self, x, rows=slice(None)):
        """Return the values (ranks, dim) of the functions of all coordinates."""
        inner = np.clip(x, self.low, self.high)
        pieces = self.h[:, rows] * (inner - self.origin) * (x - (inner + self.origin) / 2)
        return self.b[rows] * x + pieces.sum(axis=0)

    def find_minimizers(self):
        ends = np.vstack([self.high[:1, 0], self.low[1:, 0]])
        curvatures = self.h.mean(axis=1)
        slopes = np.array([self.slopes(x).mean(axis=0) for x in ends])
        points = np.vstack([ends, ends - slopes / np.where(curvatures > 0, curvatures, np.inf)])
        values = np.array([self.heights(x).mean(axis=0) for x in points])
        return points[values.argmin(axis=0), np.arange(self.dim)]

    def _values(self, X, rows):
        return np.stack(
            [self.heights(X[:, k], rows).sum(axis=1) for k in range(X.shape[1])], axis=1
        )

    def _grads(self, X, rows):
        return np.stack([self.slopes(X[:, k], rows) for k in range(X.shape[1])], axis=1)

    def _curvature(self):
        return self.constants


@dataclass(frozen=True)
class Sporadic(Algorithm):
    """Takes a gradient step if the rank's own coin says so."""

    lr: float
    p: float

    def init(self, comm, x, grad):
        return State(x=x)

    def step(self, comm, s, grad):
        works = comm.rng("works", grad.step).random() < self.p
        return State(x=comm.neighbor_allreduce(s.x - self.lr * works * grad(s.x)))


@dataclass(frozen=True)
class Storm(Algorithm):
    """Momentum with a difference of two gradients on one batch."""

    lr: float
    beta: float

    def init(self, comm, x, grad):
        return State(x=x, m=grad(x))

    def step(self, comm, s, grad):
        x = comm.neighbor_allreduce(s.x - self.lr * s.m)
        batch = grad.sample()
        return State(x=x, m=grad(x, batch) + self.beta * (s.m - grad(s.x, batch)))


def draw_own(draw):
    return draw.pick(Sporadic, Storm)(draw.lr, draw.rng.uniform(0.1, 0.9))


KINDS = {
    "fixed graph": Draw.draw_fixed,
    "built-in": lambda draw: draw.pick_shipped(
        "DGD ATC DIGing ATCGradientTracking D2 EXTRA NIDS DmSGD LocalSGD GossipPGA", period=2
    ),
    "generated": Draw.draw_fixed,
    "schedule": Draw.draw_schedule,
    "compression": Draw.draw_compressed,
    "own compression": Draw.draw_compressed,
    "coin": Draw.draw_coin,
    "own": draw_own,
    "delay": Draw.draw_delay,
    "hidden mode": Draw.draw_hidden,
}


class BoundedDraw(Draw):
    """A draw with functions that are not strongly convex."""

    def __init__(self, seed):
        rng = self.rng = np.random.default_rng([1, seed])
        self.kind = [*KINDS][seed % len(KINDS)]
        self.n = self.pick(3, 4)
        self.L = float(f"{10 ** rng.uniform(-1, 1):.2g}")
        self.mu = self.L * self.pick(0.0, 0.0, -1.0, -1.0, -0.25)
        self.lr = float(f"{10 ** rng.uniform(-2, 0.6) / self.L:.2g}")
        h = np.tile([self.L / 10, self.L], (self.n, 1))
        self.smooth = problems.Quadratic(h=h, b=h)
        self.graphs = self.pick(topology.path, topology.ring, topology.directed_ring)(self.n).lazy()
        self.algorithm = KINDS[self.kind](self)
        self.is_separable = "compression" not in self.kind
        dim = FUNCTIONS if self.is_separable else DIM
        self.problem = Piecewise(rng, self.n, dim, self.mu, self.L)
        self.noise = self.L * self.pick(0.0, 0.0, 0.1, 1.0)
        self.x0 = rng.normal(size=dim) * 10 ** rng.uniform(-1, 1, dim)


def measure(draw, noise, seed):
    """Return the errors (steps, dim) of a run, or None if it diverges."""
    problem = draw.problem
    means = []
    history = dectool.solve(
        draw.algorithm,
        problem.with_noise(noise) if noise else problem,
        topology=draw.graphs,
        steps=STEPS,
        x0=draw.x0,
        seed=seed,
        optimum=False,
        check=False,
        metrics={"size": lambda X: means.append(X.mean(axis=0)) or np.abs(X).max()},
        stop=lambda record: not record["size"] < 1e8,
    )
    if not np.abs(history.x).max() < 1e8:
        return None
    if draw.mu < 0:
        return np.array([problem.slopes(x).mean(axis=0) ** 2 for x in means])
    least = problem.heights(problem.find_minimizers()).mean(axis=0)
    return np.array([problem.heights(x).mean(axis=0) - least for x in means])


def evaluate(draw, constants, noise):
    """Return K times the printed bound (steps, dim), for K = 1, 2, ..."""
    problem = draw.problem
    best = problem.find_minimizers()
    points = [best] if draw.mu == 0 else problem.low[1:, 0]
    zeta = np.max([problem.slopes(x).var(axis=0) for x in points], axis=0)
    sizes = {
        "(f(x0) - f*)": (problem.heights(draw.x0) - problem.heights(best)).mean(axis=0),
        "|x0 - x*|^2": (draw.x0 - best) ** 2,
        "|x0|^2": draw.x0**2,
        "zeta0^2": problem.slopes(draw.x0).var(axis=0),
        "zeta^2": zeta,
        "sigma^2": noise**2 + 0 * zeta,
    }
    K = np.arange(1, STEPS + 1)[:, None]
    total = 0.0
    for term, constant in constants.items():
        name, _, divisor = term.partition(" / ")
        total += constant * sizes[name] * K / {"K": K, "n": draw.n, "": 1}[divisor]
    return total


def judge(draw, constants, noise):
    """Return the largest share of the bound that runs use, less three standard errors."""
    is_random = noise or draw.kind in ("coin", "own", "delay") or not draw.is_separable
    runs = [measure(draw, noise, seed) for seed in range(REPEATS if is_random else 1)]
    if any(errors is None for errors in runs):
        return np.inf
    sums = np.cumsum(runs, axis=1)[:, 1:]
    bound = evaluate(draw, constants, noise)
    if is_random:  # the expectation of the sum over all functions
        sums, bound = sums.sum(axis=2), bound.sum(axis=1)
    error = sums.std(axis=0, ddof=1) / np.sqrt(len(sums)) if is_random else 0.0
    return float(np.max((sums.mean(axis=0) - 3 * error) / (bound + 1e-12)))


def check(seed):
    """Return the draw of a seed, its verdict, and the share of its bound that is used."""
    with warnings.catch_warnings(action="ignore"):  # of divergence, and of the speed of own code
        draw = BoundedDraw(seed)
        try:
            diverges = measure(draw, 0.0, 0) is None
        except dectool.DectoolError:  # such as a directed graph for a dual method
            return draw, "rejected by solve", 0.0
        proof = theory.certify(draw.algorithm, topology=draw.graphs, problem=draw.problem)
        if proof.reason:
            return draw, "diverges, no proof" if diverges else "no proof", 0.0
        noise = 0.0 if "no bound was found" in str(proof) else draw.noise
        share = judge(draw, read_constants(proof), noise)
    kind = f"{'convex' if draw.mu == 0 else 'nonconvex'}{', noisy' * bool(noise)}"
    return draw, kind if share <= 1.0 else "FALSE", share


def main(first, count):
    totals = Counter()
    for seed in range(first, first + count):
        start = time.process_time()
        draw, verdict, share = check(seed)
        totals[verdict] += 1
        print(
            f"{seed} [{draw.kind}] {verdict}, {share:.2f} of the bound "
            f"({time.process_time() - start:.1f} s): {draw.algorithm.name}, {draw.graphs.name}",
            flush=True,
        )
    print(", ".join(f"{number} {verdict}" for verdict, number in totals.most_common()))
    return "FALSE" in totals


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
