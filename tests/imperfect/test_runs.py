"""What a user sees of an imperfect network: draws, own steps, comparisons and memory."""

import tracemalloc
from dataclasses import dataclass

import numpy as np
import pytest
from scipy import stats

import dectool
from dectool import algorithms, compression, problems, topology
from dectool.algorithms import State
from dectool.errors import AdviceWarning
from tests.imperfect.loop import assert_same_run

RING = topology.ring(6)
PROBLEM = problems.Quadratic.random(6, 3, seed=0)
DGD = algorithms.DGD(0.05)


def create(n=6, **options):
    options = {"receive": "newest", "delay": range(4), "loss": 0.1, "active": 0.7, **options}
    return topology.imperfect(topology.ring(n), **options)


def solve(algorithm=DGD, **options):
    return dectool.solve(algorithm, PROBLEM, **{"topology": create(), "steps": 30, **options})


class Listening(algorithms.Algorithm):
    """Sends the k-th unit vector in step k, and notes when each arrives."""

    def init(self, comm, x, grad):
        rows = 0 * comm.neighbor_allgather(x)
        return State(x=x, count=rows, time=rows, taken=0 * x)

    def step(self, comm, s, grad):
        unit = 0 * s.x + (np.arange(len(s.x)) == grad.step)
        rows = comm.neighbor_allgather(unit)
        time = s.time + grad.step * rows
        return State(x=s.x, count=s.count + rows, time=time, taken=s.taken + unit)


def listen(steps=110, **options):
    network = topology.imperfect(topology.ring(50), receive="sum", **options)
    x0 = np.zeros((50, 100))
    return dectool.solve(Listening(), x0=x0, topology=network, steps=steps, check=False).state


def assert_independent(draws):
    """Check that neighboring entries along each axis are uncorrelated."""
    for axis in range(draws.ndim):
        values = np.moveaxis(draws, axis, 0)
        correlation = np.corrcoef(values[1:].ravel(), values[:-1].ravel())[0, 1]
        assert abs(correlation) < 4 / np.sqrt(values[1:].size)


def test_delays_are_uniform_and_losses_have_their_probability():
    state = listen(delay=range(1, 8, 3), loss=0.3)
    count, delays = state["count"], state["time"] - np.arange(100)
    assert set(count.ravel()) == {0, 1}
    assert stats.binomtest(int(count.sum()), count.size, 0.7).pvalue > 0.001
    values, frequencies = np.unique(delays[count == 1], return_counts=True)
    assert values.tolist() == [1, 4, 7]
    assert stats.chisquare(frequencies).pvalue > 0.001
    assert_independent(count)
    assert_independent(np.where(count, delays, 4))


def test_each_rank_is_active_with_its_probability():
    taken = listen(active=np.repeat([0.2, 0.9], 25))["taken"]
    for ranks, probability in (taken[:25], 0.2), (taken[25:], 0.9):
        assert stats.binomtest(int(ranks.sum()), ranks.size, probability).pvalue > 0.001
        assert_independent(ranks)


def test_noise_is_gaussian_and_new_in_each_step():
    noise = listen(steps=4, noise=0.5)["count"][..., 4:]  # the sums of 4 draws
    assert stats.kstest(noise.ravel(), "norm").pvalue > 0.001
    assert_independent(noise)


def test_each_exchange_and_dtype_has_its_own_noise_and_integers_have_none():
    class Twice(algorithms.Algorithm):
        def init(self, comm, x, grad):
            return State(x=x, rows=None)

        def step(self, comm, s, grad):
            first = comm.neighbor_allgather((s.x, s.x.astype(np.float32), s.x.astype(int)))
            return State(x=s.x, rows=(*first, comm.neighbor_allgather(s.x)))

    network = topology.imperfect(RING, receive="newest", noise=1)
    x0 = np.zeros((6, 200))
    history = dectool.solve(Twice(), x0=x0, topology=network, steps=1, check=False)
    double, single, integers, again = history.state["rows"]
    assert not integers.any()
    assert_independent(np.array([single, double, again]))


@dataclass(frozen=True)
class Tracking(algorithms.Algorithm):
    """An ordinary step, whose momentum changes in place beside two fields that are one array."""

    def init(self, comm, x, grad):
        g = grad(x)
        return State(x=x, y=g, g=g, momentum=np.zeros_like(x), count=0)

    def step(self, comm, s, grad):
        momentum = s.momentum
        momentum *= 0.5
        momentum += s.y
        x = comm.neighbor_allreduce(s.x) - 0.02 / np.sqrt(s.count + 1) * momentum
        g = grad(x)
        y = comm.neighbor_allreduce(s.y) + g - s.g
        return State(x=x, y=y, g=g, momentum=momentum, count=s.count + len(s) - 4)


@pytest.mark.parametrize("rule", ["newest", "sum", "self", "renormalize"])
def test_an_ordinary_step_with_idle_ranks_stays_vectorized_and_checked(rule):
    options = {"topology": create(receive=rule, noise=0.01), "steps": 70}
    history = solve(Tracking(), **options)
    assert history.about["backend"] == "stacked"
    assert history.about["checked"] is True
    assert_same_run(solve(Tracking(), backend="sim", **options), history)


