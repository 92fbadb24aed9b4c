"""Comparisons of training functions: their curves, their storage and their failures."""

import functools
import os
import pickle
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems, sim, topology
from dectool._studies._execution import Execution, Trial
from dectool._user_code.hashing._fingerprint import fingerprint
from dectool.comparison import Run
from dectool.errors import ArgumentError, ArgumentTypeError

torch = pytest.importorskip("torch")
from dectool import optim  # noqa: E402

LINK = {"n": 2, "network": sim.AlphaBeta(bandwidth=4000), "compute": sim.Constant(0.5)}
compare = functools.partial(dectool.compare, processes=1)


def descends(comm, strategy, lr=0.5):
    """Ranks pull x from 9 towards 0 or 2; with exact means, the loss is (8 (1 - lr)^k)^2."""
    x = torch.nn.Parameter(torch.full((1000,), 9.0))
    optimizer = optim.DistributedOptimizer(torch.optim.SGD([x], lr=lr), comm, strategy)
    for step in range(1, 7):
        ((x - 2 * comm.rank) ** 2 / 2).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        if step % 2 == 0:
            yield {"val_loss": (x[0].detach() - 1) ** 2}


def recorded(comm, strategy):
    x = torch.nn.Parameter(torch.full((1000,), 9.0))
    optimizer = optim.DistributedOptimizer(torch.optim.SGD([x], lr=0.5), comm, strategy)
    record = optim.Record(comm, every=2)
    for _ in range(6):
        ((x - 2 * comm.rank) ** 2 / 2).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        record(loss=0.0)
        with optimizer.averaged():
            record.add(val_loss=(x[0].detach() - 1) ** 2)
    return record.curves()


@pytest.mark.parametrize("train", [descends, recorded])
def test_curves_have_the_costs_of_training_alone(train):
    comparison = compare(["localsgd:2"], train, control=True, **LINK)
    rare, alone = (run.records for run in comparison)
    # A round is two steps of 0.5 s, and 1 s in which each rank sends 4,000 bytes.
    assert rare["step"].tolist() == [2, 4, 6]
    assert rare["val_loss"].tolist() == [4.0, 0.25, 1 / 64]
    np.testing.assert_allclose(rare["time"], [2.0, 4.0, 6.0])
    np.testing.assert_allclose(rare["exposed"], [1.0, 2.0, 3.0])
    assert rare["bytes"].tolist() == [8000, 16000, 24000]
    assert (alone["bytes"][-1], alone["time"][-1]) == (0, pytest.approx(3.0))
    assert comparison.ranking().metric == "val_loss"


def test_a_function_may_return_only_final_metrics_with_labels():
    def train(comm, strategy):
        steps = len([*descends(comm, strategy)])
        return {"step": steps, "phase": "test", "accuracy": comm.rank}

    (run,) = dectool.compare(["awc"], train, seeds=1, **LINK)
    assert run.records["accuracy"].tolist() == [0.5]
    assert "phase" not in run.records


def test_a_swept_name_multiplies_only_what_takes_it():
    strategies = {"ddp": optim.AllReduce(), "text": "localsgd:{h}", "made": lambda h: f"diloco:{h}"}
    comparison = compare(strategies, descends, n=2, sweep={"lr": [0.5, 4.0], "h": [2, 3]})
    assert [len(comparison.select(strategy=name)) for name in strategies] == [2, 4, 4]
    assert {run.status for run in comparison.select(lr=4.0)} == {"diverged"}
    assert comparison.ranking()["ddp"].settings == {"lr": 0.5}


