"""Cycle time of neighbor synchronization with exponential compute times, by a Markov chain."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from scipy import sparse
from scipy.sparse import csgraph

from dectool._user_code._caches import holds_caches
from dectool._utils._checks import check_count
from dectool._utils._types import Floats, Ints
from dectool.errors import ArgumentError, TopologyError
from dectool.theory._arguments import check_seconds
from dectool.topology import Schedule, Topology, as_schedule
from dectool.topology._edges import Edges
from dectool.topology.spectra._circulant import is_circulant


def wait_edges(topology: Topology | Schedule, staleness: int) -> list[Edges]:
    """Return the edges of each step of a period; a receiver waits for its senders.

    Raises:
        ArgumentError: The schedule has no period, or staleness is combined with a period above 1.
        TopologyError: The union of the graphs over a period is not strongly connected.
    """
    schedule = as_schedule(topology)
    if schedule.period is None:
        raise ArgumentError(
            f"{schedule.name} has no period, so it has no single cycle time; measure it with "
            "dectool.run"
        )
    if staleness and schedule.period > 1:
        raise ArgumentError(
            f"staleness={staleness} needs a static topology, got {schedule.name} of period "
            f"{schedule.period}: what its ranks wait for is not defined"
        )
    steps = [schedule.at(k).edges for k in range(schedule.period)]
    receivers, senders = np.hstack([(step.receivers, step.senders) for step in steps])
    graph = sparse.csr_array((np.ones(len(senders)), (senders, receivers)), (schedule.size,) * 2)
    if csgraph.connected_components(graph, connection="strong")[0] > 1:
        raise TopologyError(
            f"{schedule.name} is not strongly connected: ranks that never wait for each other "
            "have no common cycle time; analyze each component separately"
        )
    return steps


Keys = np.ndarray[Any, np.dtype[np.bytes_]]
_AHEAD = 250
_SWEEPS = 20_000


@holds_caches
def exponential_cycle_time(
    topology: Topology | Schedule,
    mean: float | Sequence[float] | Floats = 1.0,
    *,
    staleness: int = 0,
    max_states: int = 500_000,
) -> float:
    r"""Return the exact mean time per step of ranks that wait for their neighbors.

    Each rank starts an independent, exponentially distributed computation once it has the latest
    value of each in-neighbor; messages are instantaneous. The leads :math:`x_i`, in steps ahead of
    the last rank, form a Markov chain: rank i computes at rate :math:`\mu_i` while
    :math:`x_j \ge x_i - s` for all in-neighbors j. In steady state, every rank takes
    :math:`\mu_i \mathrm{P}(\text{i computes})` steps per second.

    Waiting only for neighbors hides most of the random delays. A step with a barrier takes
    :math:`H_n / \mu`, while one on the directed ring takes :math:`(2 - 1/n)/\mu` for any number of
    ranks. A permanently slow rank is not hidden; see :func:`cycle_time`.

    Args:
        topology: A strongly connected graph, in which each rank waits for its in-neighbors; or a
            periodic schedule that is strongly connected over its period.
        mean: Mean compute time in seconds, a positive scalar or one value per rank.
        staleness: Number of steps s that a rank may run ahead of its in-neighbors.
        max_states: Maximum number of states to enumerate; 500,000 take a few seconds and under 1
            GiB. If the system is invariant under rotation of the ranks, states that differ by a
            rotation count once, which makes a ring of 16 feasible.

    Returns:
        Seconds per step, the same for all ranks, accurate to 12 digits.

    Raises:
        ArgumentError: There are more states than ``max_states``, the chain converges too slowly
            (with a large staleness), or the schedule has no period.
        TopologyError: The graph is not strongly connected.

    Example:
        >>> from dectool import topology
        >>> exponential_cycle_time(topology.ring(4))  # 47/24
        1.95833333333

    References:
        B. Derrida, M. R. Evans, V. Hakim, V. Pasquier, J. Phys. A 26, 1993: the directed ring of n
        is the totally asymmetric exclusion process of n particles on 2n sites.
        D. P. Bertsekas, J. N. Tsitsiklis, Parallel and Distributed Computation, 1989, section 1.4.
    """
    n = as_schedule(topology).size
    ahead = check_count("staleness", staleness, 0)
    steps = wait_edges(topology, ahead)
    rates = 1.0 / check_seconds("mean", mean, n)
    turns = n if np.ptp(rates) == 0.0 and all(map(is_circulant, steps)) else 1
    most = check_count("max_states", max_states, 1)
    return _Chain(as_schedule(topology).name, n, steps, rates, ahead, turns, most).cycle_time()


@dataclass
class _Chain:
    """The jump chain of the ranks' leads, embedded at the completions of computations.

    A state has n + 1 bytes: the schedule's phase at the last rank's step, and each rank's lead over
    that rank. The chain is periodic: it returns to the same cyclic class after n completions per
    phase, so classes are indexed by the number of completions.
    """

    name: str
    size: int
    steps: list[Edges]
    rates: Floats
    staleness: int
    turns: int
    max_states: int

    def cycle_time(self) -> float:
        """Return the expected time per step in steady state.

        Power iteration through the classes replaces a linear solve. A sparse factorization suffers
        from fill-in (1.5 s for 6,000 states, against 0.04 s), and a few sweeps suffice even for
        very unequal rates.
        """
        classes = self._classes()
        stages = [self._stage(c, classes[(k + 1) % len(classes)]) for k, c in enumerate(classes)]
        begin = np.zeros(len(classes[0]))
        begin[0] = 1.0
        for _ in range(_SWEEPS):
            p, total = begin, 0.0
            for jumps, holding in stages:
                total += float(p @ holding)
                p = jumps @ p
            p /= p.sum()
            if np.abs(p - begin).sum() <= 1e-14:
                return total / len(self.steps)
            begin = p
        raise ArgumentError(
            f"{self.name} with staleness={self.staleness} mixes too slowly: no steady state "
            f"within {_SWEEPS * len(self.steps):,} steps. Simulate instead"
        )

    def _classes(self) -> list[Keys]:
        """Return the reachable states of each class, in ascending order."""
        if (2**self.size - 1) // self.turns > self.max_states:
            raise self._too_many(f"at least {(2**self.size - 1) // self.turns:.3g}")
        front = self._encode(np.zeros((1, self.size), np.int64), np.zeros(1, np.int64))
        classes = [front[:0]] * (self.size * len(self.steps))
        classes[0] = front
        found, k = 1, 0
        while len(front):
            k = (k + 1) % len(classes)
            reached = np.unique(np.concatenate([keys for _, _, keys in self._successors(front)]))
            front = np.setdiff1d(reached, classes[k], assume_unique=True)
            classes[k] = np.union1d(classes[k], front)
            found += len(front)
            if found > self.max_states:
                raise self._too_many(f"more than {self.max_states:,}")
        return classes

    def _stage(self, states: Keys, following: Keys) -> tuple[Any, Floats]:
        """Return the transition matrix of one completion, and each state's mean holding time."""
        total = np.zeros(len(states))
        rows, columns, rates = [], [], []
        for rank, which, keys in self._successors(states):
            total[which] += self.rates[rank]
            rows.append(np.searchsorted(following, keys))
            columns.append(which)
            rates.append(np.full(len(which), self.rates[rank]))
        column = np.concatenate(columns)
        shares = np.concatenate(rates) / total[column]
        shape = (len(following), len(states))
        return sparse.csr_array((shares, (np.concatenate(rows), column)), shape), 1.0 / total

    def _successors(self, states: Keys) -> list[tuple[int, Ints, Keys]]:
        """Return for each rank the states in which it computes, and their successors."""
        table = np.frombuffer(states.tobytes(), np.uint8).reshape(-1, self.size + 1)
        phase, x = table[:, 0].astype(np.int64), table[:, 1:].astype(np.int64)
        found = []
        for rank in range(self.size):
            which = np.flatnonzero(self._is_ready(rank, x, phase))
            after = x[which]
            after[:, rank] += 1
            found.append((rank, which, self._encode(after, phase[which])))
        return found

    def _is_ready(self, rank: int, x: Ints, phase: Ints) -> np.ndarray[Any, np.dtype[np.bool_]]:
        """Return a mask of the states in which a rank has all values that it waits for."""
        at = (phase + x[:, rank]) % len(self.steps)
        may = np.ones(len(x), bool)
        for k, edges in enumerate(self.steps):
            sources = edges.senders[edges.receivers == rank]
            if len(sources):
                ready = x[:, sources].min(axis=1) >= x[:, rank] - self.staleness
                may &= ready | (at != k)
        return may

    def _encode(self, x: Ints, phase: Ints) -> Keys:
        """Encode each state as a byte string, the smallest among its rotations."""
        least = x.min(axis=1)
        counts = x - least[:, None]
        # Leads and the phase must each fit in one byte.
        if max(int(counts.max(initial=0)), len(self.steps)) > _AHEAD:
            raise self._too_many("very many")
        first = (phase + least) % len(self.steps)
        best: Keys | None = None
        for turn in range(self.turns):
            table = np.column_stack([first, np.roll(counts, turn, axis=1)]).astype(np.uint8)
            keys = np.ascontiguousarray(table).view(f"S{self.size + 1}").ravel()
            best = keys if best is None else np.where(keys < best, keys, best)
        assert best is not None
        return best

    def _too_many(self, count: str) -> ArgumentError:
        return ArgumentError(
            f"{self.name} has {count} states, above max_states={self.max_states:,}. Simulate "
            "instead: dectool.run(program, backend='stacked', compute=dectool.sim.Exponential("
            "mean)), where the program computes, then averages; for all to all, expected_maximum "
            "is exact"
        )