@pytest.mark.parametrize("backend", ["stacked", "sim"])
def test_metrics_and_the_history_see_only_the_fields_of_the_step(backend):
    metrics = {"fields": lambda x, state: len(state)}
    history = solve(Tracking(), backend=backend, metrics=metrics)
    assert set(history["fields"]) == {5}
    assert np.max(history.state["count"]) <= 30  # a step that saw further fields would add more
    assert list(history.state) == ["x", "y", "g", "momentum", "count"]


@pytest.mark.parametrize("backend", ["stacked", "sim"])
def test_a_network_without_imperfections_is_the_graph(backend):
    network = topology.imperfect(RING, receive="self")
    for algorithm in Tracking(), algorithms.CHOCO(0.05, compressor=compression.RandomK(2)):
        perfect = solve(algorithm, topology=RING)
        assert_same_run(solve(algorithm, topology=network, backend=backend), perfect)


@pytest.mark.parametrize("backend", ["stacked", "sim"])
def test_a_channel_alters_a_message_when_it_is_sent(backend):
    class Doubling(algorithms.Algorithm):
        def init(self, comm, x, grad):
            return State(x=x)

        def step(self, comm, s, grad):
            rows = comm.neighbor_allgather(s.x * (1 + grad.step))
            return State(x=comm.mix(rows, own=s.x) - 0.05 * grad(s.x))

    def channel(x, source, dest, step):
        return x * (1 + step)

    altered = solve(channel=channel, backend=backend, steps=8, check=False)
    assert_same_run(altered, solve(Doubling(), steps=8, check=False))


def test_solve_repeats_and_only_the_networks_seed_changes_it():
    first = solve()
    assert_same_run(solve(), first)
    assert_same_run(solve(seed=5), first)
    assert_same_run(solve(topology=create(seed=0)), first)
    assert not np.array_equal(solve(topology=create(seed=1)).x, first.x)


@pytest.mark.parametrize(
    ("network", "processes"),
    [(create(), 1), (create, 1), pytest.param(create(), 2, marks=pytest.mark.slow)],
)
def test_each_seed_of_a_comparison_has_its_own_network(network, processes, tmp_path):
    options = {"steps": 30, "seeds": 3, "processes": processes, "directory": tmp_path}
    methods = {"built-in": DGD, "own": Tracking()}
    for _ in ("run", "read"):
        result = dectool.compare(methods, PROBLEM, topologies={"late": network}, **options)
        assert len({run.records["distance"][-1] for run in result.runs}) == 6
        for run in result.runs:
            alone = solve(methods[run.algorithm], topology=create(seed=run.seed))
            for name in "distance", "messages", "gradients":
                assert run.records[name][-1] == alone.last[name]


def experiment(method, seed, lr, delay):
    return solve(method(lr), topology=create(delay=range(delay)), seed=seed)


@pytest.mark.parametrize("processes", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_each_seed_of_a_study_has_its_own_network(processes, tmp_path):
    tune = {algorithms.DGD: {"lr": [0.02, 0.05]}}
    options = {"across": {"delay": [2, 4]}, "seeds": 2, "directory": tmp_path}
    for _ in ("run", "read"):
        runs = dectool.study(experiment, tune, processes=processes, **options).runs
        assert len(runs) == 8
        for run in runs:
            network = create(delay=range(run.across["delay"]), seed=run.seed)
            alone = solve(algorithms.DGD(run.settings["lr"]), topology=network)
            assert run.x.tobytes() == alone.x.tobytes()


def test_a_stored_comparison_does_not_answer_for_another_network(tmp_path):
    for network in create(), create(loss=0.2), create(seed=7), create(receive="self"):
        options = {"topologies": {"late": network}, "steps": 30, "processes": 1}
        (run,) = dectool.compare([DGD], PROBLEM, directory=tmp_path, **options).runs
        assert run.records["distance"][-1] == solve(topology=network).last["distance"]


def test_a_comparison_continues_each_seed_on_its_network(tmp_path):
    options = {"topologies": [create()], "seeds": 2, "processes": 1, "checkpoint": tmp_path}
    options["checkpoint_every"] = 11
    dectool.compare([DGD], PROBLEM, steps=11, **options)
    for run in dectool.compare([DGD], PROBLEM, steps=30, resume=tmp_path, **options).runs:
        assert run.records["distance"][-1] == solve(topology=create(seed=run.seed)).last["distance"]


def test_a_split_network_gets_advice():
    with pytest.warns(AdviceWarning, match="2 parts between which no message ever arrives"):
        topology.imperfect(topology.path(4), receive="sum", loss={(1, 2): 1, (2, 1): 1})


def measure_memory(graph):
    network = topology.imperfect(graph, receive="newest", delay=range(6), loss=0.1, active=0.7)
    problem = problems.Quadratic(h=np.ones((200, 100)), b=np.ones((200, 100)))
    tracemalloc.start()
    try:
        dectool.solve(DGD, problem, topology=network, steps=10)
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def test_memory_follows_the_edges_and_not_the_largest_degree():
    solve()  # imports would count
    assert measure_memory(topology.star(200)) < 2 * measure_memory(topology.ring(200))
