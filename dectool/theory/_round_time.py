"""Time per gossip round on a network.

The time is measured in the simulator, so that network models need no second, analytic formula.
"""

from __future__ import annotations

import math
from typing import Any

import numpy as np

from dectool._runtime._run import run
from dectool._user_code._caches import holds_caches
from dectool._utils._checks import check_count
from dectool.communicator import Communicator
from dectool.errors import ArgumentTypeError
from dectool.topology import Schedule, Topology, as_schedule

ITEM = 8
"""Size of a float64 in bytes."""

_DENSE, _MOST = 8, 256
_MESSAGES = 2**15


@holds_caches
def seconds_per_round(
    topology: Topology | Schedule,
    network: Any,
    nbytes: int,
    *,
    compute: Any = None,
    seed: int = 0,
) -> float:
    r"""Return the steady-state time per gossip round, in seconds.

    Each rank sends its value to its out-neighbors, waits only for those of its in-neighbors, and
    continues with the next round. The result is measured in simulated time,

    .. math:: (T_{2R} - T_R) / R, \qquad T_k = \text{the time at which all have done round } k

    where R is a multiple of the schedule's period: about the number of ranks, or less on dense
    graphs, which reach steady state sooner.

    Args:
        topology: A topology, or a schedule; one without a period is measured over its first steps.
        network: A network model of :mod:`dectool.sim`.
        nbytes: Message size in bytes, at least 1.
        compute: A compute model of :mod:`dectool.sim` for the computation before each round;
            default: none.
        seed: Seed of random compute times.

    Raises:
        ArgumentError: ``nbytes`` is below 1, or the network has a different number of ranks.
        ArgumentTypeError: ``network`` is not a network model.

    Example:
        >>> from dectool import sim, topology
        >>> net = sim.AlphaBeta(latency=1e-5, bandwidth=1.25e9)
        >>> round(seconds_per_round(topology.ring(8), net, nbytes=10**8), 9)  # 1e-5 + 2 * 0.08
        0.16001
        >>> round(seconds_per_round(topology.one_peer_exponential(8), net, nbytes=10**8), 9)
        0.08001
    """
    schedule = as_schedule(topology)
    size = check_count("nbytes", nbytes, 1)
    check_network(network)
    rounds = rounds_to_time(schedule)
    # The faster stacked backend cannot model queueing at the receiver.
    stacked = not network.serial_receive
    x = np.zeros((schedule.size, 1) if stacked else 1)

    def program(comm: Communicator) -> Any:
        marks = []
        for k in range(2 * rounds):
            with comm.computing():
                pass
            comm.topology = schedule.at(k)
            comm.neighbor_allreduce(x)
            if k + 1 in (rounds, 2 * rounds):
                marks.append(np.max(comm.now()))
        return marks

    result = run(
        program,
        schedule.size,
        backend="stacked" if stacked else "sim",
        topology=schedule,
        network=network.scaled(size / ITEM),
        compute=compute,
        seed=seed,
    )
    first, last = np.max(list(result.values), axis=0)
    return float(last - first) / rounds


def rounds_to_time(schedule: Schedule, least: int = 16, period: int = 1) -> int:
    """Return the number of rounds that neighbor synchronization needs to reach steady state.

    This is little more than the graph's diameter, which is small for dense graphs, whose rounds are
    slow to simulate. The result is a multiple of both ``period`` and the schedule's period.
    """
    period = math.lcm(schedule.period or 1, period)
    messages = max(1, int(schedule.at(0).in_degrees.sum()))
    rounds = min(max(least, schedule.size), _MOST, max(_DENSE, _MESSAGES // messages))
    return period * math.ceil(rounds / period)


def check_network(network: Any) -> None:
    """Raise ArgumentTypeError unless given a network model."""
    if not hasattr(network, "scaled") or isinstance(network, type):
        raise ArgumentTypeError(
            f"network is {network!r}; expected a network model, such as "
            "dectool.sim.AlphaBeta(latency=1e-5, bandwidth=1e9)"
        )
