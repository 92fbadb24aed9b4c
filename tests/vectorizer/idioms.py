"""A seeded generator of algorithms whose step is written for one rank, from common NumPy idioms.

In a template, U and V stand for vectors of shape (d,), and A and B for numbers. A vector that is
changed in place may be part of the state, or alias one that is.
"""

import math
import random
import re
from collections import deque
from dataclasses import dataclass

import numpy as np
from scipy import linalg, sparse, special, stats

from dectool import compression
from dectool.algorithms import Algorithm, State

NUMBERS = """
np.linalg.norm(U)
np.linalg.norm(U, 1)
np.linalg.norm(U, ord=np.inf)
np.linalg.norm(U, axis=-1)
np.linalg.norm(U - V) / (1 + np.linalg.norm(V))
linalg.norm(U)
np.sqrt(np.sum(U**2))
np.sqrt(U @ U)
math.sqrt(U.dot(U))
np.dot(U, V)
np.inner(U, V)
np.vdot(U, V)
np.einsum("i,i->", U, V)
(U * V).sum()
U.sum(axis=0)
sum(U)
sum(u * u for u in U)
U.mean()
np.mean(np.abs(U))
np.average(U, weights=1 + V**2)
U.std()
np.var(U)
np.median(U)
np.percentile(U, 75)
np.quantile(np.abs(U), 0.3)
U.max()
np.abs(U).max()
max(abs(U))
np.min(U, axis=0)
np.ptp(U)
np.prod(np.cos(U))
special.logsumexp(U)
stats.trim_mean(U, 0.25)
len(U)
U.size
U.shape[0]
U.shape[-1]
U.ndim
np.count_nonzero(U > 0)
(U > V).mean()
int(np.argmax(U))
U.argmin()
U[0]
U[-1]
U[np.argmax(V)]
float(U[0])
U[-1].item()
np.sort(U)[len(U) // 2]
np.trace(np.outer(U, V))
np.linalg.norm(np.outer(U, V), 2)
np.linalg.eigvalsh(np.outer(U, U) + np.eye(len(U)))[-1]
min(1.0, 0.5 / (1e-9 + abs(A)))
min(1.0, 40.0 / (1e-9 + abs(A) * (1 + grad.step**2)))
max(A, B)
np.minimum(A, B)
np.clip(A, -0.5, 0.5)
A if A > B else -B
A * B - 1
A**2
abs(A) ** 0.5
0.9**s.k
round(A, 2)
math.exp(-abs(A))
np.tanh(A)
float(np.any(U > 1))
float(np.allclose(U, V))
float(isinstance(A, float))
1 / np.sqrt(s.k + 1)
1 / (1 + grad.step)
comm.rank / comm.size
(-1) ** comm.rank
RATES[comm.rank]
LIST[comm.rank]
np.take(RATES, comm.rank)
comm.per_rank(lambda i: RATES[i])
float(hasattr(A, "__len__"))
tolerant_norm(U)
len(comm.topology.in_neighbors(comm.rank))
grad.samples / 10
grad.value(U)
comm.allreduce(U @ V)
comm.neighbor_allreduce(np.linalg.norm(U))
comm.allreduce(U, "max")[0]
comm.rng("a").random()
comm.rng("b", grad.step).normal()
comm.rng("c", shared=True).random()
np.random.rand()
random.random()
"""

