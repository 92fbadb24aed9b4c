"""Each of the natural steps as a loop over agents, and as a loop in matrix form.

A loop is a generator of the iterates after each step.
"""

from itertools import count

import numpy as np
from numpy.linalg import inv, norm, solve

from benchmarks.survey._natural_steps import COV, FRAME, L2, LR, NB, RHO, A, D, F, H, M, N, W, Z, b

FEATURES = np.array(A)
LABELS = np.array(b)
SIGNED = LABELS[..., None] * FEATURES
ROWS = np.arange(N)
DEG = np.array([len(neighbors) for neighbors in NB])
DST = np.repeat(ROWS, DEG)
SRC = np.concatenate(NB)
STARTS = np.cumsum(DEG) - DEG
BACK = np.lexsort((DST, SRC))
ADJ = (W > 0) - np.eye(N)
CLOSED = [[i, *neighbors] for i, neighbors in enumerate(NB)]
WEIGHTS = [W[i, closed] for i, closed in enumerate(CLOSED)]
GROUPS = [np.array([CLOSED[i] for i in np.flatnonzero(d == DEG)]) for d in np.unique(DEG)]
INVERSE = np.array([inv(c + (L2 + RHO * d) * np.eye(D)) for c, d in zip(COV, DEG, strict=False)])
ATB = SIGNED.mean(axis=1)
HS = np.array(H)
COVS = np.array(COV)


def transpose(X):
    return X.swapaxes(-1, -2)


def multiply(B, X):
    return (B @ X[..., None])[..., 0]


def gradient(i, x):
    return -(1 / (1 + np.exp(SIGNED[i] @ x))) @ SIGNED[i] / M + L2 * x


def value_of(i, x):
    return np.logaddexp(0, -SIGNED[i] @ x).mean() + 0.5 * L2 * (x @ x)


def sample_gradient(a, x):  # of one sample, or of one on each rank
    return -a / (1 + np.exp((a * x).sum(axis=-1, keepdims=True))) + L2 * x


def mix(i, X):
    return WEIGHTS[i] @ X[CLOSED[i]]


def gradients(X, r=slice(None)):
    return -multiply(transpose(SIGNED[r]), 1 / (1 + np.exp(multiply(SIGNED[r], X)))) / M + L2 * X


def estimates(X, rng, batch_size):
    if batch_size is None:
        return gradients(X)
    samples = SIGNED[ROWS[:, None], rng.integers(0, M, (N, batch_size))]
    return sample_gradient(samples, X[:, None]).mean(axis=1)


def values(X):
    return np.logaddexp(0, -multiply(SIGNED, X)).sum(1) / M + 0.5 * L2 * (X * X).sum(1)


def zeros():
    return np.zeros((N, D))


def agents(update, X=None):
    """The per-agent loop of a method whose update is update(i, X, k)."""
    return matrix(lambda X, k: np.array([update(i, X, k) for i in range(N)]), X)


def matrix(update, X=None):
    X = zeros() if X is None else X
    for k in count():
        X = update(X, k)
        yield X


def tracking_by_agent(rng):
    X = zeros()
    Y = np.array([gradient(i, X[i]) for i in range(N)])
    old = Y.copy()
    while True:
        X2, Y2 = zeros(), zeros()
        for i in range(N):
            X2[i] = mix(i, X) - LR * Y[i]
            g = gradient(i, X2[i])
            Y2[i], old[i] = mix(i, Y) + g - old[i], g
        X, Y = X2, Y2
        yield X


def tracking_by_matrix(rng):
    X = zeros()
    Y = old = gradients(X)
    while True:
        X = W @ X - LR * Y
        g = gradients(X)
        Y, old = W @ Y + g - old, g
        yield X


def edgedict_by_agent(rng):
    X, z = zeros(), [{j: np.zeros(D) for j in nb} for nb in NB]
    while True:
        for i in range(N):
            X[i] = INVERSE[i] @ (ATB[i] + sum(z[i].values()))
        z = [{j: 0.5 * z[i][j] + 0.5 * (2 * RHO * X[j] - z[j][i]) for j in NB[i]} for i in range(N)]
        yield X


def edgerows_by_agent(rng):
    X, z = zeros(), np.zeros((len(DST), D))
    own = [slice(s, s + d) for s, d in zip(STARTS, DEG, strict=True)]
    while True:
        out = np.empty_like(z)
        for i, e in enumerate(own):
            X[i] = INVERSE[i] @ (ATB[i] + z[e].sum(axis=0))
            out[e] = 2 * RHO * X[i] - z[e]
        for e in own:
            z[e] = 0.5 * z[e] + 0.5 * out[BACK[e]]
        yield X


