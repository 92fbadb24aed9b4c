"""Passes and steps as CUDA graphs, with a stand-in for the graph; ``tests/gpu`` has real ones."""

from __future__ import annotations

from unittest import mock

import pytest

from dectool import topology
from tests.cuda.checks import checked, get_device
from tests.devices import programs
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


@pytest.mark.parametrize("backend", ["stacked", "sim"])
@pytest.mark.parametrize("name", graphs.LATE_CHANGES)
def test_a_run_does_not_end_with_a_graph_that_has_missed_a_change(gpus, name, backend):
    run_with_graphs(gpus, graphs.check_hidden_change_at_the_end, name, backend)


def test_no_checkpoint_has_the_steps_of_a_graph_that_has_missed_a_change(gpus):
    run_with_graphs(gpus, graphs.check_hidden_change_before_a_checkpoint)


@pytest.mark.parametrize("name", ["TEMPERATURE", "sharpness"])
def test_a_changed_setting_of_an_installed_package_ends_the_graphs(gpus, name):
    run_with_graphs(gpus, graphs.check_installed_setting, name)


@pytest.mark.parametrize("kind", graphs.MIXUPS)
def test_a_loss_reads_what_the_collator_has_drawn_for_its_batch(gpus, kind):
    run_with_graphs(gpus, graphs.check_collator, kind)


@pytest.mark.parametrize("replaces_memory", [False, True])
def test_a_pass_that_writes_a_shared_tensor_stays_ordinary(gpus, replaces_memory):
    run_with_graphs(gpus, graphs.check_shared_write, replaces_memory)


def test_a_capture_does_not_disturb_another_thread(gpus):
    run_with_graphs(gpus, graphs.check_other_thread)


@pytest.mark.parametrize("backend", ["stacked", "sim"])
def test_no_graph_outlives_an_interrupted_run(gpus, backend):
    run_with_graphs(gpus, graphs.check_interrupted_replay, backend)


@pytest.mark.parametrize("size", [1e-3, 0.2])
def test_a_graph_may_differ_as_little_as_repeated_ordinary_passes_do(gpus, size):
    run_with_graphs(gpus, graphs.check_rounding, size)


def test_graphs_that_are_freed_at_different_times_share_no_stream(gpus):
    run_with_graphs(gpus, graphs.check_nested_run)


def test_a_model_that_names_the_gpu_is_told_which_line_to_change(gpus):
    run_with_graphs(gpus, graphs.check_named_gpu)


def test_a_graph_keeps_the_memory_from_which_a_pass_moves_its_weights(gpus):
    def program(comm, where):
        from tests.cuda.stub.graphs import capture_addresses, emulate_graphs

        with emulate_graphs(capture_addresses):
            graphs.check_captured("moved weights")

    gpus.run(checked, n=1, args=(program,), timeout=120)


def count_forbidden_calls(comm, where):
    """Return the queries, waits and host bytes of each strategy's step as if it were captured."""
    from tests.cuda.stub.kernels import read_counters

    found = []
    for strategy in programs.CAPTURED:
        *_, step = programs.trainer(comm, where, strategy)
        for _ in range(3):
            step()
        device = get_device(comm, where)
        before = read_counters()
        with (
            mock.patch.object(device, "is_capturing", return_value=True),
            mock.patch.object(device, "is_done", wraps=device.is_done) as query,
        ):
            step()
        after = read_counters()
        host_bytes = after.host_bytes - before.host_bytes
        found.append((query.call_count, after.waits - before.waits, host_bytes))
    return found


def test_a_captured_step_makes_no_call_that_a_capture_forbids(gpus):
    result = gpus.run(checked, args=(count_forbidden_calls,), topology=topology.ring(2))
    assert result.values == [[(0, 0, 0)] * len(programs.CAPTURED)] * 2
