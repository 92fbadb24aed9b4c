"""Checks of the planner's arguments."""

from __future__ import annotations

import math
import os
import re
from collections.abc import Mapping
from numbers import Integral, Real
from typing import TYPE_CHECKING, Any

from dectool._io._paths import expand_home
from dectool._utils._checks import check_int
from dectool._utils._system import has_directory
from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.planning import _sites
from dectool.planning._goodput import Failures
from dectool.planning._model import ModelSpec
from dectool.sim import Fabric, _validation as values

if TYPE_CHECKING:
    from dectool.planning._candidates import Candidate
    from dectool.planning._simulation import Scenario


def cluster(
    network: Any, gpu: Any, sites: Any, uplink: Any, ranks_per_node: Any
) -> tuple[Fabric, list[str]]:
    """Return the given network or that of some sites, and notes on what is assumed."""
    count = _sites.split_count(gpu)[0]
    shape = {"sites": sites, "uplink": uplink, "ranks_per_node": ranks_per_node}
    stated = [f"{key}={value!r}" for key, value in shape.items() if value is not None]
    if count is not None:
        stated.append(f"gpu={gpu!r}")
    if not stated:
        return fabric(network, gpu), []
    if network is not None:
        raise ArgumentError(
            f"{stated[0]} and network both describe the cluster; omit network, or change the "
            "cluster itself and pass only the name of the GPU"
        )
    return _sites.create_fabric(sites, uplink, gpu, ranks_per_node)


def resize_to_workers(given: dict[str, Candidate], scenario: Scenario) -> dict[str, Candidate]:
    """Return candidates whose topologies of all ranks have become those of the sharded workers."""
    return {
        name: candidate.resized(scenario.fabric, scenario.simulated)
        if getattr(candidate.topology, "size", None) != scenario.simulated.size
        else candidate
        for name, candidate in given.items()
    }


def fabric(network: Any, gpu: Any) -> Fabric:
    """Return a fabric, that of a cluster file or a preset, or else one rank; with a GPU."""
    if network is None:
        network = Fabric(1)
    if isinstance(network, (str, os.PathLike)):
        text = os.fspath(expand_home(network))
        is_file = os.path.isfile(text) or text.lower().endswith(".toml") or has_directory(text)
        network = Fabric.load(text) if is_file else Fabric.preset(text)
    if not isinstance(network, Fabric):
        raise ArgumentTypeError(
            f"network={network!r} does not describe a cluster; pass a cluster file, a preset, or "
            "a fabric such as sim.Fabric(nodes=4, ranks_per_node=8, nic='25Gbps')"
        )
    sized = network._fit(1)  # a plan has no run that could give it a size
    return sized if gpu is None else sized.replace(gpu=gpu)


def resize(network: Fabric, nodes: int) -> Fabric:
    """Return a cluster with another number of nodes, which are spread evenly over its sites."""
    if isinstance(network.sites, dict):
        return network.replace(nodes=nodes, sites=list(network.sites))
    return network.replace(nodes=nodes)


def batch(value: Any) -> tuple[int, ...] | None:
    """Return the samples of a batch, 0 for "max", and their length if it is given."""
    if value is None:
        return None
    parts = (
        value if isinstance(value, (tuple, list)) else re.split("(?<!ma)x|[×*]", str(value).lower())
    )
    texts = [str(part).strip() for part in parts]
    numbers = texts[1:] if texts[:1] == ["max"] else texts
    if not 1 <= len(texts) <= 2 or not all(text.isdecimal() and int(text) for text in numbers):
        raise ArgumentError(
            f"batch={value!r} must be the samples per GPU, as 32 or 'max', or samples times "
            "tokens, as '2x4096' or 'max*4096'"
        )
    return tuple(0 if text == "max" else int(text) for text in texts)


