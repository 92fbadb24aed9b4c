"""Lists and dicts without arrays: a rank's state is its own, and logs reach the caller."""

import builtins
import copy
import functools
import random
from collections import Counter, defaultdict, deque

import numpy as np
import pytest

import dectool
from dectool.errors import ContractError
from tests.sim import given

TOTALS = {"steps": 0}
OWN = [2, 4, 6]


def add(comm, table, key):
    for _ in range(2):
        table[key] += comm.rank + 1
        comm.barrier()
    return table[key]


class Meter:
    counts = [0]  # noqa: RUF012

    def measure(self, comm):
        return add(comm, self.counts, 0)


def create_enclosed():
    counts = [0]

    class Reader:
        def read(self):
            return counts[0]

    def program(comm):
        add(comm, counts, 0)
        return Reader().read()

    return program


def create_hooked():
    counts = [0]
    hook = functools.lru_cache(0)(lambda: counts[0])
    return lambda comm: add(comm, counts, 0) and hook()


def by_late_import(comm):
    from tests.sim.given import TOTALS

    return add(comm, TOTALS, "steps")


PROGRAMS = {
    "a global": lambda comm: add(comm, TOTALS, "steps"),
    "another module": lambda comm: add(comm, given.TOTALS, "steps"),
    "an import in the program": by_late_import,
    "a class": lambda comm: Meter().measure(comm),
    "a closure that a method shares": create_enclosed(),
    "a closure that only a library holds": create_hooked(),
    "a default": lambda comm, counts=[0]: add(comm, counts, 0),
    "a partial": functools.partial(add, table=[0], key=0),
}
ARGUMENTS = {
    "a list": ([0], lambda x: x),
    "a deque": (deque([0]), lambda x: x),
    "a Counter": (Counter(), lambda x: x),
    "a defaultdict": (defaultdict(int), lambda x: x),
    "nested": ({"a": ({0: 0},)}, lambda x: x["a"][0]),
}


@pytest.mark.parametrize("name", PROGRAMS)
def test_a_rank_reads_the_items_that_it_has_set(name):
    for _ in range(2):
        assert dectool.run(PROGRAMS[name], 3).values == OWN


@pytest.mark.parametrize("name", ARGUMENTS)
def test_the_state_of_ranks_does_not_reach_the_caller(name):
    argument, inside = ARGUMENTS[name]
    before = copy.deepcopy(argument)
    assert dectool.run(lambda comm, x: add(comm, inside(x), 0), 3, args=[argument]).values == OWN
    assert argument == before


@pytest.mark.parametrize("others", [{}, {"w": np.zeros(1)}], ids=["plain", "with an array"])
def test_a_rank_that_starts_late_sees_no_entries_of_others(others):
    state = dict(others)

    def program(comm):
        state.setdefault("n", 0)
        return add(comm, state, "n")

    assert dectool.run(program, 3).values == OWN


def test_a_library_shuffles_each_ranks_own_list():
    order = [*range(9)]

    def program(comm):
        random.Random(comm.rank).shuffle(order)
        mine = [*order]
        comm.barrier()
        return order == mine

    assert all(dectool.run(program, 3).values)
    assert order == [*range(9)]


def test_logs_that_are_only_written_are_the_callers():
    log, last = {"old": []}, {"step": -1}

    def program(comm):
        for step in range(2):
            log["old"].append(step)
            log.setdefault("new", []).append(step)
            last["step"] = step
            comm.barrier()

    dectool.run(program, 2)
    assert log == {"old": [0, 0, 1, 1], "new": [0, 0, 1, 1]}
    assert last == {"step": 1}


def test_logs_and_results_that_are_passed_on_reach_the_caller():
    def record(rank, log, nested, default, results, seen):
        log.append(rank)
        nested.setdefault("a", {}).setdefault("b", []).append(rank)
        default["a"].append(0)
        results[rank] += rank + 1
        seen.add(rank)
        return len(log)

    def program(comm, *outputs):
        record(comm.rank, *outputs)
        comm.barrier()
        return record(comm.rank, *outputs)

    outputs = [], {}, defaultdict(list), [0, 0], set()
    assert dectool.run(program, 2, args=outputs).values == [2, 2]
    assert sorted(outputs[0]) == [0, 0, 1, 1]
    assert outputs[1:] == ({"a": {"b": [0, 0, 1, 1]}}, {"a": [0] * 4}, [2, 4], {0, 1})


def test_a_result_reaches_the_caller_of_a_run_that_fails():
    results = {0: 0}

    def program(comm):
        if comm.rank == 0:
            results[0] += 1
        comm.barrier()
        raise KeyError

    with pytest.raises(KeyError):
        dectool.run(program, 2)
    assert results == {0: 1}


def test_a_cache_that_all_ranks_fill_has_each_entry_once():
    cache = {}

    def program(comm):
        if "divisors" not in cache:
            cache["divisors"] = [1, 2, 4]
        comm.barrier()
        return sum(cache["divisors"])

    assert dectool.run(program, 3).values == [7] * 3
    assert cache == {"divisors": [1, 2, 4]}


def test_a_dataset_is_not_copied_and_must_not_change(monkeypatch):
    monkeypatch.setattr("dectool.sim._reachable._MOST_ITEMS", 100)
    rows = [[0]] + [None] * 99

    def fill(comm, data):
        data[1] = len(data)
        return data

    assert all(mine is rows for mine in dectool.run(fill, 2, args=[rows]).values)
    with pytest.raises(ContractError, match="items of data, which is too large"):
        dectool.run(lambda comm, data: add(comm, next(iter(data)), 0), 2, args=[rows])


@pytest.mark.skipif(not hasattr(builtins, "frozendict"), reason="needs Python 3.15")
def test_a_frozendict_is_copied_and_averaged():
    model = builtins.frozendict(w=np.zeros(1))

    def program(comm):
        return add(comm, model["w"], 0), type(model), comm.allreduce(model)["w"].item()

    assert dectool.run(program, 3).values == [(own, type(model), 4.0) for own in OWN]
    assert not model["w"].any()

    def stacked(comm):
        return comm.allreduce(comm.per_rank(lambda i: type(model)(w=np.full(1, 2.0 * i))))

    assert dectool.run(stacked, 3, backend="stacked").values[0] == {"w": 2.0}


def test_a_rank_has_its_own_attributes_of_modules_and_classes(tmp_path, monkeypatch):
    (tmp_path / "assigned_here.py").write_text("LR = 1\nclass Counter:\n    calls = 0")
    monkeypatch.syspath_prepend(tmp_path)
    config = __import__("assigned_here")

    def program(comm):
        config.LR = config.LR * (comm.rank + 2)
        config.Counter.calls += 1
        comm.barrier()
        return config.LR, config.Counter.calls

    assert dectool.run(program, 2).values == [(2, 1), (3, 1)]
    assert (config.LR, config.Counter.calls) == (1, 0)
