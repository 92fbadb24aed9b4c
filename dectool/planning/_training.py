"""Trains a small model in the place of a large one, whose compute time and traffic it is given."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np

from dectool import sim
from dectool._experiments.studies._execution import Execution
from dectool._experiments.studies._function import TrainingFunction
from dectool._experiments.studies._training import RunEnvironment, StrategyEntry, Study
from dectool._utils._text import duration, format_size
from dectool.errors import ArgumentError
from dectool.planning import _arguments
from dectool.planning._candidates import Candidate
from dectool.planning._model import describe
from dectool.planning._simulation import Scenario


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
    fabric = scenario.fabric.replace(ranks_per_node=1) if scenario.shards > 1 else scenario.fabric
    entries = [
        StrategyEntry(name, one.strategy, {}, one.topology) for name, one in candidates.items()
    ]
    execution = Execution(processes=1, progress=progress)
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


def _scale_network(place: RunEnvironment, factor: float) -> RunEnvironment:
    network = place.settings["network"]
    return RunEnvironment(
        place.names, {**place.settings, "network": network.scaled(factor)}, factor
    )


def as_model(
    model: Any, batch: Any, place: RunEnvironment, study: Study
) -> tuple[RunEnvironment, str]:
    """Return a place that charges a model's compute time and traffic, and a note that says so.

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
    precision = _arguments.precision(None, True, fabric, sharded=False)
    large = describe(model, None, _arguments.batch(batch), precision).with_typical_batch()
    work = "the given compute time"
    if compute is None:
        scenario = Scenario(large, fabric)
        compute = scenario.compute(whole=True)
        shape = (
            f"{large.samples} x {large.length} tokens"
            if large.length
            else f"{large.samples} samples"
        )
        work = f"{duration(scenario.step_time)} ({shape} on {fabric._gpus()[0].name})"
    place = place._replace(settings={**place.settings, "compute": compute})
    small = study.model_bytes(place)
    return _scale_network(place, large.nbytes / small), (
        f"Times and bytes are those of {large.name} ({format_size(large.nbytes)}), but the "
        f"losses are those of the trained model ({format_size(small)}), which may converge "
        f"differently. Each backward pass takes {work}, and each message counts "
        f"{large.nbytes / small:,.0f} times. Whether {large.name} fits in memory is not checked; "
        "see dectool plan."
    )
