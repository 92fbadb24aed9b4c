"""The sharded model average, compared with one that sends whole models to all ranks."""

import dataclasses

import numpy as np
import pytest

import dectool
from dectool import algorithms, sim, topology
from dectool.algorithms import State
from tests.algorithms.pacing import RING, N, quadratic, run_until, solve
from tests.mpi.window_ways import WAYS, by_way

AVERAGE = algorithms.AsynchronousModelAverage(0.1)
SPEEDS = sim.PerRank({rank: 1.0 + 0.37 * rank**1.5 for rank in range(4)})


@dataclasses.dataclass(frozen=True)
class AsynchronousModelAverage(algorithms.Algorithm):
    """The reference; its checkpoints are those of the versions with two windows of whole models."""

    lr: float
    period: int = 1
    asynchronous = True

    def window_name(self, average):
        return f"{self.name} {'odd' if average % 2 else 'even'}"

    def init(self, comm, x, grad):
        everybody = topology.complete(comm.size)
        comm.window(x, self.window_name(0), everybody)
        comm.window(x, self.window_name(1), everybody).iput(x)
        return State(x=x, c=x, average=1, under_way=True, since=0)

    def step(self, comm, s, grad):
        s = s.replace(x=s.x - self.lr * grad(s.x), since=s.since + 1)
        window = comm.windows[self.window_name(s.average)]
        puts = min(map(window.version, window.topology.in_neighbors(comm.rank)))
        if s.under_way and puts >= (s.average + 1) // 2:
            s = s.replace(x=s.x + (window.update() - s.c), under_way=False)
        if not s.under_way and s.since >= self.period:
            s = s.replace(c=s.x, average=s.average + 1, under_way=True, since=0)
            comm.windows[self.window_name(s.average)].iput(s.c)
        return s


def average_once(comm, algorithm, size):
    x = np.sin(np.arange(size) + 7.0 * comm.rank)
    s = algorithm.init(comm, x, np.zeros_like)
    while s.under_way:
        comm.elapse(1e-3)
        s = algorithm.step(comm, s, np.zeros_like)
    cells = comm.windows[algorithm.name].state_dict()["cells"].values()
    return x, s.x, sum(cell["content"][0].size for cell in cells)


ONCE = algorithms.AsynchronousModelAverage(0.1, period=10**9)


@pytest.mark.parametrize("n", [1, 4, 16])
def test_traffic_and_memory_do_not_grow_with_the_ranks(n):
    size = 1 << 14
    result = dectool.run(average_once, n, args=(ONCE, size))
    greetings = 256 * (n - 1)
    assert result.bytes / n == 8 * size * 2 * (n - 1) / n + greetings
    assert {held for *_, held in result.values} == {size + size // n}


@pytest.mark.parametrize("size", [1, 7, 11])
def test_shards_of_any_size(size):
    before, after, _ = zip(*dectool.run(average_once, 5, args=(ONCE, size)).values, strict=True)
    np.testing.assert_allclose(after, [np.mean(before, axis=0)] * 5, atol=1e-15)


def test_compression_keeps_the_sum():
    algorithm = dataclasses.replace(ONCE, compressor="minmax8")
    result = dectool.run(average_once, 4, args=(algorithm, 4001))
    before, after, _ = zip(*result.values, strict=True)
    np.testing.assert_allclose(sum(after), sum(before), atol=1e-14)
    assert np.ptp(after, axis=0).max() < 0.01
    assert result.bytes / 4 < 8 * 4001


@pytest.mark.slow
def test_stragglers_give_the_bits_of_the_reference():
    compute = sim.PerRank({2: 4.0}, sim.Exponential(1.0))
    found, expected = (
        [
            [s.x[0] for s in each]
            for each in run_until(40.0, one, quadratic(), RING, compute=compute)
        ]
        for one in (AVERAGE, AsynchronousModelAverage(0.1))
    )
    assert found == expected


@pytest.mark.slow
@pytest.mark.parametrize(
    "fault", [sim.Crash(rank=3, at=5.2, restart_after=4.0), sim.MessageLoss(0.02)], ids=repr
)
def test_averaging_resumes_after_a_fault(fault):
    network = sim.AlphaBeta(latency=0.3)
    h = solve(
        AVERAGE,
        steps=40,
        compute=sim.Constant(1.0),
        network=network,
        faults=[fault],
        missing="self",
    )
    assert len(h.state["average"]) == N
    assert min(h.state["average"]) > 10


def average_unevenly(comm):
    """Rank 0 takes no step, and the others leave a second average incomplete."""
    s = AVERAGE.init(comm, np.arange(7.0) + comm.rank, np.zeros_like)
    while comm.rank and s.average == 1:
        s = AVERAGE.step(comm, s, np.zeros_like)
    return s.x


@pytest.mark.parametrize("way", WAYS)
def test_a_rank_that_has_returned_still_averages_its_shard(cluster, way):
    found = cluster.run(by_way(average_unevenly, way), n=4).values
    np.testing.assert_array_equal(found[1:], [np.arange(7.0) + 1.5] * 3)


@pytest.mark.slow
@pytest.mark.usefixtures("no_torch_in_workers")
def test_on_elastic_workers():
    found = dectool.run(average_unevenly, n=2, backend="elastic").values
    np.testing.assert_array_equal(found[1], np.arange(7.0) + 0.5)


@pytest.mark.slow
@pytest.mark.parametrize("period", [1, 4, 29])
def test_a_checkpoint_with_whole_models_resumes(tmp_path, period):
    from tests.optim.test_checkpoint import STOP, equal, train

    def run(kind, begin):
        args = (str(tmp_path), kind(1.0, period), "SGD", begin, STOP + 10)
        return dectool.run(train, 4, args=args, compute=SPEEDS).values

    assert equal(run(AsynchronousModelAverage, 0), run(algorithms.AsynchronousModelAverage, STOP))
