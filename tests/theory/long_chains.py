"""Rates of chains, platoons, directed rings and triangular systems, in closed form.

Usage: python -m tests.theory.long_chains [SIZE ...]. It counts the rates that are right to 1% of
1 - rate, those that are refused, and those that are wrong.
"""

import sys
from collections import Counter
from dataclasses import dataclass

import numpy as np

from dectool import problems, theory, topology
from dectool.algorithms import Algorithm, Needs, State
from dectool.errors import TopologyError


@dataclass(frozen=True)
class Consensus(Algorithm):
    needs = Needs("row stochastic")

    def init(self, comm, x, grad):
        return State(x=x)

    def step(self, comm, s, grad):
        return State(x=comm.neighbor_allreduce(s.x))

    def list_factors(self, w):
        """Return the eigenvalues of the step that belong to the eigenvalues w of W."""
        return w[1:]


@dataclass(frozen=True)
class Descent(Consensus):
    lr: float = 0.02

    def step(self, comm, s, grad):
        return State(x=comm.neighbor_allreduce(s.x) - self.lr * grad(s.x))

    def list_factors(self, w):
        return np.concatenate([w - self.lr * h for h in CURVATURES])


@dataclass(frozen=True)
class Platoon(Consensus):
    """Second-order consensus of positions x and velocities v, with the time step lr."""

    lr: float = 0.1
    damping: float = 3.0

    def init(self, comm, x, grad):
        return State(x=x, v=0 * x)

    def step(self, comm, s, grad):
        error = s.x + self.damping * s.v
        force = comm.neighbor_allreduce(error) - error
        return State(x=s.x + self.lr * s.v, v=s.v + self.lr * force)

    def list_factors(self, w):
        mu = w[1:] - 1 + 0j
        root = np.sqrt((self.damping * mu) ** 2 + 4 * mu)
        return 1 + self.lr * (self.damping * mu + np.array([[1], [-1]]) * root) / 2


CURVATURES = (1.0, 4.0)


def create_problem(n):
    b = np.random.default_rng(n).normal(size=(n, 2))
    return problems.Quadratic(h=np.tile(CURVATURES, (n, 1)), b=b)


def chain(n, ahead, behind):
    """Return W and its eigenvalues, of which the first is 1."""
    W = np.diag(np.full(n - 1, ahead), -1) + np.diag(np.full(n - 1, behind), 1)
    cosines = np.cos(np.pi * np.arange(1, n) / n)
    rest = 1 - ahead - behind + 2 * np.sqrt(ahead * behind) * cosines
    return W + np.diag(1 - W.sum(axis=1)), np.append(1.0, rest)


def led_chain(n, ahead, behind):
    """Rank 0 hears nobody, and its followers form a symmetrizable tridiagonal matrix."""
    W, _ = chain(n, ahead, behind)
    W[0] = np.arange(n) == 0
    beside = np.diag(np.full(n - 2, np.sqrt(ahead * behind)), -1)
    return W, np.append(1.0, np.linalg.eigvalsh(np.diag(np.diag(W)[1:]) + beside))


def triangular(n, low, high):
    """Each rank hears the one ahead, and a random earlier one; the ranks are then shuffled."""
    rng = np.random.default_rng(n)
    own = np.append(1.0, rng.uniform(low, high, n - 1))
    W = np.diag(own)
    for rank in range(1, n):
        W[rank, rank - 1] += 0.9 * (1 - own[rank])
        W[rank, rng.integers(rank)] += 0.1 * (1 - own[rank])
    order = rng.permutation(n)
    return W[order][:, order], own


def ring(n, weight, chord):
    """A circulant matrix."""
    row = np.zeros(n)
    np.add.at(row, [0, 1, n // 3], [1 - weight - chord, weight, chord])
    return np.array([np.roll(row, rank) for rank in range(n)]), np.fft.fft(row)


def shortcut(n, own, _):
    """A directed ring that closes with a weak link."""
    W = own * np.eye(n) + (1 - own) * np.eye(n, k=-1)
    W[0, [0, -1]] = 1 - 1e-6, 1e-6
    # With λ = own + (1 - own) u, u^(n-1) (u - 1 + share) = share; scaled, its roots are accurate.
    share = 1e-6 / (1 - own)
    scale = share ** (1 / n)
    roots = np.roots([1, (share - 1) / scale, *np.zeros(n - 2), -1]) * scale
    u = roots[np.argsort(np.abs(roots - 1))]
    return W, np.append(1.0, own + (1 - own) * u[1:])


def two_ahead(n, ahead, behind):
    """Two steps of a chain."""
    W, values = chain(n, ahead, behind)
    return W @ W, values**2


def hidden(n, ahead, behind):
    """A chain after a global average; no zeros are left to reveal its scaling."""
    W, values = chain(n, ahead, behind)
    return 0.99 * W + 0.01 / n, np.append(1.0, 0.99 * values[1:])


GRAPHS = [
    *((chain, *weights) for weights in [(0.3, 0.3), (0.35, 0.3), (0.6, 0.2), (0.5, 0.005)]),
    *((led_chain, *weights) for weights in [(0.3, 0.3), (0.6, 0.2), (0.5, 0.0)]),
    *((triangular, *weights) for weights in [(0.5, 0.5), (0.3, 0.7)]),
    *((ring, *weights) for weights in [(0.5, 0.0), (0.4, 0.1)]),
    (shortcut, 0.5, None),
    (two_ahead, 0.6, 0.2),
    (hidden, 0.6, 0.2),
]


def judge(compute, expected):
    """Return "right", "refused" or "wrong" for a function that returns a rate."""
    try:
        rate = compute()
    except TopologyError:
        return "refused"
    return "right" if abs(rate - expected) <= 0.01 * abs(1 - expected) else "wrong"


def check(n, create, *weights):
    """Return the outcome of each method, and of the topology's own quantities."""
    W, values = create(n, *weights)
    graph = topology.from_matrix(W)
    slem = np.abs(values[1:]).max()
    outcomes = {"slem": judge(lambda: graph.slem, slem)}
    outcomes["eigenvalues"] = judge(lambda: abs(graph.eigenvalues[1]), slem)
    for method in (Consensus(), Descent(), Platoon()):
        problem = create_problem(n) if isinstance(method, Descent) else None
        x0 = np.zeros(1) if problem is None else None
        expected = np.abs(method.list_factors(values)).max()
        outcomes[method.name] = judge(lambda: theory.rate(method, problem, graph, x0), expected)  # noqa: B023
    return outcomes


if __name__ == "__main__":
    counts = Counter()
    for size in map(int, sys.argv[1:] or (10, 30, 60, 100, 200, 500)):
        for case in GRAPHS:
            found = check(size, *case)
            counts.update(found.values())
            if others := {name: text for name, text in found.items() if text != "right"}:
                print(size, case[0].__name__, case[1:], others, flush=True)
    print(dict(counts))
