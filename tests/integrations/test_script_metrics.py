"""What one run of a script shows: its metrics, its length and its model."""

import json
import random

import numpy as np
import pytest

import dectool
from dectool import sim
from dectool._studies._storage import Reader
from dectool.errors import ArgumentError
from dectool.integrations.script._launch import checked_options
from dectool.integrations.script.clock._readings import _HARMLESS
from dectool.integrations.script.study._length import find_length, lengthen
from dectool.integrations.script.study._metrics import Metrics
from dectool.integrations.script.study._output_parser import find_pairs, to_plain
from dectool.integrations.script.study._study import ScriptRunner
from tests.integrations.launch import written

pytest.importorskip("torch")


def create_outcome(*ranks, scalars=None, timed=()):
    """Return a run of four steps, whose ranks have printed texts by step."""
    marks = np.repeat(np.arange(5.0), 3)
    logs = {
        str(rank): {"marks": marks, "loss": np.array([1, 3.0, 4, 1.0]), "output": output}
        for rank, output in enumerate(ranks)
    }
    if scalars:
        logs["0"]["scalars"] = json.dumps(scalars)
    return {"logs": logs, "timing": {"printed": timed}}


def read_values(outcome, *names):
    """Return the description of a run, and the values of the metric that it is ranked by."""
    metrics = Metrics(names)
    about = metrics.describe(outcome)
    values = metrics.read(outcome)["records"][about["metric"]]
    return about, values[~np.isnan(values)].tolist()


PAIRS = {
    "Epoch 3/10 | Val Loss: 0.25, Best Val Acc: 92.5%": {"Val Loss": 0.25, "Best Val Acc": 92.5},
    "{'val_loss': np.float64(0.25), 'f1': '0.5'}": {"val_loss": 0.25, "f1": 0.5},
    "a=tensor(0.25, device='cpu') b=tensor([-1e-3])": {"a": 0.25, "b": -1e-3},
    '{"val": {"loss": 2, "mAP@0.5": 0.3}}': {"val loss": 2, "val mAP@0.5": 0.3},
    "\x1b[1mppl\x1b[0m 1,227.5 top-1 70 top 5 acc 90": {
        "ppl": 1227.5,
        "top-1": 70,
        "top 5 acc": 90,
    },
    "val loss inf, info 3": {"val loss": np.inf, "val info": 3},
    "train loss 1 acc 2 - val loss 3 acc 4": {
        "train loss": 1,
        "train acc": 2,
        "val loss": 3,
        "val acc": 4,
    },
    "Acc@1 93.1 (92.8) Acc@5:99.1 (0.2)": {"Acc@1": 92.8, "Acc@5": 99.1},
    "Test set: Mean loss: 0.5, Accuracy: 49/50 (98%)": {"Test Mean loss": 0.5, "Test Accuracy": 98},
    "2031-01-02 10:11:12,345 INFO finished with val_acc=0.5.": {"val_acc": 0.5},
    " 50%|##| 1/2 [00:01<00:01, 1.0it/s, loss=0.5, v_num=0]": {"loss": 0.5, "v_num": 0},
    "New best! Val Acc (%): 92": {"best Val Acc (%)": 92},
    "saved resnet50 to run-3/v1.2/model_7.pt as float32": {},
}


def test_pairs_are_found_in_common_formats():
    for line, expected in PAIRS.items():
        assert {pair.label: pair.value for pair in find_pairs(to_plain(line))} == expected, line


