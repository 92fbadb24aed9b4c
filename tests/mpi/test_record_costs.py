"""What the records of a solve cost on MPI: their exchanges, and the advice where they dominate."""

from unittest import mock

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems
from dectool._solve.arguments._among import Judged
from dectool._solve.arguments._record_interval import advise_interval
from dectool._solve.records._shard_meter import Measurement, ShardMeter

DIM, RECORDS = 1000, 20
"""One mean is a small message, and those of a block together a large one."""


def measure_both_ways(comm):
    """Return the summaries of single records and of a block, and the exchanges of the block."""
    result = np.empty(DIM)
    problem = problems.from_functions(
        lambda x, b: np.sum((x - b) ** 2) / 2,
        [np.random.default_rng(rank).normal(size=DIM) for rank in range(comm.size)],
        grad=lambda x, b: np.subtract(x, b, out=result),
        shape=DIM,
    )
    measurement = Measurement(problem, Judged(problem, None), False, False, None, False)
    iterates = [*comm.rng("iterates").normal(size=(RECORDS, DIM))]
    are_extra = [record == 3 for record in range(RECORDS)]
    meter = ShardMeter(comm, None, measurement, None, None, interrupts=False)
    single = [
        meter.measure(x, None, is_extra=flag) for x, flag in zip(iterates, are_extra, strict=True)
    ]
    meter = ShardMeter(comm, None, measurement, None, None, interrupts=False)
    with mock.patch.object(meter, "_communicate", wraps=meter._communicate) as exchange:
        block = meter.measure_block(iterates, [None] * RECORDS, are_extra)
    return single, block, exchange.call_count


@pytest.mark.parametrize(("ranks_per_node", "expected"), [(None, 3), (4, 7)])
def test_a_block_shares_its_exchanges_and_keeps_the_bits(cluster, ranks_per_node, expected):
    ranks = cluster.run(measure_both_ways, ranks_per_node=ranks_per_node).values
    for single, block, exchanges in ranks:
        np.testing.assert_equal(block, single)
        assert exchanges == expected


def test_large_states_reach_the_recorder_unchanged(cluster):
    problem = problems.Averaging(np.random.default_rng(0).normal(size=(3, 20_000)))
    options = {"steps": 4, "x0": np.zeros(20_000, np.float32), "stop": {"change": 0.0}}
    real = dectool.solve(algorithms.DIGing(0.1), problem, backend=cluster, **options)
    simulated = dectool.solve(algorithms.DIGing(0.1), problem, **options)
    np.testing.assert_equal(dict(real.state), dict(simulated.state))
    np.testing.assert_array_equal(real["consensus_error"], simulated["consensus_error"])


LARGE = problems.Averaging(np.zeros((2, 100_000)))
MANY_SHARDS = problems.LeastSquares(np.ones((16_000, 1)), np.ones(16_000), n=16)


@pytest.mark.parametrize(
    ("problem", "message"),
    [
        (LARGE, "200,000 elements.*record_every=20,"),
        (MANY_SHARDS, "1,000 samples in each process.*all 16,000.*record_every=10,"),
    ],
    ids=["large model", "full gradients"],
)
def test_records_that_dominate_warn_before_the_processes_start(problem, message):
    with pytest.raises(RuntimeWarning, match=message):
        dectool.solve(algorithms.DGD(0.1), problem, steps=2000, backend="mpi")


@pytest.mark.parametrize(
    ("problem", "steps", "ranks_per_meter"),
    [
        (LARGE, 200, 2),
        (LARGE, 10**6, 0),
        (MANY_SHARDS, 1000, 16),
        (MANY_SHARDS, 10**6, 1),
        (problems.Averaging(np.zeros((2, 1000))), 10**6, 2),
    ],
    ids=["short", "simulated", "few samples", "own shards", "small"],
)
def test_other_runs_get_no_advice(problem, steps, ranks_per_meter, recwarn):
    advise_interval([], problem, steps, None, None, ranks_per_meter)
    assert not recwarn.list
