"""The list of checks, and the built-in strategies that they run on."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Collection, Mapping
from types import MappingProxyType
from typing import Any

from dectool import optim, topology
from dectool._user_code._annotations import read_signature
from dectool._utils._text import nearest
from dectool.algorithms import Algorithm
from dectool.errors import ArgumentError
from dectool.testing._runner import Runner
from dectool.testing.strategies import _gradients, _model_edits, _numerics, _resuming
from dectool.testing.strategies._case import CaseRunner, StrategyCase
from dectool.testing.strategies._random_events import check_random_events


def _of_case(body: Callable[[CaseRunner], None]) -> Callable[[StrategyCase], None]:
    def check(case: StrategyCase) -> None:
        body(case._trial)

    check.__name__, check.__doc__ = body.__name__, body.__doc__
    return check


_BODIES = (*_model_edits.CHECKS, *_gradients.CHECKS, *_resuming.CHECKS, *_numerics.CHECKS)

CHECKS: Mapping[str, Callable[[StrategyCase], None]] = MappingProxyType(
    {**{body.__name__: _of_case(body) for body in _BODIES}, "random_events": check_random_events}
)
"""All checks by name. Each takes a :class:`StrategyCase` and raises unless it conforms."""


def check_strategy(
    strategy: optim.Strategy | Algorithm | StrategyCase, *, skip: Collection[str] = ()
) -> None:
    """Run all checks on a strategy, and report all that fail.

    Args:
        strategy: The strategy, or a :class:`StrategyCase` to choose backend, optimizer or topology.
        skip: Names of checks to leave out.

    Raises:
        ArgumentError: ``skip`` names an unknown check.
        AssertionError: Some checks failed. Its cause is an ``ExceptionGroup`` of their errors.
    """
    skip = [skip] if isinstance(skip, str) else skip
    for name in skip:
        if name not in CHECKS:
            raise ArgumentError(f"skip has the unknown check {name!r}; {nearest(name, CHECKS)}")
    case = strategy if isinstance(strategy, StrategyCase) else StrategyCase(strategy)
    _ = case._trial  # if plain training fails, raise that error once
    failures = {}
    for name, check in CHECKS.items():
        try:
            if name not in skip:
                check(case)
        except Exception as error:
            failures[name] = error
    if failures:
        lines = [f"\n  {name}: {type(e).__name__}: {e}" for name, e in failures.items()]
        raise AssertionError(
            f"{case.strategy!r} fails {len(failures)} of {len(CHECKS)} checks:{''.join(lines)}"
        ) from ExceptionGroup("failed checks", [*failures.values()])


def builtin_cases(runner: Runner | None = None) -> dict[str, StrategyCase]:
    """Return a case for every strategy that :mod:`dectool.optim` exports, by name.

    Arguments are scaled down to the model of the checks, and rounds to four steps.

    Args:
        runner: Runs programs of up to 6 ranks; default: the simulator.
    """
    small = {"every": 4, "warmup": 3, "fragments": 2, "keep": 4, "share": 0.3}
    arguments: dict[str, Any] = {**small, "between": optim.DiLoCo(every=4)}
    cases = {}
    for name in optim.__all__:
        cls = getattr(optim, name)
        if (
            isinstance(cls, type)
            and issubclass(cls, optim.Strategy)
            and not inspect.isabstract(cls)
            and cls is not optim.AsOptimizer  # it adapts an algorithm
        ):
            accepted = read_signature(cls).parameters.keys() & arguments.keys()
            nodes = cls in (optim.PerNode, optim.Hierarchical)
            cases[name] = StrategyCase(
                cls(**{key: arguments[key] for key in accepted}),
                runner,
                topology=topology.path(4 if nodes else 3),
                ranks_per_node=2 if nodes else 1,
            )
    return cases
