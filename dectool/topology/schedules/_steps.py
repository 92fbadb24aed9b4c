"""Building blocks of schedules: cycles of topologies, pairs of ranks, and one-peer averaging."""

from __future__ import annotations

import copy
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

import numpy as np
from scipy import sparse

from dectool.errors import ArgumentError, ArgumentTypeError, TopologyError
from dectool.topology._edges import Ints
from dectool.topology._topology import Topology
from dectool.topology.io._one_graph import convert_step, match_labels


@dataclass(frozen=True)
class Cycle:
    """A function of the step k that returns member k mod length."""

    members: tuple[Topology, ...]

    def __call__(self, k: int) -> Topology:
        return self.members[k % len(self.members)]


def as_members(topologies: Any) -> tuple[Topology, ...]:
    """Convert topologies, graphs or matrices: at least one, all of one size.

    Raises:
        ArgumentError: The list is empty.
        ArgumentTypeError: It is not a list, or a member is none of these.
        TopologyError: The sizes differ.
    """
    is_single = getattr(topologies, "ndim", None) == 2 or hasattr(topologies, "nodes")
    if is_single or not isinstance(topologies, Iterable):
        raise ArgumentTypeError(
            f"topologies must be a list of Topology, got {type(topologies).__name__}; for a "
            "single topology use topology.static(t)"
        )
    given = tuple(topologies)
    members = [convert_step(one, f"topologies[{k}]") for k, one in enumerate(given)]
    if not members:
        raise ArgumentError("topologies must contain at least 1 Topology, got none")
    for k, member in enumerate(members):
        if member.size != members[0].size:
            raise TopologyError(
                f"topologies[{k}] is {member.name} of size {member.size}, but topologies[0] is "
                f"{members[0].name} of size {members[0].size}; every step needs the same ranks"
            )
    named = [k for k, one in enumerate(given) if hasattr(one, "nodes") or members[k]._labels]
    for k in named:
        if members[k] is not given[k]:
            members[k] = match_labels(members[k], members[named[0]], f"topologies[{k}]")
    return tuple(members)


def name_members(members: Sequence[Topology], separator: str) -> str:
    """Return the names of up to three topologies, or those of the first two and their number."""
    names = [member.name for member in members]
    return separator.join(names if len(names) <= 3 else [*names[:2], f"... ({len(names)} in all)"])


def mix_half(sources: Ints, name: str) -> Topology:
    """Return W = (I + Π)/2: rank i averages its value with that of ``sources[i]``."""
    return mix_with(sources, 0.5, name, "half")


def mix_with(sources: Ints, weight: float, name: str, rule: str) -> Topology:
    """Return W = (1 - w) I + w Π: rank i gives the weight w to the value of ``sources[i]``.

    Π must be a permutation, and 0 < w < 1. W is then doubly stochastic, and needs no validation.
    """
    n = sources.size
    ranks = np.arange(n)
    ends = np.arange(n + 1)
    ends[1:] += (sources != ranks).cumsum()
    diagonal, other = ends[:-1] + (sources < ranks), ends[:-1] + (sources > ranks)
    W: Any = copy.copy(_create_empty(n))  # the constructor's checks take longer than a step
    W.indptr, W.indices, W.data = ends, np.empty(ends[-1], np.int64), np.zeros(ends[-1])
    W.indices[diagonal], W.indices[other] = ranks, sources
    W.data[diagonal] = 1.0 - weight
    W.data[other] += weight
    return Topology._of_doubly_stochastic(W, name, rule)


@lru_cache(8)
def _create_empty(n: int) -> sparse.csr_array:
    return sparse.csr_array((n, n))


def partners(n: int, first: Ints, second: Ints) -> Ints:
    """Return each rank's partner, itself if it has none, given disjoint pairs."""
    partner = np.arange(n)
    partner[first], partner[second] = second, first
    return partner


def greedy_matching(size: int, first: Ints, second: Ints) -> Ints:
    """Return each rank's partner (itself if none) in the greedy matching of the ordered edges.

    Vectorized rounds give the same result as the sequential loop: an edge that comes first at both
    of its ends is always kept, and removes all edges that touch it.
    """
    partner = np.arange(size)
    remaining = np.arange(first.size)
    while remaining.size:
        earliest = np.full(size, first.size)
        np.minimum.at(earliest, first[remaining], remaining)
        np.minimum.at(earliest, second[remaining], remaining)
        leads_first = earliest[first[remaining]] == remaining
        leads_second = earliest[second[remaining]] == remaining
        kept = remaining[leads_first & leads_second]
        partner[first[kept]], partner[second[kept]] = second[kept], first[kept]
        free = partner == np.arange(size)
        remaining = remaining[free[first[remaining]] & free[second[remaining]]]
    return partner
