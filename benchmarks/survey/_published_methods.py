"""Ten methods from papers, each as a user's algorithm and as a NumPy loop.

A class is written for one rank, in the most direct way and without regard to what ``solve`` can
vectorize. A loop works on the rows of all ranks, and records nothing. ``solve`` has its
default options, so it checks the topology and records every step; its time includes its setup.
Each method runs on its usual number of ranks, and on ten times as many.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import numpy as np
from scipy import sparse

import dectool
from benchmarks.survey._features import Feature, Group, Pair, time_calls
from dectool import problems, topology
from dectool.algorithms import Algorithm, Needs, State

STEPS = 100
_DENSE = 64
"""Number of ranks up to which a dense W is the faster one in a loop."""


class Experiment(NamedTuple):
    """One method on one problem.

    Attributes:
        solve: Runs the algorithm in dectool.
        loop: Runs the NumPy loop, and returns the last iterates (n, d).
        replay: The loop with dectool's random numbers, if it draws any.
        limit: If the order of events is random, the point that both must approach.
        agents: For a method that runs Python for each rank, a loop over the agents. If ``replay``
            is set, its iterates have other random numbers.
    """

    solve: Callable[[], dectool.History]
    loop: Callable[[], Any]
    replay: Callable[[], Any] | None = None
    limit: Any = None
    agents: Callable[[], Any] | None = None


def _solving(algorithm: Algorithm, problem: Any, graph: Any, **options: Any) -> Any:
    return partial(
        dectool.solve, algorithm, problem, topology=graph, steps=STEPS, progress=False, **options
    )


def _matrix(graph: Any) -> Any:
    return graph.to_dense() if graph.size <= _DENSE else sparse.csr_array(graph.W)


def _bind_gossip(graph: Any) -> Callable[[list[Any]], list[Any]]:
    """Return a function that gives each agent the weighted sum of its neighbors' values."""
    rows = [[*zip(*graph.row(i), strict=True)] for i in range(graph.size)]
    return lambda values: [sum(w * values[j] for j, w in row) for row in rows]


def _times(A: Any, X: Any) -> Any:
    """Return each rank's matrix times its vector."""
    return (A @ X[..., None])[..., 0]


def _dummy(n: int, d: int) -> Any:
    """Return a problem for an algorithm that has its own data."""
    return problems.Averaging(np.zeros((n, d)))


def _regression(n: int, m: int, d: int) -> tuple[Any, Any, Any]:
    """Return features (n, m, d), targets (n, m), and their least-squares problem."""
    rng = np.random.default_rng(0)
    A = rng.normal(size=(n, m, d))
    y = A @ rng.normal(size=d) + 0.1 * rng.normal(size=(n, m))
    return A, y, problems.LeastSquares(A.reshape(-1, d), y.ravel(), n=n)


def _classification(n: int, m: int, d: int, l2: float) -> tuple[Any, Any]:
    """Return features times labels (n, m, d), and their logistic regression."""
    rng = np.random.default_rng(0)
    A = rng.normal(size=(n, m, d))
    y = np.sign(A @ rng.normal(size=d) + rng.normal(size=(n, m)))
    return A * y[..., None], problems.LogisticRegression(A.reshape(-1, d), y.ravel(), n=n, l2=l2)


def _minibatches(problem: Any, size: int) -> Any:
    """Return the positions that ``solve`` draws, (steps, n, size)."""

    def program(comm: Any) -> None:
        grad = problems.Oracle(comm, problem, size)
        drawn.extend(grad.sample().indices for _ in range(STEPS))

    drawn: list[Any] = []
    dectool.run(program, n=problem.size, backend="stacked")
    return np.array(drawn)


# Chen, Garcia, Hong & Shahrampour, Decentralized Riemannian gradient descent on the Stiefel
# manifold, ICML 2021: the leading eigenvectors of a covariance matrix.


def tangent(x, v):
    inner = x.T @ v
    return v - x @ (inner + inner.T) / 2


@dataclass(frozen=True)
class DRGTA(Algorithm):
    lr: float
    shape: tuple

    def init(self, comm, x, grad):
        g = tangent(x.reshape(self.shape), grad(x).reshape(self.shape))
        return State(x=x, y=g, g=g)

    def step(self, comm, s, grad):
        x = s.x.reshape(self.shape)
        v = tangent(x, comm.neighbor_allreduce(x) - self.lr * s.y)
        u, _, vt = np.linalg.svd(x + v, full_matrices=False)
        x = u @ vt
        g = tangent(x, grad(x.ravel()).reshape(self.shape))
        return State(x=x.ravel(), y=comm.neighbor_allreduce(s.y) + g - s.g, g=g)


