"""A strategy under test, with the ranks that it runs on."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, NamedTuple, final

import numpy as np
import torch

from dectool._utils._checks import check_int
from dectool.algorithms import Algorithm
from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.optim import DistributedOptimizer, Strategy
from dectool.optim.strategies._from_algorithm import as_strategy
from dectool.sim import Constant
from dectool.testing._runner import BackendRunner, Runner
from dectool.testing.strategies._loop import MLP, TrainingLoop
from dectool.topology import Schedule, Topology, path
from dectool.topology.io._argument import convert_topology

ROUNDING = 1e-9
"""Tolerance for float64 runs that differ only in the order of operations."""

_OPTIMIZERS = (
    functools.partial(torch.optim.SGD, lr=0.02, momentum=0.5, weight_decay=0.01),
    functools.partial(torch.optim.SGD, lr=0.02, weight_decay=0.01),
    functools.partial(torch.optim.SGD, lr=0.02),
    functools.partial(torch.optim.AdamW, lr=0.001),
)


@final
class StrategyCase:
    """A strategy, and how the checks run it.

    Args:
        strategy: The strategy or algorithm. Give it short rounds, such as ``every=4``.
        runner: Runs programs, such as a :class:`~dectool.testing.ClusterRunner`; default: the
            simulator.
        optimizer: Function of a list of parameters that returns the optimizer to wrap; default: SGD
            with momentum, plain SGD or AdamW, whichever the strategy's ``check`` accepts first.
        topology: Topology or schedule of at least 2 ranks; default: a path of 3 nodes.
        ranks_per_node: Ranks per node.
        period: Steps of a round or warm-up. Checks interrupt the second period. Default: the
            largest of 4 and the strategy's ``every`` and ``warmup``.

    Raises:
        ArgumentError: The topology has a single rank, or ``period`` is below 1.
        ArgumentTypeError: ``strategy`` is not a strategy, or it needs an ``optimizer``.
    """

    def __init__(
        self,
        strategy: Strategy | Algorithm,
        runner: Runner | None = None,
        *,
        optimizer: Callable[..., torch.optim.Optimizer] | None = None,
        topology: Topology | Schedule | None = None,
        ranks_per_node: int = 1,
        period: int | None = None,
    ) -> None:
        checked = as_strategy(strategy)
        if runner is not None and not callable(runner):
            raise ArgumentTypeError(
                f"runner={runner!r} must be a Runner, such as ClusterRunner(cluster)"
            )
        if optimizer is not None and not callable(optimizer):
            raise ArgumentTypeError(
                f"optimizer is a {type(optimizer).__name__}; pass a function that creates one, "
                "such as lambda parameters: torch.optim.SGD(parameters, lr=0.02)"
            )
        self.strategy = strategy
        self.runner = runner or BackendRunner("sim", compute=Constant(0.125))
        self.optimizer = optimizer or _accepted_optimizer(checked)
        self.topology = path(3 * ranks_per_node) if topology is None else convert_topology(topology)
        self.ranks_per_node = ranks_per_node
        lengths = (np.max(getattr(strategy, name, 0)) for name in ("every", "warmup"))
        self.period = int(max(4, *lengths)) if period is None else period
        check_int("StrategyCase: period", self.period, 1)
        if self.topology.size < 2:
            raise ArgumentError(f"topology is a {self.topology.name}; pass one of at least 2 ranks")

    def __repr__(self) -> str:
        return f"StrategyCase({self.strategy!r})"

    @functools.cached_property
    def _trial(self) -> CaseRunner:
        return CaseRunner(self)


def _accepted_optimizer(strategy: Strategy) -> Callable[..., torch.optim.Optimizer]:
    for make in _OPTIMIZERS:
        try:
            strategy.check(make(MLP(0).parameters()))
        except TypeError, ValueError:
            continue
        return make
    raise ArgumentTypeError(
        f"{strategy.name} accepts neither SGD nor AdamW; pass optimizer=, a function that creates "
        "the optimizer from a list of parameters"
    )


class _Probe(NamedTuple):
    weights: Any
    gradient: Any
    windows: bool
    simulated: bool


@final
class CaseRunner:
    """Runs the scenarios of a case and compares their results.

    A scenario is a function of a :class:`TrainingLoop` and further arguments.

    Attributes:
        period: Steps of a round.
        before: Steps before an event, which falls into the second round.
        steps: Steps of a whole run, which ends one period after the event.
        baseline: Each rank's weights after a whole run of plain steps.
        asynchronous: Whether the strategy uses windows, so that results depend on timing.
        averages_gradients: Whether ranks have equal gradients after ``synchronize()``.
        exact: Whether the baseline is that of a single process with the batches of all ranks.
    """

    def __init__(self, case: StrategyCase) -> None:
        self.case = case
        self.period, self.before, self.steps = case.period, case.period + 1, 2 * case.period + 1

        def probe(loop: TrainingLoop, steps: int) -> _Probe:
            weights = loop.wrap().train(steps).weights()
            loop.loss().backward()
            loop.optimizer.synchronize()
            comm = loop.comm
            return _Probe(weights, loop.model.head.grad, bool(comm.windows), comm._clock.virtual)

        found = self.run(probe, self.steps)
        self.baseline = np.array([one.weights for one in found])
        self.asynchronous = any(one.windows for one in found)
        self.simulated = found[0].simulated
        self.averages_gradients = all(torch.equal(one.gradient, found[0].gradient) for one in found)
        single = self._single().wrap().train(self.steps).weights()
        self.exact = self.averages_gradients and abs(self.baseline - single).max() <= ROUNDING

    def run(self, scenario: Callable[..., Any], *args: Any, n: int | None = None) -> list[Any]:
        """Return the value of a scenario on each rank; with ``n``, on a path of that many."""
        case = self.case
        strategy, make = case.strategy, case.optimizer

        def program(comm: Any) -> Any:
            def wrap(model: MLP, parameters: Any, **options: Any) -> DistributedOptimizer:
                optimizer = DistributedOptimizer(make(parameters), comm, strategy, model, **options)
                optimizer._stepper.r.warned |= {"rates", "order"}  # the scenarios cause these
                return optimizer

            return scenario(TrainingLoop(comm, [comm.rank], wrap), *args)

        graph = case.topology if n is None else path(n)
        return [
            *case.runner(program, graph.size, topology=graph, ranks_per_node=case.ranks_per_node)
        ]

    def weights(self, scenario: Callable[..., Any], *args: Any) -> np.ndarray[Any, Any]:
        """Return the weights (n, d) after a scenario that a single process can run too.

        Raises:
            AssertionError: They are not finite, or an exact strategy differs from that process.
        """

        def final_weights(loop: TrainingLoop) -> Any:
            scenario(loop, *args)
            return loop.weights()

        found = np.array(self.run(final_weights))
        assert np.isfinite(found).all(), f"the weights are not finite after {scenario.__name__}"
        if self.exact:
            single = final_weights(self._single())
            self.same(found, single, f"{scenario.__name__} differs from a single process")
        return found

    def same(
        self, got: Any, expected: Any, fault: str, atol: float = ROUNDING, *, retimed: bool = False
    ) -> None:
        """Raise an ``AssertionError`` unless two runs ended with the same weights.

        An asynchronous strategy is not repeatable in real time, where its weights need only be
        finite. If the simulated runs differ in timing (``retimed``), their mean models must be
        closer than half of the distance that the baseline has moved.
        """
        difference = np.asarray(got) - np.asarray(expected)
        assert np.isfinite(difference).all(), f"{fault}: the weights are not finite"
        if self.asynchronous and not self.simulated:
            return
        if self.asynchronous and retimed:
            difference = difference.mean(0)
            atol = 0.5 * abs(self.baseline.mean(0) - self._single().weights()).max()
        distance = abs(difference).max()
        assert distance <= atol, f"{fault}: weights differ by {distance:.3g} (allowed: {atol:.3g})"

    def _single(self) -> TrainingLoop:
        ranks, make = range(self.case.topology.size), self.case.optimizer
        return TrainingLoop(None, ranks, lambda model, parameters, **options: make(parameters))