VECTORS = """
U + V
U - 0.5 * V
A * U
U / (1 + abs(A))
U * V
-U
U**2
U**3
np.abs(U) ** 1.5
2.0**U
np.power(np.abs(U), 1 + np.tanh(A) ** 2)
U / (np.linalg.norm(U) + 1e-8)
U / np.maximum(1, np.linalg.norm(U))
U / (1e-8 + np.linalg.norm(U, axis=-1, keepdims=True))
U * min(1, 1 / (np.linalg.norm(U) + 1e-12))
U - U.mean()
U - U.mean(axis=0)
(U - np.median(U)) / (1 + U.std())
np.sign(U) * np.abs(U).mean()
np.sign(U) * np.maximum(np.abs(U) - 0.1, 0)
np.clip(U, -abs(A), abs(A))
U.clip(-1, 1)
np.where(U > V, U, 0.0)
np.where(A > B, U, V)
U if A > 0 else V
U * (np.abs(U) >= np.abs(U).max())
U * (np.abs(U) >= np.sort(np.abs(U))[-min(2, len(U))])
np.exp(U - U.max()) / np.exp(U - U.max()).sum()
special.softmax(U)
special.expit(U)
np.sqrt(U * U + 1e-8)
np.log1p(np.abs(U))
np.round(4 * U) / 4
np.floor(U + comm.rng("q").random(len(U)))
np.nan_to_num(U)
U.astype(np.float32).astype(float)
np.sort(U)
np.cumsum(U)
np.roll(U, 1)
np.flip(U)
U[::-1]
U[np.argsort(V)]
np.concatenate([U[1:], V[:1]])
np.append(U[1:], A)
np.r_[U[-1:], V[:-1]]
np.diff(U, prepend=0.0)
np.convolve(U, [0.5, 0.5])[: len(U)]
np.fft.ifft(np.fft.fft(U) * 0.5).real
U.copy()
U.T
U.flatten()
U.reshape(-1)
U.reshape(-1, 1)[:, 0]
U[None].squeeze(0)
np.array(U)
np.asarray(U)
np.array([u * abs(u) for u in U])
np.array([U[j] - V[-j] for j in range(len(U))])
np.array(U.tolist())
np.zeros_like(U)
np.ones(U.shape) * A
np.full_like(U, A)
np.full(len(U), float(A))
np.arange(len(U)) * U
matrix(len(U)) @ U
U @ matrix(len(U))
matrix(len(U)).dot(U)
np.outer(U, V) @ U
(np.eye(len(U)) - np.outer(U, U) / (1 + U @ U)) @ V
np.linalg.solve(np.eye(len(U)) + np.outer(U, U), V)
np.diag(U) @ V
(U[:, None] * V[None, :]).sum(axis=0)
(U[:, None] - V).max(axis=1)
np.stack([U, V]).mean(axis=0)
np.vstack([U, V, -U]).max(0)
np.mean([U, V], axis=0)
np.median([U, V, s.x], axis=0)
np.maximum.reduce([U, V])
np.column_stack([U, V]) @ [0.3, 0.7]
sum([U, V])
sum(s.past) / len(s.past)
np.mean(s.past, axis=0)
s.moments["m"] / (1 + np.sqrt(s.moments["v"]))
s.rows.mean(axis=0)
clip(U, 0.7)
grad(U)
grad.full(U)
grad(np.stack([U, V]))[1]
grad.per_sample(U).max(axis=0)
grad.per_sample(U, grad.sample(3))[1]
grad(U, [0, 1])
comm.neighbor_allreduce(U)
comm.neighbor_allreduce((U, V))[1]
comm.neighbor_allreduce({"u": U, "v": V})["u"]
comm.ineighbor_allreduce(U).wait()
comm.allreduce(U)
comm.broadcast(U, 1)
comm.allgather(U).max(axis=0)
comm.allgather(U)[comm.rank - 1]
np.median(comm.neighbor_allgather(U), axis=0)
np.sort(np.vstack([U, comm.neighbor_allgather(U)]), axis=0)[1]
comm.neighbor_allgather(U).sum(axis=0) / len(comm.neighbor_allgather(V))
sum(clip(row - U, 0.5) for row in comm.neighbor_allgather(U))
comm.mix(comm.neighbor_allgather(U) - U)
comm.neighbor_allreduce(comm.compress(U, TOP))
TOP.decompress(comm.compress(U, TOP))
U + 0.1 * comm.rng("n").normal(size=U.shape)
U + 0.1 * comm.rng("n").standard_normal(len(U))
U * (comm.rng("m").random(U.shape) < 0.5)
comm.rng("p").permutation(U)
U + 0.1 * np.random.randn(*U.shape)
np.random.default_rng(comm.rank + s.k).normal(size=U.shape)
"""