def edgerows_by_matrix(rng):
    z = np.zeros((len(DST), D))
    while True:
        X = multiply(INVERSE, ATB + np.add.reduceat(z, STARTS))
        z = 0.5 * z + 0.5 * (2 * RHO * X[DST] - z)[BACK]
        yield X


edgedict_by_matrix = edgerows_by_matrix


def edgearrays_by_agent(rng):
    X, psi = zeros(), zeros()
    while True:
        for i in range(N):
            psi[i] = X[i] - LR * gradient(i, X[i])
        for i in range(N):
            differences = psi[NB[i]] - psi[i]
            weights = 1 / (1 + np.sum(differences**2, axis=1))
            X[i] = psi[i] + weights @ differences / (1 + weights.sum())
        yield X


def edgearrays_by_matrix(rng):
    def update(X, k):
        psi = X - LR * gradients(X)
        differences = psi[SRC] - psi[DST]
        weights = 1 / (1 + np.sum(differences**2, axis=1))
        pull = np.add.reduceat(weights[:, None] * differences, STARTS)
        return psi + pull / (1 + np.add.reduceat(weights, STARTS))[:, None]

    return matrix(update)


def neighborloop_by_agent(rng):
    def update(i, X, k):
        v = W[i, i] * X[i]
        for j in NB[i]:
            v = v + W[i, j] * X[j]
        return v - LR * gradient(i, X[i])

    return agents(update)


def neighborloop_by_matrix(rng):
    return matrix(lambda X, k: W @ X - LR * gradients(X))


def ownweights_by_agent(rng):
    X, psi, phi = zeros(), zeros(), zeros()
    while True:
        for i in range(N):
            new = X[i] - LR * gradient(i, X[i])
            phi[i], psi[i] = new + X[i] - psi[i], new
        for i in range(N):
            X[i] = (phi[i] + mix(i, phi)) / 2
        yield X


def ownweights_by_matrix(rng):
    X, psi, half = zeros(), zeros(), (np.eye(N) + W) / 2
    while True:
        new = X - LR * gradients(X)
        X, psi = half @ (new + X - psi), new
        yield X


def owndata_by_agent(rng):
    return agents(lambda i, X, k: mix(i, X) - LR * (A[i].T @ (A[i] @ X[i] - b[i]) / M + L2 * X[i]))


def owndata_by_matrix(rng):
    return matrix(
        lambda X, k: (
            W @ X
            - LR * (multiply(transpose(FEATURES), multiply(FEATURES, X) - LABELS) / M + L2 * X)
        )
    )


def localsolve_by_agent(rng):
    X, dual, gap = zeros(), zeros(), zeros()
    while True:
        for i in range(N):
            p = 1 / (1 + np.exp(SIGNED[i] @ X[i]))
            system = (SIGNED[i].T * (p * (1 - p))) @ SIGNED[i] / M + (
                L2 + 2 * RHO * DEG[i]
            ) * np.eye(D)
            X[i] -= solve(system, gradient(i, X[i]) + dual[i] + RHO * gap[i])
        for i in range(N):
            gap[i] = DEG[i] * X[i] - X[NB[i]].sum(axis=0)
            dual[i] += RHO * gap[i]
        yield X


def localsolve_by_matrix(rng):
    X, dual, gap = zeros(), zeros(), zeros()
    shift = (L2 + 2 * RHO * DEG)[:, None, None] * np.eye(D)
    while True:
        p = 1 / (1 + np.exp(multiply(SIGNED, X)))
        system = transpose(SIGNED) @ (SIGNED * (p * (1 - p) / M)[..., None]) + shift
        X = X - solve(system, (gradients(X) + dual + RHO * gap)[..., None])[..., 0]
        gap = DEG[:, None] * X - ADJ @ X
        dual = dual + RHO * gap
        yield X


def projection_by_agent(rng):
    def update(i, X, k):
        x = mix(i, X) - LR * gradient(i, X[i])
        length = norm(x)
        return 0.2 * x / length if length > 0.2 else x

    return agents(update)


def projection_by_matrix(rng):
    def update(X, k):
        X = W @ X - LR * gradients(X)
        return X * np.minimum(1, 0.2 / norm(X, axis=1, keepdims=True))

    return matrix(update)


def triggered_by_agent(rng):
    X, sent, events = zeros(), zeros(), np.zeros(N)
    for k in count():
        for i in range(N):
            if norm(X[i] - sent[i]) > 0.1 / (1 + k) ** 0.5:
                sent[i] = X[i]
                events[i] += 1
        for i in range(N):
            X[i] = X[i] + mix(i, sent) - sent[i] - LR * gradient(i, X[i])
        yield X


def triggered_by_matrix(rng):
    X, sent, events = zeros(), zeros(), np.zeros(N)
    for k in count():
        fires = norm(X - sent, axis=1) > 0.1 / (1 + k) ** 0.5
        sent, events = np.where(fires[:, None], X, sent), events + fires
        X = X + W @ sent - sent - LR * gradients(X)
        yield X


