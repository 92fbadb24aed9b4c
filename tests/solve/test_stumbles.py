"""What a researcher writes at the first try works quietly, or gets the spelling that does."""

from dataclasses import dataclass, field
from unittest.mock import MagicMock

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems, topology
from dectool._solve.execution import _execute
from dectool.algorithms import Algorithm, State
from dectool.errors import AdviceWarning, ArgumentTypeError

N = 5
DATA = np.random.default_rng(0).normal(size=(7, N, 40))
COLUMNS = DATA.transpose(0, 2, 1).copy()
TRANSPOSED = np.asfortranarray(DATA)


class Base(Algorithm):
    def init(self, comm, x, grad):
        return State(x=x)

    def step(self, comm, s, grad):
        return s


def create(read):
    class Online(Base):
        def step(self, comm, s, grad):
            a = 0.1 * read(comm, grad.step) * np.ones(40)
            return State(x=comm.neighbor_allreduce(s.x + (a.sum() - a @ s.x) * a))

    return Online()


def solve(method, steps=7, **options):
    return dectool.solve(method, topology=topology.ring(N), x0=np.ones(40), steps=steps, **options)


@pytest.mark.parametrize(
    "read",
    [
        lambda comm, k: DATA[k, comm.rank],
        lambda comm, k: DATA[k][comm.rank, :],
        lambda comm, k: DATA[k, comm.rank, 3],
        lambda comm, k: DATA[:, comm.rank][k],
        lambda comm, k: DATA[k, (comm.rank + 1) % N],
        lambda comm, k: COLUMNS[k, :, comm.rank],
        lambda comm, k: COLUMNS[k].T[comm.rank],
        lambda comm, k: TRANSPOSED[k, comm.rank],
    ],
)
def test_data_may_have_its_ranks_on_any_axis(read):
    history = solve(create(read))
    assert history.about["execution"] == "indexed"
    np.testing.assert_array_equal(history.x, solve(create(read), backend="sim").x)


@pytest.mark.parametrize(
    ("read", "operation", "advice"),
    [
        (lambda comm, k: [1, 2, 3, 4, 5][comm.rank], "uses comm.rank as an index", "comm.per_rank"),
        (lambda comm, k: 1 if comm.rank else 2, "branches", "keep a branch that calls grad"),
        (lambda comm, k: float(comm.rank / 2), "to a Python number", "in place of float"),
        (lambda comm, k: len(range(comm.rank + 1)), "as an index, a key or a size", ""),
        (lambda comm, k: len(comm.topology.graph[comm.rank]), "to Graph.__getitem__", ""),
    ],
)
def test_a_short_run_notes_quietly_why_it_ran_rank_by_rank(read, operation, advice):
    cause, _, fix = solve(create(read)).about["fallback"].partition("To vectorize it")
    assert operation in cause
    assert "(test_stumbles.py, line" in cause
    assert advice in fix if advice else not fix


def test_only_ten_lost_seconds_are_worth_a_warning(monkeypatch):
    method = create(lambda comm, k: 1 if comm.rank else 2)
    solve(method, 10**6, stop=lambda record: record["step"] == 3)
    with pytest.raises(AdviceWarning, match="rank by rank"):  # before its steps
        solve(method, 10**6)
    monkeypatch.setitem(_execute._OVERHEAD, "lockstep", 0.1)
    with pytest.warns(AdviceWarning, match="rank by rank") as caught:
        dectool.study(lambda method, seed: solve(method), {method: {}}, seeds=8, processes=1)
    assert len(caught) == 1


@pytest.mark.parametrize("backend", ["stacked", "sim"])
def test_a_minibatch_is_an_index(backend):
    @dataclass(frozen=True)
    class Saga(Algorithm):
        is_direct: bool

        def init(self, comm, x, grad):
            return State(x=x, table=grad.per_sample(x))

        def step(self, comm, s, grad):
            batch = grad.sample()
            index = batch if self.is_direct else batch.indices
            new = grad.per_sample(s.x, batch)
            v = (new - s.table[index, :]).mean(axis=0) + s.table.mean(axis=0)
            s.table[index] = new
            return s.replace(x=comm.allreduce(s.x - 0.1 * v))

    problem = problems.LeastSquares(COLUMNS[0], DATA[1, 0], n=4)
    options = {"steps": 9, "batch_size": 2, "backend": backend}
    direct, explicit = (dectool.solve(Saga(flag), problem, **options) for flag in (True, False))
    assert direct.about["backend"] == backend
    np.testing.assert_array_equal(direct.x, explicit.x)


def test_a_threshold_on_a_cost_shows_the_budget():
    with pytest.warns(RuntimeWarning, match="For a budget") as caught:
        solve(algorithms.Gossip(), stop={"communication_rounds": 3})
    budget = eval(str(caught[0].message).rpartition("stop=")[2])
    assert solve(algorithms.Gossip(), stop=budget).step == 3


def test_a_field_that_moves_to_the_front_warns_once_and_stays_there():
    @dataclass(frozen=True)
    class Moved(Base):
        lr: float = 0.1
        exact: bool = True

    with pytest.warns(RuntimeWarning, match=r"'exact'.*\(exact, lr\)"):
        Moved()
    assert Moved(False, 0.2).lr == 0.2
    with pytest.warns(RuntimeWarning, match="'exact'.*before 'lr'"), pytest.raises(TypeError):

        @dataclass(frozen=True)
        class Refused(Base):
            lr: float
            exact: bool = True


def test_a_field_that_keeps_its_place_is_quiet():
    @dataclass(frozen=True)
    class First(Base):
        exact: bool = True
        lr: float = 0.1

    @dataclass(frozen=True)
    class Keyword(Base):
        lr: float
        exact: bool = field(default=True, kw_only=True)

    assert First(True, 0.2).lr == Keyword(0.2).lr == 0.2


def test_a_metric_may_reach_a_mock():
    log = MagicMock()
    solve(algorithms.Gossip(), metrics={"own": lambda X: bool(log.info("record"))})
    assert log.info.call_count == 8


def test_a_step_size_per_rank_gets_its_spelling():
    with pytest.raises(ArgumentTypeError, match=r"self\.rates\[comm\.rank\]"):
        algorithms.DGD(np.full(N, 0.1))
