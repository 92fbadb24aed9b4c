"""Annotations do not change how a user's code runs, however Python stores them."""

import importlib.util
import subprocess
import sys

import pytest

import dectool
from dectool import problems, theory, topology
from dectool._batched._pure import PureCopy
from dectool._user_code._effects import is_stateless
from dectool._user_code.hashing._fingerprint import fingerprint
from tests.solving import same_bits

SOURCE = """
import dataclasses, functools, typing
from dectool import algorithms

class Iterates(algorithms.State):
    x: Array

class Pair(typing.NamedTuple):
    mixed: Array
    slope: Array

@dataclasses.dataclass(frozen=True)
class Descent(algorithms.Algorithm):
    lr: float
    start: Array | None = None

    def init(self, comm, x: Array, grad) -> Iterates:
        return Iterates(x=x)

    def step(self, comm, s: Iterates, grad) -> Iterates:
        return Iterates(x=self.move(comm.neighbor_allreduce(s.x), self.lr * grad(s.x)))

    @staticmethod
    def move(x: Array, by: Array) -> Array:
        return x - by

class Nested(Descent):
    def move(self, x: Array, by: Array) -> Array:
        def subtract(pair: Pair) -> Array:
            return pair.mixed - pair.slope
        return subtract(Pair(x, by))

class Cached(Descent):
    @staticmethod
    @functools.cache
    def sign() -> float:
        return -1.0

    def move(self, x: Array, by: Array) -> Array:
        return x + self.sign() * by

def loss(x: Array, data: Array) -> float:
    def square(y: float) -> float:
        return y * y
    return square(x - data).sum()

def first(X: Array) -> float:
    return X[0, 0]

def channel(x: Array, source: int, dest: int, step: int) -> Array:
    return x

def make_program():
    calls = 0
    def program(comm) -> Array:
        nonlocal calls
        calls += 1
        return calls
    return program
"""
ON_PROCESSES = """
import threading, dectool

lock = threading.Lock()  # cannot be sent, and nothing needs it
problem = dectool.problems.Quadratic.random(2, 2, seed=1)
options = dict(topology=dectool.topology.ring(2), steps=5)
expected = dectool.solve(Nested(0.1), problem, **options).x
assert (dectool.solve(Nested(0.1), problem, backend="mpi", **options).x == expected).all()
for run in dectool.compare([Nested(0.1), Cached(0.1)], problem, processes=2, **options):
    assert run.status == "completed"
"""
HEADERS = {
    "strings": "from __future__ import annotations",
    "objects": "from numpy import ndarray as Array",
    "undefined": "",  # as after an import under `if TYPE_CHECKING`
}
RING = topology.ring(4)
PROBLEM = problems.Quadratic.random(4, 2, seed=1)
KINDS = ["Descent", "Nested", "Cached"]


@pytest.fixture(params=HEADERS)
def user(request, tmp_path, monkeypatch):
    file = tmp_path / "annotated.py"
    file.write_text(HEADERS[request.param] + SOURCE, encoding="utf-8")
    spec = importlib.util.spec_from_file_location("annotated", file)
    module = importlib.util.module_from_spec(spec)
    monkeypatch.setitem(sys.modules, "annotated", module)
    spec.loader.exec_module(module)
    return module


def solve(algorithm, **options):
    return dectool.solve(algorithm, PROBLEM, topology=RING, steps=5, **options)


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_an_algorithm_has_the_rate_of_gradient_descent(user, kind):
    mine = theory.certify(getattr(user, kind)(0.1), topology=RING, mu=1, L=2)
    assert mine.rate == pytest.approx(1 - 0.1, abs=1e-4), mine.reason


@pytest.mark.parametrize("kind", KINDS)
def test_an_algorithm_runs_for_all_ranks_at_once(user, kind):
    algorithm = getattr(user, kind)(0.1)
    history = solve(algorithm)
    assert history.about["execution"] == "batched"
    same_bits(history, solve(algorithm, backend="sim"))


def test_annotations_are_no_side_effects(user):
    assert is_stateless(user.loss)
    assert PureCopy(user.loss).is_constant


@pytest.mark.parametrize(("kind", "key"), [("Descent", "a13afa7e6743"), ("Cached", "129ba5a17afc")])
def test_a_key_is_the_same_in_every_python_and_after_a_run(user, kind, key):
    algorithm = getattr(user, kind)(0.1)
    assert fingerprint(algorithm)[:12] == key
    solve(algorithm)
    assert fingerprint(algorithm)[:12] == key


def test_each_rank_has_a_copy_of_a_closure(user):
    assert list(dectool.run(user.make_program(), 2).values) == [1, 1]


def test_functions_are_called_by_their_parameters(user):
    history = solve(user.Descent(0.1), metrics={"first": user.first}, channel=user.channel)
    assert history["first"][-1] == history.x[0, 0]


@pytest.mark.slow
def test_the_definitions_of_a_script_reach_other_processes(tmp_path):
    header = HEADERS.get("undefined", HEADERS["objects"])
    (tmp_path / "script.py").write_text(header + SOURCE + ON_PROCESSES, encoding="utf-8")
    subprocess.run([sys.executable, "script.py"], cwd=tmp_path, check=True)


@pytest.mark.parametrize(
    ("result", "reads_annotation"),
    [
        ("dataclasses.fields(Config)[0].type(1.9)", True),
        ("typing.get_type_hints(Config)['scale'](1.9)", True),
        ("Config.__annotations__['scale'](1.9)", True),
        ("dataclasses.fields(Config)[0].name", False),
        ("Config(1.9).scale", False),
    ],
)
def test_a_key_follows_an_annotation_that_the_code_reads(result, reads_annotation):
    def find_key(annotation):
        scope = {"__name__": "__main__"}
        config = f"@dataclasses.dataclass\nclass Config:\n    scale: {annotation}"
        exec(f"import dataclasses, typing\n{config}\nscale = lambda: {result}", scope)
        return fingerprint(scope["scale"])

    assert find_key("int") == find_key("int")
    assert (find_key("int") != find_key("float")) == reads_annotation
