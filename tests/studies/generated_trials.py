"""Generated comparisons of many seeds, which must be those of separate runs on "sim".

``python -m tests.studies.generated_trials FIRST COUNT`` checks many.
"""

import sys
import warnings
from dataclasses import dataclass
from unittest import mock

import numpy as np

import dectool
from dectool import compression, problems, topology
from dectool._studies import _algorithms
from dectool.algorithms import Algorithm, Needs, State

N = 6
SEEDS = 12
GRAPH = topology.grid(2, 3)
HALVES = topology.from_matrix(np.kron(np.eye(2), np.full((3, 3), 1 / 3)), require_connected=False)
ALONE = topology.from_matrix(np.eye(N), require_connected=False)
TOP = compression.TopK(k=2)

NETWORKS = {
    "static": lambda: GRAPH,
    "newest": lambda: topology.imperfect(
        GRAPH, receive="newest", delay=range(3), loss=0.3, active=0.6, initial=0.25
    ),
    "sum": lambda: topology.imperfect(
        topology.ring(N), receive="sum", delay=np.arange(N * N).reshape(N, N) % 3, noise=0.01
    ),
    "self": lambda: topology.imperfect(
        GRAPH, receive="self", loss=0.2, active=np.linspace(0.4, 1, N), idle_sends=True
    ),
    "own seed": lambda: topology.imperfect(GRAPH, receive="renormalize", loss=0.4, seed=5),
    "pair": lambda: topology.random_pair(GRAPH),
    "matching": lambda: topology.random_matching(GRAPH),
    "failing": lambda: topology.failing_links(GRAPH, 0.8),
    "failing directed": lambda: topology.failing_links(topology.exponential(N), 0.3),
    "broadcast": lambda: topology.random_broadcast(GRAPH),
    "choice": lambda: topology.random_choice([GRAPH, HALVES, ALONE]),
    "shares": lambda: topology.b_connected(GRAPH, 3),
    "equidyn": lambda: topology.equidyn(N),
    "geographic": lambda: topology.geographic_gossip(N, 0.7),
}

DRAWS = {
    "none": lambda comm, s: 0.0,
    "normal": lambda comm, s: comm.rng("a").normal(0.1, 0.3, size=3),
    "number": lambda comm, s: 1 / (2 + comm.rng("a").random()),
    "sizes": lambda comm, s: comm.rng("a").normal(size=3) * comm.rng("a").normal(1.0),
    "mixed": lambda comm, s: comm.rng("a").uniform(-1, 2, 3) * comm.rng("a").integers(3),
    "arrays": lambda comm, s: comm.rng("a").normal(s.x, 1 / (1 + s.count)),
    "late": lambda comm, s: comm.rng("a").laplace(size=3) + comm.rng("b").poisson(2.0),
    "lent": lambda comm, s: comm.rng("a").random() + comm.rng("a").permutation(3),
    "by rank": lambda comm, s: comm.per_rank(lambda i: comm.rng("a").random(3)),
}

EXCHANGES = {
    "average": lambda comm, x: comm.neighbor_allreduce(x),
    "gather": lambda comm, x: (x + comm.neighbor_allgather(x).sum(axis=0)) / 4,
    "append": lambda comm, x: comm.neighbor_allreduce(np.append(x, 1.0))[:-1],
    "request": lambda comm, x: sum_requests(
        comm.ineighbor_allreduce(x), comm.ineighbor_allreduce(-x)
    ),
    "compressed": lambda comm, x: comm.neighbor_allreduce(x, compressor=TOP),
    "laplacian": lambda comm, x: x - comm.topology.self_weight(comm.rank) * comm.laplacian(x) / 9,
    "own graph": lambda comm, x: comm.neighbor_allreduce(comm.neighbor_allreduce(x), GRAPH),
}


def sum_requests(first, second):
    return first.wait() + 0.1 * second.wait()


