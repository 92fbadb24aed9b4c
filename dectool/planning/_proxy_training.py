"""Trains a small model in the place of a large one, whose compute time and traffic it is given."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np

from dectool import sim
from dectool._studies._execution import Execution
from dectool._training.studies._study import RunEnvironment, StrategyEntry, Study
from dectool._training.studies._training_function import TrainingFunction
from dectool._utils._text import duration, format_size
from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.planning import _fitting, _memory
from dectool.planning._candidates import Candidate
from dectool.planning._recipe import Recipe
from dectool.planning._simulation import Scenario

_NODE = 8
"""Assumed GPUs in a node that one rank stands for."""


def steps_to(
    target: float,
    train: Callable[..., Any],
    candidates: Mapping[str, Candidate],
    scenario: Scenario,
    seeds: int,
    progress: bool | None,
) -> dict[str, list[float]]:
    """Return for each seed the first step at which the ranks' mean loss is at most ``target``.

    Messages count as if they were those of the planned model, which gives asynchronous strategies
    their real staleness. A run that misses the target has infinitely many steps.
    """
    fabric = scenario.fabric
    if scenario.shards > 1:
        if scenario.simulated.size == 1 < len(fabric.node_sizes):
            raise ArgumentError(
                f"shard={scenario.recipe.shard!r} leaves one worker, so there are no strategies to "
                "rank; shard over fewer ranks, as with shard='node'"
            )
        fabric = _connect_workers(fabric, scenario.shards // fabric.node_sizes[0])
    entries = [
        StrategyEntry(name, one.strategy, {}, one.topology) for name, one in candidates.items()
    ]
    execution = Execution(processes=1, progress=progress, name="plan")
    study = Study(
        TrainingFunction(train), entries, range(seeds), execution, ["loss"], keep_going=False
    )
    place = RunEnvironment(
        ("", "", ""), {"network": fabric, "compute": scenario.compute(whole=True)}
    )
    place = _scale_network(place, scenario.model.nbytes / study.model_bytes(place))
    steps: dict[str, list[float]] = {name: [] for name in candidates}
    for run in study.run([place], {}):
        assert run.records is not None
        hits = np.flatnonzero(run.records["loss"] <= target)
        steps[run.algorithm].append(int(run.records["step"][hits[0]]) if len(hits) else math.inf)
    return steps


def _connect_workers(fabric: sim.Fabric, nodes: int) -> sim.Fabric:
    """Return a cluster with one rank for each worker of some nodes, which has all their NICs."""
    changes: dict[str, Any] = {"ranks_per_node": 1}
    if nodes > 1:
        changes |= {"nodes": len(fabric.node_sizes) // nodes}
        changes |= {"nics_per_node": nodes * int(np.min(fabric.nics_per_node))}
        if isinstance(fabric.sites, dict):
            changes["sites"] = {site: count // nodes for site, count in fabric.sites.items()}
    return fabric.replace(**changes)


def _scale_network(place: RunEnvironment, factor: float) -> RunEnvironment:
    network = place.settings["network"]
    return RunEnvironment(
        place.names, {**place.settings, "network": network.scaled(factor)}, factor
    )


def as_model(
    model: Any, batch: Any, given: Mapping[str, Any] | None, place: RunEnvironment, study: Study
) -> tuple[RunEnvironment, str]:
    """Return a place that charges a model's compute time and traffic, and a note that says so.

    ``given`` has the arguments of the recipe. With sharding, each rank stands for a whole node.

    Raises:
        ArgumentError: There is no network, or neither a GPU nor a compute model.
    """
    network, compute = place.settings["network"], place.settings["compute"]
    if network is None:
        raise ArgumentError("as_model (--as-model) needs a simulated network; pass one (--network)")
    ranks = place.settings["n"]
    fabric = network if isinstance(network, sim.Fabric) else sim.Fabric(ranks, nic="1Gbps")
    if isinstance(compute, sim.GPU):
        fabric, compute = fabric.replace(gpu=compute), None
    elif compute is not None and compute.needs_work and compute.gpu(0) is not None:
        compute = None  # the GPUs of the cluster
    if (compute is None and not fabric._gpus()) or (compute is not None and compute.needs_work):
        raise ArgumentError(
            "as_model (--as-model) needs a GPU to time the model, as --gpu h100 or compute="
            "sim.GPU.preset('h100'), or the time of a pass, as --compute constant:2s"
        )
    if not isinstance(given, Mapping | None):
        raise ArgumentTypeError(f"recipe={given!r} must be a mapping, as {{'compile': True}}")
    recipe = Recipe().replace(given or {})
    if recipe.shard is not None:
        if recipe.shard in ("optimizer", "all") or max(fabric.node_sizes) > 1:
            raise ArgumentError(
                f"with as_model and shard={recipe.shard!r}, each rank stands for one sharded node; "
                "pass the number of nodes as n (-n), a network with ranks_per_node=1, and "
                "shard='node' for 8 GPUs in each, or their number"
            )
        fabric = fabric.replace(ranks_per_node=_NODE if recipe.shard == "node" else recipe.shard)
    scenario = _fitting.create_scenario(model, None, batch, fabric, recipe)
    large, work, fit = scenario.model, "the given compute time", "is not checked"
    if compute is None:
        compute = scenario.compute(whole=True)
        gpus = fabric._gpus()[0].name
        if scenario.shards > 1:
            gpus = f"{scenario.shards} x {gpus}"
        passes = f"{recipe.accumulate} passes of " if recipe.accumulate > 1 else ""
        work = f"{duration(scenario.step_time)} ({passes}{large.shape} per GPU on {gpus})"
        verdict = _memory.judge(scenario, _memory.count(scenario))
        fit = "DOES NOT FIT" if verdict.fits is False else "is tight" if verdict.tight else "fits"
    place = place._replace(settings={**place.settings, "compute": compute})
    small = study.model_bytes(place)
    return _scale_network(place, large.nbytes / small), (
        f"Times and bytes are those of {large.name} ({format_size(large.nbytes)}), but the "
        f"losses are those of the trained model ({format_size(small)}), which may converge "
        f"differently. Each backward pass takes {work}, and each message counts "
        f"{large.nbytes / small:,.0f} times. Without a strategy's state, the memory of "
        f"{large.name} {fit}; see dectool plan."
    )
