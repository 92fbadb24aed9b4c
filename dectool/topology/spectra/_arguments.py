"""Argument checks that the quantities of topologies and schedules share."""

from __future__ import annotations

from dectool.errors import ArgumentError, TopologyError
from dectool.topology._schedule import Schedule
from dectool.topology._topology import Topology
from dectool.topology.spectra import _spectrum


def check_size(who: str, topology: Topology | Schedule, hint: str = "use rho") -> None:
    """Reject a topology or schedule that is too large for dense matrices."""
    if topology.size > _spectrum.DENSE_RESCUE:
        raise ArgumentError(
            f"{who} of {topology.name}: it is computed only up to size {_spectrum.DENSE_RESCUE}; "
            f"study a smaller graph of the same family, or {hint}"
        )


def check_doubly_stochastic(who: str, topology: Topology) -> None:
    """Reject W whose rows and columns do not all sum to 1."""
    if not topology.is_doubly_stochastic:
        raise TopologyError(
            f"{who} needs rows and columns that sum to 1, and those of {topology.name} "
            f"({topology.weights}) do not; use weights='metropolis_hastings' or 'sinkhorn'"
        )


def check_markov(who: str, topology: Topology) -> None:
    """Reject a W that is not a transition matrix of a Markov chain."""
    if not (topology.is_row_stochastic and topology.is_nonnegative):
        raise TopologyError(
            f"{who} needs W >= 0 with rows that sum to 1, and that of {topology.name} "
            f"({topology.weights}) does not satisfy this; use weights='metropolis_hastings' or "
            "'uniform'"
        )


def check_undirected(who: str, topology: Topology, hint: str = "use graph.to_undirected()") -> None:
    """Reject graphs that are directed or not connected."""
    if topology.is_directed or not topology.is_connected:
        raise TopologyError(
            f"{who} needs a connected undirected graph, but {topology.name} is not; {hint}"
        )


def period_of(who: str, schedule: Schedule) -> int:
    """Return the period of a schedule; raise TopologyError if it has none."""
    if schedule.period is None:
        raise TopologyError(
            f"{who} needs a periodic schedule, but {schedule.name} has no period; use "
            "topology.mean_square_rate(schedule) for random ones, or "
            "topology.periodic([schedule.at(k) for k in range(length)])"
        )
    return schedule.period
