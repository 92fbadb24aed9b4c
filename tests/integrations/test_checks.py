"""The checks of a script's step counts and replicas: silent on correct runs, precise on faults."""

import re

import pytest

from tests.integrations.launch import DECTOOL, SCRIPTS, call, written

pytestmark = [pytest.mark.slow, pytest.mark.processes]

SCRIPT = SCRIPTS / "checked.py"
BACKENDS = [
    "sim",
    "mpi",
    "elastic",
]


@pytest.fixture(autouse=True)
def _in_a_new_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run(scenarios, *options, strategy="local_sgd:every=4"):
    """Return the output, with each line of the script replaced by the word in its comment."""
    output = call(*DECTOOL, SCRIPT, "--strategy", strategy, *options, "--", *scenarios)
    lines = SCRIPT.read_text().splitlines()
    return re.sub(
        r"[\w/.-]*checked.py, line (\d+)",
        lambda match: f"<{lines[int(match[1]) - 1].partition('  # ')[2]}>",
        output,
    )


def test_correct_scripts_get_no_warning():
    scenarios = ["local_tensors", "local_steps_before_and_after", "overflows"]
    scenarios += ["several_optimizers", "nested_steps_and_closures", "exact_resume_within_a_round"]
    assert "Warning" not in run(scenarios, "-n", 2)


@pytest.mark.parametrize("backend", BACKENDS)
def test_each_fault_is_named_with_its_line(backend):
    scenarios = ["load_on_rank_0_after_wrapping", "step_past_the_wrapper", "save_moving_averages"]
    scenarios += ["resume_without_the_strategy", "save_copies_within_a_round"]
    output = run(scenarios, "-n", 2, "--backend", backend)
    assert "start with different models: '0.weight' of the model wrapped at <wrap>" in output
    assert "after a missed step, the ranks agree at [5, 9]" in output
    assert "optimizer steps (<miss>), so rounds end at the script's steps 5, 9, ..." in output
    assert "(<resume>) resumes after step 3, so rounds end at the script's steps 7, 11," in output
    assert set(re.findall(r"<(.*)> saves a copy", output)) == {"state", "module", "list"}
    assert "rank 0 saved its own model after step 2 (<save>)" in output
    assert "not the mean; stop at the end of a round: the last one had 3 of its 4 steps" in output


@pytest.mark.parametrize(
    ("strategy", "message"),
    [
        ("allreduce", "'1.running_var' of the model wrapped at <buffers> differs between ranks 0"),
        ("awc", "not the mean; to save or evaluate the mean, enter `with model.averaged():`"),
    ],
)
def test_different_replicas_are_reported_without_a_save(strategy, message):
    assert message in run(["change_a_buffer_at_the_end"], "-n", 2, strategy=strategy)


def test_shards_and_models_that_never_train_are_checked():
    output = run(["sharded_faults", "sum_shard_norms"], "-n", 4, "--ranks-per-node", 2)
    assert set(re.findall(r"<(.*)> reduces over several workers", output)) == {"norm"}
    assert "same values in different shards of 'weight' of the model wrapped at <shard>" in output
    assert "'bias' of the model wrapped at <shard> differs between ranks 0 and 2" in output
    assert "start with different models" not in output
    assert "(<trial>) as a step, so rounds end at the script's steps 3, 7, ..." in output


STUDENT = """
    import torch, torch.distributed as dist
    from torch.nn.parallel import DistributedDataParallel as DDP

    def main():
        dist.init_process_group("gloo")
        torch.manual_seed(dist.get_rank())
        student = DDP(torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 2)))
        teacher = DDP(torch.nn.Linear(2, 2)).requires_grad_(False)
        sgd = torch.optim.SGD(student.parameters(), 0.1)
        for x in torch.utils.data.DataLoader(torch.randn(8, 2), num_workers=1):
            student.requires_grad_(True).zero_grad()
            (student(x) - teacher(x)).square().sum().backward()
            {frozen}.requires_grad_(False)
            sgd.step()
            teacher.module.weight.lerp_(student.module[0].weight.detach(), 0.1)
        weights = torch.cat([p.detach().flatten() for p in student.parameters()])
        dist.all_reduce(mean := weights / 2)
        assert torch.equal(mean, weights)

    main()
"""


@pytest.mark.parametrize(
    ("frozen", "check"), [("student", []), ("student.module[0]", []), ("student", ["--check"])]
)
def test_a_student_frozen_before_its_step_agrees_and_its_deleted_teacher_is_named(
    frozen, check, tmp_path
):
    script = written(tmp_path, STUDENT.format(frozen=frozen))
    options = ["-n", 2, "--strategy", "local_sgd:every=4", *check]
    output = " ".join(call(*DECTOOL, script, *options, succeeds=not check).split())
    assert re.search(r"'weight' of the model wrapped at \S*script.py, line 9 differs", output)