def drgta(n: int) -> Experiment:
    d, r, lr = 10, 3, 0.02
    rng = np.random.default_rng(0)
    A = rng.normal(size=(n, 50, d)) * np.linspace(1.5, 0.5, d)
    C = A.swapaxes(1, 2) @ A / 50
    problem = problems.from_functions(
        lambda x, c: -np.sum(x * (c @ x)) / 2, list(C), shape=(d, r), grad=lambda x, c: -c @ x
    )
    graph, start = topology.ring(n), np.linalg.qr(rng.normal(size=(d, r)))[0]
    W = _matrix(graph)

    def project(X, V):
        inner = X.swapaxes(1, 2) @ V
        return V - X @ (inner + inner.swapaxes(1, 2)) / 2

    def mix(X):
        return (W @ X.reshape(n, -1)).reshape(X.shape)

    def loop():
        X = np.tile(start, (n, 1, 1))
        Y = G = project(X, -C @ X)
        for _ in range(STEPS):
            U, _, Vt = np.linalg.svd(X + project(X, mix(X) - lr * Y), full_matrices=False)
            X = U @ Vt
            new = project(X, -C @ X)
            Y, G = mix(Y) + new - G, new
        return X.reshape(n, -1)

    return Experiment(_solving(DRGTA(lr, (d, r)), problem, graph, x0=start), loop)


# Wu, Chen & Ling, Byzantine-resilient decentralized stochastic optimization with robust
# aggregation rules, IEEE TSP 2023: iterative outlier scissor, against sign flipping.


@dataclass(frozen=True)
class IOS(Algorithm):
    lr: float
    attackers: tuple
    discard: int

    def init(self, comm, x, grad):
        return State(x=x)

    def step(self, comm, s, grad):
        x = s.x - self.lr * grad(s.x)
        received = comm.neighbor_allgather(-x if comm.rank in self.attackers else x)
        for _ in range(self.discard):
            mean = (x + received.sum(axis=0)) / (1 + len(received))
            farthest = np.argmax(np.linalg.norm(received - mean, axis=1))
            received = np.delete(received, farthest, axis=0)
        return State(x=(x + received.sum(axis=0)) / (1 + len(received)))


def ios(n: int) -> Experiment:
    m, d, lr, l2, degree, discard = 100, 30, 0.2, 0.01, min(6, n - 1), 2
    A, problem = _classification(n, m, d, l2)
    graph, attackers = topology.random_regular(n, degree=degree, seed=0), tuple(range(0, n, 6))
    neighbors, ranks = np.array([graph.in_neighbors(i) for i in range(n)]), np.arange(n)
    signs = np.where(np.isin(ranks, attackers), -1.0, 1.0)[:, None]

    def loop():
        X = np.zeros((n, d))
        for _ in range(STEPS):
            slopes = -1 / (1 + np.exp(_times(A, X))) / m
            X = X - lr * ((slopes[:, None] @ A)[:, 0] + l2 * X)
            received, kept = (signs * X)[neighbors], np.ones((n, degree))
            total = X + received.sum(axis=1)
            for count in range(degree + 1, degree + 1 - discard, -1):
                distances = np.linalg.norm(received - total[:, None] / count, axis=2)
                farthest = np.argmax(distances * kept, axis=1)
                kept[ranks, farthest] = 0
                total -= received[ranks, farthest]
            X = total / (degree + 1 - discard)
        return X

    def agents():
        X = np.zeros((n, d))
        for _ in range(STEPS):
            for x, a in zip(X, A, strict=True):
                x[:] -= lr * (l2 * x - 1 / (1 + np.exp(a @ x)) @ a / m)
            sent = signs * X
            for x, sources in zip(X, neighbors, strict=True):
                kept = sent[sources]
                for _ in range(discard):
                    mean = (x + kept.sum(axis=0)) / (1 + len(kept))
                    kept = np.delete(kept, np.linalg.norm(kept - mean, axis=1).argmax(), axis=0)
                x[:] = (x + kept.sum(axis=0)) / (1 + len(kept))
        return X

    return Experiment(_solving(IOS(lr, attackers, discard), problem, graph), loop, agents=agents)


