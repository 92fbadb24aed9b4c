"""A seeded generator of steps in which the ranks take different branches.

The templates use U, V, A and B as in ``idioms``. Only the lines of ``TOGETHER`` need all ranks,
and they stand outside branches.
"""

import random
import re

import numpy as np

from tests.vectorizer.idioms import build

ARMS = 3

CONDITIONS = """
A > 0
A > B
U[0] > V[-1]
np.linalg.norm(U) > 1.2
(U > 0.8).any()
comm.rank % 3 == 0
comm.rank in (1, 4)
comm.rank in comm.rng("chosen", grad.step, shared=True).choice(comm.size, 3, replace=False).tolist()
comm.rank in chosen
comm.rng("coin").random() < 0.4
comm.rng("numbered", grad.step).random() < 0.5
comm.topology.in_degree(comm.rank) > 2
RATE_LIST[comm.rank] > 0.6 and A < 0.3
s.count % 2
s.last is None
len(near) > 2
"""

LOOPS = """
for _ in range(comm.rank % 3):
for _ in range(comm.rng("length").integers(3)):
for row in near:
for j in comm.topology.in_neighbors(comm.rank):
for j in NEIGHBORS[comm.rank]:
"""

LOCAL = """
U = np.tanh(U + A * V)
U = U * min(1.0, 0.5 / (1e-9 + np.linalg.norm(U)))
U = U * RATE_LIST[comm.rank] + RATE_ARRAY[comm.rank]
U = MATRICES[comm.rank] @ np.tanh(U)
U = U + SHARDS[comm.rank][0].T @ np.tanh(SHARDS[comm.rank][0] @ V - SHARDS[comm.rank][1]) / 9
U = U + RECORDS[comm.rank]["shift"] * RECORDS[comm.rank]["scale"]
U = U + STREAM[grad.step % len(STREAM), comm.rank]
U = U + BY_NAME["shifts"][comm.rank] * PAIRS[comm.rank, 0]
U = U * comm.topology.weight(comm.rank, comm.rank) + V / comm.topology.out_degree(comm.rank)
U = U + comm.per_rank(lambda i: 0.01 * i)
U = U + 0.1 * comm.rng("noise").normal(size=U.shape)
U = comm.rng("around").normal(np.tanh(U), 0.1).astype(U.dtype)
U = U * comm.rng("beta").beta(1 + U**2, b=1 + V**2).astype(U.dtype)
U = np.mean([U, V, s.x], axis=0)
U = np.sort(np.vstack([U, near]), axis=0)[len(near) // 2]
U = U + near.sum(axis=0) / 9
U = np.array([float(u) / 2 for u in V], U.dtype)
new = np.zeros(len(U), U.dtype); new[np.argmax(V)] = A; U = U + new
U = V
U *= 0.9
U[0] = A
A = math.tanh(A + U[0])
A = max(A, 0.1)
A = np.tanh(U @ V)
A = MEANS[int(np.argmax(comm.rng("arm").beta(1 + s.pulls, 2)))]
A = MEAN_LIST[np.argmin(s.pulls)] + B / 2
s.pulls[comm.rng("pull").integers(len(s.pulls))] += 1
s.past.append(U.copy())
U = U + sum(s.past) / 9
s.memory["v"] = 0.5 * s.memory["v"] + U
s.memory["v"] += 0.1
count += 1
last = U.copy()
last = None
last = U
U = U if last is None else U + last / 2
comm.elapse(1e-3 * abs(A))
A = A + 1e-3 * comm.now() + 1e-6 * comm.bytes_sent
with comm.computing(): U = U / 2
while np.abs(U).max() > 0.4: U = U / 2
"""

OF_ORACLE = """
U = U - 0.1 * grad(U)
U = U - 0.1 * grad.full(V)
batch = grad.sample(); U = U - 0.1 * (grad(U, batch) - grad(V, batch))
batch = grad.sample(3); U = U - 0.1 * grad.per_sample(V, batch)[1]; A = np.tanh(batch.indices[0])
U = U - 0.1 * grad(U, np.array([comm.rng("one").integers(grad.samples)]))
U = U - 0.1 * grad(U, [0, 1])
U = U - 0.1 * grad.per_sample(U).mean(axis=0)
U = U - 0.1 * grad(np.stack([U, V]))[1]
A = np.tanh(grad.value(U))
A = np.tanh(grad.value(U, grad.sample(2))) + 1e-3 * grad.evaluations
U = grad.prox(U, 1.0 + comm.topology.in_degree(comm.rank))
U = U - 0.1 * np.linalg.solve(grad.hessian(U) + np.eye(len(U)), V).astype(U.dtype)
"""

TOGETHER = """
U = comm.neighbor_allreduce(U)
U, V = comm.neighbor_allreduce((U, V))
U = comm.allreduce(U)
A = comm.allreduce(float(A), "max")
U = comm.broadcast(U, 1)
request = comm.ineighbor_allreduce(U); V = V if A > 0 else -V; U = request.wait()
U = comm.mix(comm.neighbor_allgather(U), own=V)
U = U + comm.neighbor_alltoall(near - U).sum(axis=0) / 9
payload = comm.compress(U, TOP); U = comm.neighbor_allreduce(payload) + TOP.decompress(payload)
U = U + 0.1 * comm.rng("common", shared=True).normal(size=len(U)).astype(U.dtype)
comm.barrier()
"""