def test_algorithms_are_swept_and_stored_too(tmp_path):
    problem, ring = problems.Quadratic.random(4, 2, seed=1), topology.ring(4)
    options = {"topology": ring, "steps": 30, "sweep": {"lr": [0.01, 0.05]}, "directory": tmp_path}
    first = compare([algorithms.EXTRA(lr=1.0)], problem, **options)
    alone = dectool.solve(algorithms.EXTRA(lr=0.05), problem, topology=ring, steps=30)
    dates = [path.stat().st_mtime_ns for path in tmp_path.glob("runs/*/result.json")]
    again = compare([algorithms.EXTRA(lr=1.0)], problem, **options)
    assert [path.stat().st_mtime_ns for path in tmp_path.glob("runs/*/result.json")] == dates
    np.testing.assert_equal(again.ranking()[0].runs[0].records, alone.records)
    assert [run.row() for run in first][1]["lr"] == 0.05


def test_an_interrupted_study_resumes_and_a_failed_run_costs_only_itself(tmp_path):
    def train(comm, strategy, seed):
        if comm.rank == 0:
            with (tmp_path / "started").open("a") as file:
                file.write(str(seed))
        if seed == 1 and not (tmp_path / "repaired").exists():
            raise ValueError("broken")
        if seed == 2 and not (tmp_path / "patient").exists():
            raise KeyboardInterrupt
        return descends(comm, strategy, 1 / (2 + seed))

    def study(function=train, directory=tmp_path / "study"):
        (tmp_path / "started").write_text("")
        found = compare(["awc"], function, seeds=3, directory=directory, **LINK)
        return found, (tmp_path / "started").read_text()

    with pytest.raises(KeyboardInterrupt):
        study()
    (tmp_path / "patient").touch()
    partly, started = study()
    assert ([run.status for run in partly], started) == (["completed", "failed", "completed"], "12")
    assert "ValueError: broken" in str(partly)
    (tmp_path / "repaired").touch()
    whole, started = study()
    assert started == "1"
    assert str(whole) == str(study(directory=None)[0])
    next((tmp_path / "study").glob("runs/*seed-0*/result.json")).write_text('{"format": 1, "out')
    assert study()[1] == "0"
    assert study(lambda comm, strategy, seed: train(comm, strategy, seed))[1] == "012"


SOURCE = """
import numpy as np
WIDTH, DATA = 3, np.arange(4)
class Net:
    def forward(self, x):
        return x in {"a", "b", "c"} and WIDTH
def train(comm, strategy):
    return Net().forward(DATA)
"""


def key(source):
    space = {"__name__": "__main__"}
    exec(source, space)
    return fingerprint(space["train"])


def test_the_key_follows_code_and_globals_but_not_comments_or_caches():
    edits = [("3,", "4,"), ("arange(4)", "arange(1, 5)"), (" and ", " or "), ('"c"', '"d"')]
    assert len({key(SOURCE), *(key(SOURCE.replace(*edit)) for edit in edits)}) == 5
    assert key(f"# a comment\nUNUSED = 1\n{SOURCE}") == key(SOURCE)
    graphs = topology.ring(4), topology.one_peer_exponential(4), sim.Fabric(2, nic=1e6)
    before = fingerprint(graphs)
    assert graphs[0].spectral_gap < graphs[1].at(1).size
    dectool.run(lambda comm: comm.barrier(), network=graphs[2])
    assert fingerprint(graphs) == before


@pytest.mark.slow
def test_the_key_is_the_same_in_another_process():
    module = "dectool._user_code.hashing._fingerprint"
    code = f"{SOURCE}\nfrom {module} import *\nprint(fingerprint(train))"
    env = {**os.environ, "PYTHONHASHSEED": "7"}
    printed = subprocess.check_output([sys.executable, "-c", code], env=env, text=True)
    assert printed.strip() == key(SOURCE)


@pytest.mark.slow
def test_a_run_whose_process_dies_costs_only_itself():
    trials = [
        Trial(Run("a", "", "", "", seed, "completed"), lambda _, k=seed: {} if k else os._exit(1))
        for seed in range(4)
    ]
    runs = Execution(processes=2).run(
        trials, lambda run, _: run, {}, lambda run, error: replace(run, status=str(error))
    )
    assert "died" in runs[0].status
    assert [run.status for run in runs[1:]] == ["completed"] * 3