# Allouah, Koloskova, El Firdoussi, Jaggi & Guerraoui, The privacy power of correlated noise in
# decentralized learning, ICML 2024: the noise of an edge cancels between its two ends.


@dataclass(frozen=True)
class DECOR(Algorithm):
    lr: float
    clip: float
    own: float
    correlated: float

    def init(self, comm, x, grad):
        return State(x=x)

    def step(self, comm, s, grad):
        g, i = grad(s.x), comm.rank
        g = g * min(1.0, self.clip / np.linalg.norm(g))
        g = g + self.own * comm.rng("noise").standard_normal(g.shape)
        for j in comm.topology.in_neighbors(i):
            v = comm.rng(f"edge {min(i, j)} {max(i, j)}", shared=True).standard_normal(g.shape)
            g = g + self.correlated * (v if i < j else -v)
        return State(x=comm.neighbor_allreduce(s.x - self.lr * g))


def decor(n: int) -> Experiment:
    m, d, lr, clip, own, correlated = 50, 10, 0.05, 1.0, 0.1, 1.0
    A, y, problem = _regression(n, m, d)
    graph = topology.ring(n)
    W, edges = _matrix(graph), [(i, j) for i in range(n) for j in graph.in_neighbors(i) if i < j]
    B = np.zeros((n, len(edges)))
    for e, (i, j) in enumerate(edges):
        B[i, e], B[j, e] = 1.0, -1.0
    B = B if n <= _DENSE else sparse.csr_array(B)

    def loop(noise=None):
        X, rng = np.zeros((n, d)), np.random.default_rng(0)
        for k in range(STEPS):
            V = rng.standard_normal((n + len(edges), d)) if noise is None else noise[:, k]
            G = ((_times(A, X) - y)[:, None] @ A)[:, 0] / m
            G *= np.minimum(1.0, clip / np.linalg.norm(G, axis=1, keepdims=True))
            X = W @ (X - lr * (G + own * V[:n] + correlated * (B @ V[n:])))
        return X

    def replay():
        def program(comm):
            rngs = [comm.rng(f"edge {i} {j}", shared=True) for i, j in edges]
            noise.extend(comm.rng("noise").standard_normal((STEPS, d)))
            noise.extend(rng.standard_normal((STEPS, d)) for rng in rngs)

        noise = []
        dectool.run(program, n=n, backend="stacked")
        return loop(np.array(noise))

    gossip = _bind_gossip(graph)

    def agents():
        xs = list(np.zeros((n, d)))
        rng = np.random.default_rng(0)
        for _ in range(STEPS):
            for i in range(n):
                g = (A[i] @ xs[i] - y[i]) @ A[i] / m
                xs[i] -= lr * (g * min(1.0, clip / np.linalg.norm(g)) + rng.normal(0, own, d))
            for i, j in edges:
                noise = rng.normal(0, lr * correlated, d)
                xs[i] -= noise
                xs[j] += noise
            xs = gossip(xs)
        return np.array(xs)

    solve = _solving(DECOR(lr, clip, own, correlated), problem, graph)
    return Experiment(solve, loop, replay, agents=agents)


# Mukherjee & Chakraborty, A decentralized algorithm for large scale min-max problems, CDC 2020:
# extragradient with gradient tracking, on a quadratic saddle function.


@dataclass(frozen=True)
class TrackedExtragradient(Algorithm):
    lr: float

    def field(self, z, grad):
        g, half = grad(z), len(z) // 2
        return np.concatenate([g[:half], -g[half:]])

    def init(self, comm, x, grad):
        g = self.field(x, grad)
        return State(x=x, r=g, g=g)

    def step(self, comm, s, grad):
        ahead = s.r + self.field(s.x - self.lr * s.r, grad) - s.g
        x = comm.neighbor_allreduce(s.x - self.lr * ahead)
        g = self.field(x, grad)
        return State(x=x, r=comm.neighbor_allreduce(s.r + g - s.g), g=g)


