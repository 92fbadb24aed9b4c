"""The paths on which a solve runs its steps, with and without a channel."""

from __future__ import annotations

import itertools
from collections import deque

import numpy as np
import pytest

from dectool import algorithms, compression, sim, topology
from dectool._solve.execution._execute import PATHS
from dectool.errors import ArgumentError
from tests.channels import TIMED, N, X, biased, call, identity, noisy, noisy_by_numpy
from tests.solve.test_channels import solve
from tests.solving import same_bits, same_records

TOP = compression.TopK(1)


def average(comm, x):
    return comm.neighbor_allreduce(x)


def assert_same(history, expected):
    same_bits(history, expected)
    same_records(history, expected)
    assert history._streams == expected._streams


@pytest.mark.usefixtures("_long_runs")
def test_a_history_names_its_path() -> None:
    runs = {
        "vectorized": solve("DGD", backend="stacked", steps=1),
        "batched": call(average, None, backend="stacked"),
        "per rank": call(average, None),
    }
    with pytest.warns(RuntimeWarning, match="rank by rank"):
        runs["lockstep"] = call(lambda comm, x: -x if comm.rank else x, None, backend="stacked")
    for path, history in runs.items():
        assert history.about["execution"] == path
        assert history.about["backend"] == PATHS[path].reported


def wait_in_reverse(comm, x):
    sent = x.copy()
    first = comm.ineighbor_allreduce(sent)
    sent *= 2
    return comm.neighbor_allreduce(sent) - first.wait()


def send_container(comm, x):
    got = comm.neighbor_allreduce([x, x.astype(np.float32), np.outer(x, x), 1.5])
    return got[0] + got[1] + got[2] + got[3]


AT_ONCE = {
    "average": average,
    "order": wait_in_reverse,
    "container": send_container,
    "gather": lambda comm, x: comm.neighbor_allgather(x),
    "compressor": lambda comm, x: comm.neighbor_allreduce(x, compressor=TOP),
    "payload": lambda comm, x: comm.neighbor_allreduce(comm.compress(x, TOP)),
    "gathered payload": lambda comm, x: comm.neighbor_allgather(comm.compress(x, TOP)),
    "allreduce": lambda comm, x: comm.allreduce(x / 7),
}


@pytest.mark.parametrize("channel", [identity, biased, noisy])
@pytest.mark.parametrize("name", AT_ONCE)
def test_a_stateless_channel_stays_batched_and_equals_the_simulator(name, channel) -> None:
    options = {"topology": topology.exponential(N), **TIMED}
    history = call(AT_ONCE[name], channel, backend="stacked", **options)
    assert history.about["execution"] == "batched"
    assert_same(history, call(AT_ONCE[name], channel, **options))


@pytest.mark.slow
@pytest.mark.sample(8)
@pytest.mark.parametrize(
    "name", [name for name, kind in algorithms.ALGORITHMS.items() if not kind.asynchronous]
)
def test_every_algorithm_equals_the_simulator_under_noise(name) -> None:
    history = solve(name, channel=noisy, backend="stacked", **TIMED)
    assert_same(history, solve(name, channel=noisy, **TIMED))


@pytest.mark.parametrize(
    ("options", "path"),
    [
        ({"stop": {"step": 3}, "metrics": {"top": lambda X: X.max()}}, "vectorized"),
        ({"topology": topology.one_peer_exponential(N)}, "vectorized"),
        ({"steps": None, "duration": 5.0}, "vectorized"),
        ({"faults": [sim.Crash(1, 2.0)], "missing": "self"}, "per rank"),
    ],
)
@pytest.mark.filterwarnings("ignore:stop=.*a cost only grows")
def test_options_have_the_same_effect_with_a_channel(options, path) -> None:
    history = solve("DGD", channel=noisy, backend="stacked", **options, **TIMED)
    assert history.about["execution"] == path
    assert_same(history, solve("DGD", channel=noisy, **options, **TIMED))


def test_a_channel_resumes_on_the_other_backend() -> None:
    for first, second in itertools.permutations(["stacked", "sim"]):
        half = solve("DGD", channel=noisy, backend=first, steps=2)
        resumed = solve("DGD", channel=noisy, backend=second, steps=4, resume=half)
        same_bits(resumed, solve("DGD", channel=noisy, steps=4))


def create_stateful():
    """Return pairs of an operation and a channel that depend on the order of the ranks."""
    log, line, table = [], deque([0.0]), {}
    total = np.zeros(2)
    counter = itertools.count()
    rng = np.random.default_rng(0)
    calls = 0

    def count(x, *_):
        nonlocal calls
        calls += 1
        return x + calls

    def publish(comm, x):
        table[0] = x
        return average(comm, x)

    class Replay:
        last = 0.0

        def __call__(self, x, *_):
            x, self.last = self.last, x
            return x

    return {
        "variable": (average, count),
        "attribute": (average, Replay()),
        "list": (average, lambda x, *_: log.append(x) or len(log)),
        "deque": (average, lambda x, *_: line.appendleft(x) or line[1]),
        "array": (average, lambda x, *_: np.add(total, x, total)),
        "iterator": (average, lambda x, *_: next(counter)),
        "output": (average, lambda x, *edge: print(edge) or x),
        "global generator": (average, noisy_by_numpy),
        "own generator": (average, lambda x, *_: rng.random()),
        "written by the step": (publish, lambda x, *_: table[0]),
        "other operation": (lambda comm, x: comm.broadcast(average(comm, x)), noisy),
    }


@pytest.mark.parametrize("name", create_stateful())
def test_anything_else_runs_on_the_simulator_silently(name) -> None:
    history = call(*create_stateful()[name], backend="stacked", **TIMED)
    assert (history.about["backend"], history.about["execution"]) == ("sim", "per rank")
    assert_same(history, call(*create_stateful()[name], **TIMED))


def test_a_channel_may_read_data() -> None:
    attackers = {0, 2}
    view = X[0]
    history = call(average, lambda x, j, *_: X[j] + view if j in attackers else x, backend=None)
    assert history.about["execution"] == "batched"
    assert X.flags.writeable
    assert view.flags.writeable


def test_the_error_of_a_channel_is_that_of_the_simulator() -> None:
    messages = set()
    for backend in "stacked", "sim":
        with pytest.raises(ArgumentError) as caught:
            call(average, lambda x, *_: x[:1], backend=backend, **TIMED)
        messages.add(str(caught.value))
    assert len(messages) == 1
