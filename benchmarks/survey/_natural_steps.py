"""Twenty-one steps as people write them for one agent, and a control.

The environment variables RANKS and VARIABLES set the size of their data, which are global variables
as in a script. The graph has unequal degrees with a mean of about 6.
"""

import os
from dataclasses import dataclass

import numpy as np

from dectool import problems, topology
from dectool.algorithms import Algorithm, State

N = int(os.environ.get("RANKS", "20"))
D = int(os.environ.get("VARIABLES", "20"))
IS_WIDE = D > 1000  # matrices of D rows and columns do not fit
M = 4 if IS_WIDE else 50  # samples per rank
L2 = 0.01
LR = 0.05
RHO = 0.5

_rng = np.random.default_rng(0)
A = [_rng.normal(size=(M, D)) * np.sqrt(20 / D) for _ in range(N)]
_truth = _rng.normal(size=D)
b = [np.sign(a @ _truth + _rng.normal(size=M)) for a in A]
LOGISTIC = problems.LogisticRegression(np.vstack(A), np.concatenate(b), n=N, l2=L2)
SQUARES = problems.LeastSquares(np.vstack(A), np.concatenate(b), n=N, l2=L2)
GRAPH = topology.erdos_renyi(N, min(6 / (N - 1), 0.7), seed=1)
W = GRAPH.to_dense()
NB = [list(GRAPH.in_neighbors(i)) for i in range(N)]
F = 0.98 * np.kron(np.eye(2), [[np.cos(0.1), np.sin(0.1)], [-np.sin(0.1), np.cos(0.1)]])
H = [_rng.normal(size=(2, 4)) for _ in range(N)]
Z = _rng.normal(size=(1000, N, 2))
COV = [] if IS_WIDE else [a.T @ a / M for a in A]
FRAME = np.linalg.qr(_rng.normal(size=(D, 3)))[0]


@dataclass(frozen=True)
class Method(Algorithm):
    lr: float = LR

    def init(self, comm, x, grad):
        return State(x=x)


class Tracking(Method):
    """Gradient tracking, which has nothing that stops vectorization: the control."""

    def init(self, comm, x, grad):
        g = grad(x)
        return State(x=x, y=g, g=g)

    def step(self, comm, s, grad):
        x = comm.neighbor_allreduce(s.x) - self.lr * s.y
        g = grad(x)
        return State(x=x, y=comm.neighbor_allreduce(s.y) + g - s.g, g=g)


class EdgeDict(Method):
    """Relaxed ADMM, with a dict of duals."""

    def init(self, comm, x, grad):
        return State(x=x, z={j: np.zeros_like(x) for j in comm.topology.in_neighbors(comm.rank)})

    def step(self, comm, s, grad):
        neighbors = comm.topology.in_neighbors(comm.rank)
        weight = RHO * len(neighbors)
        x = grad.prox(sum(s.z.values()) / weight, weight)
        got = comm.exchange({j: 2 * RHO * x - s.z[j] for j in neighbors}, neighbors)
        return State(x=x, z={j: 0.5 * s.z[j] + 0.5 * got[j] for j in neighbors})


class EdgeRows(Method):
    """Relaxed ADMM, with a row for each neighbor."""

    def init(self, comm, x, grad):
        return State(x=x, z=np.zeros((comm.topology.in_degree(comm.rank), x.size)))

    def step(self, comm, s, grad):
        weight = RHO * len(s.z)
        x = grad.prox(s.z.sum(axis=0) / weight, weight)
        return State(x=x, z=0.5 * s.z + 0.5 * comm.neighbor_alltoall(2 * RHO * x - s.z))


class EdgeArrays(Method):
    """Diffusion, with weights that fall with the distance of each neighbor."""

    def step(self, comm, s, grad):
        psi = s.x - self.lr * grad(s.x)
        differences = comm.neighbor_allgather(psi) - psi
        weights = 1 / (1 + np.sum(differences**2, axis=1))
        return State(x=psi + (weights[:, None] * differences).sum(axis=0) / (1 + weights.sum()))