STATEMENTS = """
U += 0.1 * V
U -= U.mean()
U *= 0.9
U /= 1 + np.linalg.norm(U)
U **= 2
U[0] = A
U[-1] += 1
U[:] = V
U[1:] *= 0.5
U[U > 0.5] = 0.5
U[np.abs(U) < np.median(np.abs(U))] = 0
U[np.argsort(np.abs(V))[:1]] = 0
U[comm.rank % len(U)] = 0
U[comm.rng("i").integers(len(U))] *= 2
U.sort()
U.fill(0.25)
np.clip(U, -1, 1, out=U)
np.multiply(U, V, out=U)
np.add.at(U, [0, 0], 0.5)
np.copyto(U, V)
comm.rng("s").shuffle(U)
A += 1
A *= B
view = U[:1]; view *= 0.5
first = U[0]; U[0] = 0; U[-1] = first
new = np.zeros(len(U)); new += V; U = new
new = np.zeros_like(U); new[0] = A; U = new
new = np.empty(U.shape); new[:] = V; U = new
new = np.zeros_like(V); top = np.argsort(-np.abs(V))[:2]; new[top] = V[top]; U = new
if np.linalg.norm(U) > 1: U = U / np.linalg.norm(U)
if np.linalg.norm(U) * s.k > 6: U *= 0.5
if s.k >= 6: U = U - U.sum()
if s.k % 3 == 0: U = comm.neighbor_allreduce(U)
if comm.rank == 0: U = -U
if comm.rng("coin", grad.step, shared=True).random() < 0.5: U = comm.allreduce(V)
if not np.isfinite(U).all(): U = np.zeros_like(U)
for j in range(len(U)): U[j] = max(U[j], -0.3)
for j, u in enumerate(V.copy()): U[j] += 0.1 * u
for _ in range(2): U = U - 0.1 * grad(U)
while 0.6 < np.abs(U).max() < 1e3: U = U / 2
batch = grad.sample(); U = V + grad(U, batch) - grad(V, batch)
s.past.append(U.copy())
s.moments["m"] = 0.9 * s.moments["m"] + 0.1 * U
s.moments["v"] += U**2
s.rows[:] = 0.5 * (s.rows + comm.neighbor_allgather(U))
s.rows[0] -= V
"""

