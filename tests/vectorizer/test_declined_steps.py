"""What batched values cannot imitate runs rank by rank, and a restart sees the first data."""

import enum
import functools
import io
import itertools
import queue
import tracemalloc
import warnings
from collections import deque
from concurrent import futures

import numpy as np
import pytest

import dectool
from dectool import problems, theory, topology
from dectool.errors import AdviceWarning
from tests.devices.offloading import ON_GPU
from tests.solving import same_bits
from tests.vectorizer.idioms import build

N = 24
X = np.random.default_rng(0).normal(size=(N, 2))
SOURCE = """
@dataclass(frozen=True)
class Generated(Algorithm):
    lr: float = 0.1
    variant: str = ATC
    clips: bool = True
    mode: object = MODE

    def init(self, comm, x, grad):
        return State(x=x, last=None)

    def step(self, comm, s, grad):
        g = grad(s.x)
{body}
        return s.replace(x=comm.neighbor_allreduce(s.x - self.lr * g))
"""
FIRST_LINE = SOURCE.splitlines().index("{body}") + 1
LATE_BRANCH = "if grad.step > 2 and g[0] > 0: g = g / 2"


class Mode(enum.Enum):
    FAST = 1
    SLOW = 2


class SolverError(Exception):
    pass


class Cursor:
    def __init__(self):
        self.position = 0

    def read(self):
        self.position += 1
        return self.position


def create(*lines, **more):
    names = {"ATC": "atc", "AWC": "awc", "Mode": Mode, "SolverError": SolverError, "LEADER": 0}
    names["futures"] = futures
    names["ROLES"] = [names["AWC" if rank % 5 else "ATC"] for rank in range(N)]
    names["MODE"] = Mode.FAST if "self.mode" in lines[0] else None  # groups serve no enumeration
    body = "\n".join(" " * 8 + line for line in lines)
    return build(SOURCE.format(body=body), "mine", **names, **more)


def solve(algorithm, problem=None, **options):
    problem = problem or problems.Quadratic(h=1 + X**2, b=X)
    return dectool.solve(algorithm, problem, topology=topology.ring(N), steps=6, **options)


DECLINED = {
    "a string": ["if ROLES[comm.rank] is ATC: g = -g"],
    "an option and a lookup": ["if ROLES[comm.rank] is self.variant: g = -g"],
    "a rank": ["if comm.rank is LEADER: g = -g"],
    "a float": ["if g[0] is not math.inf: g = -g"],
    "a choice of constants": ["if ROLES[comm.rank] is (ATC if self.clips else None): g = -g"],
    "a shadowed constant": ["g = (lambda ATC: -g if ATC is AWC else g)(ROLES[comm.rank])"],
    "id": ["if id(ROLES[comm.rank]) == id(ATC): g = -g"],
    "type": ["if type(comm.rank) == int: g = -g"],
    "a handler": ["try: g = np.array(memoryview(g)) * 2", "except Exception: pass"],
    "a bare handler": ["try: g = np.array(memoryview(g)) * 2", "except: pass"],
    "a thread": ["with futures.ThreadPoolExecutor() as p: g = g / p.submit(np.max, g).result()"],
    "warnings": [
        "import warnings",
        "with warnings.catch_warnings(record=True, action='always') as w: np.mean(g[g > 0])"
        "; g = g * len(w)",
    ],
    "a handler of NumPy": [
        "seen = []",
        "with np.errstate(all='call', call=lambda *_: seen.append(1)): np.log(g)"
        "; g = g * len(seen)",
    ],
    "a pattern": ["match (1,) * (comm.rank % 2):", "    case (_,): g = -g"],
}


@pytest.mark.parametrize("name", DECLINED)
def test_a_declined_step_names_its_line_and_equals_sim(name):
    method = create(*DECLINED[name])
    history = solve(method)
    same_bits(history, solve(method, backend="sim"))
    assert history.about["execution"] == "lockstep"
    line = FIRST_LINE + len(DECLINED[name]) - 1
    assert f"(<algorithm mine>, line {line})" in history.about["fallback"]


