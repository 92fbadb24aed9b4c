"""Passes as CUDA graphs, with a stand-in for the graph; ``tests/gpu`` has real ones."""

from __future__ import annotations

import pytest

from tests.cuda.checks import checked
from tests.problems import graphs

pytestmark = pytest.mark.cuda_build


def run_with_graphs(gpus, check, *args):
    def program(comm, where):
        from tests.cuda.stub.graphs import emulate_graphs

        with emulate_graphs():
            return check(*args)

    return gpus.run(checked, n=1, args=(program,), timeout=120).values[0]


@pytest.mark.parametrize("name", graphs.CAPTURED)
def test_graphs_have_the_results_of_ordinary_passes(gpus, name):
    run_with_graphs(gpus, graphs.check_captured, name)


@pytest.mark.parametrize("layer", graphs.DECLINED)
def test_a_pass_that_may_not_repeat_stays_ordinary(gpus, layer):
    run_with_graphs(gpus, graphs.check_declined, layer)


def test_a_changed_temperature_ends_the_graph_of_vmap(gpus):
    run_with_graphs(gpus, graphs.check_temperature_under_vmap)


def test_a_graph_that_has_missed_a_change_raises(gpus):
    run_with_graphs(gpus, graphs.check_hidden_change)


def test_a_step_can_change_the_weights_of_the_loss(gpus):
    run_with_graphs(gpus, graphs.check_changed_loss)
