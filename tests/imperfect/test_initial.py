"""Under "newest", a link holds ``initial`` until its first message arrives."""

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems, theory, topology
from dectool._user_code.hashing._fingerprint import fingerprint
from dectool.algorithms import State
from dectool.errors import ArgumentError

RING = topology.ring(4)


class Read(algorithms.Algorithm):
    """Keeps the sum of what it reads of its neighbors, which send the integer k + 1 in step k."""

    def init(self, comm, x, grad):
        return State(x=x)

    def step(self, comm, s, grad):
        return State(x=0 * s.x + comm.neighbor_allgather(np.array([grad.step + 1])).sum())


def read(steps, backend="stacked", resume=None, **options):
    network = topology.imperfect(RING, receive="newest", **options)
    start = {"x0": np.zeros(1)} if resume is None else {"resume": resume}
    metrics = {"read": lambda X: X[0, 0] / 2}
    return dectool.solve(
        Read(), topology=network, steps=steps, backend=backend, metrics=metrics, **start
    )


@pytest.mark.parametrize("backend", ["stacked", "sim"])
@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"delay": 2}, [1, 1, 1, 2]),
        ({"delay": 2, "initial": -7}, [-7, -7, 1, 2]),
        ({"loss": np.ones((4, 4, 4)) * [[[1]], [[1]], [[0]], [[1]]], "initial": 0}, [0, 0, 3, 3]),
    ],
)
def test_a_late_or_lost_first_message_does_not_count(options, expected, backend):
    part = read(1, backend, **options)
    assert read(4, backend, part, **options)["read"][1:].tolist() == expected


def test_a_resume_needs_the_same_initial_value():
    with pytest.raises(ArgumentError, match=r"initial=0\.0"):
        read(2, resume=read(1, delay=2, initial=0), delay=2)


def test_a_value_that_cannot_count_is_refused():
    with pytest.raises(ArgumentError, match=r"cannot hold initial=0\.5"):
        read(1, initial=0.5)
    with pytest.raises(ArgumentError, match="no effect under receive=sum"):
        topology.imperfect(RING, receive="sum", initial=0.0)
    with pytest.raises(ArgumentError, match="initial"):
        topology.imperfect(RING, receive="newest", initial=np.nan)


def test_a_network_without_it_keeps_the_key_of_its_stored_runs():
    keys = [
        fingerprint(topology.imperfect(RING, receive="newest", delay=2, initial=initial))
        for initial in (None, 0.0)
    ]
    assert keys[0].startswith("ef8c4b4ecccd6f13")
    assert keys[1] != keys[0]


def test_a_prediction_has_the_iterates_of_the_run():
    task = algorithms.DIGing(0.02), problems.Quadratic.random(4, 2, seed=1)
    network = topology.imperfect(RING, receive="newest", delay=1, initial=0.5)
    history = dectool.solve(*task, topology=network, steps=50)
    prediction = theory.predict(*task, network)
    np.testing.assert_allclose(prediction.iterates([50])[0], history.x, rtol=1e-9)
    assert prediction.bias > 0.1