VECTORIZED = {
    "None": ["if s.last is None and None is s.last: g = -g"],
    "an option": ["if self.variant is ATC and AWC is not self.variant: g = -g"],
    "an option in a comprehension": ["g = sum([g for _ in range(2) if self.variant is ATC])"],
    "a flag": ["if self.clips is True: g = -g"],
    "an enumeration": ["mode = self.mode", "if mode is Mode.FAST: g = -g"],
    "a pattern of options": ["match self.variant:", "    case 'atc': g = -g"],
    "a coin": ["if (comm.rng('coin', shared=True).random() < 0.5) is True: g = -g"],
    "a bool of each rank": ["if (comm.rank < 9) is True: g = -g"],
    "any": ["if any(k > 1 for k in range(3)): g = -g"],
    "errors of values": [
        "try: g = np.linalg.solve(np.eye(2), g)",
        "except (np.linalg.LinAlgError, ZeroDivisionError): pass",
        "except SolverError: pass",
    ],
    "a handler that raises again": ["try: g = -g", "except Exception: raise", "finally: g = 2 * g"],
    "with": ["with np.errstate(all='ignore'): g = -g"],
    "a longer tuple": ["peers = (1,) * (1 + comm.rank % 2)", "peers += (0,)", "g = g * len(peers)"],
    "a sum of lists": ["g = g * len([0] + [1] * (comm.rank % 2))"],
    "a new array": ["w = comm.per_rank(lambda i: np.full(2, i / 9))", "w += g", "g = w"],
}


@pytest.mark.usefixtures("_always_groups")
@pytest.mark.parametrize("name", VECTORIZED)
def test_a_certain_step_stays_vectorized(name):
    method = create(*VECTORIZED[name])
    history = solve(method)
    same_bits(history, solve(method, backend="sim"))
    assert history.about["backend"] == "stacked", history.about["fallback"]


def test_a_pool_that_a_step_uses_sees_one_rank():
    with futures.ThreadPoolExecutor(1) as pool:
        method = create("g = g / max(POOL.map(np.linalg.norm, [g]))", POOL=pool)
        same_bits(solve(method), solve(method, backend="sim"))


def fill_queue(rank):
    filled = queue.SimpleQueue()
    for k in range(9):
        filled.put(rank + k)
    return filled


STREAMS = {
    "file": (lambda: [io.StringIO("1234567") for _ in range(N)], "int(DATA[i].read(1))"),
    "queue": (lambda: [*map(fill_queue, range(N))], "DATA[i].get()"),
    "cache": (lambda: functools.cache(itertools.count), "next(DATA(i))"),
}


@pytest.mark.parametrize("name", STREAMS)
def test_a_stream_of_each_rank_is_read_once(name):
    create_data, read = STREAMS[name]
    lines = f"g = g + comm.per_rank(lambda i: {read})", "if grad.step > 2: {0: 1}.get(comm.rank)"
    found = solve(create(*lines, DATA=create_data()))
    same_bits(found, solve(create(*lines, DATA=create_data()), backend="sim"))


def test_a_variable_that_the_step_assigns_is_no_constant():
    method = create("global AWC", "AWC = ROLES[comm.rank]", "if AWC is ATC: g = -g")
    with warnings.catch_warnings(action="ignore"):  # of the shared variable
        assert "tests identity" in solve(method).about["fallback"]


def test_a_comparison_and_a_prediction_decline_too():
    method = create(*DECLINED["a string"])
    problem = problems.Quadratic(h=1 + X**2, b=X)
    sweep = {"lr": [0.1, 0.05, 0.02, 0.01]}
    options = {"sweep": sweep, "steps": 6, "processes": 1, "metrics": {"x": lambda X: X}}
    for run in dectool.compare([method], problem, **options):
        expected = solve(type(method)(**run.settings), backend="sim").x
        np.testing.assert_array_equal(run.records["x"][-1], expected)
    signs = np.where(np.arange(N) % 5, 1, -1)
    M = topology.ring(N).to_dense() * (1 - 0.1 * signs * (1 + X[:, 0] ** 2))
    scalar = problems.Quadratic(h=1 + X[:, :1] ** 2, b=X[:, :1])
    rate = theory.rate(method, scalar, topology.ring(N))
    assert rate == pytest.approx(max(abs(np.linalg.eigvals(M))))


def test_without_a_slower_path_a_doubt_is_advice(monkeypatch):
    monkeypatch.setenv("DECTOOL_DEVICE", "gloo")
    method = create("try: g = -g", "except Exception: pass")
    with pytest.warns(AdviceWarning, match=r"catches errors \(.*, line \d+\).*offload=False"):
        history = solve(method, **ON_GPU)
    np.testing.assert_allclose(history.x, solve(method).x)
    log = np.zeros(6)
    with warnings.catch_warnings(action="ignore"):  # of the shared variable
        solve(create("LOG[grad.step] = 1", LOG=log), **ON_GPU)
    assert log.all()


