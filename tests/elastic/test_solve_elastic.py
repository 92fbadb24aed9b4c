"""``solve`` on the elastic backend: local data, an honest clock, and requeued jobs."""

import pytest

import dectool
from dectool import algorithms
from tests import on_processes as facts
from tests.problems.test_on_demand import create

pytestmark = pytest.mark.slow


@pytest.mark.nightly
def test_each_rank_loads_only_its_own_shard(elastic):
    options = {"steps": 60, "batch_size": 2, "stop": lambda record: record["step"] >= 9}
    method = algorithms.GTSAGA(lr=0.01)
    real = dectool.solve(method, create(facts.load_own), backend=elastic(), **options)
    facts.assert_as_simulated(real, dectool.solve(method, create(), **options))


@pytest.mark.nightly
def test_waits_for_stragglers_stay_in_the_recorded_time(elastic):
    facts.check_waits_are_recorded(elastic(), stop={"objective": -1.0})


def test_stop_lets_asynchronous_ranks_run_ahead(elastic, tmp_path):
    facts.check_ranks_run_ahead(elastic(), tmp_path, create())


@pytest.mark.nightly
def test_signals_save_the_step_that_the_ranks_have_reached(elastic, tmp_path):
    facts.check_signals_save(elastic(), tmp_path / "run.npz", create(facts.load_own), rank=2)
