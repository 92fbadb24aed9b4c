"""Validation of a communicator's arguments."""

from __future__ import annotations

import math
from functools import lru_cache
from typing import Any, cast

import numpy as np

from dectool._utils._checks import check_seconds
from dectool._utils._optional import is_tensor
from dectool.errors import ArgumentError, ArgumentTypeError, TopologyError
from dectool.topology import Schedule, Topology, ring
from dectool.topology.io._one_graph import convert_graph


def check_topology_size(topology: Any, size: int, argument: str = "topology") -> Topology:
    """Return a topology of ``size`` ranks; convert a graph or a matrix, even if disconnected.

    Raises:
        ArgumentTypeError: It is not a topology; a schedule must be reduced to one step.
        ArgumentError: It has another size.
    """
    if not isinstance(topology, Topology):
        if isinstance(topology, Schedule):
            raise ArgumentTypeError(
                f"{argument} is a schedule ({topology.name}), but a single topology is required: "
                f"pass {argument}=schedule.at(k)"
            )
        try:
            topology = convert_graph(topology, argument, connected=False)
        except (TopologyError, TypeError, RuntimeError) as error:  # PyTorch raises the last two
            if not is_tensor(topology):
                raise
            raise TopologyError(
                f"{error}. To use any tensor as the weights, such as a learned matrix, make the "
                "call inside `with comm.differentiable():`, also under torch.no_grad(); the call "
                "must be blocking and uncompressed, on a network without imperfections or faults"
            ) from None
    if topology.size != size:
        raise ArgumentError(
            f"{argument} is a {topology.name} with {topology.size} ranks, but the "
            f"communicator has {size}; build it for {size}"
        )
    return cast(Topology, topology)


def check_elapsed(seconds: Any, lead: tuple[int, ...]) -> Any:
    """Return a duration [s]: a number, or with ``lead`` also an array of one per rank.

    Raises:
        ArgumentTypeError: It is not a number.
        ArgumentError: It is negative or not finite, or an array of another shape.
    """
    if lead and np.ndim(seconds):
        times = np.asarray(seconds, np.float64)
        if times.shape != lead:
            raise ArgumentError(
                f"elapse: seconds has shape {times.shape}; expected a number or shape ({lead[0]},)"
            )
        for rank in np.flatnonzero(~(np.isfinite(times) & (times >= 0.0)))[:1]:
            check_elapsed(float(times[rank]), ())
        return times
    if np.ndim(seconds):
        raise ArgumentTypeError(f"elapse: seconds={seconds!r} must be a scalar for this rank")
    return check_seconds("elapse: seconds", seconds, least=0, unit="", bools=True)


def check_timeout(timeout: Any) -> float:
    """Return the longest wait of ``recv_any`` [s], which is ``inf`` for ``None``.

    Raises:
        ArgumentTypeError: It is not a number.
        ArgumentError: It is NaN.
    """
    if timeout is None or (isinstance(timeout, float | np.floating) and timeout == math.inf):
        return math.inf
    return max(0.0, check_seconds("recv_any: timeout", timeout))


@lru_cache(maxsize=8)
def default_topology(size: int) -> Topology:
    """Return the ring that neighbor operations take where no topology is given.

    The ranks of a simulation share one, since each is as large as all of them together.
    """
    return ring(size)
