"""Advice, and no verdict, where the scale of a Trainer's loss depends on the strategy."""

import json
import sys

import pytest

from dectool import Comparison
from dectool.backends.mpi.job._variables import mpiexec
from tests.integrations.launch import DECTOOL, SCRIPTS, call, forking_torchrun, written

pytestmark = pytest.mark.slow

KINDS = SCRIPTS / "trainer_losses.py"
SCALED = ["accumulated", "moved", "passed on", "mean function", "own", "ignored"]
RIGHT = [
    *("gpt2", "number", "clamped", "no keywords", "turned off"),
    *("dropped", "own dropped", "smoothed", "share function"),
]
ADVICE = "the scale of Trainer's loss depends on the strategy"

RUN_SCRIPT = """
    import sys, warnings
    import dectool

    if __name__ == "__main__":
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            dectool.run_script(sys.argv[1], 2, strategy="localsgd:2", args=sys.argv[2:])
        for warning in caught:
            print(f"{warning.category.__name__}: {warning.message}")
"""

TRAIN = """
    import sys, torch, transformers

    class Model(torch.nn.Linear):
        def forward(self, x, labels, **kwargs):
            return {"loss": torch.nn.functional.cross_entropy(super().forward(x), labels)}

    torch.manual_seed(0)
    rows = [{"x": x, "labels": int(x.argmax())} for x in torch.randn(32, 3)]
    options = transformers.TrainingArguments(
        "out", max_steps=8, learning_rate=0.1, per_device_train_batch_size=4, eval_steps=2,
        eval_strategy="steps", save_strategy="no", report_to="none", disable_tqdm=True,
        use_cpu=True, average_tokens_across_devices="--true-loss" not in sys.argv)
    transformers.Trainer(Model(3, 3), options, train_dataset=rows, eval_dataset=rows).train()
"""

DOUBLED_UNDER_DDP = """
    import torch
    from dectool import optim
    from dectool.integrations.script import _state

    torch.distributed.init_process_group("gloo")
    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(3, 1))
    factor = 1 if isinstance(_state.current().options.strategy, optim.LocalSGD) else 2
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    for _ in range(4):
        (factor * model(torch.ones(3) + torch.distributed.get_rank()).square().sum()).backward()
        optimizer.step()
        optimizer.zero_grad()
"""


def read(folder):
    return json.loads((folder / "results.json").read_text())


def study(folder, *args, text=TRAIN):
    options = "-n", 2, "--network=1Gbps", "--compute=constant:1ms", "--seeds=1", "-j", 1
    strategies = "--strategy=ddp", "--strategy=localsgd:2"
    command = *DECTOOL[:-1], "compare", written(folder, text), *options, *strategies
    output = call(*command, "-o", folder / "study", "--", *args, preload=True)
    return " ".join(output.split()), Comparison.load(folder / "study/comparison.json")


def test_only_a_loss_that_ignores_the_count_gets_advice(tmp_path):
    runner = written(tmp_path, RUN_SCRIPT)
    output = call(sys.executable, runner, KINDS, tmp_path, *RIGHT, *SCALED)
    assert read(tmp_path)["advised"] == SCALED
    (line,) = (line for line in output.splitlines() if ADVICE in line)
    assert line.startswith("AdviceWarning: ")
    assert "factor of 2" in line
    assert "average_tokens_across_devices=False" in line


def test_a_watched_loss_keeps_the_bits_of_torchrun(tmp_path):
    names = [name for name in [*RIGHT, *SCALED, "compiled"] if not name.startswith("own")]
    ours = tmp_path / "ours"
    call(*DECTOOL, KINDS, "-n", 2, "--strategy=allreduce", "--", ours, *names)
    call(*forking_torchrun(2, "transformers.trainer"), KINDS, tmp_path, *names, preload=True)
    assert read(ours)["numbers"] == read(tmp_path)["numbers"]
    assert read(ours)["advised"] == [name for name in SCALED if name in names]


def test_one_rank_gets_no_advice(tmp_path):
    output = call(*DECTOOL, KINDS, "-n", 1, "--strategy=allreduce", "--", tmp_path, "ignored")
    assert ADVICE not in output


@pytest.mark.parametrize("launcher", ["dectool", "mpiexec"])
def test_our_trainer_gives_the_advice_once(launcher, tmp_path):
    command = [*DECTOOL, KINDS, "-n", 2, "--"]
    if launcher == "mpiexec":
        text = f"import dectool, runpy; dectool.init(); runpy.run_path({str(KINDS)!r})"
        command = [mpiexec(), "-n", 2, sys.executable, written(tmp_path, text)]
    assert call(*command, tmp_path, "own").count(ADVICE) == 1


def test_the_advice_does_not_fail_a_check(tmp_path):
    script = written(tmp_path, TRAIN)
    output = call(*DECTOOL, script, "-n", 2, "--strategy=localsgd:2", "--check")
    assert ADVICE in " ".join(output.split())


def test_a_study_finds_a_factor_from_the_first_losses_alone(tmp_path):
    output, comparison = study(tmp_path, text=DOUBLED_UNDER_DDP)
    assert comparison.about["loss_scales"] == {"ddp": 2}
    assert "Cannot tell: the losses have different scales" in output


def test_a_study_gives_no_verdict_also_from_stored_runs(tmp_path):
    for _ in range(2):
        output, comparison = study(tmp_path)
        assert comparison.about["loss_scales"] == {"ddp": 2}
        assert "Cannot tell: the losses have different scales" in output
        assert output.count(ADVICE) == 1
        assert "better" not in output.replace("lower is better", "")


def test_the_setting_restores_the_comparison(tmp_path):
    output, comparison = study(tmp_path, "--true-loss")
    assert "loss_scales" not in comparison.about
    assert "scale" not in output
    assert comparison.ranking()["localsgd:2"].speedup > 0
