"""Ranks of a script whose step counts differ are named, long before the timeout."""

import re

import pytest

from tests.integrations.launch import DECTOOL, ENV, SCRIPTS, call

pytestmark = pytest.mark.slow

ROUNDS = "--strategy=local_sgd:every=4"
IN_STEP = r"rank 0 .*waits in .*skips_a_step.py:\d+ in <module>: optimizer.step\(\)"
IN_LOG = r"rank 1 .*waits in allreduce.*skips_a_step.py:\d+ in <module>: dist.all_reduce"


@pytest.fixture
def run(tmp_path):
    def run(backend, *options, words=(), n=2, succeeds=False):
        if backend == "elastic":
            backend += f":checkpoint_dir={tmp_path}"
        script = SCRIPTS / "skips_a_step.py"
        command = [*DECTOOL, f"-n{n}", f"--backend={backend}", *options, script, *words]
        return call(*command, succeeds=succeeds)

    return run


def on_processes(backend):
    return pytest.param(backend, marks=pytest.mark.processes)


@pytest.mark.parametrize("backend", ["sim", on_processes("mpi"), on_processes("elastic")])
def test_a_round_against_the_scripts_collective(run, backend):
    output = run(backend, ROUNDS, words=["logs"])
    assert "rank 1 has taken 7 optimizer steps and rank 0 has taken 8" in output
    assert re.search(IN_STEP, output)
    assert re.search(IN_LOG, output)
    assert "model.join()" in output
    assert "timeout" not in output


@pytest.mark.parametrize("backend", ["sim", on_processes("mpi"), on_processes("elastic")])
def test_a_round_against_the_end_of_the_script(run, backend):
    output = run(backend, ROUNDS, "--missing=error")
    assert "rank 1 has taken 11 optimizer steps and rank 0 has taken 12" in output
    assert re.search(IN_STEP, output)
    assert re.search("rank 1 .* at the end of the script|of these, 1 returned", output)


@pytest.mark.parametrize("backend", [on_processes("mpi"), on_processes("elastic")])
def test_gossip_behind_a_slow_rank_is_no_deadlock(run, backend):
    """Counts differ while rank 2 sleeps, but the error is about the later, skipped step."""
    output = run(backend, "--strategy=atc", "--topology=ring", words=["slow", "logs"], n=4)
    assert "rank 1 has taken 5 optimizer steps and ranks 0, 2, 3 have taken 6" in output


@pytest.mark.processes
def test_between_nodes_the_proof_covers_the_progress_thread(run, monkeypatch):
    monkeypatch.setitem(ENV, "MPIR_CVAR_NOLOCAL", "1")  # MPICH then sees a node for each rank
    output = run("mpi", ROUNDS, words=["logs"])
    assert "rank 1 has taken 7 optimizer steps and rank 0 has taken 8" in output


def test_workers_of_a_sharded_model(run):
    output = run("sim", ROUNDS, "--ranks-per-worker=1", words=["fsdp", "logs", "before-backward"])
    assert "rank 1 has taken 7 optimizer steps and rank 0 has taken 8" in output


def test_a_round_in_flight_that_one_rank_never_begins(run):
    output = run("sim", "--strategy=eager_diloco:every=4")
    assert "rank 1 has ended the script before a round of" in output
    assert "rank 1 has taken 11 optimizer steps and rank 0 has taken 12" in output


def test_a_run_whose_rounds_all_complete_warns(run):
    output = run("sim", ROUNDS, words=["longer"], succeeds=True)
    assert "Warning: rank 1 has taken 13 optimizer steps and rank 0 has taken 14" in output


def test_an_asynchronous_strategy_allows_any_counts(run):
    assert "has taken" not in run("sim", "--strategy=adpsgd", succeeds=True)
