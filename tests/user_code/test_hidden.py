"""An edit counts also in an object that has no ``__reduce__``, such as a ufunc."""

import re
import struct
from contextvars import ContextVar
from typing import Literal, get_args

import numpy as np
import pytest
from scipy import sparse, special
from scipy.sparse import linalg

import dectool
from dectool import algorithms, problems, topology
from dectool._runtime._command import hash_used
from dectool._user_code.hashing._fingerprint import fingerprint, hash_variable


def scale(k):
    return sparse.csc_array([[float(k)]])


def create_alias(k):
    type Choice = Literal[k]
    return Choice


def create_assigned(k):
    variable = ContextVar("variable")
    variable.set(k)
    return variable


# A function of k = 1 or 2 that creates the object, and one that reads a number from it.
OBJECTS = {
    "ufunc": (lambda k: [np.sin, np.cos][k - 1], lambda f: f(1.0)),
    "special": (lambda k: [special.expit, special.erf][k - 1], lambda f: f(1.0)),
    "repeated": (lambda k: [np.sin, np.cos, [np.sin, np.cos][k - 1]], lambda f: f[2](1.0)),
    "frompyfunc": (lambda k: np.frompyfunc(lambda x: k * x, 1, 1), lambda f: f(1.0)),
    "factorized": (lambda k: linalg.factorized(scale(k)), lambda f: f(np.ones(1))[0]),
    "operator": (lambda k: linalg.aslinearoperator(scale(k)), lambda A: (A @ np.ones(1))[0]),
    "pattern": (lambda k: re.compile("a" * k), lambda pattern: len(pattern.findall("aa"))),
    "struct": (lambda k: struct.Struct("b" * k), lambda layout: layout.size),
    "default": (lambda k: ContextVar("variable", default=k), lambda variable: variable.get()),
    "assigned": (create_assigned, lambda variable: variable.get()),
    "keys": (lambda k: {k: 0}.keys(), sum),
    "values": (lambda k: {0: [np.sin, np.cos][k - 1]}.values(), lambda view: next(iter(view))(1)),
    "items": (lambda k: {0: k}.items(), lambda view: dict(view)[0]),
    "alias": (create_alias, lambda alias: get_args(alias.__value__)[0]),
    "union": (lambda k: [int, float][k - 1] | None, lambda union: get_args(union)[0](1.5)),
}
PROBLEM = problems.Averaging(np.eye(3))
OPTIONS = {"topology": topology.ring(3), "steps": 2}


def create_algorithm(name, k):
    create, read = OBJECTS[name]
    held = create(k)

    class Lazy(algorithms.Algorithm):
        def init(self, comm, x, grad):
            return {"x": x}

        def step(self, comm, state, grad):
            x = state["x"]
            return {"x": x + 0.1 * read(held) * (comm.neighbor_allreduce(x) - x)}

    return Lazy()


def solve(algorithm, **options):
    return dectool.solve(algorithm, PROBLEM, **OPTIONS | options)


def store_run(interface, algorithm, directory):
    options = {"directory": directory, "processes": 1, "progress": False}
    if interface == "compare":
        return dectool.compare([algorithm], PROBLEM, **OPTIONS, **options).runs[0]
    return dectool.study(lambda method, seed: solve(method), [algorithm], **options).runs[0]


@pytest.mark.parametrize("interface", ["compare", "study"])
@pytest.mark.parametrize("name", OBJECTS)
def test_a_stored_run_is_repeated_only_after_an_edit(name, interface, tmp_path):
    first = store_run(interface, create_algorithm(name, 1), tmp_path)
    file = tmp_path / first.directory / "result.json"
    file.write_text(file.read_text().replace("completed", "stored"))
    assert store_run(interface, create_algorithm(name, 1), tmp_path).status == "stored"

    edited = create_algorithm(name, 2)
    expected = solve(edited)["consensus_error"][-1]
    assert first.records["consensus_error"][-1] != pytest.approx(expected)
    repeated = store_run(interface, edited, tmp_path)
    assert repeated.records["consensus_error"][-1] == pytest.approx(expected)


@pytest.mark.parametrize("name", OBJECTS)
def test_a_resume_notices_an_edit(name, tmp_path):
    solve(create_algorithm(name, 1), checkpoint=tmp_path, checkpoint_every=2)
    assert solve(create_algorithm(name, 1), resume=tmp_path, steps=4).step == 4
    with pytest.warns(RuntimeWarning, match="differs in algorithm"):
        solve(create_algorithm(name, 2), resume=tmp_path, steps=4)


@pytest.mark.parametrize("name", OBJECTS)
def test_workers_and_elastic_runs_notice_an_edit(name):
    create, _ = OBJECTS[name]
    assert hash_variable(create(1)) == hash_variable(create(1)) != hash_variable(create(2))
    if name != "operator":  # the arguments of a run have their own description
        first, same, edited = (hash_used(print, [create(k)]) for k in (1, 1, 2))
        assert first == same != edited


def test_stored_keys_are_those_of_version_0_11():
    assert fingerprint([np.sin, re.compile("a")])[:16] == "d89de95b2c0c5718"
    assert hash_variable(np.sin, reads_hidden=False) == "73b67f767dac93ee"
