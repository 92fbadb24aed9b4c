"""An assignment that changes a problem is named; counters and unread settings change nothing."""

import argparse
import copy
import dataclasses
import functools
import warnings

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems, topology
from dectool._user_code import _caches

PROBLEM = """
problem = problems.from_functions(
    lambda x, i: (x[0] - read()) ** 2 / 2, n=4, shape=1, grad=lambda x, i: x - read()
)
"""
SUBCLASS = """
class Own(problems.Problem):
    def __init__(self):
        super().__init__(4, (1,), "own")
        self.center = np.ones(1)
        {setup}

    def value(self, x, rank):
        return np.sum((x - self.center) ** 2) / 2

    def grad(self, x, rank):
        {statement}
        return x - self.center

    {member}

problem = Own()
"""


def run_cells(*cells):
    scope = {"__name__": "__main__", "np": np, "problems": problems, "topology": topology}
    scope.update(Namespace=argparse.Namespace, dataclasses=dataclasses, partial=functools.partial)
    for cell in cells:
        exec(cell, scope)
    return scope


@pytest.mark.parametrize("wrap", ["problem", "problem.with_penalty(0.0)", "problem.with_noise(0)"])
@pytest.mark.parametrize(
    ("setup", "name"),
    [("lam = 1", "lam"), ("args = Namespace(lam=1)", "args.lam"), ("c = {'lam': 1}", "c['lam']")],
)
def test_an_assigned_name_is_reported_once(setup, name, wrap):
    scope = run_cells(setup, f"read = lambda: {name}", PROBLEM)
    problem = eval(wrap, scope)
    with warnings.catch_warnings(record=True, action="always") as caught:
        for value in (1, 2, 3):
            exec(f"{name} = {value}", scope)
            assert problem.optimum == pytest.approx([value])
    (warning,) = caught
    assert warning.category is dectool.errors.AdviceWarning
    assert f"an assignment to {name} makes" in str(warning.message)
    assert f"={name}: ..." in str(warning.message)


def test_a_bound_value_and_an_assignment_that_drops_nothing_are_quiet():
    scope = run_cells("lam = shift = 1", "read = lambda lam=lam: lam + shift", PROBLEM)
    scope["problem"].objective([0.0])
    scope["shift"] = 2
    first = scope["problem"].optimum
    scope["lam"] = 5
    assert scope["problem"].optimum is first
    assert first == pytest.approx([3])


@pytest.mark.parametrize("member", ["", "def report(self): return self.calls"])
@pytest.mark.parametrize(
    ("setup", "statement"),
    [
        ("self.calls = np.zeros(4)", "self.calls[rank] += 1"),
        ("self._calls = np.zeros(4)", "self._calls[rank] += 1"),
        ("self.calls = 0.0", "self.calls += 0.5"),
        ("self.calls = {'n': np.int64(0)}", "self.calls['n'] += 1"),
        ("global calls; calls = np.zeros(4, int)", "calls[rank] += 1"),
    ],
)
def test_a_counter_is_no_edit(setup, statement, member):
    problem = run_cells(SUBCLASS.format(setup=setup, statement=statement, member=member))["problem"]
    first = problem.optimum
    problem.grad(first, 0)
    problem.gradient(first)
    dectool.solve(algorithms.DGD(0.1), problem, steps=2)
    assert problem.optimum is first
    problem.center[0] = 2
    assert problem.optimum == pytest.approx([2])


@pytest.mark.parametrize(
    ("statement", "member"),
    [
        ("self.center[self.center == 0] = 1", "def move(self): self.center[0] = 2"),
        ("self.center[0] += self.center[0] == 0", "def move(self): self.center[0] = 2"),
        ("self.last = x", "def move(self): self.center += 2"),
    ],
)
def test_data_that_the_functions_also_write_is_followed(statement, member):
    cell = SUBCLASS.format(setup="self.center[0] = 0", statement=statement, member=member)
    problem = run_cells(cell)["problem"]
    problem.gradient([3.0])
    first = problem.optimum
    problem.gradient([4.0])
    assert problem.optimum is first
    problem.move()
    assert problem.optimum == pytest.approx([2])


NAMESPACE = "args = Namespace(lam=1.0, other=0.0)"
DATACLASS = """
@dataclasses.dataclass
class Args:
    lam: float = 1.0
    other: float = 0.0
    total = property(lambda self: self.lam + self.other)
args = Args()
"""
NESTED = f"{NAMESPACE}; config = Namespace(part=args, lam=1.0)"
DICT = f"{NAMESPACE}; config = vars(args)"