def clipping_by_agent(rng):
    X, V = zeros(), zeros()
    while True:
        for i in range(N):
            g = gradient(i, X[i])
            V[i] = X[i] - LR * (g * min(1.0, 0.4 / norm(g)))
        for i in range(N):
            X[i] = mix(i, V)
        yield X


def clipping_by_matrix(rng, batch_size=None):
    def update(X, k):
        g = estimates(X, rng, batch_size)
        return W @ (X - LR * g * np.minimum(1, 0.4 / norm(g, axis=1, keepdims=True)))

    return matrix(update)


def trimmed_by_agent(rng):
    def update(i, X, k):
        rows = np.sort(X[CLOSED[i]], axis=0)
        cut = min(1, (len(rows) - 1) // 2)
        return rows[cut : len(rows) - cut].mean(axis=0) - LR * gradient(i, X[i])

    return agents(update)


def trimmed_by_matrix(rng):
    def update(X, k):
        new = -LR * gradients(X)
        for group in GROUPS:  # the ranks of one degree
            size = group.shape[1]
            cut = min(1, (size - 1) // 2)
            new[group[:, 0]] += np.sort(X[group], axis=1)[:, cut : size - cut].mean(axis=1)
        return new

    return matrix(update)


def krum_by_agent(rng):
    X = zeros()
    while True:
        V = np.array([X[i] - LR * gradient(i, X[i]) for i in range(N)])
        for i in range(N):
            rows = V[CLOSED[i]]
            distances = ((rows[:, None] - rows[None]) ** 2).sum(axis=2)
            scores = np.sort(distances, axis=1)[:, : max(len(rows) - 2, 1)].sum(axis=1)
            X[i] = 0.5 * (V[i] + rows[np.argmin(scores)])
        yield X


def krum_by_matrix(rng):
    X = zeros()
    while True:
        V = X - LR * gradients(X)
        for group in GROUPS:
            rows = V[group]
            distances = ((rows[:, :, None] - rows[:, None]) ** 2).sum(axis=3)
            scores = np.sort(distances, axis=2)[..., : max(group.shape[1] - 2, 1)].sum(axis=2)
            X[group[:, 0]] = 0.5 * (rows[:, 0] + rows[np.arange(len(rows)), scores.argmin(axis=1)])
        yield X


def topk_by_agent(rng):
    X, hat = zeros(), zeros()
    while True:
        for i in range(N):
            X[i] -= LR * gradient(i, X[i])
            change = X[i] - hat[i]
            largest = np.argsort(np.abs(change))[-4:]
            hat[i, largest] += change[largest]
        for i in range(N):
            X[i] += 0.3 * (mix(i, hat) - hat[i])
        yield X


def topk_by_matrix(rng, batch_size=None):
    X, hat = zeros(), zeros()
    while True:
        X = X - LR * estimates(X, rng, batch_size)
        change = X - hat
        largest = ROWS[:, None], np.argsort(np.abs(change), axis=1)[:, -4:]
        hat[largest] += change[largest]
        X = X + 0.3 * (W @ hat - hat)
        yield X


def saga_by_agent(rng):
    X, V = zeros(), zeros()
    table = [sample_gradient(a, np.zeros(D)) for a in SIGNED]
    mean = [t.mean(axis=0) for t in table]
    while True:
        for i, j in enumerate(rng.integers(M, size=N)):
            g = sample_gradient(SIGNED[i][j], X[i])
            change = g - table[i][j]
            table[i][j] = g
            V[i] = X[i] - LR * (change + mean[i])
            mean[i] = mean[i] + change / M
        for i in range(N):
            X[i] = mix(i, V)
        yield X


def saga_by_matrix(rng):
    X, table = zeros(), sample_gradient(SIGNED, np.zeros(D))
    mean = table.sum(axis=1) / M
    while True:
        j = rng.integers(M, size=N)
        g = sample_gradient(SIGNED[ROWS, j], X)
        change = g - table[ROWS, j]
        table[ROWS, j] = g
        X = W @ (X - LR * (change + mean))
        mean = mean + change / M
        yield X


def loopless_by_agent(rng):
    X, V, w, full = zeros(), zeros(), zeros(), gradients(zeros())
    while True:
        for i, (j, coin) in enumerate(zip(rng.integers(M, size=N), rng.random(N), strict=True)):
            V[i] = X[i] - LR * (
                sample_gradient(SIGNED[i][j], X[i]) - sample_gradient(SIGNED[i][j], w[i]) + full[i]
            )
            if coin < 0.02:
                w[i], full[i] = X[i], gradient(i, X[i])
        for i in range(N):
            X[i] = mix(i, V)
        yield X


def loopless_by_matrix(rng):
    X, w, full = zeros(), zeros(), gradients(zeros())
    while True:
        a = SIGNED[ROWS, rng.integers(M, size=N)]
        v = sample_gradient(a, X) - sample_gradient(a, w) + full
        due = np.flatnonzero(rng.random(N) < 0.02)
        if len(due):
            w[due], full[due] = X[due], gradients(X[due], due)
        X = W @ (X - LR * v)
        yield X


def partial_by_agent(rng):
    x = np.zeros(D)
    while True:
        total = 0
        for i in rng.choice(N, max(N // 10, 1), replace=False):
            y = x
            for _ in range(5):
                y = y - LR * gradient(i, y)
            total = total + (y - x)
        x = x + total / (max(N // 10, 1))
        yield x


def partial_by_matrix(rng):
    x = np.zeros(D)
    while True:
        chosen = rng.choice(N, max(N // 10, 1), replace=False)
        Y = np.tile(x, (len(chosen), 1))
        for _ in range(5):
            Y = Y - LR * gradients(Y, chosen)
        x = Y.mean(axis=0)
        yield x


def token_by_agent(rng):
    X, i = zeros(), 0
    while True:
        j = NB[i][rng.integers(len(NB[i]))]
        X[j] = X[i] = X[i] - LR * gradient(i, X[i])
        i = j
        yield X


def pairs_by_agent(rng):
    X = zeros()
    while True:
        i = rng.integers(N)
        j = NB[i][rng.integers(len(NB[i]))]
        x = 0.5 * X[i] + 0.5 * X[j]
        X[i], X[j] = x - LR * gradient(i, x), x - LR * gradient(j, x)
        yield X


token_by_matrix, pairs_by_matrix = token_by_agent, pairs_by_agent


def linesearch_by_agent(rng):
    steps = np.ones(N)

    def update(i, X, k):
        x = mix(i, X)
        g, value, t = gradient(i, x), value_of(i, x), 2 * steps[i]
        while value_of(i, x - t * g) > value - 0.5 * t * (g @ g):
            t = t / 2
        steps[i] = t
        return x - LR * t * g

    return agents(update)


def linesearch_by_matrix(rng):
    X, t = zeros(), np.ones(N)
    while True:
        X = W @ X
        g, value, t = gradients(X), values(X), 2 * t
        while (bad := values(X - t[:, None] * g) > value - 0.5 * t * (g * g).sum(1)).any():
            t[bad] /= 2
        X = X - LR * t[:, None] * g
        yield X


def kalman_by_agent(rng):
    X, P = np.zeros((N, 4)), [np.eye(4)] * N
    for k in count():
        u = np.array([H[i].T @ Z[k % len(Z), i] for i in range(N)])
        U = np.array([h.T @ h for h in H])
        new = np.empty_like(X)
        for i in range(N):
            y, S = u[CLOSED[i]].sum(axis=0), U[CLOSED[i]].sum(axis=0)
            gain = inv(inv(P[i]) + S)
            new[i] = F @ (
                X[i] + gain @ (y - S @ X[i]) + 0.05 * gain @ (X[NB[i]] - X[i]).sum(axis=0)
            )
            P[i] = F @ gain @ F.T + 0.1 * np.eye(4)
        X = new
        yield X


def kalman_by_matrix(rng):
    X, P, closed = np.zeros((N, 4)), np.tile(np.eye(4), (N, 1, 1)), ADJ + np.eye(N)
    for k in count():
        y = closed @ multiply(transpose(HS), Z[k % len(Z)])
        S = (closed @ (transpose(HS) @ HS).reshape(N, 16)).reshape(N, 4, 4)
        gain = inv(inv(P) + S)
        X = (X + multiply(gain, y - multiply(S, X) + 0.05 * (ADJ @ X - DEG[:, None] * X))) @ F.T
        P = F @ gain @ F.T + 0.1 * np.eye(4)
        yield X


def stiefel_by_agent(rng):
    def update(i, Xs, k):
        X = Xs[i].reshape(D, 3)
        V = mix(i, Xs).reshape(D, 3) + LR * COV[i] @ X
        V = V - X @ (X.T @ V + V.T @ X) / 2
        U, _, Vt = np.linalg.svd(X + V, full_matrices=False)
        return (U @ Vt).ravel()

    return agents(update, np.tile(FRAME.ravel(), (N, 1)))


def stiefel_by_matrix(rng):
    def update(Xs, k):
        X = Xs.reshape(N, D, 3)
        V = (W @ Xs).reshape(N, D, 3) + LR * (COVS @ X)
        V = V - X @ (transpose(X) @ V + transpose(V) @ X) / 2
        U, _, Vt = np.linalg.svd(X + V, full_matrices=False)
        return (U @ Vt).reshape(N, -1)

    return matrix(update, np.tile(FRAME.ravel(), (N, 1)))
