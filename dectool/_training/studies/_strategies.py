"""The strategies of a study, from the forms in which users give them."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from dectool import optim
from dectool._studies._arguments import Sweep, combinations, filled, named, placeholders
from dectool._training.studies._study import StrategyEntry, Trainable
from dectool._user_code._annotations import read_signature
from dectool._utils._text import listing
from dectool.algorithms import Algorithm
from dectool.comparison._run import CONTROL
from dectool.errors import ArgumentError
from dectool.optim.strategies._from_algorithm import as_strategy
from dectool.topology import Schedule
from dectool.topology.io._one_graph import convert_graph

_NEVER = 10**15
"""Length of a round that no run completes."""


def entries(
    strategies: Any,
    sweep: Sweep,
    trainer: Trainable,
    parse: Callable[[str], tuple[Any, Any]],
    *,
    control: bool,
) -> Iterator[StrategyEntry]:
    """Yield each strategy with each combination of the swept values that affect it.

    Args:
        strategies: See :func:`dectool.compare`, as for ``sweep`` and ``control``.
        sweep: The values of each name.
        trainer: What is trained.
        parse: Returns the strategy and the topology of a text of the command line.
        control: Whether to add the control.

    Raises:
        ArgumentError: A swept name has no effect, or a strategy needs one that is not swept.
    """
    given = named("strategies", strategies, _name)
    if control:
        given[CONTROL] = optim.LocalSGD(_NEVER)
    common = [name for name in sweep if trainer.uses(name)]
    own = {name: _swept_by(spec) for name, spec in given.items()}
    for name in sweep:
        if name not in common and not any(name in names for names in own.values()):
            raise ArgumentError(
                f"{name} is swept, but neither {trainer.name} nor a strategy takes it; put "
                f"{{{name}}} into a script's arguments or a strategy, or add the argument {name} "
                "to a training function"
            )
    for name, spec in given.items():
        if missing := [key for key in own[name] if key not in sweep]:
            raise ArgumentError(
                f"the strategy {name} needs {missing[0]}, but the sweep has {listing([*sweep])}; "
                f"add it, as in --sweep {missing[0]}=1,2"
            )
        for values in combinations(sweep, [*common, *own[name]]):
            made = spec(**{key: values[key] for key in own[name]}) if _is_factory(spec) else spec
            text = filled(made, values) if isinstance(made, str) else None
            made = made if text is None else parse(text)
            strategy, graph = made if isinstance(made, tuple) and len(made) == 2 else (made, None)
            as_strategy(strategy)
            if not isinstance(graph, Schedule | None):
                graph = convert_graph(graph, f"the topology of the strategy {name}")
            yield StrategyEntry(name, strategy, values, graph, text)


def _is_factory(given: Any) -> bool:
    return callable(given) and not isinstance(given, (type, optim.Strategy, Algorithm))


def _swept_by(given: Any) -> list[str]:
    if _is_factory(given):
        parameters = read_signature(given).parameters.values()
        return [parameter.name for parameter in parameters if parameter.default is parameter.empty]
    return placeholders(given) if isinstance(given, str) else []


def _name(given: Any) -> str:
    if isinstance(given, tuple) and len(given) == 2:
        return f"{_name(given[0])} on {given[1].name}"
    if _is_factory(given):
        return str(given.__name__)
    return given if isinstance(given, str) else as_strategy(given).name
