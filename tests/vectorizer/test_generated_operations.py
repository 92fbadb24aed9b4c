"""Generated steps on edge arrays and on the results of collectives give the bits of "sim".

In a template, U and V stand for vectors, A for a number, E and F for one row per neighbor, and w
for one number per neighbor.
"""

import random
import re
import warnings

import numpy as np
import pytest

import dectool
from dectool import problems, sim, topology
from dectool.algorithms._states import map_leaves
from tests.solving import same_records
from tests.vectorizer.idioms import build
from tests.vectorizer.test_generated_steps import to_bytes

GROUP = 20

ON_EDGES = """
E = comm.neighbor_allgather(U)
E, F = comm.neighbor_allgather((U, V))
E = comm.neighbor_alltoall(F - U)
w = comm.neighbor_allgather(A)
E = 0.5 * (E + F)
E = np.sign(F - U) * A
E = np.where(F > 0, F, U)
E = np.clip(F, -abs(A), 0.5) ** 2
E = F / (1 + comm.topology.in_degree(comm.rank))
E = F * (0.1 * comm.rank)
E = F - F.mean(axis=0, keepdims=True)
E = F / (1 + np.linalg.norm(F, axis=1, keepdims=True))
E = w[:, None] * F
E = F + np.arange(F.shape[1])
E = F + np.zeros_like(E)
E = F + comm.rng("e").normal(size=E.shape)
E = F[::-1] - E
E = F.astype(np.float32) + E
E = F.copy()
E = (F[:, :, None] * E[:, None, :]).sum(axis=-1)
E += U
E *= A
E -= F
E += E[0]
E[0] = U
E[:, 0] = w
E /= 1 + w[:, None] ** 2
view = w[:, None]; view *= 0.5
view = E[-1]; E *= 0.5; U = view + 0
np.multiply(E, 0.5, out=F)
w = np.exp(-np.sum((E - U) ** 2, axis=1))
w = np.linalg.norm(E, axis=-1) + E.max(axis=1) - np.min(F, 1) + F.mean(-1)
w = np.linalg.norm(E, 1, axis=1)
w = w / (1 + np.abs(w).sum())
w = E @ U
w = (E > 0).sum(axis=1) * 0.5
A = w.max() - np.mean(w) + np.linalg.norm(w) + w @ w
A = E.sum() + np.linalg.norm(E)
U = E.sum(axis=0)
U = np.mean(E, 0) + E.max(0) - E.min(axis=-2) + np.linalg.norm(E, axis=0)
U = (E[:, :, None] * F[:, None]).sum(axis=0)[0]
U = w @ E
U = np.median(np.vstack([U, E]), axis=0)
U = np.vstack([U, E]).mean(axis=0) + np.vstack([V, F])[0] + np.vstack([E, U])[0]
U = comm.mix(E, own=V.astype(E.dtype))
if A > 0: E = -E
"""

ON_RESULTS = """
U = comm.allreduce(V)
U = comm.allreduce(V, "max")
U = comm.iallreduce(V, algorithm="ring").wait()
U, V = comm.allreduce((U, V))
U = comm.broadcast(V, 1)
U = comm.allgather(V)[2]
U = comm.allgather(V)[comm.rank]
U = comm.allgather(V).mean(axis=0)
request = comm.ibroadcast(V); V *= 0.5; U = request.wait()
A = comm.allreduce(U @ V)
A = comm.allreduce(0.5 * comm.rank)
A = comm.allgather(A).min()
B = comm.allreduce(np.outer(U, V))
B = 0.5 * B + np.outer(U, V)
B += np.outer(U, U)
B[0] = U
U = np.linalg.solve(B @ B.T + np.eye(len(B)), V)
U -= V
U *= A
U[0] = A
U[comm.rank % len(U)] += 1
view = U[:1]; view += V[0]
U = V
U = grad(V)
U = V.copy(); comm.rng("s").shuffle(U)
mine = comm.per_rank(lambda i: np.ones(1)); U = U + mine
U, V = comm.neighbor_allreduce((U, V))
U, A = comm.neighbor_allreduce([V, A])
U = comm.neighbor_allreduce({"u": U, "B": B})["B"][0]
if A > 0: U = -U
if grad.step == 3: U += grad(V)
"""

SOURCE = """
class Generated(Algorithm):
    def init(self, comm, x, grad):
        e = comm.neighbor_allgather(x)
        return State(x=x, y=grad(x), a=x[0], B=np.eye(len(x)), e=e, f=e + 1, w=e.sum(axis=1))

    def step(self, comm, s, grad):
        x, y, a, B, e, f, w = s.x, s.y, s.a, s.B, s.e, s.f, s.w
        {body}
        fields = dict(x=x, y=y, a=a, B=B, e=e, f=f, w=w)
        return State(**{{name: {kept} for name, value in fields.items()}})
"""


def write(seed):
    rng = random.Random(seed)
    templates = (ON_EDGES, ON_RESULTS, ON_EDGES + ON_RESULTS)[seed % 3].split("\n")
    body = []
    for line in rng.choices([*filter(None, templates)], k=rng.randint(2, 7)):
        names = dict(zip("UVEFA", [*rng.sample("xy", 2), *rng.sample("ef", 2), "a"], strict=True))
        body.append(re.sub(r"\b[UVEFA]\b", lambda found, names=names: names[found[0]], line))
    kept = rng.choice(["value", "np.tanh(value)"])
    return SOURCE.format(body="\n        ".join(body), kept=kept)


def noisy(x, source, dest, step, rng):
    return x + (0.01 * rng.normal(size=x.shape)).astype(x.dtype)


def solve(seed, **options):
    rng = np.random.default_rng(seed)
    n, d = int(rng.choice([4, 9, 14])), int(rng.choice([1, 2, 4, 9, 17]))
    dtype = np.float32 if rng.random() < 0.25 else float
    graph = topology.star(n) if rng.random() < 0.2 else topology.erdos_renyi(n, 0.7, seed=seed)
    problem = problems.Quadratic(h=1 + rng.random((n, d)), b=rng.normal(size=(n, d)))
    options["x0"] = rng.normal(size=(n, d)).astype(dtype)
    options["channel"] = noisy if rng.random() < 0.2 else None
    options["network"] = sim.AlphaBeta(1e-3, 1e5) if rng.random() < 0.3 else None
    with warnings.catch_warnings(action="ignore"):
        return dectool.solve(build(write(seed), seed), problem, topology=graph, steps=5, **options)


@pytest.mark.slow
@pytest.mark.sample(4)
@pytest.mark.parametrize("first", range(0, 1000, GROUP))
def test_the_default_backend_equals_sim(first):
    vectorized = 0
    for seed in range(first, first + GROUP):
        try:
            expected, found = solve(seed, backend="sim"), solve(seed)
            assert map_leaves(to_bytes, found.state) == map_leaves(to_bytes, expected.state)
            same_records(found, expected)
        except Exception as error:
            error.add_note(f"seed {seed}:{write(seed)}")
            raise
        vectorized += found.about["backend"] == "stacked"
    assert vectorized >= GROUP / 3  # otherwise "sim" is compared with itself
