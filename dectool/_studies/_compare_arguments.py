"""The arguments of ``compare``, grouped by what they apply to."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Any, final

from dectool._display._html import shorten
from dectool._io._paths import expand_home
from dectool._studies._arguments import (
    named,
)
from dectool._utils._text import nearest
from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.topology.io._argument import convert_topology

# The order of the options is part of the key of a stored run.
_OF_SOLVES = ("steps", "stop", "batch_size", "record_every")
_OF_ALL = ("faults", "detection", "missing", "ranks_per_node")
_IF_GIVEN = (
    "duration", "record_interval", "channel", "x0", "sampler", "device", "metrics", "among",
    "optimum", "resume", "checkpoint", "checkpoint_every",
)  # fmt: skip


@final
class CompareArguments:
    """The keyword arguments of a call of :func:`dectool.compare`, which ``[name]`` returns.

    Args:
        arguments: Its parameters by name, with the further keywords under "settings".

    Attributes:
        settings: Those further keywords, without a topology or a model.
        places: The "topologies", "networks" and "computes", each by name.
        execution: Where the runs are made and stored.
        common: The options of runs of both kinds.
        of_solves: The options that every solve gets.
        if_given: The options that a solve gets unless they are ``None``.
        judging: How training is judged.
        large: The model whose costs training is charged.
    """

    def __init__(self, arguments: Mapping[str, Any]) -> None:
        from dectool._studies._execution import Execution

        given = self._given = dict(arguments)
        given |= {name: expand_home(given[name]) for name in ("resume", "checkpoint", "directory")}
        given["device"] = None if given["device"] is None else str(given["device"])
        given["recipe"] = given["recipe"] or None
        self.execution = Execution(**self._pick("processes", "executor", "progress", "directory"))
        settings = self.settings = dict(given.pop("settings"))
        self.places = {
            many: _dimension(many, given[many], one, settings, none, check=given["check"])
            for many, one, none in (
                ("topologies", "topology", "ring"),
                ("networks", "network", "ideal"),
                ("computes", "compute", "none"),
            )
        }
        self.common = self._pick(*_OF_ALL)
        self.of_solves = self._pick(*_OF_SOLVES)
        self.if_given = self._pick(*_IF_GIVEN)
        self.judging = self._pick("metric", "target", "maximize", "margin")
        self.large = self._pick("as_model", "batch", "recipe")

    def __getitem__(self, name: str) -> Any:
        return self._given[name]

    def _pick(self, *names: str) -> dict[str, Any]:
        return {name: self._given[name] for name in names}

    def check_settings(self, known: Collection[str]) -> None:
        """Raise ``ArgumentTypeError`` for a further keyword that is not among ``known``."""
        for name in self.settings.keys() - {*known}:
            hint = nearest(name, [*known, *self._given])
            raise ArgumentTypeError(f"compare has no argument {name!r} here; {hint}")


def _dimension(
    what: str, many: Any, one: str, settings: dict[str, Any], none: str, *, check: bool
) -> dict[str, Any]:
    """Return the topologies or models by name, which may also be given as a single one."""
    if one in settings and not (many is None or many == (None,)):
        raise ArgumentError(f"{one}= and {what}= are mutually exclusive; omit one of them")
    if one in settings or many is None:
        many = [settings.pop(one, None)]
    if one == "topology":
        if isinstance(many, Mapping):
            many = {name: _convert_graph(graph, check) for name, graph in many.items()}
        elif isinstance(many, list | tuple) or getattr(many, "ndim", None) == 3:
            graphs = [_convert_graph(graph, check) for graph in many]
            pairs = zip(graphs, many, strict=True)
            names = [graph.name for graph, given in pairs if graph is not given]
            many = graphs
            if len(set(names)) < len(names):  # matrices have no names to tell them apart
                many = {f"{k}: {_name_graph(graph)}": graph for k, graph in enumerate(graphs)}
        return named(what, many, lambda graph: none if graph is None else _name_graph(graph))
    return named(what, many, lambda model: none if model is None else repr(model))


def fit_networks(environments: Mapping[str, Mapping[str, Any]], size: int) -> dict[str, Any]:
    """Return the environments of runs of one size; a network that is named by its repr stays so."""
    from dectool.sim.fabric._fabric import fit_network

    networks = {}
    for name, network in environments["networks"].items():
        fitted = fit_network(network, size)
        is_renamed = fitted is not network and name == repr(network)
        networks[repr(fitted) if is_renamed else name] = fitted
    return {**environments, "networks": networks}


def _convert_graph(graph: Any, check: bool) -> Any:
    with suppress(ArgumentTypeError):  # a function or None, or else the checks name the argument
        return convert_topology(graph, connected=check)
    return graph


def _name_graph(graph: Any) -> str:
    if callable(graph):
        return str(getattr(graph, "func", graph).__name__).strip("<>")
    return str(graph.name)


def refuse(kind: str, given: Mapping[str, Any]) -> None:
    """Raise ``ArgumentError`` if an argument is given that applies only to another kind."""
    for name, value in given.items():
        if value is not None:
            raise ArgumentError(
                f"{name}={shorten(repr(value), 60)} applies only to {kind}; omit it"
            )