STYLES = {
    "val_loss": (
        "step 2: train loss 9.1, val loss {x}\nsaving checkpoint to out\n"
        "iter 2: loss 9.3, time 31.20ms, mfu -100.00%\n"
    ),
    "test_acc_1": (
        "Epoch: [0][1/2]\tTime  0.3 ( 0.3)\tLoss 6.9e+00 (6.9e+00)\tAcc@1   9.00 (  9.00)\n"
        "Test: [ 1/12]\tTime  0.1 ( 0.1)\tLoss {x}e+00 ({x}e+00)\tAcc@1   7.00 (  7.00)\n"
        "Test: [11/12]\tTime  0.1 ( 0.1)\tLoss {x}e+00 ({x}e+00)\tAcc@1   8.00 (  7.50)\n"
        " *   Acc@1 {x} Acc@5 5{x}\n"
    ),
    "eval_loss": (
        "{{'loss': '9.1', 'grad_norm': '1.2', 'learning_rate': '5e-05', 'epoch': '{x}'}}\n"
        "\r 50%|##  | 2/4 [00:01<00:01,  2.0it/s]\x1b[A\r   \r"
        "{{'eval_loss': '{x}', 'eval_runtime': '{x}', 'eval_samples_per_second': '{x}'}}\n"
    ),
    "val_acc": "\rEpoch 1: 100%|####| 2/2 [00:01<00:00, 2.0it/s, v_num=0, val_acc={x}]",
    "Test Acc@1": (
        "Train: 0 [   1/2 (100%)]  Loss: 6.91 (6.92)  Time: 0.3s,  9.1/s  (0.3s,  9.1/s)\n"
        "Test: [   0/9]  Time: 0.1 (0.1)  Loss:   6.9 ( 6.9)  Acc@1:   7.000 (  7.000)\n"
        "Test: [   9/9]  Time: 0.1 (0.1)  Loss:   6.8 ( {x})  Acc@1:   0.000 (  {x})\n"
        "Current checkpoints:\n ('./output/train/checkpoint-0.pth.tar', 12.5)\n\n"
        '*** Best metric: 12.5 (epoch 0)\n--result\n"validation": {{\n "top1": 12.5,\n'
    ),
    "Val Acc": "Val Loss: {x} Val Acc: {x}% lr {x} val time {x}\nBest Val Acc: 9{x}\n",
}


@pytest.mark.parametrize("name", STYLES)
def test_the_default_metric_is_the_held_out_result(name):
    outcome = create_outcome({2: STYLES[name].format(x=1.5), 4: STYLES[name].format(x=2.5)})
    about, values = read_values(outcome)
    assert [about["metric"]] == Metrics([name]).names
    assert values == read_values(outcome, name.upper())[1] == [1.5, 2.5]
    assert "2.5" in about["lines"][about["metric"]]
    assert about["warnings"] == []
    assert not any(word in " ".join(about["labels"]) for word in ("time", "best", "lr", "second"))


def test_a_name_that_training_and_evaluation_share_means_the_latter():
    text = STYLES["test_acc_1"]
    # Rank 1 prints no total, so its batches do not count.
    others = {4: text.format(x=2.5).rpartition(" *")[0]}
    outcome = create_outcome({2: text.format(x=1.5), 4: text.format(x=2.5)}, others)
    assert read_values(outcome, "acc@1")[1] == [1.5, 2.5]
    assert read_values(outcome, r"Acc@1 +(\S+)")[1] == [1.5, 2.5]


def test_the_training_loss_is_ranked_without_a_held_out_curve():
    for output in (
        {4: "test beams 2"},
        {2: "train acc 1", 4: "train acc 2"},
        {2: "dice loss 1", 4: "dice loss 2"},
        {1: "acc 1", 2: "acc 2", 3: "acc 3", 4: "acc 4"},
        {1: "val acc 1", 2: "val acc 2"},
        {2: "val acc 1", 4: "val acc 1"},
        {2: "acc 1, loss 7, best val acc 1", 4: "acc 2, loss 8, best val acc 2"},
    ):
        about, values = read_values(create_outcome(output))
        assert (about["metric"], values) == ("loss", [3, 1])


