"""The progress of a study: one count for all of its batches, and the estimate of its end."""

from contextlib import nullcontext
from dataclasses import replace

import dectool
from dectool import algorithms, problems
from dectool._studies import _progress
from dectool._studies._execution import Execution, Trial
from dectool._studies._progress import StudyProgress
from dectool.comparison import Run


def make_run(seed, status="completed"):
    return Run("ddp", "", "", "", seed, status, training=True)


def test_batches_share_one_count(tmp_path, capsys):
    def run(execution, seeds):
        trials = [Trial(make_run(seed), lambda _, seed=seed: {"seed": seed}) for seed in seeds]
        execution.run(trials, lambda run, outcome: run, {})

    execution = Execution(processes=1, progress=True, directory=tmp_path)
    run(replace(execution, progress=False), [0])
    with execution.show_progress() as shared:
        shared.expect(3)
        run(shared, [0, 1])
        run(replace(shared, progress=False), [9])
        run(shared, [2, 3])
    lines = [line.partition(" (about")[0] for line in capsys.readouterr().err.splitlines()]
    assert lines == [
        "[1/3] 1 stored",
        "[2/3] ddp, seed 1",
        "[3/4] ddp, seed 2",
        "[4/4] ddp, seed 3",
    ]


def test_the_estimate_counts_parallel_runs_and_no_stored_ones(capsys):
    times = iter([0.0, 60.0, 60.0, 120.0])
    progress = StudyProgress(True, lambda: next(times), name="study")
    progress.plan(16, 5)
    progress.start(workers=2)
    for status in ("completed", "diverged", "completed"):
        progress.finish(make_run(0, status), "steps=8")
    assert capsys.readouterr().err.splitlines() == [
        "[5/16] 5 stored",
        "[6/16] ddp, seed 0, steps=8 (about 5 min left)",
        "[7/16] ddp, seed 0, steps=8: diverged (about 4 min left)",
        "[8/16] ddp, seed 0, steps=8 (about 4 min left)",
    ]


def test_the_bar_has_the_name_of_the_call(monkeypatch):
    names = []

    def progress_bar(show, name, total, unit):
        names.append(name)
        return nullcontext(lambda done, **details: None)

    def experiment(method, seed):
        return dectool.solve(method(), problems.Averaging([[0.0], [2.0]]), steps=1)

    monkeypatch.setattr(_progress, "_in_notebook", lambda: True)
    monkeypatch.setattr(_progress, "progress_bar", progress_bar)
    dectool.study(experiment, tune=[algorithms.Gossip], processes=1)
    dectool.compare([algorithms.Gossip()], problems.Averaging([[0.0], [2.0]]), steps=1, processes=1)
    assert names == ["study", "compare"]
