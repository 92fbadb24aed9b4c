"""An idle rank keeps any kind of state, with the same bits on both simulators, and resumed."""

from collections import deque
from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems, topology
from dectool.algorithms import State
from dectool.errors import UnsupportedOperation
from tests.imperfect.loop import Tables, assert_equals_loop, assert_same_run, run_loop

pytestmark = pytest.mark.filterwarnings("ignore::dectool.errors.AdviceWarning")


@dataclass(frozen=True)
class Keeping(algorithms.Algorithm):
    """DGD with a term that ``update`` computes from what ``create`` has put into the state."""

    create: Any = None
    update: Any = None

    def init(self, comm, x, grad):
        return State(x=x, kept=self.create(comm, x))

    def step(self, comm, s, grad):
        kept, term = self.update(s.kept, s.x)
        return State(x=comm.neighbor_allreduce(s.x + 0.1 * term) - 0.05 * grad(s.x), kept=kept)


class KeepingRows(Keeping):
    vectorized = True


def append(past, x):
    past.append(x)
    return past, past[0]


def write_first(pair, x):
    pair[0][...] += x
    return pair, pair[1]


def write_after_a_move(kept, x):
    first, second, third = kept
    third += x
    return (x + 0, first, second), first + second


def write_new(kept, x):
    kept["sum"] = kept.get("sum", 0) + x
    return kept, kept["sum"] / 10


KINDS = {
    "none at first": (lambda comm, x: None, lambda last, x: (x, x if last is None else last)),
    "number, then array": (lambda comm, x: 0, lambda total, x: (total + x, total)),
    "norm": (lambda comm, x: 1.0, lambda norm, x: (np.linalg.norm(x), x / (1 + norm))),
    "flag": (lambda comm, x: False, lambda flag, x: (not flag, flag * x)),
    "text": (lambda comm, x: "", lambda text, x: (text + "a", len(text) * x / 10)),
    "window of the past": (lambda comm, x: deque(maxlen=3), append),
    "list": (lambda comm, x: [], append),
    "new key": (lambda comm, x: {}, write_new),
    "one array twice": (lambda comm, x: [0 * x] * 2, write_first),
    "one array, moved": (lambda comm, x: (*[0 * x] * 2, 0 * x), write_after_a_move),
    "generator": (
        lambda comm, x: comm.rng("noise"),
        lambda rng, x: (rng, rng.normal(size=3)),
    ),
    "rows": (lambda comm, x: 0 * x, lambda total, x: (np.add(total, x, out=total), total / 10)),
    "rows, counter": (lambda comm, x: 0, lambda count, x: (count + 1, x / (count + 1))),
}


@pytest.mark.parametrize("kind", KINDS)
def test_an_idle_rank_keeps_its_state(kind):
    algorithm = (KeepingRows if kind.startswith("rows") else Keeping)(*KINDS[kind])
    rng, graph = np.random.default_rng(1), topology.ring(3)  # as many ranks as elements
    delay, active = rng.integers(3, size=(9, 3, 3)), rng.random((9, 3)) < 0.6
    tables = Tables(("newest",), delay, np.zeros((1, 3, 3)), active, idle_sends=True)
    network = topology.imperfect(
        graph, receive="newest", delay=delay, active=active, idle_sends=True
    )
    task, x0 = (algorithm, problems.Quadratic.random(3, 3, seed=0)), rng.normal(size=(3, 3))
    expected = run_loop(*task, graph, tables, x0, 9)
    whole = dectool.solve(*task, topology=network, steps=9, x0=x0)
    assert_equals_loop(whole, *expected)
    for first, second in (None, "sim"), ("sim", None):
        part = dectool.solve(*task, topology=network, steps=4, x0=x0, backend=first)
        rest = dectool.solve(*task, topology=network, steps=9, resume=part, backend=second)
        assert rest.x.tobytes() == whole.x.tobytes()


@dataclass(frozen=True)
class Triggered(algorithms.Algorithm):
    """Evaluates a gradient only on some ranks; ``lines`` makes them exchange in two lines."""

    lines: int = 1

    def init(self, comm, x, grad):
        return algorithms.State(x=x, moves=0, size=0.0)

    def step(self, comm, s, grad):
        if s.x[0] > 0:
            s = s.replace(x=s.x - 0.1 * grad(s.x), moves=s.moves + 1, size=s.x[1])
            if self.lines == 2:
                return s.replace(x=comm.neighbor_allreduce(s.x))
        return s.replace(x=comm.neighbor_allreduce(s.x))


def solve_triggered(method, **options):
    problem = problems.Quadratic.random(48, 2, seed=0)
    network = topology.imperfect(topology.ring(48), receive="newest", delay=range(3), active=0.7)
    start = {} if "resume" in options else {"x0": np.sin(np.arange(96.0)).reshape(48, 2)}
    return dectool.solve(method, problem, topology=network, **start, **options)


def test_a_step_that_branches_stays_vectorized():
    history = solve_triggered(Triggered(), steps=4, resume=solve_triggered(Triggered(), steps=2))
    assert history.about["execution"] == "batched"
    assert_same_run(history, solve_triggered(Triggered(), steps=4, backend="sim"))


def test_a_branch_cannot_move_an_exchange_to_another_line():
    with pytest.raises(UnsupportedOperation, match="in another line"):
        solve_triggered(Triggered(2), steps=4)