def resume(problem, path, steps):
    options = {"checkpoint": path, "resume": path, "checkpoint_every": 1}
    return dectool.solve(algorithms.DGD(0.1), problem, steps=steps, **options)


@pytest.mark.parametrize(
    ("setup", "read"),
    [
        (NAMESPACE, "lambda: args.lam"),
        (NAMESPACE, "lambda a=args: a.lam"),
        (NAMESPACE, "(lambda a: lambda: a.lam)(args)"),
        (DATACLASS, "lambda: args.lam"),
        (NESTED, "lambda: config.part.lam"),
        (NESTED, "lambda: config.lam"),
        (DICT, "lambda: config['lam']"),
    ],
)
def test_an_unread_field_is_no_edit(setup, read, tmp_path):
    scope = run_cells(setup, f"read = {read}", PROBLEM)
    problem = scope["problem"]
    first = problem.optimum
    resume(problem, tmp_path, 1)
    scope["args"].other = 1.0
    resume(problem, tmp_path, 2)
    assert problem.optimum is first


@pytest.mark.filterwarnings("ignore:an assignment to")
@pytest.mark.parametrize(
    ("setup", "read"),
    [
        (NAMESPACE, "lambda: args.lam + args.other"),
        (NAMESPACE, "lambda: args.lam + (lambda a: a.other)(args)"),
        (NAMESPACE, "partial(lambda a: args.lam + a.other, args)"),
        (NAMESPACE, "lambda: args.lam + sum(args.other for _ in [0])"),
        (NAMESPACE, "lambda: args.lam + eval('args.other')"),
        (NAMESPACE, "lambda both=[args]: args.lam + both[0].other"),
        (DATACLASS, "lambda: args.total"),
        (NESTED, "lambda: args.lam + config.part.other"),
        (NESTED, "lambda: args.lam + ('other=1' in str(config))"),
        (DICT, "lambda: sum(config.values())"),
        (DICT, "lambda key='other': config['lam'] + config[key]"),
    ],
)
def test_a_field_that_may_be_read_is_an_edit(setup, read, tmp_path):
    scope = run_cells(setup, f"read = {read}", PROBLEM)
    problem = scope["problem"]
    assert problem.optimum == pytest.approx([1])
    resume(problem, tmp_path, 1)
    scope["args"].other = 1.0
    assert problem.optimum == pytest.approx([2])
    with pytest.raises(dectool.errors.ArgumentError, match=r"differs in problem \(other\)"):
        resume(problem, tmp_path, 2)


def test_values_on_shards_in_memory_follow_edits_without_a_check(monkeypatch):
    scope = run_cells("lam = 1", "read = lambda: lam", PROBLEM)
    problem = scope["problem"].with_penalty(0.0)
    assert problem.gradient([0.0]) == [-1]
    monkeypatch.delattr(_caches._Watch, "update")
    scope["lam"] = 2
    assert (problem.objective([0.0]), problem.gradient([0.0])) == (2, [-2])


def test_values_follow_a_method_that_is_added_later():
    class Later(problems.Averaging):
        pass

    problem = Later(np.zeros((2, 1)))
    assert problem.objective([0.0]) == problem.objective([0.0]) == 0
    Later.value = lambda self, x, rank: 5.0
    assert problem.objective([0.0]) == 5


@pytest.mark.filterwarnings("ignore:the graphs of the schedule own stay")
@pytest.mark.parametrize("free", ["del raw", "raw = None"])
def test_a_study_tells_apart_graphs_whose_source_is_freed(free, tmp_path):
    def experiment(method, seed):
        return dectool.solve(method(), x0=np.eye(2), topology=schedule, steps=1)

    for weight in (0.25, 0.5):
        W = [[1 - weight, weight], [weight, 1 - weight]]
        create = "s = topology.Schedule(lambda k: raw[k], size=2, period=2, name='own')"
        schedule = run_cells(f"raw = np.array([{W}] * 2)", create, "s.contraction()", free)["s"]
        study = dectool.study(experiment, {algorithms.Gossip: {}}, directory=tmp_path, processes=1)
        np.testing.assert_array_equal(study.runs[0].x, W)
        assert copy.deepcopy(schedule).at(1).weight(0, 1) == weight
