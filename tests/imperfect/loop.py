"""A plain loop over lists of messages, which shares no code with ``topology.imperfect``.

Each rank learns what its neighbors send from an all-gather on the perfect graph.
"""

import copy
from dataclasses import dataclass
from types import SimpleNamespace

import numpy as np

import dectool
from dectool import compression, problems

COUNTS = ("messages", "bytes", "gradients")


@dataclass
class Tables:
    """A network, with repeating tables (steps, n, n) and (steps, n)."""

    rules: tuple
    delay: np.ndarray
    lost: np.ndarray
    active: np.ndarray
    idle_sends: bool = False
    initial: float | None = None


def at(table, k):
    return table[k % len(table)]


def each(function, *values):
    """Apply a function to the arrays of some equal containers."""
    first = values[0]
    if isinstance(first, dict):
        return {key: each(function, *(value[key] for value in values)) for key in first}
    if isinstance(first, (tuple, list)):
        return type(first)(each(function, *parts) for parts in zip(*values, strict=True))
    return function(*values)


def plain(x):
    return x.compressor.decompress(x) if isinstance(x, compression.Payload) else x


class Mail:
    """The communicator of one rank in a step."""

    def __init__(self, comm, tables):
        self.comm, self.tables = comm, tables
        self.boxes, self.last_read = {}, {}

    def __getattr__(self, name):
        if name.startswith("ineighbor"):
            return lambda *args, **options: self.start(name[1:], *args, **options)
        return getattr(self.comm, name)

    def start(self, name, *args, **options):
        result = getattr(self, name)(*args, **options)
        return SimpleNamespace(wait=lambda: result)

    def begin(self, k):
        self.k, self.position, self.messages = k, 0, 0
        self.is_active = at(self.tables.active, k)[self.comm.rank]

    def read(self, j, rule, value):
        """Post a neighbor's value; return what counts in its place, if anything."""
        k, i, tables, link = self.k, self.comm.rank, self.tables, (self.position, j)
        first = value if tables.initial is None else each(lambda a: 0 * a + tables.initial, value)
        box = self.boxes.setdefault(link, [(-1, -1, first)] if rule == "newest" else [])
        if (tables.idle_sends or at(tables.active, k)[j]) and not at(tables.lost, k)[i, j]:
            box.append((k, k + at(tables.delay, k)[i, j], value))
        arrived = [(sent, value) for sent, due, value in box if due <= k]
        if rule == "sum":
            if self.is_active:
                box[:] = [message for message in box if message[1] > k]
            zero = each(np.zeros_like, value)
            return each(lambda *terms: sum(terms), zero, *(value for _, value in arrived))
        if rule == "newest" or (arrived and arrived[-1][0] > self.last_read.get(link, -1)):
            self.last_read[link], value = arrived[-1]
            return value
        return None

    def exchange(self, send, x, topology, compressor, missing):
        """Return the rule, and what counts for each in-neighbor."""
        graph, rules = topology or self.comm.topology, self.tables.rules
        rule = rules[self.position % len(rules)] if missing is None else missing
        rule = rule if isinstance(rule, str) else "self"
        if compressor is not None and compressor.needs_reference:
            sent = self.decode_near(x, graph, compressor)
        else:
            sent = send(x, graph, compressor=compressor)
        values = {
            j: self.read(j, rule, each(lambda rows, row=row: rows[row].copy(), sent))
            for row, j in enumerate(graph.in_neighbors(self.comm.rank))
        }
        self.position += 1
        self.messages += graph.out_degree(self.comm.rank)
        return rule, values, sent

    def decode_near(self, x, graph, compressor):
        payload = compressor.compress(x)
        rows = self.comm.neighbor_allgather(np.frombuffer(payload.to_bytes(), np.uint8), graph)
        payloads = [type(payload).from_bytes(row.tobytes(), compressor, like=x) for row in rows]
        return np.array([compressor.decompress(one, reference=x) for one in payloads])

    def gather(self, send, x, topology, compressor, missing):
        _, values, rows = self.exchange(send, x, topology, compressor, missing)
        for row, value in enumerate(values.values()):
            if value is None and (missing is None or isinstance(missing, str)):
                value = plain(x)
            elif value is None:
                value = each(lambda given, row=row: given[row], missing)
            each(lambda into, new, row=row: into.__setitem__(row, new), rows, value)
        return rows

    def neighbor_allgather(self, x, topology=None, *, compressor=None, missing=None):
        return self.gather(self.comm.neighbor_allgather, x, topology, compressor, missing)

    def neighbor_alltoall(self, x, topology=None, *, compressor=None, missing=None):
        return self.gather(self.comm.neighbor_alltoall, x, topology, compressor, missing)

    def laplacian(self, x, topology=None, **options):
        rows = self.neighbor_allgather(x, topology, **options)
        return each(lambda own, others: (own - others).sum(0), plain(x), rows)

    def neighbor_allreduce(self, x, topology=None, *, compressor=None, missing=None):
        send, i, own = self.comm.neighbor_allgather, self.comm.rank, plain(x)
        rule, values, _ = self.exchange(send, x, topology, compressor, missing)
        row = (topology or self.comm.topology).to_dense()[i]
        values = {j: own if v is None and rule == "self" else v for j, v in values.items()}
        values = {j: v for j, v in sorted({**values, i: own}.items()) if v is not None}
        weights = row[[*values]].tolist()
        if abs(sum(weights)) < 1e-12 and rule == "renormalize":
            return copy.deepcopy(own)
        factor = float(row.sum()) / sum(weights) if rule == "renormalize" else 1.0
        return each(
            lambda *terms: factor * sum(w * t for w, t in zip(weights, terms, strict=True)),
            *values.values(),
        )


def run_loop(algorithm, problem, graph, tables, x0, steps, batch_size=None, on_step=None):
    """Return the last state of each rank, and the counts of all steps."""

    def program(comm):
        grad, mail = problems.Oracle(comm, problem, batch_size), Mail(comm, tables)
        state = algorithm.at(0).init(comm, x0[comm.rank].copy(), grad)
        counts = np.zeros(3, int)
        for k in range(steps):
            mail.begin(k)
            grad.step = k
            nbytes, gradients = comm.bytes_sent, grad.evaluations
            given = copy.deepcopy(state)
            new = algorithm.at(k).step(mail, given, grad)
            if on_step is not None:
                on_step(state, given)
            if mail.is_active or tables.idle_sends:
                counts[:2] += mail.messages, comm.bytes_sent - nbytes
            if mail.is_active:
                counts[2] += grad.evaluations - gradients
                state = new
        return state, counts

    states, counts = zip(*dectool.run(program, topology=graph, backend="sim").values, strict=True)
    return states, dict(zip(COUNTS, sum(counts).tolist(), strict=True))


def assert_equals_loop(history, states, counts, tolerance=1e-11):
    expected = np.stack([state.x for state in states])
    assert history.x.dtype == expected.dtype
    np.testing.assert_allclose(history.x, expected, 0, tolerance * max(1, abs(expected).max()))
    assert {name: history[name][-1] - history[name][0] for name in COUNTS} == counts


def assert_same_run(a, b):
    assert a.step == b.step
    assert a.state.keys() == b.state.keys()
    assert a.x.tobytes() == b.x.tobytes()
    np.testing.assert_equal(dict(a.state), dict(b.state))
    for name in (*COUNTS, "communication_rounds"):
        assert a.last[name] == b.last[name], name