def amount(key: str, value: Any) -> float | None:
    """Return a positive number, which may be written as "100B", "1.5T" or "2e9"."""
    if not isinstance(value, str):
        return None if value is None else values.factor(key, value)
    found = re.fullmatch(r"\s*(\d[\d_]*\.?\d*(?:e\+?\d+)?)\s*([kmbgt]?)\s*", value.lower())
    if found is None:
        raise ArgumentError(f"{key}={value!r} must be a number, such as '100B', '1.5T' or '90M'")
    power = " kmbt".index(found[2].replace("g", "b") or " ")
    return values.factor(key, float(found[1].replace("_", "")) * 1000**power)


def work(model: ModelSpec, tokens: float | None, samples: float | None) -> float | None:
    """Return the number of samples to train on."""
    if tokens is None and samples is None:
        return None
    if tokens is not None and samples is not None:
        raise ArgumentError("tokens and samples both state the amount of training; pass only one")
    if not model.samples or (model.profile is not None and not model.has_batch):
        raise ArgumentError("a duration needs the size of a batch; pass batch (--batch) or inputs")
    if tokens is None:
        return samples
    if not model.length:
        raise ArgumentError(
            f"the samples of {model.name} have no tokens; pass samples (--samples) instead"
        )
    return tokens / model.length


def step_time(value: Any) -> float | None:
    """Return a positive time [s], or ``None``."""
    if value is None:
        return None
    seconds = values.seconds("step_time", value)
    if not seconds:
        raise ArgumentError(f"step_time={value!r} must be above 0, such as '530ms'")
    return seconds


def failures(mtbf: Any, restart_time: Any, detection: Any, checkpoint_time: Any) -> Failures | None:
    """Return how nodes fail, or ``None`` if they do not."""
    if mtbf is None:
        if (restart_time, detection, checkpoint_time) != (None, None, None):
            raise ArgumentError(
                "restart_time, detection and checkpoint_time have no effect without mtbf, such as "
                "mtbf='3h'"
            )
        return None
    if restart_time is None:
        raise ArgumentError("mtbf needs restart_time, such as restart_time='5min'")
    found = Failures(
        values.seconds("mtbf", mtbf),
        values.seconds("restart_time", restart_time),
        1.0 if detection is None else values.seconds("detection", detection),
        None if checkpoint_time is None else values.seconds("checkpoint_time", checkpoint_time),
    )
    if not (found.mtbf and found.restart):
        raise ArgumentError(f"mtbf={mtbf!r} and restart_time={restart_time!r} must be above 0")
    return found


def stragglers(factors: Any, size: int) -> dict[int, float]:
    """Return the positive factors of some ranks."""
    if not isinstance(factors, Mapping | None):
        raise ArgumentTypeError(f"stragglers={factors!r} must map ranks to factors, as {{3: 1.5}}")
    for rank in factors or ():
        if not (isinstance(rank, Integral) and 0 <= int(rank) < size):
            raise ArgumentError(f"stragglers has the rank {rank!r}; ranks are 0 to {size - 1}")
    return {int(k): values.factor(f"stragglers[{k}]", one) for k, one in (factors or {}).items()}


def jitter(value: Any) -> float | None:
    """Return the sigma of a log-normal distribution, or ``None``."""
    if value is None:
        return None
    if not (isinstance(value, Real) and 0 <= float(value) <= 3):
        raise ArgumentError(f"jitter={value!r} must be from 0 to 3; 0.1 is a variation of 10%")
    return float(value)


def steps(value: Any) -> int | None:
    """Return a positive number of steps, or ``None``."""
    return None if value is None else check_int("steps", value, 1)


def check_training(train: Any, target: Any, seeds: Any) -> None:
    """Raise unless there is a training function, a target loss and a number of seeds."""
    if not callable(train):
        raise ArgumentTypeError(
            f"train={train!r} must be a function train(comm, strategy) that is to reach the target"
        )
    if not (isinstance(target, Real) and math.isfinite(target)):
        raise ArgumentError(f"target={target!r} must be the loss that train is to reach, as 0.5")
    check_int("seeds", seeds, 1)
