"""The error of ``sim.GPU`` against timm's measured training steps on an RTX 3090.

Given timm's ``results/benchmark-train-amp-nhwc-pt112-cu113-rtx3090.csv``, this fits the two
efficiencies to half of a random sample of its models, and judges them and the preset on the other
half. It needs the package timm. For language models and other GPUs, see ``training_steps``.
"""

from __future__ import annotations

import argparse
import csv
import importlib
import random
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from scipy.optimize import least_squares

from dectool import sim
from dectool._gpu_work import Operator
from dectool.planning._fitting import create_scenario
from dectool.planning._recipe import Recipe
from dectool.planning._simulation import Scenario

Case = tuple[Sequence[Operator], float]
"""The operators of a step, and its measured time [s]."""


def scenario(
    model: Any, gpu: sim.GPU, *, inputs: Any = None, batch: Any = None, **recipe: Any
) -> Scenario:
    """Return a model on one GPU; the options are those of a plan."""
    return create_scenario(model, inputs, batch, sim.Fabric(1, gpu=gpu), Recipe(**recipe))


def timm_cases(path: Path, count: int, seed: int) -> Iterator[Case]:
    timm = importlib.import_module("timm")
    timm.layers.set_fused_attn(False)  # PyTorch 1.12, which ran them, had no fused attention
    with path.open() as stream:
        rows = [row for row in csv.DictReader(stream) if timm.is_model(row["model"])]
    random.Random(seed).shuffle(rows)
    for row in rows[:count]:
        try:
            with torch.device("meta"):
                model = timm.create_model(row["model"])
        except RuntimeError as error:
            print(f"skipped {row['model']}: {error}")
            continue
        side = int(row["train_img_size"])
        x = torch.empty(int(row["train_batch_size"]), 3, side, side, device="meta")
        model, x = (one.to(memory_format=torch.channels_last) for one in (model, x))
        step = scenario(model, sim.GPU.preset("rtx3090"), inputs=x, optimizer="sgd")
        assert step.model.profile is not None
        operators = [*step.model.profile.operators, *step.update.operators]
        yield operators, float(row["train_step_time"]) / 1e3


def errors(gpu: sim.GPU, cases: Sequence[Case]) -> Any:
    return np.array(
        [gpu._finish_times(operators)[-1] / seconds - 1 for operators, seconds in cases]
    )


def fit_and_judge(cases: Sequence[Case]) -> None:
    preset, half = sim.GPU.preset("rtx3090"), len(cases) // 2

    def gpu(x: Any) -> sim.GPU:
        return preset.replace(compute_efficiency=float(x[0]), memory_efficiency=float(x[1]))

    x = least_squares(
        lambda x: np.log1p(errors(gpu(x), cases[:half])),
        [0.7, 0.6],
        bounds=(0.1, 1.0),
        loss="soft_l1",
        f_scale=0.1,
    ).x
    print(f"fitted to {half} models: {x[0]:.2f} of the peak rate, {x[1]:.2f} of the bandwidth")
    for name, model, part in (
        ("fitted models", gpu(x), cases[:half]),
        ("other models", gpu(x), cases[half:]),
        ("other models, by the preset", preset, cases[half:]),
    ):
        median, tail = np.percentile(abs(errors(model, part)), [50, 90])
        print(f"{len(part)} {name}: median error {median:.0%}, 90th percentile {tail:.0%}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("csv", type=Path, help="timm's measured training steps")
    parser.add_argument("--models", type=int, default=80, help="size of the sample")
    parser.add_argument("--seed", type=int, default=0, help="seed of the sample")
    options = parser.parse_args()
    fit_and_judge(list(timm_cases(options.csv, options.models, options.seed)))


if __name__ == "__main__":
    main()
