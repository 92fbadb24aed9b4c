"""A worker of ``spawn`` that waits lets the other ranks run, or raises and names the way out."""

import pytest

from tests.integrations.launch import DECTOOL, SCRIPTS, call

pytest.importorskip("torch")

pytestmark = pytest.mark.slow


def run(part, backend="sim"):
    # With a compute model, only sleeps and waits take simulated time.
    options = ["--compute", "constant:1ms"] if backend == "sim" else []
    command = [*DECTOOL, SCRIPTS / "spawned_waits.py", "-n", 2, "--backend", backend, *options]
    output = call(*command, "--", part, backend, preload=True)
    assert output.count("all workers have ended") == 1
    return output


def test_workers_wait_for_each_other_on_the_simulated_clock():
    run("run_together")


def test_what_a_worker_changes_reaches_neither_the_parent_nor_later_workers():
    run("run_twice")


def test_a_parent_that_sends_after_its_workers_have_timed_out_is_refused():
    run("run_too_late")


def test_a_thread_of_the_parent_reads_while_the_workers_run():
    assert run("run_with_reader").count("a rank exits") == 2


@pytest.mark.parametrize("backend", ["sim", pytest.param("mpi", marks=pytest.mark.processes)])
def test_a_wait_that_no_worker_can_end_names_the_way_out(backend):
    run("run_in_vain", backend)