class NeighborLoop(Method):
    def step(self, comm, s, grad):
        i = comm.rank
        v = W[i, i] * s.x
        for j, xj in zip(comm.topology.in_neighbors(i), comm.neighbor_allgather(s.x), strict=True):
            v = v + W[i, j] * xj
        return State(x=v - self.lr * grad(s.x))


class OwnWeights(Method):
    """Exact diffusion, with the weights of (I + W) / 2 passed by hand."""

    def init(self, comm, x, grad):
        return State(x=x, psi=x)

    def step(self, comm, s, grad):
        i, graph = comm.rank, comm.topology
        halves = {j: graph.weight(i, j) / 2 for j in graph.in_neighbors(i)}
        psi = s.x - self.lr * grad(s.x)
        own = (1 + graph.self_weight(i)) / 2
        x = comm.neighbor_allreduce(psi + s.x - s.psi, self_weight=own, src_weights=halves)
        return State(x=x, psi=psi)


class OwnData(Method):
    def step(self, comm, s, grad):
        a, y = A[comm.rank], b[comm.rank]
        g = a.T @ (a @ s.x - y) / len(y) + L2 * s.x
        return State(x=comm.neighbor_allreduce(s.x) - self.lr * g)


class LocalSolve(Method):
    """ADMM with a quadratic model."""

    def init(self, comm, x, grad):
        return State(x=x, dual=np.zeros_like(x), gap=np.zeros_like(x))

    def step(self, comm, s, grad):
        degree = comm.topology.in_degree(comm.rank)
        system = grad.hessian(s.x) + 2 * RHO * degree * np.eye(s.x.size)
        x = s.x - np.linalg.solve(system, grad(s.x) + s.dual + RHO * s.gap)
        gap = degree * x - comm.neighbor_allgather(x).sum(axis=0)
        return State(x=x, dual=s.dual + RHO * gap, gap=gap)


class Projection(Method):
    def step(self, comm, s, grad):
        x = comm.neighbor_allreduce(s.x) - self.lr * grad(s.x)
        length = np.linalg.norm(x)
        if length > 0.2:
            x = 0.2 * x / length
        return State(x=x)


class Triggered(Method):
    def init(self, comm, x, grad):
        return State(x=x, sent=x, events=0)

    def step(self, comm, s, grad):
        sent, events = s.sent, s.events
        if np.linalg.norm(s.x - sent) > 0.1 / (1 + grad.step) ** 0.5:
            sent, events = s.x, events + 1
        x = s.x + comm.neighbor_allreduce(sent) - sent - self.lr * grad(s.x)
        return State(x=x, sent=sent, events=events)


class Clipping(Method):
    def step(self, comm, s, grad):
        g = grad(s.x)
        g = g * min(1.0, 0.4 / np.linalg.norm(g))
        return State(x=comm.neighbor_allreduce(s.x - self.lr * g))


