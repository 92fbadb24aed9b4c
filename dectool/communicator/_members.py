"""The public members of :class:`Communicator`, described for the classes that imitate it.

Those run a user's step for many ranks at once, or on symbols. Each member is in exactly one of
:data:`OPERATIONS`, :data:`SAME_ON_ALL_RANKS`, :data:`LOCAL` and :data:`NOT_VECTORIZED`.
"""

from __future__ import annotations

from typing import Literal, NamedTuple

Edges = Literal["in", "out"] | None


class Operation(NamedTuple):
    """A call that all ranks make together, with their own value as the first argument.

    Attributes:
        takes: The edges of a rank for which its value has one row each, if any.
        returns: The same for the result.
        options: The further parameters that may be given. All ranks must pass the same values,
            except for "own".
        joins_runs: Whether several runs can be rows of one call, which then mixes none of them.
        is_common: Whether all ranks get the same result.
    """

    takes: Edges = None
    returns: Edges = None
    options: tuple[str, ...] = ()
    joins_runs: bool = True
    is_common: bool = False


_OF_NEIGHBORS = ("topology", "compressor", "missing")
_BLOCKING = {
    "neighbor_allreduce": Operation(options=_OF_NEIGHBORS),
    "neighbor_allgather": Operation(returns="in", options=_OF_NEIGHBORS),
    "neighbor_alltoall": Operation("out", "in", _OF_NEIGHBORS),
    "hierarchical_neighbor_allreduce": Operation(options=_OF_NEIGHBORS, joins_runs=False),
    "allreduce": Operation(options=("op", "algorithm", "compressor", "number"), is_common=True),
    "broadcast": Operation(options=("root", "compressor"), is_common=True),
    "allgather": Operation(joins_runs=False, is_common=True),
    "alltoall": Operation(joins_runs=False),
    "reduce_scatter": Operation(options=("op",), joins_runs=False),
}
NON_BLOCKING = {f"i{name}": operation for name, operation in _BLOCKING.items()}
OPERATIONS = {
    **_BLOCKING,
    **NON_BLOCKING,
    "laplacian": Operation(options=_OF_NEIGHBORS),
    "mix": Operation("in", options=("topology", "own")),
}

SAME_ON_ALL_RANKS = frozenset({
    "size", "local_size", "num_nodes", "topology", "schedule", "missing", "members", "gone",
    "restarts", "rejoining",
})  # fmt: skip
"""Properties; in a run without faults, they have one value."""

RANKS = ("rank", "local_rank", "node_rank")
LOCAL = frozenset({
    *RANKS, "per_rank", "rng", "now", "bytes_sent", "elapse", "computing", "compress", "barrier",
})  # fmt: skip
"""Members that send no value; each imitation defines them itself."""

POINT_TO_POINT = (
    "send", "recv", "sendrecv", "exchange", "pair_gossip", "isend", "irecv", "isendrecv",
    "iexchange", "ipair_gossip", "recv_any",
)  # fmt: skip
_GROUPS = ("split", "subgroup", "node", "peers_across_nodes")
NOT_VECTORIZED = {
    **dict.fromkeys(POINT_TO_POINT, "each rank names its own peers"),
    **dict.fromkeys(_GROUPS, "each rank gets a communicator of its own"),
    **dict.fromkeys(("window", "windows"), "its results depend on the order of events"),
    "ibarrier": "only the order of events makes it differ from barrier",
    "buckets": "it ties arrays to the memory of one rank",
    "differentiable": "each rank has its own autograd graph",
    "steps": "solve counts the steps itself",
    "backend": "the code may depend on the backend",
}
"""The members that need single ranks, each with the reason."""

BY_RANK = frozenset({
    *RANKS, *POINT_TO_POINT, *_GROUPS, "per_rank", "local_size", "num_nodes", "broadcast",
    "ibroadcast",
})  # fmt: skip
"""The members with which a step treats the ranks differently, which no proof covers."""

HARMLESS = frozenset({
    *_BLOCKING, *RANKS, "size", "local_size", "now", "elapse", "barrier", "pair_gossip", "send",
    "recv", "recv_any", "laplacian",
})  # fmt: skip
"""Members that change no argument and call no function of the user."""