OWN_DATA = {
    "array": (lambda: np.zeros(2), "own += g; g = own / 2"),
    "list": (list, "own.append(g); g = sum(own)"),
    "array in a tuple": (lambda: (1, np.zeros(2)), "own[1][:] += g; g = own[1] / 2"),
    "array in a dict": (lambda: {"e": np.zeros(2)}, "e = own['e']; e += g; g = e / 2"),
    "list in a list": (lambda: [[]], "own[0].append(g); g = sum(own[0])"),
    "queue": (lambda: deque(range(9)), "g = g + own.popleft()"),
    "cursor": (Cursor, "g = g + own.read()"),
    "iterator": (lambda: iter(range(9)), "g = g + comm.per_rank(lambda i: next(DATA[i]))"),
}


@pytest.mark.filterwarnings("ignore:.* outside its state")
@pytest.mark.parametrize("ending", ["", LATE_BRANCH], ids=["no branch", "late branch"])
@pytest.mark.parametrize("name", OWN_DATA)
def test_a_write_to_own_data_counts_once(name, ending):
    def run(backend):
        data = [OWN_DATA[name][0]() for _ in range(N)]
        lines = "own = comm.per_rank(lambda i: DATA[i])", OWN_DATA[name][1], ending
        return solve(create(*lines, DATA=data), backend=backend)

    same_bits(run("stacked"), run("sim"))


class Online(problems.Problem):
    """Each minibatch is the next number of the rank's stream."""

    def __init__(self, streams):
        super().__init__(N, (2,), "online")
        self.streams = streams

    def value(self, x, rank):
        return x @ x / 2

    def grad(self, x, rank):
        return x

    def sample_grad(self, x, rank, rng, batch_size):
        return x + self.streams[rank]() * (-1) ** rank


@pytest.mark.parametrize("make", [lambda: iter(range(99)).__next__, lambda: Cursor().read])
def test_a_gradient_reads_its_stream_once(make):
    def run(backend):
        problem = Online([make() for _ in range(N)])
        return solve(create(LATE_BRANCH), problem, backend=backend, batch_size=1)

    same_bits(run("stacked"), run("sim"))


def test_a_restart_restores_a_large_array_of_the_problem():
    def run(backend):
        draws = np.zeros((N, 20_000))

        def draw(rank):
            draws[rank] += 1
            return draws[rank, 0]

        problem = Online([functools.partial(draw, rank) for rank in range(N)])
        return solve(create(LATE_BRANCH), problem, backend=backend, batch_size=1)

    same_bits(run("stacked"), run("sim"))


def test_a_restart_repeats_the_changes_of_a_callback_at_their_records():
    settings = {"scale": 1.0}

    def on_record(record):
        settings["scale"] = 1.0 / (1 + record["step"])

    method = create("g = g * SETTINGS['scale']", LATE_BRANCH, SETTINGS=settings)
    with warnings.catch_warnings(action="ignore"):  # of the shared variable
        history = solve(method, on_record=on_record)
    Z = np.zeros((N, 2))
    for k in range(6):
        G = ((1 + X**2) * Z - X) / (1 + k)
        Z = topology.ring(N).W @ (Z - 0.1 * np.where((k > 2) & (G[:, :1] > 0), G / 2, G))
    np.testing.assert_allclose(history.x, Z, atol=1e-14)


@pytest.mark.parametrize("rows", [1, pytest.param(100_000, marks=pytest.mark.slow)])
def test_data_that_is_only_read_is_neither_declined_nor_copied(rows):
    table = np.ones((rows, N, 2))
    shards = [np.ones((rows // 2 + 1, 2)) for _ in range(N)]
    numbers = [0.5] * (40 * rows)
    lines = "g -= TABLE[0, comm.rank] * NUMBERS[0]", "g += comm.per_rank(lambda i: SHARDS[i][0])"
    method = create(*lines, TABLE=table, SHARDS=shards, NUMBERS=numbers)
    solve(method)
    tracemalloc.start()
    try:
        history = solve(method)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert history.about["backend"] == "stacked"
    assert peak < 2**24  # each of the three has over 30 MB
    assert table.flags.writeable
    assert all(shard.flags.writeable for shard in shards)