@pytest.mark.parametrize(
    ("every_epoch", "at_the_end", "expected"),
    [
        ("", "test acc 2", "test_acc"),
        ("Train/Val Loss: {x}", "Training accuracy 1\nTest accuracy 0.9", "test_accuracy"),
        ("Validation\n  ssim: {x}\n  psnr: {x}", "", "psnr"),
        ("Accuracy: {x}", "", "accuracy"),
        ("val/box_loss {x}\nmetrics/recall {x}\nmetrics/mAP_50 {x}", "", "metrics_map_50"),
        ("eval_loss {x}, eval_f1 {x}", "", "eval_f1"),
        ("auc {x}\nval_auc {x}", "", "val_auc"),
        ("acc {x}\nval loss {x}", "", "val_loss"),
    ],
)
def test_the_score_of_an_evaluation_is_preferred_to_losses(every_epoch, at_the_end, expected):
    output = {2: every_epoch.format(x=1), 4: f"{every_epoch.format(x=2)}\n{at_the_end}"}
    assert read_values(create_outcome(output))[0]["metric"] == expected


def test_ranks_are_averaged_and_two_values_of_a_step_are_reported():
    outcome = create_outcome({2: "val acc 1", 4: "val acc 9\nval acc 2"}, {4: "val acc 4"})
    about, values = read_values(outcome)
    assert values == [1, 3]
    (warning,) = about["warnings"]
    assert "step 4, such as in 'val acc 9'; the last one counts, in 'val acc 2'" in warning


def test_a_pattern_reads_whole_numbers_and_any_name_gets_a_column():
    outcome = create_outcome(
        {0: "eval_delay=0", 4: "a: np.float64(0.25) b: 1.5e-3 time 12ms error 7"}
    )
    assert read_values(outcome, r"a: (\S+)")[1] == [0.25]
    assert read_values(outcome, r"b: (\d+\.\d+)")[1] == [1.5e-3]
    records = Metrics(["Time", "b"]).read(outcome)["records"]
    assert {name: column[-1] for name, column in records.items()} == {
        **dict.fromkeys(("step", "time", "bytes", "exposed"), 4),
        "loss": 1,
        "printed_time": 12,
        "b": 1.5e-3,
        "printed_error": 7,
    }


def test_a_progress_bar_counts_only_if_nothing_else_has_the_metric():
    bars = {step: STYLES["val_acc"].format(x=step) for step in (2, 3, 4)}
    timed = [_HARMLESS["tqdm"]]
    assert Metrics([]).find_timed(create_outcome(bars, timed=timed)) == "val_acc"
    for tag in ("val_acc", "Loss/val"):
        scalars = {tag: [[2, 0.5], [4, 0.25]], "val/time": [[2, 1], [4, 2]]}
        outcome = create_outcome(bars, scalars=scalars, timed=timed)
        about, values = read_values(outcome)
        assert (list(about["lines"].values()), values) == ([tag], [0.5, 0.25])
        assert Metrics([]).find_timed(outcome) == ""
        assert Metrics(["val time"]).find_timed(outcome) == "val_time"


def test_a_value_logged_by_step_and_by_epoch_means_the_epochs():
    scalars = {
        "val_loss_step": [[2, 7], [2, 8], [4, 5], [4, 6]],
        "val_loss_epoch": [[2, 3], [4, 2]],
    }
    outcome = create_outcome({}, scalars=scalars)
    assert read_values(outcome)[1] == read_values(outcome, "val_loss")[1] == [3, 2]


def test_a_replay_has_its_own_times_and_the_same_metrics():
    metrics = Metrics([])
    outcome = create_outcome({2: "val acc 1", 4: "val acc 2"})
    first = metrics.read(outcome)["records"]
    log = outcome["logs"]["0"]
    second = metrics.read({"logs": {"0": {**log, "marks": 2 * log["marks"]}}})["records"]
    assert second["time"].tolist() == [2, 4, 8]
    np.testing.assert_equal(second["val_acc"], first["val_acc"])


EPOCHS = (["-e", "--epochs"], 6)


