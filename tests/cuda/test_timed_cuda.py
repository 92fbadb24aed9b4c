"""Timed runs on GPUs whose ranks step at their own pace."""

from contextlib import nullcontext

import pytest

from benchmarks.simulation.asynchronous_mpi import CASES
from dectool.errors import AdviceWarning
from tests import timed_processes as facts

pytestmark = [pytest.mark.cuda_build, pytest.mark.slow, pytest.mark.usefixtures("no_races")]


@pytest.mark.sample(2)
@pytest.mark.parametrize("name", CASES)
def test_the_classes_of_the_manual_train_with_stragglers(gpus, name):
    # Point-to-point messages, and the compression of float64, go through the host.
    uses_host = name.startswith("Ringmaster") or name == "Gossip, compressed"
    with pytest.warns(AdviceWarning, match="falls back") if uses_host else nullcontext():
        facts.check_trains(gpus, name, device="cuda")


def test_stop_sees_what_was_added_to_a_waiting_rank(gpus):
    facts.check_stop_sees_the_window(gpus, device="cuda")


def test_a_deadlock_has_the_history(gpus):
    facts.check_deadlock_has_history(gpus, device="cuda", **facts.DEADLOCKS["timeout"])
