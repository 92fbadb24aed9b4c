"""Generated networks and steps. ``python -m tests.imperfect.generated FIRST COUNT`` checks many."""

import sys
import tempfile
import warnings
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from scipy import sparse

import dectool
from dectool import compression, problems, topology
from dectool.algorithms import Algorithm, Needs, State
from dectool.topology.schedules._links import find_links
from tests.imperfect.loop import Tables, assert_equals_loop, assert_same_run, run_loop

STEPS = 14
GATHER = "neighbor_allgather"
RULES = ("newest", "sum", "self", "renormalize")
KINDS = ("average", "tuple", "dict", "gather", "remember", "scatter", "laplacian", "payload")
COMPRESSORS = (None, None, None, compression.TopK(k=2), compression.RandomK(k=2))


class Exchange(NamedTuple):
    kind: str
    is_blocking: bool
    compressor: Any
    missing: str | None
    graph: Any


@dataclass(frozen=True)
class Generated(Algorithm):
    """Makes some exchanges, but only the first ``kept`` in every third step."""

    needs = Needs("row stochastic")

    exchanges: tuple = ()
    reverse: Any = None
    kept: int = 0
    aliases: bool = False
    writes: bool = False
    counts: bool = False

    def init(self, comm, x, grad):
        state = State(x=x, y=x if self.aliases else 0.5 * x, more={"mean": 0 * x}, count=0)
        if any(exchange.kind in ("remember", "scatter") for exchange in self.exchanges):
            out = comm.neighbor_allgather(x, self.reverse)  # a row for each out-neighbor
            return state.replace(last=comm.neighbor_allgather(x), out=out)
        return state

    def step(self, comm, s, grad):
        x, y, fields = s.x, s.y, {}
        if self.writes:
            y *= 0.9
        due = self.exchanges[: self.kept] if grad.step % 3 == 1 else self.exchanges
        waiting = []
        for exchange in due:
            result = self.send(comm, s, x, y, exchange)
            if exchange.is_blocking:
                x, y = self.use(comm, x, y, exchange, result, fields)
            else:
                waiting.append((exchange, result))
        for exchange, request in reversed(waiting):
            x, y = self.use(comm, x, y, exchange, request.wait(), fields)
        count = s.count + self.counts
        x = x - 0.05 * grad(x) / (1 + count)
        if self.writes:
            s.more["mean"] += 0.1 * x
        if "out" in s:
            fields["out"] = 0.5 * s.out + 0.1 * x
        return s.replace(x=x, y=x if self.aliases else y, count=count, **fields)

    def send(self, comm, s, x, y, exchange):
        kind, is_blocking, compressor, missing, graph = exchange
        name, value = "neighbor_allreduce", x
        if kind == "tuple":
            value = x, y
        elif kind == "dict":
            value = {"y": y, "part": [x[:2].astype(np.float32)]}
        elif kind == "payload":
            value, compressor = comm.compress(x, compressor or compression.Identity()), None
        elif kind == "laplacian":
            return comm.laplacian(x, graph, compressor=compressor, missing=missing)
        elif kind != "average":
            name, value = ("neighbor_alltoall", s.out) if kind == "scatter" else (GATHER, x)
            missing = s.last if missing == "rows" else missing
        send = getattr(comm, name if is_blocking else f"i{name}")
        return send(value, graph, compressor=compressor, missing=missing)

    def use(self, comm, x, y, exchange, result, fields):
        if exchange.kind == "tuple":
            return result
        if exchange.kind == "dict":
            return x + 0.1 * result["y"], y + (result["part"][0].sum() > 1e9)
        if exchange.kind == "laplacian":
            return x - 0.1 * result, y
        if exchange.kind in ("remember", "scatter"):
            fields["last"] = result
        if exchange.kind in ("gather", "remember", "scatter"):
            result = comm.mix(result, exchange.graph, own=x)
        return 0.5 * (x + result) + 0.1 * y, y


def pick(rng, values):
    return values[rng.integers(len(values))]


def create_graph(rng, edges):
    """Return a graph with some edges, and rows of weights that add up to 1."""
    weights = (edges | np.eye(len(edges), dtype=bool)) * rng.uniform(0.5, 1, edges.shape)
    return topology.from_matrix(weights / weights.sum(1, keepdims=True), require_connected=False)


def create_table(rng, edges, draw):
    """Return an argument in one of its forms, and its table (steps, n, n)."""
    form = pick(rng, ("zero", "number", "matrix", "steps", "steps", "dict", "sparse"))
    table = draw((pick(rng, (2, 5, STEPS)) if form in ("steps", "dict") else 1, *edges.shape))
    if form in ("zero", "number"):
        number = table.flat[0] * (form == "number" and table.dtype != bool)
        return number.item(), np.full_like(table, number)
    if form == "dict":
        table[:, 0] = 0
        return {(i, j): table[:, i, j] for i, j in np.argwhere(edges).tolist() if i}, table
    if form == "sparse":
        return sparse.csr_array(table[0] * edges), table
    return (table[0] if form == "matrix" else table), table