@pytest.mark.parametrize(
    ("line", "parsed", "longer"),
    [
        ("", [EPOCHS, (["--batch"], 6), (["--warmup-epochs"], 6)], "--epochs 8"),
        ("-e 6 data", [EPOCHS, (["--decay-epochs"], 6.0)], "-e 8 data --decay-epochs 8"),
        ("--epo=6 -- x", [EPOCHS, (["--t-max"], 6)], "--epo=8 --t-max 8 -- x"),
        ("", [(["--num_train_epochs"], 3.0), (["--max_steps"], -1)], "--num_train_epochs 8"),
        ("--max-steps 60", [EPOCHS, (["--max_steps", "--max-steps"], 60)], "--max-steps 8"),
        ("--max_iters=59 --lr_decay_iters=59", [], "--max_iters=8 --lr_decay_iters=8"),
        ("--eval_iters=60 --trainer.max_epochs 3", [], "--eval_iters=60 --trainer.max_epochs 8"),
        ("eval.steps=60 +trainer.max_steps=60", [], "eval.steps=60 +trainer.max_steps=8"),
        ("--tokens {steps}", [EPOCHS], "--tokens 8"),
        ("--epochs 7 --steps 100", [], None),
        ("--epochs {count}", [], None),
    ],
)
def test_the_length_is_an_option_that_explains_the_steps(line, parsed, longer):
    length = find_length(line.split(), line.format(steps=5, count=6).split(), parsed, steps=60)
    assert (length and " ".join(lengthen(line.split(), {**length, "to": 8}))) == longer


SCRIPT = """
import argparse, random, torch, torch.distributed as dist
from tensorboardX.writer import SummaryWriter
parser = argparse.ArgumentParser()
parser.add_argument("--epochs", type=int, default=2)
parser.add_argument("--device", default="cpu")
args = parser.parse_args()
dist.init_process_group("gloo")
random.seed("a", version=1)
print("drawn", random.random())
net = torch.nn.Linear(3, 2).to(args.device)
net.bias.requires_grad = False
model = torch.nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
scaler = torch.amp.GradScaler(enabled=False)
for epoch in range(args.epochs):
    for batch in range(3):
        with torch.autocast("cuda", enabled=False):
            model(torch.ones(3)).square().sum().backward()
        optimizer.step()
    SummaryWriter().add_scalar("Accuracy/val", torch.tensor(epoch / 4), 1000)
"""
WRITER = """
class SummaryWriter:
    def add_scalar(self, tag, scalar_value, global_step=None): pass
    def add_scalars(self, main_tag, tag_scalar_dict, global_step=None): pass
"""


@pytest.mark.slow
def test_one_run_describes_a_script(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "tensorboardX").mkdir()
    (tmp_path / "tensorboardX/writer.py").write_text(WRITER)
    script = written(tmp_path, SCRIPT)
    settings = {"n": 1, "compute": sim.Constant(0.1), "backend": "sim"}
    options = {"seeds": [1], "cuda_is_cpu": True, "directory": "study", "processes": 1, **settings}
    comparison = dectool.compare(["ddp"], script, **options)
    about = comparison.about["script"]
    assert about == {
        "uses_gpu": False,
        "shapes": [[2, 3]],
        "model_bytes": 24,
        "length": {"option": "--epochs", "value": 2},
        "metric": "accuracy_val",
        "lines": {"accuracy_val": "Accuracy/val"},
        "labels": {"accuracy_val": "Accuracy/val"},
        "warnings": [],
    }
    assert comparison.about["metric"] == "accuracy_val"
    with pytest.raises(ArgumentError, match=r"'val_los' finds no.*choose from 'Accuracy/val'"):
        dectool.compare(["ddp"], script, metric="val los", **options)
    stored = Reader().load(tmp_path / "study" / comparison.runs[0].directory)
    generator = random.Random()
    generator.seed("a", version=1)
    assert read_values(stored, "drawn")[1] == [generator.random()]

    runner = ScriptRunner.of(checked_options(script, args=["--device", "cuda"], cuda_is_cpu=True))
    values = {"length": {**about["length"], "to": 3}}
    outcome = runner.run("ddp", values, {**settings, "seed": 0}, None)
    longer = runner.describe(Metrics([]), outcome)
    assert (longer["uses_gpu"], longer["length"]["value"]) == (True, 3)
    np.testing.assert_equal(
        Metrics([]).read(outcome)["records"]["accuracy_val"][2::3], [0, 0.25, 0.5]
    )