def create_algorithm(draw, exchange, *, branches, selects):
    @dataclass(frozen=True)
    class Generated(Algorithm):
        needs = Needs("row stochastic")
        lr: float = 0.05

        def init(self, comm, x, grad):
            return State(x=x + comm.rng("start").normal(size=3), count=0, level=0.0)

        def step(self, comm, s, grad):
            degree = comm.topology.in_degree(comm.rank)
            g = grad(s.x, comm.rng("batch").integers(5, size=2)) if selects else grad(s.x)
            x = exchange(comm, s.x - self.lr * g + 0.1 * draw(comm, s))
            if branches and x[0] > 0:
                x = x - 0.1 * comm.rng("a").normal(size=3) / (1 + comm.topology.out_degree(0))
            x = x * np.where(degree, 1.0, 0.9 + s.level)
            return State(x=x, count=s.count + degree, level=s.count / (50 + s.count))

    return Generated()


def create_problem(kind, rng):
    A, y = rng.normal(size=(N, 5, 3)), rng.normal(size=(N, 5))
    if kind == "functions":
        return problems.from_functions(
            lambda x, a, b: np.mean((a @ x - b) ** 2) / 2,
            [*zip(A, y, strict=True)],
            shape=(3,),
            grad=lambda x, a, b: (a @ x - b) @ a / len(b),
        )
    problem = problems.LeastSquares(A.reshape(-1, 3), y.ravel(), n=N)
    return problem.with_noise(0.1) if kind == "noisy" else problem


def compare(algorithm, problem, **options):
    """Return the runs, the warnings, and the number of separate solves."""
    with (
        warnings.catch_warnings(record=True, action="always") as warned,
        mock.patch.object(_algorithms, "solve", wraps=dectool.solve) as solve,
    ):
        runs = dectool.compare([algorithm], problem, processes=1, **options).runs
    return runs, sorted(str(warning.message) for warning in warned), solve.call_count


def check(algorithm, problem, **options):
    """Check a comparison against separate runs; return its runs, warnings and solves."""
    runs, warned, solves = compare(algorithm, problem, **options)
    separate, expected, _ = compare(algorithm, problem, backend="sim", **options)
    assert warned == expected
    for run, alone in zip(runs, separate, strict=True):
        assert (run.status, run.error) == (alone.status, alone.error)
        for name, column in (alone.records or {}).items():
            np.testing.assert_array_equal(run.records[name], column, name, strict=True)
    return runs, warned, solves


def check_generated(seed):
    """Check the comparison of a seed; return its description, and its number of separate solves."""
    rng = np.random.default_rng(seed)
    network = [*NETWORKS][seed % len(NETWORKS)]
    draw = [*DRAWS][seed % len(DRAWS)]
    exchange = str(rng.choice([*EXCHANGES]))
    kind = str(rng.choice(["functions", "functions", "exact", "noisy"]))
    branches, selects, samples, stops, has_state = (rng.random(5) < 0.35).tolist()
    branches &= draw != "by rank"
    exchange = "average" if (exchange, network) == ("own graph", "sum") else exchange
    algorithm = create_algorithm(
        DRAWS[draw], EXCHANGES[exchange], branches=branches, selects=selects
    )
    metrics = {"iterates": lambda X: X[::2]}
    if has_state:
        metrics["count"] = lambda X, s: s.count + s.level
    options = {"steps": 8, "batch_size": 3 if samples else None, "metrics": metrics}
    options |= {"stop": {"change": 0.5}} if stops else {"record_every": int(rng.integers(1, 4))}
    problem = create_problem(kind, rng)
    runs, _, solves = check(
        algorithm, problem, topologies=[NETWORKS[network]()], seeds=SEEDS, check=False, **options
    )
    assert all(run.records for run in runs)
    return (network, draw, exchange, kind, "branches" * branches), solves


if __name__ == "__main__":
    first, number = map(int, sys.argv[1:])
    for seed in range(first, first + number):
        print(seed, *check_generated(seed))
