"""optim.DistributedDataParallel against PyTorch's class, on generated training programs."""

import re

import pytest

from tests.integrations.hook_checks import run_check
from tests.integrations.launch import call, torchrun
from tests.optim.differential import feedback
from tests.optim.differential.optimizers import OPTIMIZERS
from tests.optim.differential.programs import BUFFER_EVENTS, EVENTS, LOOPS, MODULES, PARTS, Program

COUNT, BATCH = 60, 20


def test_the_programs_of_this_test_have_every_ingredient():
    used = set()
    for program in map(Program.draw, range(COUNT)):
        used |= {program.optimizer, program.part, *program.modules, *program.loop}
        used = used.union(*program.events)
    assert used == {*OPTIMIZERS, *PARTS, *MODULES, *LOOPS, *EVENTS, *BUFFER_EVENTS}


@pytest.mark.slow
def test_error_feedback_loses_nothing_of_unused_parameters(cluster, tmp_path):
    cluster.run(run_check, n=2, args=("cpu", feedback.check_some, str(tmp_path)), timeout=120)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.sample(1)
@pytest.mark.parametrize("first", range(0, COUNT, BATCH))
def test_strategies_with_ddps_update_give_its_weights_or_refuse_by_name(first):
    output = call(*torchrun(2), "-m", "tests.optim.differential.compare", first, BATCH)
    verdicts = re.findall(r"^(\w+): (\d+) (.+)$", output, re.MULTILINE)
    counts = {(name, verdict): int(number) for name, number, verdict in verdicts}
    assert counts["AllReduce", "equal"] == BATCH
    assert counts["feedback", "conserved"] == counts["hook", "conserved"] == BATCH
    for name in ("ATC", "DiLoCo"):
        assert counts[name, "equal"] + counts[name, "refused"] == BATCH