class Trimmed(Method):
    def step(self, comm, s, grad):
        rows = np.sort(np.vstack([s.x, comm.neighbor_allgather(s.x)]), axis=0)
        cut = min(1, (len(rows) - 1) // 2)
        return State(x=rows[cut : len(rows) - cut].mean(axis=0) - self.lr * grad(s.x))


class Krum(Method):
    def step(self, comm, s, grad):
        x = s.x - self.lr * grad(s.x)
        rows = np.vstack([x, comm.neighbor_allgather(x)])
        distances = ((rows[:, None] - rows[None]) ** 2).sum(axis=2)
        scores = np.sort(distances, axis=1)[:, : max(len(rows) - 2, 1)].sum(axis=1)
        return State(x=0.5 * (x + rows[np.argmin(scores)]))


class TopK(Method):
    """Top-k with error feedback."""

    def init(self, comm, x, grad):
        return State(x=x, hat=np.zeros_like(x))

    def step(self, comm, s, grad):
        x = s.x - self.lr * grad(s.x)
        change = x - s.hat
        largest = np.argsort(np.abs(change))[-4:]
        q = np.zeros_like(x)
        q[largest] = change[largest]
        hat = s.hat + q
        return State(x=x + 0.3 * (comm.neighbor_allreduce(hat) - hat), hat=hat)


class Saga(Method):
    def init(self, comm, x, grad):
        table = grad.per_sample(x)
        return State(x=x, table=table, mean=table.mean(axis=0))

    def step(self, comm, s, grad):
        j = comm.rng("sample").integers(len(s.table))
        g = grad(s.x, np.array([j]))
        change = g - s.table[j]
        s.table[j] = g
        x = comm.neighbor_allreduce(s.x - self.lr * (change + s.mean))
        return State(x=x, table=s.table, mean=s.mean + change / len(s.table))


class Loopless(Method):
    def init(self, comm, x, grad):
        return State(x=x, w=x, full=grad.full(x))

    def step(self, comm, s, grad):
        batch = grad.sample(1)
        v = grad(s.x, batch) - grad(s.w, batch) + s.full
        w, full = s.w, s.full
        if comm.rng("coin").random() < 0.02:
            w, full = s.x, grad.full(s.x)
        return State(x=comm.neighbor_allreduce(s.x - self.lr * v), w=w, full=full)


class Partial(Method):
    """A tenth of the ranks take five local steps."""

    def step(self, comm, s, grad):
        chosen = comm.rng("clients", shared=True).choice(
            comm.size, max(comm.size // 10, 1), replace=False
        )
        change = np.zeros_like(s.x)
        if comm.rank in chosen:
            y = s.x
            for _ in range(5):
                y = y - self.lr * grad(y)
            change = y - s.x
        return State(x=s.x + comm.allreduce(change, op="sum") / len(chosen))


class Token(Method):
    def init(self, comm, x, grad):
        return State(x=x, holder=0)

    def step(self, comm, s, grad):
        options = comm.topology.out_neighbors(s.holder)
        following = options[comm.rng("walk", shared=True).integers(len(options))]
        x = s.x
        if comm.rank == s.holder:
            x = x - self.lr * grad(x)
            comm.send(x, following)
        elif comm.rank == following:
            x = comm.recv(s.holder)
        return State(x=x, holder=following)


class Pairs(Method):
    def step(self, comm, s, grad):
        rng = comm.rng("pair", shared=True)
        i = int(rng.integers(comm.size))
        j = NB[i][rng.integers(len(NB[i]))]
        x = s.x
        if comm.rank in (i, j):
            x = comm.pair_gossip(x, j if comm.rank == i else i)
            x = x - self.lr * grad(x)
        return State(x=x)


class LineSearch(Method):
    def init(self, comm, x, grad):
        return State(x=x, t=1.0)

    def step(self, comm, s, grad):
        x = comm.neighbor_allreduce(s.x)
        g, value, t = grad(x), grad.value(x), 2 * s.t
        while grad.value(x - t * g) > value - 0.5 * t * (g @ g):
            t = t / 2
        return State(x=x - self.lr * t * g, t=t)


class Kalman(Method):
    def init(self, comm, x, grad):
        return State(x=x, P=np.eye(4))

    def step(self, comm, s, grad):
        h, z = H[comm.rank], Z[grad.step % len(Z), comm.rank]
        u, U = h.T @ z, h.T @ h
        us, Us, xs = comm.neighbor_allgather((u, U, s.x))
        y, S = u + us.sum(axis=0), U + Us.sum(axis=0)
        gain = np.linalg.inv(np.linalg.inv(s.P) + S)
        x = s.x + gain @ (y - S @ s.x) + 0.05 * gain @ (xs - s.x).sum(axis=0)
        return State(x=F @ x, P=F @ gain @ F.T + 0.1 * np.eye(4))


class Stiefel(Method):
    def step(self, comm, s, grad):
        X = s.x.reshape(D, 3)
        V = comm.neighbor_allreduce(X) + self.lr * COV[comm.rank] @ X
        V = V - X @ (X.T @ V + V.T @ X) / 2
        U, _, Vt = np.linalg.svd(X + V, full_matrices=False)
        return State(x=(U @ Vt).ravel())


STEPS = {kind.__name__.lower(): kind for kind in Method.__subclasses__()}
OPTIONS = {name: {"problem": LOGISTIC} for name in STEPS}
OPTIONS |= {name: {"problem": SQUARES} for name in ("edgedict", "edgerows", "owndata")}
OPTIONS |= {"kalman": {"x0": np.zeros(4)}, "stiefel": {"x0": FRAME.ravel()}}
