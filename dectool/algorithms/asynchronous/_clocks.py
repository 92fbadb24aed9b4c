"""Poisson clocks from a shared seed, so that ranks agree on their interactions without messages."""

from __future__ import annotations

import numpy as np

from dectool.communicator import Communicator, generator
from dectool.communicator.altered._access import unaltered
from dectool.errors import UnsupportedOperation
from dectool.topology import Topology

Events = list[tuple[float, int]]
"""(time, rank) pairs; times within a step, in units of the mean time between a rank's ticks."""


def broadcast_seed(comm: Communicator) -> int:
    """Draw a seed on rank 0 and broadcast it; all ranks must call this.

    Raises:
        UnsupportedOperation: The communicator runs all ranks at once.
    """
    if np.ndim(comm.rank):
        raise UnsupportedOperation(
            f"ranks communicate on independent clocks, but backend {comm.backend!r} runs them in "
            "lockstep; use backend='sim' or 'mpi'"
        )
    if comm.rejoining:  # it is alone in collectives
        return int(generator(comm._clock.seed, 0, "clocks").integers(2**32, size=1)[0])
    drawn = comm.rng("clocks").integers(2**32, size=1)
    # The seed stands for the ranks' clocks; with different ones they would deadlock.
    return int(unaltered(comm).broadcast(drawn)[0])


def meetings(rank: int, topology: Topology, seed: int, k: int, duration: float) -> Events:
    r"""Return a rank's pairwise interactions in step k as (time, partner), sorted by time.

    The clock of every rank ticks at rate 1, and at each tick the rank picks a neighbor uniformly;
    so the edge between i and j has a Poisson clock of rate :math:`1/d_i + 1/d_j`. Both endpoints
    derive it from (seed, k, edge) and process their interactions in time order. The earliest
    pending interaction can always proceed, so ranks cannot deadlock.

    Example:
        >>> from dectool import topology
        >>> pair = topology.complete(2)
        >>> a, b = (meetings(rank, pair, 0, 0, 3.0) for rank in range(2))
        >>> [time for time, _ in a] == [time for time, _ in b]
        True
    """
    events = []
    mine = topology.out_degree(rank)
    for peer in topology.out_neighbors(rank):
        rate = 1.0 / mine + 1.0 / topology.out_degree(peer)
        key = (k, min(rank, peer), max(rank, peer))
        events += [(at, key, peer) for at in _ticks(seed, key, rate, duration)]
    return [(at, peer) for at, _, peer in sorted(events)]


def partners(comm: Communicator, seed: int, k: int) -> list[int] | list[None]:
    """Return a rank's partners in step k, in order; clocks tick once per step on average.

    A rank without neighbors ticks once without a partner: ``[None]``.
    """
    if not comm.topology.out_neighbors(comm.rank):
        return [None]
    return [peer for _, peer in meetings(comm.rank, comm.topology, seed, k, 1.0)]


def broadcasts(rank: int, topology: Topology, seed: int, k: int, duration: float) -> Events:
    """Return the broadcasts of a rank and its in-neighbors in step k, sorted by time."""
    speakers = (rank, *topology.in_neighbors(rank))
    return sorted(
        (at, speaker) for speaker in speakers for at in _ticks(seed, (k, speaker), 1.0, duration)
    )


def wait_until(comm: Communicator, time: float) -> None:
    """Wait until the clock reaches ``time`` [s]; return at once if it already has."""
    comm.elapse(max(0.0, time - comm.now()))


def _ticks(seed: int, key: tuple[int, ...], rate: float, duration: float) -> list[float]:
    rng = np.random.default_rng(np.random.SeedSequence(seed, spawn_key=key))
    return [float(at) for at in duration * rng.random(rng.poisson(rate * duration))]
