"""Plan of one rank for a neighbor operation: destinations, sources and weights."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import TYPE_CHECKING, Any

import numpy as np

from dectool.errors import ArgumentError, ArgumentTypeError

if TYPE_CHECKING:
    from dectool.topology import Topology

_MOST_KEPT = 256


@dataclass(slots=True)
class NeighborPlan:
    """Destinations, sources and weights of one rank in a neighbor operation.

    Attributes:
        destinations: Ranks to send to, ascending.
        sources: Ranks to receive from, ascending.
        weights: Weights of the terms, in ascending order of ranks with this rank in its place.
        place: Position of this rank's own value in the sum, or ``None`` if it has no weight.
        factors: Factor on the value for each destination, or ``None``; empty if there are none.
        route: Cache for a backend's results about this plan.
        missing: Policy for lost messages, or for an edge array buffers with substitute rows;
            ``None`` for the communicator's policy.
        pair: Whether this is a pairwise average (or that of a rank without a partner).
    """

    destinations: tuple[int, ...]
    sources: tuple[int, ...]
    weights: tuple[float, ...]
    place: int | None
    factors: tuple[float | None, ...] = ()
    route: Any = None
    missing: Any = None
    pair: bool = False

    def swap_weights(self) -> tuple[float, dict[int, float], dict[int, float]]:
        """Return ``self_weight``, ``src_weights`` and ``dst_weights`` of the transposed average."""
        weights = [*self.weights]
        own = 0.0 if self.place is None else weights.pop(self.place)
        factors = self.factors or [None] * len(self.destinations)
        pairs = zip(self.destinations, factors, strict=True)
        sources = {j: 1.0 if factor is None else factor for j, factor in pairs}
        return own, sources, dict(zip(self.sources, weights, strict=True))


def plan_of(topology: Topology, rank: int) -> NeighborPlan:
    """Return the plan of one rank for a topology."""
    sources, weights = topology.row(rank)
    return NeighborPlan(
        destinations=tuple(topology.out_neighbors(rank)),
        sources=tuple(source for source in sources if source != rank),
        weights=_intern_weights(tuple(weights)),
        place=sources.index(rank) if rank in sources else None,
    )


@lru_cache(maxsize=4096)
def _intern_weights(weights: tuple[float, ...]) -> tuple[float, ...]:
    """Return one object for equal weights, which saves cache misses with thousands of ranks."""
    return weights


def given_plan(
    rank: int,
    size: int,
    topology: Topology | None,
    self_weight: Any,
    src_weights: Any,
    dst_weights: Any,
) -> NeighborPlan:
    """Return the plan of weights given in a call.

    Args:
        rank: Rank of the plan.
        size: Number of ranks.
        topology: Source of the weights that are not given; ``None`` if all are.
        self_weight: Weight of the rank's own value, or ``None`` for the topology's.
        src_weights: ``{source: weight}``, or ``None`` for the topology's.
        dst_weights: ``{destination: factor}``, a sequence of destinations, or ``None``.
    """
    if self_weight is None:
        assert topology is not None
        base = plan_of(topology, rank)
    else:
        weights = check_weights(rank, size, src_weights, "src_weights")
        sources = tuple(sorted(weights))
        place = sum(source < rank for source in sources)
        values = [weights[source] for source in sources]
        values.insert(place, check_weight(self_weight, "self_weight"))
        base = NeighborPlan((), sources, tuple(values), place)
    factors: dict[int, float | None]
    if dst_weights is None:
        assert topology is not None
        factors = dict.fromkeys(topology.out_neighbors(rank))
    else:
        factors = check_destinations(rank, size, dst_weights)
    dests = tuple(sorted(factors))
    scales = tuple(factors[dest] for dest in dests)
    plain = all(scale is None for scale in scales)
    return replace(base, destinations=dests, factors=() if plain else scales)


def pair_plan(
    rank: int, size: int, peer: Any, self_weight: float, peer_weight: float
) -> NeighborPlan:
    """Return the plan of an average with one peer, or with none."""
    mine = check_weight(self_weight, "self_weight")
    theirs = check_weight(peer_weight, "peer_weight")
    if peer is None or peer == -1 or peer == rank:
        return NeighborPlan((), (), (1.0,), 0, pair=True)
    other = check_peer(peer, size, "peer")
    weights, place = ((mine, theirs), 0) if rank < other else ((theirs, mine), 1)
    return NeighborPlan((other,), (other,), weights, place, pair=True)


def check_peer(peer: Any, size: int, argument: str) -> int:
    """Return ``peer`` as an int.

    Raises:
        ArgumentTypeError: It is not an integer.
        ArgumentError: There is no such rank.
    """
    if isinstance(peer, (bool, np.bool_)) or not isinstance(peer, (int, np.integer)):
        raise ArgumentTypeError(
            f"{argument} is {peer!r}; it must be an integer rank from 0 to {size - 1}"
        )
    if not 0 <= peer < size:
        raise ArgumentError(
            f"{argument} is {peer}, but the ranks are 0 to {size - 1} (size {size})"
        )
    return int(peer)


def check_weight(value: Any, argument: str) -> float:
    """Return a weight as a float; raise if it is not a finite number."""
    try:
        number = float(value)
    except TypeError, ValueError:
        raise ArgumentTypeError(f"{argument} is {value!r}; a weight must be a number") from None
    if not math.isfinite(number):
        raise ArgumentError(f"{argument} is {number}; a weight must be finite")
    return number


def check_weights(owner: int, size: int, weights: Any, argument: str) -> dict[int, float]:
    """Return the weights that rank ``owner`` gives to others, after a check."""
    if not isinstance(weights, Mapping):
        raise ArgumentTypeError(
            f"{argument} is a {type(weights).__name__}; pass a dict of rank: weight"
        )
    checked = {}
    for peer, weight in weights.items():
        rank = check_peer(peer, size, argument)
        if rank == owner:
            raise ArgumentError(
                f"{argument} of rank {owner} contains the rank itself; use self_weight for its "
                "own value"
            )
        checked[rank] = check_weight(weight, f"{argument}[{rank}]")
    return checked


def check_destinations(owner: int, size: int, dst_weights: Any) -> dict[int, float | None]:
    """Return the destinations of rank ``owner``, each with its factor or ``None``."""
    if isinstance(dst_weights, Mapping):
        return dict(check_weights(owner, size, dst_weights, "dst_weights"))
    try:
        named = list(dst_weights)
    except TypeError:
        raise ArgumentTypeError(
            f"dst_weights is a {type(dst_weights).__name__}; pass a dict of rank: factor, "
            "or a sequence of ranks"
        ) from None
    for peer in named:
        check_peer(peer, size, "dst_weights")
    plain = check_weights(owner, size, dict.fromkeys(named, 1.0), "dst_weights")
    if len(plain) < len(named):
        raise ArgumentError(f"dst_weights {named} lists a rank twice; list each rank once")
    return dict.fromkeys(plain)


def kept_plan[Plan](
    plans: dict[int, tuple[Topology, Plan]], topology: Topology, make: Callable[[], Plan]
) -> Plan:
    """Return the plan of a topology from ``plans``, where a new one is kept by identity."""
    known = plans.get(id(topology))
    if known is None or known[0] is not topology:
        known = topology, make()
        if len(plans) > _MOST_KEPT:
            plans.clear()
        plans[id(topology)] = known
    return known[1]