def test_futures_need_no_callbacks():
    with ThreadPoolExecutor(1) as pool:

        def submit(*call):
            future = pool.submit(*call)
            return SimpleNamespace(done=future.done, result=future.result)

        sent = dectool.compare(["awc"], descends, executor=SimpleNamespace(submit=submit), **LINK)
    assert str(sent) == str(compare(["awc"], descends, **LINK))


@pytest.mark.slow
def test_as_model_charges_what_the_planner_predicts():
    network, strategy = sim.Fabric(2, nic="1Gbps"), optim.LocalSGD(2)
    large = {"network": network, "batch": 16}
    gpu = sim.GPU.preset("a100", jitter=0)
    plan = dectool.plan("resnet-50", gpu=gpu, candidates=[strategy], **large)[0]
    comparison = compare([strategy], descends, as_model="resnet-50", compute=gpu, **large)
    assert comparison.ranking()[0].time == pytest.approx(6 * plan.step_time, rel=0.01)
    assert comparison.ranking()[0].bytes == pytest.approx(2 * 6 * plan.bytes, rel=0.01)
    assert "Times and bytes are those of resnet-50" in str(comparison)


@pytest.mark.slow
def test_as_model_has_the_recipe_of_a_plan():
    gpu, strategy = sim.GPU.preset("a100", jitter=0), optim.LocalSGD(2)
    recipe = {"shard": 4, "checkpointing": "full", "compile": True, "accumulate": 2}
    network = sim.Fabric(2, 4, nic="1Gbps", intra_node="10GB/s")
    options = {"gpu": gpu, "network": network, "batch": 16, "candidates": [strategy]}
    plan = dectool.plan("resnet-50", **options, **recipe)[0]
    large = {"as_model": "resnet-50", "compute": gpu, "batch": 16, "recipe": recipe}
    comparison = compare([strategy], descends, network=network.replace(ranks_per_node=1), **large)
    assert comparison.ranking()[0].time == pytest.approx(6 * plan.step_time, rel=0.01)
    with pytest.raises(ArgumentError, match="each rank stands for one sharded node"):
        compare([strategy], descends, network=network, **large)


def scheduled(comm, strategy, steps, seed, lr=0.3):
    """Like ``descends``, with a linear decay of the learning rate, and a start by the seed."""
    x = torch.nn.Parameter(torch.full((1000,), 9.0 + seed / 100))
    sgd = torch.optim.SGD([x], lr=lr)
    optimizer = optim.DistributedOptimizer(sgd, comm, strategy)
    for step in range(steps):
        sgd.param_groups[0]["lr"] = lr * (1 - step / steps)
        ((x - 2 * comm.rank) ** 2 / 2).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        if step % 4 == 3:
            yield {"val_loss": (x[0].detach() - 1) ** 2}


@pytest.mark.slow
def test_at_equal_time_each_strategy_takes_the_steps_that_fit(tmp_path):
    """A step computes for 0.5 s, and an average takes 1 s: 16 steps of DDP last 24 s."""
    arguments = [optim.AllReduce(), optim.LocalSGD(4)], scheduled
    options = {"steps": 16, "seeds": 3, "control": True, "directory": tmp_path, **LINK}
    comparison = compare(*arguments, **options)
    ends = {run.algorithm: (run.row()["step"], run.row()["time"]) for run in comparison}
    assert [steps for steps, _ in ends.values()] == [16, 32, 48]
    assert [time for _, time in ends.values()] == pytest.approx([24] * 3, rel=1e-3)
    # Both others show their pace in 16 steps, and local SGD then ends as well with all seeds.
    assert len([*tmp_path.glob("runs/*/result.json")]) == 3 * 3 + 1 + 3
    words = "with the same steps=16 it is as good as AllReduce, and ends 2 times sooner"
    saved = dectool.Comparison.load(comparison.save(tmp_path / "comparison.json"))
    assert words in comparison.ranking().verdict == saved.ranking().verdict
    assert str(compare(*arguments, **options)) == str(comparison)
    same = compare(*arguments, **options, equal="steps")
    assert {run.row()["step"] for run in same} == {16}


