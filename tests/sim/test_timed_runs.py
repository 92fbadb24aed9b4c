"""A record of an asynchronous run shows the run at its time, and does not affect it."""

import pytest

from tests.sim import timed_runs

ADDS_DURING_INIT = 243

pytestmark = pytest.mark.slow
each_family = pytest.mark.parametrize("seed", range(4), ids=timed_runs.FAMILIES)
each_network = pytest.mark.parametrize("network", timed_runs.NETWORKS)


@pytest.mark.parametrize("seed", [*range(24), ADDS_DURING_INIT])
def test_records_equal_those_of_a_loop_over_events(seed):
    timed_runs.check_against_loop(seed)


@each_family
def test_halving_the_interval_changes_no_record(seed):
    timed_runs.check_halving(timed_runs.generate_case(seed))


@pytest.mark.sample(8)
@each_network
@each_family
def test_records_do_not_reorder_simultaneous_events(seed, network):
    timed_runs.check_halving_with_ties(seed, network)


@pytest.mark.sample
@each_network
@pytest.mark.parametrize("method", timed_runs.BUILT_IN)
def test_records_do_not_affect_a_built_in_method(method, network):
    timed_runs.check_halving_with_ties(1, network, method)