def extragradient(n: int) -> Experiment:
    d, lr = 10, 0.02
    rng, signs = np.random.default_rng(0), np.repeat([1.0, -1.0], d)
    H, b = np.tile(np.diag(signs), (n, 1, 1)), rng.normal(size=(n, 2 * d))
    H[:, :d, d:] = rng.normal(size=(n, d, d)) / np.sqrt(d)
    H[:, d:, :d] = H[:, :d, d:].swapaxes(1, 2)
    problem = problems.from_functions(
        lambda z, i: z @ H[i] @ z / 2 - b[i] @ z,
        n=n,
        shape=(2 * d,),
        grad=lambda z, i: H[i] @ z - b[i],
    )
    graph = topology.ring(n)
    W = _matrix(graph)

    def field(Z):
        return signs * (_times(H, Z) - b)

    def loop():
        Z = np.zeros((n, 2 * d))
        R = G = field(Z)
        for _ in range(STEPS):
            Z = W @ (Z - lr * (R + field(Z - lr * R) - G))
            new = field(Z)
            R, G = W @ (R + new - G), new
        return Z

    gossip = _bind_gossip(graph)

    def agents():
        zs = list(np.zeros((n, 2 * d)))
        rs = gs = list(-signs * b)
        for _ in range(STEPS):
            ahead = [signs * (H[i] @ (zs[i] - lr * rs[i]) - b[i]) for i in range(n)]
            zs = gossip([zs[i] - lr * (rs[i] + ahead[i] - gs[i]) for i in range(n)])
            new = [signs * (H[i] @ zs[i] - b[i]) for i in range(n)]
            rs = gossip([rs[i] + new[i] - gs[i] for i in range(n)])
            gs = new
        return np.array(zs)

    return Experiment(_solving(TrackedExtragradient(lr), problem, graph), loop, agents=agents)


# Qureshi, Xin, Kar & Khan, Push-SAGA: a decentralized stochastic algorithm with variance reduction
# over directed graphs, IEEE Control Systems Letters 2021.


@dataclass(frozen=True)
class PushSAGA(Algorithm):
    lr: float

    needs = Needs("column stochastic")

    def init(self, comm, x, grad):
        table = grad.per_sample(x)
        g = table.mean(axis=0)
        return State(x=x, u=x, y=np.ones(1), w=g, g=g, table=table, mean=g)

    def step(self, comm, s, grad):
        u = comm.neighbor_allreduce(s.u) - self.lr * s.w
        y = comm.neighbor_allreduce(s.y)
        batch = grad.sample(1)
        new, j = grad(u / y, batch), batch.indices[0]
        change = new - s.table[j]
        s.table[j] = new
        g = change + s.mean
        w = comm.neighbor_allreduce(s.w) + g - s.g
        return s.replace(x=u / y, u=u, y=y, w=w, g=g, mean=s.mean + change / grad.samples)


def push_saga(n: int) -> Experiment:
    m, d, lr, l2 = 100, 30, 0.01, 0.01
    A, problem = _classification(n, m, d, l2)
    graph = topology.random_digraph(n, min(1.0, 8 / n), seed=0, weights="uniform_push")
    W, ranks = _matrix(graph), np.arange(n)

    def loop(drawn=None):
        U, y, table, rng = np.zeros((n, d)), np.ones((n, 1)), -A / 2, np.random.default_rng(0)
        tracker = G = mean = table.mean(axis=1)
        for k in range(STEPS):
            U, y = W @ U - lr * tracker, W @ y
            X, j = U / y, rng.integers(m, size=n) if drawn is None else drawn[k, :, 0]
            a = A[ranks, j]
            new = l2 * X - a / (1 + np.exp((a * X).sum(axis=1, keepdims=True)))
            change = new - table[ranks, j]
            table[ranks, j] = new
            estimate, mean = change + mean, mean + change / m
            tracker, G = W @ tracker + estimate - G, estimate
        return X

    solve = _solving(PushSAGA(lr), problem, graph)
    return Experiment(solve, loop, lambda: loop(_minibatches(problem, 1)))


# Mao, Yuan, Hu, Gu, Sayed & Yin, Walkman: a communication-efficient random-walk algorithm for
# decentralized optimization, IEEE TSP 2020: the variant with gradients.


@dataclass(frozen=True)
class Walkman(Algorithm):
    beta: float

    needs = Needs("any")

    def init(self, comm, x, grad):
        return State(x=x, z=np.zeros_like(x), token=x, holder=0)

    def step(self, comm, s, grad):
        neighbors = comm.topology.out_neighbors(s.holder)
        following = neighbors[comm.rng("walk", shared=True).integers(len(neighbors))]
        if comm.rank == s.holder:
            x = s.token + (s.z - grad(s.x)) / self.beta
            z = s.z + self.beta * (s.token - x)
            comm.send(s.token + (x - s.x - (z - s.z) / self.beta) / comm.size, following)
            s = s.replace(x=x, z=z)
        elif comm.rank == following:
            s = s.replace(token=comm.recv(s.holder))
        return s.replace(holder=following)