def create_exchange(rng, rule, edges):
    kind = pick(rng, KINDS)
    missing = pick(rng, (None, None, None, "self", "renormalize"))
    graph = create_graph(rng, edges & (rng.random(edges.shape) < 0.7))
    graph = pick(rng, (None, None, graph))
    if kind in ("remember", "scatter"):
        needs_rows = kind == "remember" or rule not in ("newest", "sum") or missing
        missing, graph = "rows" if needs_rows else None, None
    compressor = None if kind in ("tuple", "dict") else pick(rng, COMPRESSORS)
    return Exchange(kind, kind == "laplacian" or rng.random() < 0.7, compressor, missing, graph)


def read_draws(network, tables):
    """Return the tables that a random network draws."""
    links, steps = find_links(network), np.arange(STEPS)[:, None]
    n, (receivers, senders) = network.size, links.graph._edge_ends
    delay, arrives = np.zeros((2, STEPS, n, n), int)
    drawn = links.draw_delays(steps, np.arange(len(senders)))
    delay[:, receivers, senders], arrives[:, receivers, senders] = drawn
    active = links.draw_active(steps, np.arange(n))
    return Tables(tables.rules, delay, arrives == 0, active, tables.idle_sends, tables.initial)


class Case:
    """A network, a step and a problem; ``tables`` is ``None`` if there is noise."""

    def __init__(self, seed, n=None):
        rng = self.rng = np.random.default_rng(seed)
        n = n or int(rng.integers(3, 7))
        edges = (rng.random((n, n)) < 0.35) | np.roll(np.eye(n, dtype=bool), 1, 0)
        edges = (edges | edges.T if rng.random() < 0.5 else edges) & ~np.eye(n, dtype=bool)
        self.graph = create_graph(rng, edges)
        count = int(rng.integers(1, 4))
        rules = tuple(pick(rng, RULES) for _ in range(pick(rng, (1, count))))
        exchanges = tuple(create_exchange(rng, rules[i % len(rules)], edges) for i in range(count))
        flags = (rng.random(3) < 0.3).tolist()
        self.algorithm = Generated(
            exchanges,
            create_graph(np.random.default_rng(seed), edges.T),
            pick(rng, (0, 1, 3, 3)),
            *flags,
        )
        delay, delays = create_table(rng, edges, lambda shape: rng.integers(5, size=shape))
        loss, lost = create_table(rng, edges, lambda shape: rng.random(shape) < 0.25)
        active = rng.random((pick(rng, (1, 3, STEPS)), n)) < pick(rng, (0.6, 0.6, 1))
        idle_sends = "sum" not in rules and rng.random() < 0.4
        initial = (None, 0.0, -0.5)[seed % 3] if "newest" in rules else None
        self.tables = Tables(rules, delays, lost, active, idle_sends, initial)
        given = {"delay": delay, "loss": loss, "active": active[0] if len(active) == 1 else active}
        drawn = {"delay": range(1, 6, 2), "loss": 0.2, "active": 0.7, "noise": 0.01}
        drawn = {name: value for name, value in drawn.items() if rng.random() < 0.2}
        self.network = topology.imperfect(
            self.graph,
            receive=rules,
            idle_sends=idle_sends,
            initial=initial,
            seed=seed,
            **given | drawn,
        )
        if drawn:
            self.tables = None if "noise" in drawn else read_draws(self.network, self.tables)
        self.problem = problems.LeastSquares(
            rng.normal(size=(4 * n, 3)), rng.normal(size=4 * n), n=n
        )
        self.x0 = rng.normal(size=(n, 3)).astype(pick(rng, (float, float, np.float32)))
        self.batch_size = pick(rng, (None, 2))

    def solve(self, steps=STEPS, **options):
        start = {} if "resume" in options else {"x0": self.x0}
        options = {"topology": self.network, "batch_size": self.batch_size, **start, **options}
        return dectool.solve(self.algorithm, self.problem, steps=steps, **options)

    def check(self, folder, backends=("stacked", "sim")):
        """Compare the loop, the backends, and a run that is cut twice; return the first run."""
        whole = self.solve(backend=backends[0])
        if self.tables is not None:
            task = self.algorithm, self.problem, self.graph, self.tables
            states, counts = run_loop(*task, self.x0, STEPS, self.batch_size)
            assert_equals_loop(whole, states, counts, 1e5 * np.finfo(self.x0.dtype).eps ** 1.1)
        assert_same_run(self.solve(backend=backends[1]), whole)
        resume = {}
        for cut in sorted(self.rng.choice(STEPS, 2, replace=False).tolist()):
            way = pick(self.rng, ("history", "file", "checkpoint", "stop"))
            path = Path(folder) / f"{cut}.npz"
            options = {"steps": cut}
            if way == "checkpoint":
                options |= {"checkpoint": path, "checkpoint_every": 4}
            elif way == "stop":
                options = {"stop": lambda record, cut=cut: record["step"] >= cut, "record_every": 1}
            part = self.solve(backend=pick(self.rng, backends), **options, **resume)
            if way == "file":
                part.save(path)
            resume = {"resume": path if path.exists() else part}
        assert_same_run(self.solve(backend=pick(self.rng, backends), **resume), whole)
        return whole


if __name__ == "__main__":
    from tests.imperfect import generated  # the name under which other processes find the step

    warnings.simplefilter("ignore")
    first, number = map(int, sys.argv[1:])
    for seed in range(first, first + number):
        with tempfile.TemporaryDirectory() as directory:
            print(seed, generated.Case(seed).check(directory).about["backend"])