# Where PyTorch differs from NumPy: views, overlapping writes, ties, indices and type promotion.
ON_DEVICE = """
U = U[::-1]
U[:] = U[::-1]
U[1:] = U[:-1]
U[1:] += U[:-1]
U[::-1][::2] *= 2
back = U[::-1]; U[0] = 7; back[0] += 1
back = np.flip(np.outer(U, V), 1); part = back[1:, None, ::-2]; part += 1; corner = back[0, -1]
grid = U.reshape(1, -1).T; grid *= np.array([0.5])
grid = np.outer(U, V); flat = grid.T.ravel(); flat[0] = 3; row = grid[-1]; row -= 1
first, rest = np.split(U, [1]); rest += first
left, right = np.array_split(U, 2); left *= 2
same = np.asarray(U, like=U); same *= 2; other = U.astype(U.dtype); other += 1
kept = A = U.sum(); A += 1
zero = U[0, ...]; zero += 1
ties = np.round(U); order = np.argsort(ties, kind="stable"); at = ties.argmax(), ties.argmin()
ties = np.sign(U); middle = np.median(ties); even = np.median(np.append(ties, ties))
top = np.sort(U[np.argpartition(U, -1)[-1:]]); least = np.partition(U, 0)[0]
U[[0, 0, -1]] = [1, 2, 3]
U[(V > 0).astype(int) - 1] = V
U[[0, 0]] += 1
U[np.argmax(V)] = 0
U[np.arange(len(U)) % 2 == 0] *= -1
cube = U[:, None, None] * np.ones((2, 3)); picked = cube[0, :, [0, 2, 2]]; cube[..., [1]] = 0
rows = np.stack([U, V]); rest = np.delete(rows, rows.sum(1).argmax(), 0); end = np.delete(U, 0)
rows = np.stack([U, V]); at = rows.argmax(0)[None]; top = np.take_along_axis(rows, at, 0)
rows = np.stack([U, V]); np.put_along_axis(rows, rows.argmin(0)[None], 0.0, 0)
one, some = np.take(U, 0), U.take([[0], [-1]]); U[0] = 5
mixed = (U > 0) * 0.1, (U > 0) + (V > 0), (U > 0).sum(), (U > 0).mean(), ~(U > 0) & (V < 1)
single = U.astype("f4"); mixed = single * np.float64(2), single * 2.0, single * V.sum(), 2 / single
whole = (4 * U).astype("i4"); mixed = whole / 3, whole // 3, whole % 3, whole * V, whole.sum()
whole = (4 * U).astype("i1"); mixed = np.linalg.norm(whole), whole.cumsum(), whole.std(ddof=0)
half = U.astype("f2"); half += V; mixed = half * 0.1, np.concatenate([half, V]), half @ V
mixed = np.where(U > 0, 1, 0), np.where(U > 0, U, 1.5), np.clip((3 * U).astype(int), -0.5, 2)
mixed = np.append(U, 1.0), np.dot(U, 2.0), U * [2], np.full_like(U, 2.5, int), np.maximum(U, 0)
hole = np.append(U, np.nan); odd = np.sign(hole), hole.max(), hole.argmax(), np.median(hole)
hole = np.append(np.nan, U); odd = np.sort(hole), np.fmax(hole, 0), np.nan_to_num(hole, nan=2.0)
U = np.divide(U, V, out=np.zeros_like(U), where=V > 0.1)
wave = U * 1j + V; parts = wave.conj(), abs(wave), np.vdot(wave, wave), wave.real, np.sign(wave)
shapes = np.pad(U, (1, 2)), np.tile(U, (2, 1)), U.repeat(2), np.diff(U), np.hstack([U, A])
shapes = U.sum(keepdims=True), np.outer(U, V).max((0, 1)), np.outer(U, V).any(0), np.cumprod(U)
square = np.outer(U, U) + np.eye(len(U)); inverse = np.linalg.inv(np.linalg.cholesky(square))
u, w, vt = np.linalg.svd(np.outer(U, V)); r = abs(np.linalg.qr(u).R); u = vt = u * w @ vt
norms = [np.linalg.norm(np.outer(U, V), order) for order in (None, 1, "fro", np.inf)]
sums = np.add.accumulate(np.stack([U, V])), np.tensordot(U, V, 1), np.isclose(U, V), U.round(1)
U = comm.neighbor_allreduce(np.zeros(len(U), U.dtype) if comm.rank == 0 else U)
A = comm.allreduce(np.float64(1) if comm.rank == 0 else U.sum(dtype=float))
U = U * comm.allreduce(0.5)
count = 1 + (U > 0).sum(); weights = [1 / count] * count, count * (U,)
U = U[np.argsort(V, kind="stable")[::-1]]; grid = V.copy(); grid.shape = (1, -1)
"""