def walkman(n: int) -> Experiment:
    m, d, beta = 50, 10, 5.0
    A, y, problem = _regression(n, m, d)
    graph = topology.random_regular(n, degree=min(4, n - 1), seed=0)
    neighbors = [graph.out_neighbors(i) for i in range(n)]

    def loop(rng=None):
        X, Z, token, i = np.zeros((n, d)), np.zeros((n, d)), np.zeros(d), 0
        rng = rng or np.random.default_rng(0)
        for _ in range(STEPS):
            x = token + (Z[i] - (A[i] @ X[i] - y[i]) @ A[i] / m) / beta
            z = Z[i] + beta * (token - x)
            token = token + (x - X[i] - (z - Z[i]) / beta) / n
            X[i], Z[i] = x, z
            i = neighbors[i][rng.integers(len(neighbors[i]))]
        return X

    def replay():
        return loop(dectool.run(lambda comm: comm.rng("walk", shared=True), n=1).values[0])

    return Experiment(_solving(Walkman(beta), problem, graph), loop, replay, agents=loop)


# Falsone, Margellos, Garatti & Prandini, Dual decomposition for multi-agent distributed
# optimization with coupling constraints, Automatica 2017: the u_i in a box that are nearest to
# their targets, with sum_i (A_i u_i - b) <= 0.


@dataclass(frozen=True)
class DualSubgradient(Algorithm):
    A: Any
    b: Any
    targets: Any

    def init(self, comm, x, grad):
        return State(x=x, average=np.zeros(self.targets.shape[1]), total=0.0)

    def step(self, comm, s, grad):
        A, lr = self.A[comm.rank], 1 / (grad.step + 1)
        prices = comm.neighbor_allreduce(s.x)
        u = np.clip(self.targets[comm.rank] - prices @ A, -1, 1)
        x = np.maximum(0, prices + lr * (A @ u - self.b))
        average = s.average + lr / (s.total + lr) * (u - s.average)
        return State(x=x, average=average, total=s.total + lr)


def dual_subgradient(n: int) -> Experiment:
    d, constraints = 5, 3
    rng, graph = np.random.default_rng(0), topology.ring(n)
    A, b = rng.uniform(size=(n, constraints, d)), np.full(constraints, 0.5)
    targets, W = rng.uniform(size=(n, d)), _matrix(graph)

    def loop():
        X, average, total = np.zeros((n, constraints)), np.zeros((n, d)), 0.0
        for k in range(STEPS):
            prices, lr = W @ X, 1 / (k + 1)
            U = np.clip(targets - (prices[:, None] @ A)[:, 0], -1, 1)
            X = np.maximum(0, prices + lr * (_times(A, U) - b))
            total += lr
            average += lr / total * (U - average)
        return X

    return Experiment(_solving(DualSubgradient(A, b, targets), _dummy(n, constraints), graph), loop)


# Kong, Zhu, Lu, Huang & Yuan, Decentralized bilevel optimization: a perspective from transient
# iteration complexity, 2024: D-SOBA with exact derivatives. The upper functions are
# (|y - c_i|^2 + |x|^2) / 2, and the lower ones y^T H_i y / 2 - y^T B_i x.


@dataclass(frozen=True)
class DSOBA(Algorithm):
    lr: float
    theta: float
    H: Any
    B: Any
    c: Any

    def init(self, comm, x, grad):
        return State(x=x, y=np.zeros_like(x), z=np.zeros_like(x), h=np.zeros_like(x))

    def step(self, comm, s, grad):
        H, B, c = self.H[comm.rank], self.B[comm.rank], self.c[comm.rank]
        return State(
            x=comm.neighbor_allreduce(s.x - self.lr * s.h),
            y=comm.neighbor_allreduce(s.y - self.lr * (H @ s.y - B @ s.x)),
            z=comm.neighbor_allreduce(s.z - self.lr * (H @ s.z - (s.y - c))),
            h=(1 - self.theta) * s.h + self.theta * (s.x + s.z @ B),
        )


