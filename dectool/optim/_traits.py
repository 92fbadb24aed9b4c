"""What a strategy declares about its communication, so that it can be planned and sharded."""

from __future__ import annotations

from typing import Literal, NamedTuple

from dectool.compression import Cast, Compressor, Identity
from dectool.topology import Schedule, Topology

NOTHING = "nothing"
COMPRESSED = "compressed gradients"
GOSSIP = "gossip"
RARE = "rare synchronization"
ASYNCHRONY = "asynchrony"
OTHER = "other"


class Traits(NamedTuple):
    """What :func:`dectool.plan` and FSDP need to know of a strategy; any field may be omitted.

    Attributes:
        changes: How training differs from data parallel training: "nothing", "compressed
            gradients", "gossip", "rare synchronization", "asynchrony" or "other".
        uses_topology: Whether ranks communicate along the topology of the run, if they gossip or
            are asynchronous.
        topology: A graph of its own, which takes the place of that topology.
        by_node: Whether the ranks of a node average in every step, and act as one worker.
        symmetric: Whether all nodes do the same at the same time, given a regular topology.
        settles: Whether nothing is in flight at the end of a round.
        starts_steady: Whether the first step is like all others, given the order of the gradients.
        own_pace: Whether fast ranks do not wait for slow ones.
        equal_steps: Whether all ranks must take the same number of steps even so.
        tile: Side of the square tiles of a matrix on which messages depend; 1 if they do not depend
            on the model's tensors, ``None`` if on their shapes or on the order of their gradients.
        gathers: Whether every rank decodes a message of every other.
        own_codec: Whether it compresses without a compressor.
        warmup: The value of its argument ``warmup``, the number of uncompressed first steps.
        shards: What it needs of a shard, to run on a model that FSDP shards. With "elements", it
            treats each element by itself, so sharding does not change the result. With "blocks", it
            treats groups of elements together, and forms them within the shard. With "rows", it
            also needs whole rows of each matrix, which FSDP1's flat parameters lack. With ``None``,
            it is refused. See :doc:`/scripts`. On shards, ``r.trained`` holds the rank's shards,
            which may be empty, and ``r.comm`` connects the ranks that hold the same shards.
            Decisions for the whole worker must not depend on a shard's values, on timing, or on
            ``r.comm.rng`` without ``shared=True``. A custom algorithm sets a class attribute
            ``shards``.
        needs_whole: Why it cannot run on shards, and what to use instead, for the error message.
    """

    changes: str = OTHER
    uses_topology: bool = True
    topology: Topology | Schedule | None = None
    by_node: bool = False
    symmetric: bool = True
    settles: bool = False
    starts_steady: bool = False
    own_pace: bool = False
    equal_steps: bool = False
    tile: int | None = None
    gathers: bool = False
    own_codec: bool = False
    warmup: int = 0
    shards: Literal["elements", "blocks", "rows"] | None = None
    needs_whole: str = ""


def shards_under(compressor: Compressor | str | None) -> Literal["elements", "blocks"]:
    """Return :attr:`Traits.shards` of a strategy that is elementwise but for its compressor."""
    return "elements" if isinstance(compressor, Cast | Identity | None) else "blocks"
