"""Planned against measured step times, on two hosts that ``dectool.calibrate`` has measured.

The planner gets the calibrated fabric, the model with a batch, and the time of a step without
communication. Nothing is fitted to the steps that it predicts.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Iterator, Sequence
from statistics import median
from typing import Any, NamedTuple

import torch

import dectool
from benchmarks._harness.emulated_hosts import Lab
from benchmarks._harness.training_loops import MODELS, Step, step_with
from dectool import optim

MEDIAN_ERROR, DISTINCT = 0.10, 1.15

BATCHES = {"MLP": 128, "ResNet": 16}
STRATEGIES = {
    "AllReduce": optim.AllReduce(),
    "AllReduce, no overlap": optim.AllReduce(overlap=False),
    "AllReduce, float16": optim.AllReduce(compressor="cast:float16"),
    "AllReduce, 8 bits": optim.AllReduce(compressor="minmax8"),
    "AWC": optim.AWC(),
    "AWC, 8 bits": optim.AWC("minmax8"),
    "ATC": optim.ATC(),
    "DiLoCo, every 4 steps": optim.DiLoCo(4),
}


class Case(NamedTuple):
    """The step time of one strategy [s]; ``setting`` names the model and the rate."""

    setting: str
    strategy: str
    repeats: Sequence[float]
    planned: float

    @property
    def measured(self) -> float:
        """The median of the repeats."""
        return median(self.repeats)

    @property
    def error(self) -> float:
        """The relative error of the plan; negative if it is too fast."""
        return self.planned / self.measured - 1.0

    def __str__(self) -> str:
        return (
            f"{self.setting:<22}{self.strategy:<23}{self.measured:8.3f}{min(self.repeats):8.3f}"
            f"{max(self.repeats):8.3f}{self.planned:11.3f}{self.error:+9.1%}"
        )


def program(comm: Any, model: str, repeats: int) -> dict[str, list[float]]:
    """Return the step times of each strategy, and of "alone": steps without communication [s]."""
    torch.set_num_threads(1)
    make, batches, _ = MODELS[model]
    batch = batches(BATCHES[model])

    def timed(step: Step, period: int, warm_up: int, count: int) -> list[float]:
        comm.barrier()
        times = [time.perf_counter()]
        for _ in range(warm_up + count):
            for _ in range(period):
                step(*batch)
            times.append(time.perf_counter())
        spans = torch.tensor(times, dtype=torch.float64).diff()[warm_up:] / period
        return list(comm.allreduce(spans).tolist())

    alone, found = step_with(None, comm, make), dict[str, list[float]](alone=[])
    for name, strategy in STRATEGIES.items():
        found["alone"] += timed(alone, 1, 1, 2)
        period = getattr(strategy, "every", 1)
        found[name] = timed(step_with(strategy, comm, make), period, 1 + (period == 1), repeats)
    return found


def measure(mbits: float, repeats: int, mtu: int) -> Iterator[Case]:
    """Yield the cases of two hosts with one rank each and links of ``mbits`` Mbit/s."""
    with Lab(2, rate=mbits * 1e6 / 8, mtu=mtu) as lab:
        env = {**lab.variables, "OMP_NUM_THREADS": "1"}
        where: dict[str, Any] = {"hosts": lab.addresses, "launcher": lab.launcher, "env": env}
        fabric = dectool.calibrate(**where)
        real = {
            model: dectool.run(program, backend="mpi", args=(model, repeats), **where).values[0]
            for model in BATCHES
        }
    for model, times in real.items():
        make, batches, _ = MODELS[model]
        alone = median(times["alone"])
        plan = dectool.plan(
            make(),
            network=fabric,
            step_time=alone,
            candidates=STRATEGIES,
            inputs=batches(BATCHES[model])[0],
            progress=False,
        )
        setting = f"{model}, {mbits:g} Mbit/s"
        print(Case(setting, "alone (given)", times["alone"], alone))
        for name in STRATEGIES:
            yield Case(setting, name, times[name], plan[name].step_time)


def run(rates: Sequence[float], repeats: int, mtu: int) -> bool:
    """Print all cases, the summary and every wrong order; return whether the goals are met."""
    print("\nseconds per training step on two calibrated hosts")
    print(f"{'model, rate':<22}{'strategy':<23}measured     min     max    planned    error")
    cases = []
    for rate in rates:
        for case in measure(rate, repeats, mtu):
            print(case, flush=True)
            cases.append(case)
    errors = [abs(case.error) for case in cases]
    print(f"\n{len(cases)} cases: median error {median(errors):.1%} (goal {MEDIAN_ERROR:.0%})")
    print(f"worst error {max(errors):.1%}")
    pairs = [
        (fast, slow)
        for fast, slow in itertools.permutations(cases, 2)
        if fast.setting == slow.setting and slow.measured >= DISTINCT * fast.measured
    ]
    missed = [(fast, slow) for fast, slow in pairs if slow.planned <= 1.001 * fast.planned]
    print(f"same order in {len(pairs) - len(missed)} of {len(pairs)} pairs that differ by 15%")
    for fast, slow in missed:
        how = "reversed" if fast.planned > 1.001 * slow.planned else "a tie"
        print(f"  {fast.setting}: {fast.strategy!r} beats {slow.strategy!r}; planned {how}")
    return median(errors) <= MEDIAN_ERROR and not missed
