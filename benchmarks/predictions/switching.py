"""How often a study of three seeds says "switch", on real training runs.

Each task is trained with DDP, with two strategies that have equal results and faster steps, and
with two that end worse. Every set of three seeds is then judged as a study of its own, so the
studies overlap. A worse strategy is judged with a margin of half its mean deficit over all seeds.
The constants of the rule were checked on the tasks of ``--development``, which judge nothing.

The studies get no further seeds or steps. The strategies with equal results send 8-bit or fp16
gradients; the worse ones average only twice in a run, or train half as long. All tasks are small,
so nothing here shows how seeds vary in long runs of large models.
"""

from __future__ import annotations

import argparse
import functools
import itertools
from collections.abc import Callable, Iterator
from pathlib import Path
from pydoc_data.topics import topics
from statistics import mean
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.nn.functional import cross_entropy

import dectool
from benchmarks._harness.tables import Row, compare, main
from dectool import optim, problems, sim
from dectool.communicator import Communicator
from dectool.comparison import Comparison, Ranking

SEEDS = 9
EVALUATIONS = 8
BATCH = 64
"""Samples per rank and step."""
CONTEXT = 4
"""Characters from which the next is predicted."""

EQUAL = {"8-bit": "ddp:compressor=minmax8", "fp16": "fp16"}
RARE = "rarely averaged"
SHORT = "half as long"
METRICS = ("val_loss", "val_accuracy")


class Task(NamedTuple):
    """A data set, the width of its MLP, the steps of a run, and the peak learning rate."""

    data: str
    width: int
    steps: int
    lr: float
    is_adam: bool = True


JUDGING = {
    "MNIST": Task("mnist", 32, 64, 1e-2),
    "breast cancer": Task("breast_cancer", 64, 48, 3e-3),
    "characters": Task("characters", 64, 80, 2e-2),
}
DEVELOPMENT = {
    "digits, AdamW": Task("digits", 128, 64, 5e-3),
    "digits, SGD": Task("digits", 32, 64, 0.1, is_adam=False),
}


@functools.cache
def load(name: str) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the shuffled inputs and labels of a data set."""
    if name == "characters":
        text = " ".join(" ".join(topics.values()).lower().split())[:12_000]
        codes = torch.tensor(list(text.encode())).unique(return_inverse=True)[1]
        windows = codes.unfold(0, CONTEXT + 1, 1)
        X = nn.functional.one_hot(windows[:, :-1]).flatten(1).float()
        y = windows[:, -1]
    else:
        data = getattr(problems, name)()
        X = torch.tensor(data.X).float()
        y = torch.tensor(data.y).unique(return_inverse=True)[1]
    order = torch.randperm(len(y), generator=torch.Generator().manual_seed(0))
    return X[order], y[order]


def train(task: Task, comm: Communicator, strategy: Any, seed: int) -> Iterator[dict[str, float]]:
    """Train an MLP with a cosine schedule, and evaluate it on a quarter of the data."""
    X, y = load(task.data)
    held = len(y) // 4
    torch.manual_seed(seed)
    layers = nn.Linear(X.shape[1], task.width), nn.ReLU(), nn.Linear(task.width, int(y.max()) + 1)
    model = nn.Sequential(*layers)
    inner: torch.optim.Optimizer = torch.optim.SGD(model.parameters(), task.lr, momentum=0.9)
    if task.is_adam:
        inner = torch.optim.AdamW(model.parameters(), task.lr)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(inner, task.steps)
    optimizer = optim.DistributedOptimizer(inner, comm, strategy, model)
    sampler = torch.Generator().manual_seed(1000 * seed + comm.rank)
    for step in range(1, task.steps + 1):
        batch = torch.randint(held, len(y), (BATCH,), generator=sampler)
        cross_entropy(model(X[batch]), y[batch]).backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
        if step % (task.steps // EVALUATIONS) == 0:
            with torch.no_grad():
                logits = model(X[:held])
            accuracy = 100 * (logits.argmax(1) == y[:held]).double().mean().item()
            yield {"val_loss": cross_entropy(logits, y[:held]).item(), "val_accuracy": accuracy}


def run(task: Task, directory: Path | None) -> Comparison:
    """Return the runs of all strategies with all seeds."""
    study = functools.partial(
        dectool.compare,
        n=2,
        network=sim.AlphaBeta(50e-6, 1.25e6),
        compute=sim.Constant(0.001),
        seeds=SEEDS,
        processes=1,
        directory=directory,
    )
    strategies = {"ddp": "ddp", **EQUAL, RARE: f"local_sgd:{task.steps // 2}"}
    short = functools.partial(train, task._replace(steps=task.steps // 2))
    return study(strategies, functools.partial(train, task)) + study({SHORT: "ddp"}, short)


def judge(runs: Comparison, name: str, metric: str, margin: float | None) -> list[Ranking]:
    """Return the ranking of a strategy against DDP for each set of three seeds."""
    pairs = [run for run in runs if run.algorithm in ("ddp", name)]
    studies = (
        Comparison([run for run in pairs if run.seed in seeds], runs.about)
        for seeds in itertools.combinations(range(SEEDS), 3)
    )
    return [study.ranking(metric, margin=margin) for study in studies]


def count_switches(rankings: list[Ranking]) -> float:
    """Return the share of studies that say "switch" [%]."""
    return 100 * mean(ranking.decision == "switch" for ranking in rankings)


def measure(
    options: argparse.Namespace, tell: Callable[[str], None]
) -> tuple[list[Row], list[str]]:
    """Count the switches on each task, by loss and by accuracy."""
    rows: list[Row] = []
    notes: list[str] = []
    for title, task in (DEVELOPMENT if options.development else JUDGING).items():
        tell(title)
        runs = run(task, options.directory)
        for metric in METRICS:
            whole = runs.ranking(metric)
            case = f"{title}, {metric}"
            notes.append(f"{case}: DDP ends at {whole['ddp'].final:.4g}, margin {whole.margin:g}")
            for name in EQUAL:
                share = count_switches(judge(runs, name, metric, None))
                rows.append(compare(f"{case}: {name}", share, at_least=90))
            for name in (RARE, SHORT):
                deficit = whole[name].difference * (-1 if whole.maximize else 1)
                # A deficit that all seeds together cannot show is no ground for a margin.
                if deficit <= whole[name].uncertainty:
                    notes.append(f"{case}: {name} is not worse ({deficit:.2g})")
                    continue
                share = count_switches(judge(runs, name, metric, deficit / 2))
                rows.append(compare(f"{case}: {name}, worse by 2 margins", share, at_most=5))
                share = count_switches(judge(runs, name, metric, None))
                ratio = deficit / whole.margin
                row = f"{case}: {name}, worse by {ratio:.2g} default margins"
                rows.append(compare(row, share, at_most=5 if ratio >= 2 else None))
    return rows, notes


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--development", action="store_true", help="use the other tasks")
    parser.add_argument("--directory", type=Path, help="store the runs here")
    main(
        "Studies that say switch",
        lambda tell: measure(parser.parse_args(), tell),
        unit="%",
        parser=parser,
    )
