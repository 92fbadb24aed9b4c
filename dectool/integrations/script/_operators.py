"""Times a script by the operators that it runs, on a GPU or at a FLOP rate.

The stopwatch then reads the sum of their times, in place of the processor's clock.
"""

from __future__ import annotations

import functools
from typing import Any, final

import torch
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from dectool._utils._meter import Meter
from dectool._utils._work import Operator
from dectool.communicator import Communicator
from dectool.sim import ComputeModel
from dectool.sim.compute import ComputeTimes


@final
class _Counter:
    """The time of a rank's operators.

    Attributes:
        seconds: Their sum [s].
    """

    def __init__(self, model: ComputeModel, comm: Communicator) -> None:
        self._times = ComputeTimes(model, comm.size, comm._clock.seed)
        self._rank, self._gpu = comm.rank, model.gpu(comm.rank)
        self._steps = self._depth = 0
        self._factor = self._times.drawn(0)[comm.rank]
        self.seconds = 0.0

    def add(self, operator: Operator) -> None:
        if self._gpu is None:
            self.seconds += self._factor * operator.flops
            return
        if self._depth:  # on a GPU, optimizers and strategies update many tensors per kernel
            operator = operator._replace(kernels=0)
        self.seconds += self._factor * self._gpu.time([operator])

    def begin_step(self, *args: Any) -> None:
        self._depth += 1

    def end_step(self, *args: Any) -> None:
        self._depth = max(0, self._depth - 1)
        if not self._depth:
            self._steps += 1
            self._factor = self._times.drawn(self._steps)[self._rank]


def start(model: ComputeModel, comm: Communicator) -> None:
    """Count the operators of this process from now on."""
    counter, stopwatch = _Counter(model, comm), comm._clock.stopwatch  # type: ignore[attr-defined]
    with stopwatch.paused():
        stopwatch.read = lambda: float(counter.seconds)
        stopwatch.owed = 0.0  # the host's time until here, which varies from run to run
    register_optimizer_step_pre_hook(counter.begin_step)
    register_optimizer_step_post_hook(counter.end_step)
    meter = Meter(counter.add)
    _exclude_loaders(meter)
    meter.__enter__()  # type: ignore[no-untyped-call]
    if (gpu := model.gpu(comm.rank)) is not None:
        from dectool.integrations.script.gpu._runtime import properties

        properties.name, properties.total_memory = gpu.name, int(gpu.memory)


def _exclude_loaders(meter: Meter) -> None:
    """Leave out what a loader without workers computes, which stays on the host."""
    empty: Any = []
    kind: Any = type(iter(torch.utils.data.DataLoader(empty, generator=torch.Generator())))
    fetch = kind.__next__

    @functools.wraps(fetch)
    def on_host(iterator: Any) -> Any:
        before, meter.paused = meter.paused, True
        try:
            return fetch(iterator)
        finally:
            meter.paused = before

    kind.__next__ = on_host
