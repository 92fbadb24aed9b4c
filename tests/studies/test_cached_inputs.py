"""A stored run holds only for the files behind the user's caches, and for its assigned optimum."""

import json
import pickle
from dataclasses import dataclass

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems, topology
from dectool.errors import AdviceWarning, ArgumentError

SCRIPT = """
import functools, numpy as np, dectool
{cache}
def experiment(method, seed):
    values = np.full((2, 1), read() + np.load(f"{{seed}}.npy"))
    return dectool.solve(method(), dectool.problems.Averaging(values), steps=1)
"""
CACHES = {
    "function": "read = functools.cache(lambda: np.load('a.npy'))",
    "nested": "load = functools.cache(np.load); read = functools.cache(lambda: load('a.npy'))",
    "method": """
class Data:
    load = staticmethod(functools.cache(lambda: np.load('a.npy')))
read = lambda: Data.load()
""",
    "property": """
class Data:
    values = functools.cached_property(lambda self: np.load(self.path))
data = Data()
data.path = 'a.npy'
read = lambda: data.values
""",
    "default": "def read(memo={}): return memo.get(0) or memo.setdefault(0, np.load('a.npy'))",
}


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in "a012":
        np.save(f"{name}.npy", float(name == "a"))


def start(cache):
    scope = {"__name__": "__main__"}
    exec(SCRIPT.format(cache=cache), scope)
    return scope


def study(scope):
    options = {"seeds": 3, "processes": 1, "directory": "results"}
    runs = dectool.study(scope["experiment"], {algorithms.Gossip: {}}, **options).runs
    return [run.x[0, 0] for run in runs]


def list_stored(folder):
    return {path.stat().st_mtime_ns for path in folder.rglob("result.json")}


@pytest.mark.parametrize("kind", CACHES)
def test_a_restarted_study_repeats_the_runs_of_an_edited_file_and_no_others(kind, tmp_path):
    assert study(start(CACHES[kind])) == [1, 1, 1]
    np.save("a.npy", 5.0)
    assert study(start(CACHES[kind])) == [5, 5, 5]
    stored = list_stored(tmp_path)
    np.save("1.npy", 1.0)
    assert study(start(CACHES[kind])) == [5, 6, 5]
    assert len(list_stored(tmp_path) - stored) == 1


@pytest.mark.parametrize("kind", ["function", "nested", "method"])
def test_a_cached_function_that_lives_on_follows_its_file(kind):
    scope = start(CACHES[kind])
    scope["read"]()
    with pytest.warns(AdviceWarning, match="empties the cache"):
        assert study(scope) == [1.0] * 3
    for value in (1.0, 5.0, 2.0):
        np.save("a.npy", value)
        assert study(scope) == [value] * 3


def test_a_study_says_once_what_it_cannot_know():
    scope = start(CACHES["property"])
    scope["read"]()
    with pytest.warns(RuntimeWarning, match="the cache of values hides") as caught:
        study(scope)
    assert len(caught) == 1


def test_runs_on_an_outdated_property_warn_and_are_repeated_later():
    scope = start(CACHES["property"])
    study(scope)
    np.save("a.npy", 5.0)
    with pytest.warns(RuntimeWarning, match="old contents of .*a.npy"):
        study(scope)
    assert study(start(CACHES["property"])) == [5, 5, 5]


@pytest.mark.parametrize("is_study", [False, True])
def test_an_assigned_optimum_is_compared_if_the_run_has_one(is_study, tmp_path):
    problem = problems.Averaging([[1.0], [1.0]])
    options = {"processes": 1, "directory": tmp_path, "seeds": range(4)}

    def experiment(method, seed):
        return dectool.solve(method(), problem, steps=1)

    def measure():
        if is_study:
            result = dectool.study(experiment, {algorithms.Gossip: {}}, **options)
        else:
            graphs = [topology.ring(2)]
            result = dectool.compare(
                [algorithms.Gossip()], problem, topologies=graphs, steps=1, **options
            )
        return {run.records["worst_distance"][-1] for run in result.runs}

    assert measure() == {0}
    problem.optimum = np.array([3.0])
    assert measure() == {2}
    stored = list_stored(tmp_path)
    problem.optimum = np.array([3.0])
    assert (measure(), list_stored(tmp_path)) == ({2}, stored)
    for path in tmp_path.rglob("result.json"):  # as version 0.8 has stored it
        content = json.loads(path.read_text())
        del content["outcome"]["optima"]
        path.write_text(json.dumps(content))
    del problem.optimum
    assert measure() == {2}


@dataclass(frozen=True)
class Bilevel(algorithms.Algorithm):
    lower: problems.Problem

    def init(self, comm, x, grad):
        return algorithms.State(x=x)

    def step(self, comm, state, grad):
        return algorithms.State(x=state.x - grad.of(self.lower)(state.x))


def create_lower(load):
    return problems.from_functions(
        lambda x, a: (x - a) ** 2 / 2, load, n=2, shape=1, grad=lambda x, a: x - a
    )


def test_the_files_of_a_second_problem_are_inputs_of_each_run():
    def experiment(method, seed):
        return dectool.solve(Bilevel(lower), problems.Averaging(np.zeros((2, 1))), steps=1)

    lower = create_lower(lambda rank: np.load("a.npy")[None])
    for value in (1.0, 5.0):
        np.save("a.npy", value)
        assert study({"experiment": experiment}) == [value] * 3


@pytest.mark.parametrize(
    "backend",
    ["stacked", "sim", pytest.param("mpi", marks=[pytest.mark.slow, pytest.mark.processes])],
)
def test_random_shards_of_a_second_problem_are_the_same_on_all_backends(backend):
    method = Bilevel(create_lower(lambda rank: np.random.normal(size=1)))  # noqa: NPY002
    upper = problems.Averaging(np.zeros((2, 1)))
    history = dectool.solve(method, upper, steps=1, backend=backend)
    lower = create_lower(lambda rank: np.random.normal(size=1))  # noqa: NPY002
    np.testing.assert_array_equal(-history.x, lower.grad(np.zeros((2, 1)), np.arange(2)))


@pytest.mark.slow
def test_a_pickled_network_has_no_working_directory(tmp_path):
    torch = pytest.importorskip("torch")
    dataset = torch.utils.data.TensorDataset(torch.eye(4), torch.arange(4))
    problem = problems.Network(torch.nn.Linear(4, 4), dataset, n=2)
    assert tmp_path.name.encode() not in pickle.dumps(problem)


@pytest.mark.parametrize(
    ("length", "fix"),
    [
        ({"steps": 10**13}, "record_every"),
        ({"duration": 1e7, "record_interval": 1e-6}, "record_interval"),
    ],
)
def test_records_that_cannot_fit_need_a_stop_rule(length, fix):
    run = algorithms.Gossip(), problems.Averaging(np.eye(2))
    with pytest.raises(ArgumentError, match=f"records of this run.*pass {fix}="):
        dectool.solve(*run, **length)
    network = dectool.sim.AlphaBeta(1e-6, 1e9)
    assert (
        dectool.solve(*run, **length, network=network, stop={"distance": 0.1}).status == "stopped"
    )