def dsoba(n: int) -> Experiment:
    d, lr, theta = 10, 0.05, 0.2
    rng, graph = np.random.default_rng(0), topology.ring(n)
    root, B = rng.normal(size=(2, n, d, d)) / np.sqrt(d)
    H, c, W = root @ root.swapaxes(1, 2) + np.eye(d), rng.normal(size=(n, d)), _matrix(graph)

    def loop():
        X, Y, Z, M = np.zeros((4, n, d))
        for _ in range(STEPS):
            X, Y, Z, M = (
                W @ (X - lr * M),
                W @ (Y - lr * (_times(H, Y) - _times(B, X))),
                W @ (Z - lr * (_times(H, Z) - (Y - c))),
                (1 - theta) * M + theta * (X + (Z[:, None] @ B)[:, 0]),
            )
        return X

    return Experiment(_solving(DSOBA(lr, theta, H, B, c), _dummy(n, d), graph), loop)


# Aketi, Hashemi & Roy, Global update tracking: a decentralized learning algorithm for heterogeneous
# data, NeurIPS 2023: an MLP on digits that are sorted by label.


@dataclass(frozen=True)
class GUT(Algorithm):
    lr: float
    mu: float

    def init(self, comm, x, grad):
        return State(x=x, y=np.zeros_like(x), delta=np.zeros_like(x))

    def step(self, comm, s, grad):
        mixed = comm.neighbor_allreduce(s.x)
        pull = (mixed - s.x) / self.lr
        delta = grad(mixed) - pull
        y = delta + self.mu * (comm.neighbor_allreduce(s.y) - pull - s.delta)
        return State(x=s.x - self.lr * y, y=y, delta=delta)


def gut(n: int) -> Experiment:
    import torch

    hidden, size, lr, mu = 32, 16, 0.1, 0.1
    data, graph = problems.digits(), topology.ring(n)
    m, d = len(data.y) // n, data.X.shape[1]
    order = np.argsort(data.y[: n * m], kind="stable")
    inputs, labels = data.X[order], data.y[order].astype(np.int64)
    torch.manual_seed(0)
    layers = torch.nn.Linear(d, hidden), torch.nn.Tanh(), torch.nn.Linear(hidden, 10)
    model = torch.nn.Sequential(*layers).double()
    problem = problems.Network(model, (inputs, labels), n=n, partition="contiguous")
    start, W, first = problem.initial(0), _matrix(graph), m * np.arange(n)[:, None]
    targets, cuts = np.eye(10)[labels], np.cumsum([hidden * d, hidden, 10 * hidden])

    def gradients(X, rows):
        W1, b1, W2, b2 = np.split(X, cuts, axis=1)
        a, W1, W2 = inputs[rows], W1.reshape(n, hidden, d), W2.reshape(n, 10, hidden)
        h = np.tanh(a @ W1.swapaxes(1, 2) + b1[:, None])
        p = np.exp(h @ W2.swapaxes(1, 2) + b2[:, None])
        outer = (p / p.sum(axis=2, keepdims=True) - targets[rows]) / size
        inner = outer @ W2 * (1 - h * h)
        parts = inner.swapaxes(1, 2) @ a, inner.sum(1), outer.swapaxes(1, 2) @ h, outer.sum(1)
        return np.concatenate([part.reshape(n, -1) for part in parts], axis=1)

    def loop(drawn=None):
        X, rng = np.tile(start, (n, 1)), np.random.default_rng(0)
        Y = delta = np.zeros_like(X)
        for k in range(STEPS):
            rows = first + (rng.integers(m, size=(n, size)) if drawn is None else drawn[k])
            mixed = W @ X
            pull = (mixed - X) / lr
            new = gradients(mixed, rows) - pull
            Y, delta = new + mu * (W @ Y - pull - delta), new
            X = X - lr * Y
        return X

    solve = _solving(GUT(lr, mu), problem, graph, batch_size=size)
    return Experiment(solve, loop, lambda: loop(_minibatches(problem, size)))


# Tian, Sun & Scutari, Achieving linear convergence in distributed asynchronous multiagent
# optimization, IEEE TAC 2020. One rank wakes at a time, so the loop is over events.


@dataclass(frozen=True)
class AsySONATA(Algorithm):
    lr: float

    asynchronous = True
    waits = False

    def init(self, comm, x, grad):
        comm.window(x, "v")
        comm.window(np.zeros_like(x), "mass")
        g = grad(x)
        return State(x=x, z=g, g=g, sent=np.zeros_like(x), counted=np.zeros_like(x))

    def step(self, comm, s, grad):
        values, mass = comm.windows["v"], comm.windows["mass"]
        neighbors = comm.topology.in_neighbors(comm.rank)
        values.put(s.x - self.lr * s.z)
        x = values.update()
        g, arrived = grad(x), sum(mass.slot(j) for j in neighbors)
        z = (s.z + arrived - s.counted + g - s.g) / (1 + len(neighbors))
        mass.put(s.sent + z)
        return State(x=x, z=z, g=g, sent=s.sent + z, counted=arrived)