AWKWARD = """
peers = comm.topology.in_neighbors(comm.rank); peers += (0,); U = U / len(peers)
key = ROLES[comm.rank]; key += "!"; U = U * (0.5 if key == "server!" else 1)
seen = alias = [0]; seen += NEIGHBORS[comm.rank]; U = U / len(alias)
U = -U if ROLES[comm.rank] is SERVER else U
U = -U if (comm.rank < 3) is True else U
U = -U if last is U else U
U = U * (0.5 if str((comm.rank, 0)) == "(1, 0)" else 1)
own = comm.per_rank(lambda i: RESIDUALS[i]); own += U; U = np.tanh(own).astype(U.dtype)
U = U + comm.per_rank(lambda i: QUEUES[i].pop())
U = U + comm.per_rank(lambda i: next(STREAMS[i]))
U = U + count_bytes(U) / 99
U = U / count_peers(comm.topology.in_neighbors(comm.rank))
"""
"""Lines that a batched value cannot serve by itself."""

HELPERS = """
def count_bytes(v):
    try:
        return memoryview(v).nbytes
    except Exception:
        return 0

def count_peers(peers):
    match peers:
        case (_, _):
            return 2
    return 1
"""

SAME_DTYPES = "if s.x.dtype == np.float32: x, y = x.astype(s.x.dtype), y.astype(s.x.dtype)"

SOURCE = """
@dataclass(frozen=True)
class Generated(Algorithm):
    lr: float = 0.3

    def init(self, comm, x, grad):
        past = deque([x.copy()], maxlen=2)
        memory = dict(v=np.zeros_like(x))
        pulls = np.zeros(3)
        return State(x=x, y=-x, a=0.5, count=0, last=None, pulls=pulls, past=past, memory=memory)

    def step(self, comm, s, grad):
        x, y, a, count, last = s.x, s.y, s.a, s.count, s.last
        b = x[0]
{body}
        x = (0.5 * s.x + self.lr * np.tanh(x + y + a)).astype(s.x.dtype)
        return s.replace(x=comm.neighbor_allreduce(x), y=y, a=a, count=count, last=last)
"""

PRELUDES = {
    "near": "near = comm.neighbor_allgather(s.x)",
    "chosen": 'chosen = comm.rng("clients", shared=True).choice(comm.size, 3, replace=False)',
}


def write(seed, *, has_problem, is_awkward=False):
    """Return the source of an algorithm."""
    rng = random.Random(seed)

    def draw(templates):
        u, v = rng.sample("xy", 2)
        a, b = rng.sample("ab", 2)
        names = {"U": u, "V": v, "A": a, "B": b}
        line = rng.choice(templates.strip().splitlines())
        return re.sub(r"\b[UVAB]\b", lambda found: names[found[0]], line)

    def indent(depth):
        return ["    " + line for line in write_block(depth + 1, rng.randint(1, 2))]

    def write_block(depth, length):
        lines = []
        for _ in range(length):
            kind = rng.random()
            if kind < 0.3 and depth < 2:
                lines += [f"if {draw(CONDITIONS)}:", *indent(depth)]
                lines += ["else:", *indent(depth)] if rng.random() < 0.5 else []
            elif kind < 0.4 and depth < 2:
                lines += [draw(LOOPS), *indent(depth)]
            elif kind < 0.6 and not depth:
                lines += [SAME_DTYPES, draw(TOGETHER)]
            else:
                lines.append(draw(OF_ORACLE if has_problem and kind > 0.75 else LOCAL))
        return lines

    lines = [f"if {draw(CONDITIONS)}:", *indent(0), *write_block(0, rng.randint(1, 4))]
    for _ in range(2 if is_awkward else 0):
        outermost = [k for k, line in enumerate(lines) if not line.startswith((" ", "else"))]
        lines.insert(rng.choice(outermost), draw(AWKWARD))
    used = [line for name, line in PRELUDES.items() if re.search(rf"\b{name}\b", "\n".join(lines))]
    return HELPERS + SOURCE.format(body="\n".join(" " * 8 + line for line in (*used, *lines)))


def generate(seed, graph, dim, dtype, *, has_problem, is_awkward=False):
    """Return an algorithm with the data of some ranks."""
    rng = np.random.default_rng(seed)
    n = graph.size

    def draw(*shape):
        return rng.uniform(-1, 1, shape).astype(dtype)

    rates = rng.uniform(0.3, 1, n)
    sizes = [3] * n if seed % 2 else rng.integers(2, 5, n)
    data = {
        "RATE_LIST": rates.tolist(),
        "RATE_ARRAY": rates.astype(dtype),
        "MATRICES": list(draw(n, dim, dim)),
        "SHARDS": [(draw(m, dim), draw(m)) for m in sizes],
        "RECORDS": {i: {"shift": draw(dim), "scale": 0.1 * i} for i in range(n)},
        "STREAM": draw(5, n, dim),
        "BY_NAME": {"shifts": draw(n, dim)},
        "PAIRS": {(i, 0): 0.1 * i for i in range(n)},
        "NEIGHBORS": [list(graph.in_neighbors(i)) for i in range(n)],
        "MEANS": np.linspace(0.1, 0.9, ARMS),
        "MEAN_LIST": [0.3, 0.5, 0.2],
        "SERVER": "server",
        "ROLES": ["client" if i % 4 else "server" for i in range(n)],
        "RESIDUALS": [np.zeros(dim) for _ in range(n)],
        "QUEUES": [rng.uniform(size=99).tolist() for _ in range(n)],
        "STREAMS": [iter(rng.uniform(size=99).tolist()) for _ in range(n)],
    }
    return build(write(seed, has_problem=has_problem, is_awkward=is_awkward), seed, **data)