def test_the_assumptions_describe_a_plain_network_in_words():
    found = compare([optim.AllReduce()], scheduled, steps=4, seeds=1, **LINK)
    assert "network: latency 0 ms, bandwidth 0.032 Mbit/s;" in found.about["assumptions"][0]


@pytest.mark.slow
def test_the_winner_changes_at_the_bandwidth_that_the_verdict_names():
    def rank(bandwidth):
        options = {**LINK, "network": sim.AlphaBeta(bandwidth=bandwidth)}
        strategies = {"ddp": optim.AllReduce(), "slow": optim.LocalSGD(4)}
        found = compare(strategies, unequal, seeds=2, target=0.05, **options)
        return found.ranking()

    def unequal(comm, strategy, seed):
        return scheduled(comm, strategy, 80, seed, 0.15 if strategy.round_length is None else 0.1)

    first = rank(4000)
    assert first.decision == "switch", first.verdict
    megabits = float(re.search(r"links above (\S+) Mbit/s, ddp would win", first.verdict)[1])
    winners = [rank(factor * megabits * 1e6 / 8)[0].strategy for factor in (0.9, 1.1)]
    assert winners == ["slow", "ddp"]


def test_a_study_with_few_rounds_of_diloco_says_so():
    text = " ".join(
        str(compare([optim.LocalSGD(2), optim.DiLoCo(2, 0.5, 0.1)], descends, **LINK)).split()
    )
    assert text.count("had only 3 rounds") == 1


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"sweep": {"rate": [1]}}, "rate is swept, but neither descends nor a strategy takes it"),
        ({"sweep": {"lr": [1, 1.0]}}, "distinct values"),
        ({"sweep": {"lr": 0.1}}, "expected a list"),
        ({"algorithms": ["diloco:every={h}"]}, "needs h, but the sweep has none"),
        ({"algorithms": [optim.AWC]}, "make an instance"),
        ({"metric": "val"}, "no metric 'val'; did you mean 'val_loss'"),
        ({"steps": 5}, "steps=5 applies only to a problem"),
        ({"netwrk": None}, "did you mean 'network'"),
        ({"equal": "time"}, "needs the baseline's steps"),
        ({"equal": "bytes"}, "equal='bytes'"),
        ({"problem": scheduled, "steps": 4}, "a baseline that takes time"),
        ({"problem": scheduled, "steps": 4, "sweep": {"steps": [4]}}, "contradicts the sweep"),
        ({"recipe": {"compile": True}}, "applies only with as_model"),
        ({"as_model": "vgg16"}, "needs a simulated network"),
        ({"problem": lambda *a: [1.0 for _ in descends(*a)]}, "after 6 optimizer steps"),
    ],
)
def test_wrong_arguments(options, words):
    with pytest.raises((ArgumentError, ArgumentTypeError), match=words):
        compare(**{"algorithms": ["awc"], "problem": descends, "n": 2, **options})


def test_the_function_of_a_file_reaches_a_worker_that_has_not_imported_it(tmp_path):
    from dectool.cli.compare import _FromFile

    (file := tmp_path / "mine.py").write_text(SOURCE)
    with ExitStack() as stack:
        train = _FromFile(f"{file}:train", stack)
        file.write_text(SOURCE.replace("3,", "40,"))
        assert fingerprint(_FromFile(f"{file}:train", stack)) != fingerprint(train)
    sent = pickle.dumps(train)
    del sys.modules[train.__module__]
    assert pickle.loads(sent).__name__ == "train"
