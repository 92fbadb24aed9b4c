"""Operations that take one NumPy call for all ranks have the bits of one call per rank."""

import warnings
from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest

import dectool
from dectool.algorithms import Algorithm, State
from tests.solving import same_bits

N = 5
RATES = np.linspace(0.5, 1.0, N)


def rebuild(m):
    u, s, vt = np.linalg.svd(m, full_matrices=False)
    return u * s @ vt


def shift_entries(m, x):
    m[np.arange(len(x)) // 2, np.argmax(m, axis=1)] -= x[np.argsort(x)]
    return m


# Functions of a rank's vector x, its square matrices m and a, and a matrix p of all ranks.
OPERATIONS = {
    "dot": lambda x, m, a, p: x @ m[0],
    "matrix vector": lambda x, m, a, p: m @ x + a @ x + p @ x + a.T @ x,
    "vector matrix": lambda x, m, a, p: x @ m + x @ a + x @ p + x @ m.T,
    "matrices": lambda x, m, a, p: m @ a + p @ m + np.matmul(m.T, p),
    "symmetric": lambda x, m, a, p: m.T @ m + a @ a.T,
    "strided": lambda x, m, a, p: m[:, ::-1] @ x[::-1] + m[:, 0] @ a,
    "transposed sum": lambda x, m, a, p: (m.T + a.T).sum(axis=1) + (m + m.T) @ x + (2 * m.T) @ x,
    "reshape": lambda x, m, a, p: m.ravel().reshape(len(x), -1).T.ravel() + m.T.reshape(-1),
    "concatenate": lambda x, m, a, p: np.concatenate([x, m[0], p[0], m[:, 0]]).sum(),
    "svd": lambda x, m, a, p: rebuild(m) + rebuild(a.T) + np.linalg.svd(m, compute_uv=False),
    "qr": lambda x, m, a, p: np.linalg.qr(m).Q @ x + np.linalg.qr(m, mode="r") @ x,
    "inverse": lambda x, m, a, p: np.linalg.inv(m) @ np.linalg.eigh(m + m.T)[1],
    "np.dot": lambda x, m, a, p: np.dot(m, x) + a.T.dot(x) + np.dot(x, p) + x.dot(m[:, 0]),
    "np.dot matrices": lambda x, m, a, p: np.dot(m.T, m) + m.dot(a.T) + np.outer(x, m[0]),
    "reductions": lambda x, m, a, p: m.sum() + m.mean(0) + np.max(m, axis=-2, keepdims=True),
    "norms": lambda x, m, a, p: sum(np.linalg.norm(v, o) for v in (x, m) for o in (1, 2, np.inf)),
    "entries": lambda x, m, a, p: shift_entries(m.copy(), x),
    "item": lambda x, m, a, p: x[np.argmax(x)] + m[np.argmin(x)],
}


@dataclass(frozen=True)
class Evaluate(Algorithm):
    operation: Any
    matrices: Any
    common: Any

    def init(self, comm, x, grad):
        m = comm.rng("m").normal(size=self.common.shape).astype(x.dtype)
        return State(x=x, m=m, found=0.0)

    def step(self, comm, s, grad):
        found = self.operation(s.x, s.m, self.matrices[comm.rank], self.common)
        return s.replace(found=RATES[comm.rank] * found)


@pytest.mark.parametrize("dtype", [np.float64, np.float32])
@pytest.mark.parametrize("name", OPERATIONS)
def test_an_operation_stays_vectorized_and_has_the_bits_of_each_rank(name, dtype):
    for d in (1, 3, N, 33):
        rng = np.random.default_rng(d)
        x0, matrices, common = (
            rng.normal(size=s).astype(dtype) for s in ((N, d), (N, d, d), (d, d))
        )
        method = Evaluate(OPERATIONS[name], matrices, common)
        found = dectool.solve(method, x0=x0, steps=1)
        assert found.about["backend"] == "stacked"
        same_bits(found, dectool.solve(method, x0=x0, steps=1, backend="sim"))
        assert method.matrices is matrices
        assert type(RATES) is np.ndarray


def solve(update, **options):
    class Update(Algorithm):
        def init(self, comm, x, grad):
            return State(x=x)

        def step(self, comm, s, grad):
            return State(x=update(comm, s.x))

    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".*(it runs on 'sim' instead|outside its state)")
        return dectool.solve(Update(), x0=np.zeros((N, 4)), steps=3, **options)


def test_views_of_a_ranks_vector_change_it():
    def update(comm, x):
        x.reshape(2, 2).T[0] += 1.0
        x.ravel()[3] = comm.rank
        return x

    history = solve(update)
    assert history.about["backend"] == "stacked"
    assert history.x.tolist() == [[3, 0, 3, rank] for rank in range(N)]


def test_an_array_can_be_indexed_by_another_rank():
    targets = np.arange(4.0 * N).reshape(N, 4)
    history = solve(lambda comm, x: x + targets[(comm.rank + 1) % N])
    assert history.about["backend"] == "stacked"
    assert (history.x == 3 * np.roll(targets, -1, axis=0)).all()


def test_writes_into_an_array_by_rank_happen_once_per_step():
    counts = np.zeros((N, 4))

    def update(comm, x):
        counts[comm.rank] += 1
        return x + counts[comm.rank]

    assert (solve(update).x == 1 + 2 + 3).all()
    assert (counts == 3).all()