THROUGH_HOST = """
host = np.asarray(U); host[0] = 3; U[-1] += 1; host *= 2
host = np.asarray(U[::-1]); U += 1; host[0] = 0
host = np.array(U); host[0] = 3; U[-1] = 2
grid = U[::-1].reshape(-1, 1); grid[0] = 4; U *= 2
U[::-1][[0]] = 9
grid = np.outer(U, V); np.fill_diagonal(grid, 1); turned = np.rot90(grid); turned[0] = 2
np.put(U, [0], 2.0); np.putmask(V, V > 0, 1.0)
U.flat[0] = 6
rows = np.stack([U, V, -U, -V]); comm.rng("r").shuffle(rows); comm.rng("r").shuffle(rows, axis=1)
p = np.exp(np.tanh(U)).astype("f4"); drawn = comm.rng("c").choice(len(U), 3, p=p / p.sum())
products = U @ sparse.csr_array(matrix(len(U))), U * sparse.csr_matrix(matrix(len(U)))
bits = U.view(f"i{U.itemsize}"); bits[0] = 0
np.nan_to_num(U, copy=False)[0] = 1
values, counts = np.unique(np.sign(U), return_counts=True)
host = np.zeros(len(U)); host[np.argmax(U)] = A; host[U > 0] += 1; np.copyto(host[:1], V[:1])
"""

SOURCE = """
@dataclass(frozen=True)
class Generated(Algorithm):
    lr: float = 0.1

    def init(self, comm, x, grad):
        moments = dict(m=np.zeros_like(x), v=np.zeros_like(x))
        rows, past = comm.neighbor_allgather(x), deque([x.copy()], maxlen=3)
        return State(x=x, y=grad(x), a=1.0, k=0, past=past, moments=moments, rows=rows.copy())

    def step(self, comm, s, grad):
        x, y, g, a = s.x, s.y, grad(s.x), s.a
        b = g[0]
        {body}
        x = comm.neighbor_allreduce(x - self.lr * np.tanh({result}))
        return s.replace(x=x, y=np.tanh({kept}), a=np.tanh({number}), k=s.k + 1)
"""


def clip(v, radius):
    length = np.linalg.norm(v)
    return v if length <= radius else v * radius / length


def tolerant_norm(v):
    try:
        return math.sqrt(v @ v)
    except:  # noqa: E722
        return 0.0


def matrix(d):
    return np.cos(np.arange(d * d)).reshape(d, d) / d


def write(seed, statements=STATEMENTS, between="\n        "):
    """Return the source of an algorithm, with a text ``between`` the lines of its step."""
    rng, body = random.Random(seed), []
    vectors, numbers = ["x", "y", "g"], ["a", "b"]

    def draw(templates):
        # Later names are preferred, so that the lines build on each other.
        pools = {"U": vectors, "V": vectors, "A": numbers, "B": numbers}
        names = {key: rng.choice([*pool, pool[-1]]) for key, pool in pools.items()}
        line = rng.choice(templates.strip().splitlines())
        return re.sub(r"\b[UVAB]\b", lambda found: names[found[0]], line)

    for k in range(rng.randint(2, 6)):
        kind = rng.random()
        if kind < 0.3:
            body += [f"a{k} = {draw(NUMBERS)}", f"g = g + 0.1 * np.sin(a{k})"]
            numbers.append(f"a{k}")
        elif kind < 0.75:
            body.append(f"v{k} = {draw(VECTORS)}")
            vectors.append(f"v{k}")
        else:
            body.append(draw(statements))
    parts = {"result": " + ".join(vectors[1:]), "kept": vectors[-1], "number": numbers[-1]}
    return SOURCE.format(body=between.join(body), **parts)


def generate(seed):
    """Return an algorithm."""
    return build(write(seed), seed)


def build(source, name, **more):
    """Return the algorithm of a source, which may use ``more`` names."""
    names = {
        **more,
        **{one.__name__.rpartition(".")[2]: one for one in (math, random, linalg, special, stats)},
        **{one.__name__: one for one in (Algorithm, State, dataclass, deque, clip, matrix)},
        "np": np,
        "sparse": sparse,
        "tolerant_norm": tolerant_norm,
        "RATES": np.linspace(0.5, 1.0, 8),
        "LIST": [0.3, 0.1, 0.4, 0.1, 0.5, 0.9, 0.2, 0.6],
        "TOP": compression.TopK(1),
        "__name__": __name__,
    }
    exec(compile(source, f"<algorithm {name}>", "exec"), names)
    return names["Generated"]()
