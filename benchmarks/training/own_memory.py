"""Peak resident memory of own classes in a training loop, against their built-in twins.

The setting is that of ``benchmarks.training.memory``, with 10 million parameters. A figure is the
growth of a rank's peak in copies of the model. The vectors of an own state that its twin does not
keep are subtracted: that is x, which the twin keeps in the model itself.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from benchmarks._harness.tables import Row, compare, main
from benchmarks.training import memory
from dectool import optim
from dectool.algorithms import Algorithm, State


class _Gossip(Algorithm):
    def init(self, comm: Any, x: Any, grad: Any) -> State:
        return State(x=x)

    def step(self, comm: Any, s: State, grad: Any) -> State:
        return State(x=comm.neighbor_allreduce(s.x - 1e-4 * grad(s.x)))


class _Tracking(Algorithm):
    def init(self, comm: Any, x: Any, grad: Any) -> State:
        g = grad(x)
        return State(x=x, y=g, g=g)

    def step(self, comm: Any, s: State, grad: Any) -> State:
        x = comm.neighbor_allreduce(s.x - 1e-4 * s.y)
        g = grad(x)
        return State(x=x, y=comm.neighbor_allreduce(s.y + g - s.g), g=g)


def _measure(report: Callable[[str], None]) -> tuple[list[Row], list[str]]:
    rows = []
    for own, twin in ((_Gossip(), optim.ATC()), (_Tracking(), optim.GradientTracking())):
        built_in = memory.peak(twin, 10)
        for form, strategy in (("bare", own), ("AsOptimizer", optim.AsOptimizer(own))):
            report(case := f"{own.name[1:]}, {form}; {twin.name}")
            rows.append(compare(case, memory.peak(strategy, 10) - 1, built_in, ratio_at_most=1.5))
    return rows, []


if __name__ == "__main__":
    main("Peak memory of own classes", _measure, unit="model copies")