def asy_sonata(n: int) -> Experiment:
    from dectool.sim import Exponential

    m, d, lr = 50, 10, 0.6
    A, y, problem = _regression(n, m, d)
    graph = topology.random_regular(n, degree=min(4, n - 1), seed=0)
    neighbors = np.array([graph.in_neighbors(i) for i in range(n)])

    def loop():
        X, V, sent, counted = np.zeros((4, n, d))
        G = -(y[:, None] @ A)[:, 0] / m
        Z = G.copy()
        for i in np.random.default_rng(0).permutation(np.repeat(np.arange(n), STEPS)):
            V[i] = X[i] - lr * Z[i]
            X[i] = (V[i] + V[neighbors[i]].sum(axis=0)) / 5
            g, arrived = (A[i] @ X[i] - y[i]) @ A[i] / m, sent[neighbors[i]].sum(axis=0)
            Z[i] = (Z[i] + arrived - counted[i] + g - G[i]) / 5
            G[i], counted[i] = g, arrived
            sent[i] += Z[i]
        return X

    solve = _solving(AsySONATA(lr), problem, graph, backend="sim", compute=Exponential(1.0))
    return Experiment(solve, loop, limit=problem.optimum, agents=loop)


METHODS: dict[str, tuple[Callable[[int], Experiment], int]] = {
    "DRGTA": (drgta, 32),
    "IOS": (ios, 12),
    "DECOR": (decor, 16),
    "extragradient": (extragradient, 25),
    "Push-SAGA": (push_saga, 16),
    "Walkman": (walkman, 50),
    "dual subgradient": (dual_subgradient, 10),
    "D-SOBA": (dsoba, 20),
    "GUT": (gut, 16),
    "ASY-SONATA": (asy_sonata, 8),
}
"""Each method's experiment as a function of the number of ranks, and the usual number."""

WITH_LOOPS_OVER_AGENTS = ("IOS", "DECOR", "extragradient")
ONE_RANK_AT_A_TIME = ("Walkman", "ASY-SONATA")
"""Their loops update only the rank that has the token, or the next event."""


def check(experiment: Experiment, history: dectool.History) -> None:
    """Raise unless ``solve`` and the loop agree."""
    expected = (experiment.replay or experiment.loop)()
    found = history.x.reshape(expected.shape)
    if experiment.limit is None:
        error = np.abs(found - expected).max()
        allowed = 1e-9 * np.abs(expected).max()
    else:
        error = np.abs(np.array([found, expected]) - experiment.limit).max()
        allowed = 0.01 * np.abs(experiment.limit).max()
    if history.step != STEPS or not error < allowed:
        raise AssertionError(f"the iterates at step {history.step} are off by {error:.3g}")


def create_pair(name: str, n: int, *, by_agent: bool = False) -> Pair:
    create, _ = METHODS[name]
    experiment = create(n)
    if by_agent:
        experiment = experiment._replace(loop=experiment.agents)
    history = experiment.solve()
    check(experiment, history)

    def time_loop() -> float:
        experiment.loop()  # a short loop would otherwise be timed with cold caches
        return time_calls(experiment.loop)

    time_solve = partial(time_calls, experiment.solve)
    return Pair(time_solve, time_loop, is_timed=False, note=history.about["execution"])


def list_features() -> Iterator[Feature]:
    shape = f"{{}} ranks, {STEPS} steps"
    for scale, title in ((1, "the usual ranks"), (10, "ten times the ranks")):
        group = Group(f"published methods on {title}")
        for name, (_, ranks) in METHODS.items():
            sizes = [(scale * ranks,)]
            create = partial(create_pair, name)
            is_exempt = name in ONE_RANK_AT_A_TIME
            yield Feature(
                f"published: {name}", create, shape, sizes, is_exempt=is_exempt, group=group
            )
            if name in WITH_LOOPS_OVER_AGENTS:
                create = partial(create, by_agent=True)
                yield Feature(f"published: {name}; a loop over the agents", create, shape, sizes)


FEATURES = [*list_features()]
