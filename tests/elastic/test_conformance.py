"""Without failures, the elastic backend does what the simulator does, and needs no MPI."""

from __future__ import annotations

import contextlib
import sys

import numpy as np
import pytest

import dectool
from dectool import testing, topology
from dectool.errors import UnsupportedOperation
from dectool.testing import strategies
from tests.channels import assert_as_simulated
from tests.clusters import choose_timeout
from tests.elastic import programs
from tests.elastic.pool import Pool

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def pool():
    with contextlib.closing(Pool(8)) as pool:
        yield pool


@pytest.fixture(scope="module")
def cases(pool):
    return strategies.builtin_cases(testing.BackendRunner(pool))


@pytest.mark.parametrize("check", testing.CHECKS, ids=lambda check: check.name)
def test_the_conformance_suite_passes(pool, elastic, small_suite, check):
    # Records go to the launcher, which the pool replaces.
    backend = elastic() if check.name.startswith("solve") else pool
    check(testing.BackendRunner(backend, timeout=choose_timeout(check)))


@pytest.mark.sample(10)  # test_training_equals_the_simulator has every synchronous strategy
@pytest.mark.parametrize("name", strategies.builtin_cases())
@pytest.mark.parametrize("check", strategies.CHECKS)
def test_the_strategy_suite_passes(cases, name, check):
    strategies.CHECKS[check](cases[name])


def test_random_programs_with_votes_equal_the_simulator(pool):
    runner = testing.BackendRunner(pool, missing="self")
    assert testing.check_random_programs(runner, testing.SIM, 20, 0, most=4) == 20


@pytest.mark.parametrize("missing", ["error", "self"])
def test_training_equals_the_simulator(elastic, missing):
    hazards = {"loss", "crash", "restart", "loss of rank 0"} if missing == "self" else set()
    chosen = {
        name: (case.strategy, case.optimizer)
        for name, case in strategies.builtin_cases().items()
        if hazards.isdisjoint(case.strategy.tolerance.fatal)
        and not (hazards and case.strategy.tolerance.biased)
        and name not in ("ADPSGD", "AsynchronousLocalSGD", "OverlapSGP", "WindowAverage")
    }
    options = {"args": (chosen, 9), "ranks_per_node": 2, "topology": topology.ring(4)}
    real = dectool.run(programs.train_each, backend=elastic(), missing=missing, **options)
    simulated = dectool.run(programs.train_each, **options)
    for ours, theirs in zip(real.values, simulated.values, strict=True):
        assert [name for name in chosen if ours[name].tobytes() != theirs[name].tobytes()] == []


def test_a_strategy_that_a_fault_would_bias_is_refused(elastic):
    case = strategies.builtin_cases()["GradientTracking"]
    options = {"args": ({"": (case.strategy, case.optimizer)}, 1), "topology": topology.ring(4)}
    with pytest.raises(dectool.errors.UnsupportedOperation, match=r"permanent.*missing='error'"):
        dectool.run(programs.train_each, backend=elastic(), missing="self", **options)


def test_a_channel_alters_every_operation_as_on_sim(elastic):
    assert_as_simulated(elastic(), without=["recv_any"])


def test_recv_any_is_refused_with_the_way_out(pool):
    with pytest.raises(UnsupportedOperation, match="recv_any; use backend='sim' or 'mpi'"):
        dectool.run(lambda comm: comm.recv_any(), 2, backend=pool)


def test_a_trace_has_every_message(elastic):
    def program(comm):
        comm.iallreduce(comm.neighbor_allreduce(np.ones(100))).wait()
        with comm.window(np.ones(3), "w") as window:
            window.put()

    traces = [dectool.run(program, 3, backend=one, trace=True).trace for one in (elastic(), "sim")]
    real, simulated = ([(m.source, m.dest, m.nbytes) for m in one.messages] for one in traces)
    assert sorted(real) == sorted(simulated)


@pytest.mark.usefixtures("no_torch_in_workers")
def test_workers_load_no_mpi_and_forward_their_output(capsys):
    def program(comm):
        print(f"from rank {comm.rank}")
        return comm.allreduce(1, "sum"), "mpi4py" in sys.modules

    assert dectool.run(program, 2, backend="elastic").values == [(2, False)] * 2
    assert sorted(capsys.readouterr().out.splitlines()) == ["from rank 0", "from rank 1"]
