"""Checks of what :func:`dectool.solve` needs beyond the operations: the run's observer."""

from __future__ import annotations

import inspect
import unittest
from functools import partial
from typing import Any

from dectool import algorithms, problems, topology
from dectool._solve import _solve
from dectool.communicator import StopRun
from dectool.testing._check import check
from dectool.testing._compare import assert_same_bits
from dectool.testing._runner import BackendRunner, ClusterRunner, Runner


def _find_backend(runner: Runner) -> dict[str, Any]:
    """Return the arguments with which ``solve`` uses the backend of a runner."""
    if isinstance(runner, ClusterRunner):
        return {"backend": runner.cluster, "timeout": runner._timeout}
    if isinstance(runner, BackendRunner):
        accepted = inspect.signature(_solve.solve).parameters
        options = {name: value for name, value in runner._options.items() if name in accepted}
        return {"backend": runner.backend, **options}
    raise unittest.SkipTest("solve needs a registered backend; check it with BackendRunner(name)")


@check()
def solve_records_and_stops_as_in_the_simulator(runner: Runner) -> None:
    """``Clock.observe`` passes each record to the observer, which may end the run."""
    problem = problems.Quadratic.random(3, 2, seed=1)
    solve = partial(_solve.solve, algorithms.EXTRA(lr=0.05), problem, topology=topology.path(3))
    solve = partial(solve, steps=6, record_every=2, progress=False, device="cpu")
    for stop, steps in ((None, [0, 2, 4, 6]), (lambda record: record["step"] >= 2, [0, 2])):
        try:
            history = solve(stop=stop, **_find_backend(runner))
        except StopRun:
            raise AssertionError("the backend must treat a rank's StopRun as a return") from None
        if (recorded := history["step"].tolist()) != steps:
            raise AssertionError(
                f"solve has recorded the steps {recorded} instead of {steps}; Clock.observe must "
                "pass on each, and raise StopRun once the observer's collect returns True"
            )
        expected = solve(stop=stop, backend="stacked")
        assert_same_bits(
            history.x, expected.x, "x, from the values of an Observation in the order of ranks"
        )
        for column in ("distance", "messages", "bytes"):
            assert_same_bits(history[column], expected[column], f"the column {column!r}")
