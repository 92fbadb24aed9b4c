"""The workers of a model that FSDP shards: each holds one replica, on several ranks.

Invariant: a rank derives its groups from rank numbers, without communication, so a restarted rank
arrives at the same groups.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import torch

from dectool.communicator import Communicator
from dectool.errors import ArgumentError, UnsupportedOperation
from dectool.optim._checkpoint._manifest import ShardPosition
from dectool.topology import Schedule, Topology


class WorkerGroups(NamedTuple):
    """The groups of one rank.

    Attributes:
        world: All ranks.
        own: The ranks of its worker; ``own.rank`` is the number of its shard.
        peers: The ranks that hold the same shard; ``peers.rank`` is the number of its worker.
    """

    world: Communicator
    own: Communicator
    peers: Communicator

    @property
    def shard(self) -> ShardPosition:
        """What this rank holds."""
        return ShardPosition(int(self.peers.rank), int(self.own.rank), self.own.size)


def divide(
    world: Communicator, peers: Sequence[int], topology: Topology | Schedule | None
) -> WorkerGroups:
    """Return the workers, given this rank's peers; it sends nothing, so it suits a rejoin.

    Raises:
        UnsupportedOperation: The peers are not a dimension of a mesh of all ranks.
    """
    count = len(peers)
    stride = peers[1] - peers[0] if len(peers) > 1 else 1
    index = world.rank // max(1, stride) % count
    first = world.rank - index * stride
    if (
        stride < 1
        or world.size % (count * stride)
        or [*peers] != [*range(first, world.size, stride)][:count]
    ):
        raise UnsupportedOperation(
            f"the ranks {[*peers]} hold the same shard, but are not a dimension of a mesh of all "
            f"{world.size} ranks; create the mesh with init_device_mesh"
        )
    number = world._operations.count("workers")
    own = [rank for rank in range(world.size) if rank // stride % count == index]
    group = world.subgroup(f"peers {number}", peers)
    if isinstance(topology, Schedule):
        group._schedule = topology
    if topology is not None:
        group.topology = topology.at(0) if isinstance(topology, Schedule) else topology
    return WorkerGroups(world, world.subgroup(f"worker {number}", own), group)


def find_workers(
    world: Communicator, parameters: Sequence[torch.Tensor], topology: Topology | Schedule | None
) -> WorkerGroups:
    """Return the workers of parameters that are sharded over the mesh of one worker."""
    meshes = {getattr(p, "device_mesh", None) for p in parameters}
    if len(meshes) > 1 or (mesh := meshes.pop()) is None:
        raise UnsupportedOperation(
            "the optimizer has parameters that FSDP does not shard, or shards over different "
            "meshes; apply fully_shard with one mesh to the whole model"
        )
    if world.size != torch.distributed.get_world_size():
        raise ArgumentError(
            f"comm has {world.size} ranks, but FSDP's world has "
            f"{torch.distributed.get_world_size()}; pass the communicator of all ranks"
        )
    members = sorted(mesh.mesh.flatten().tolist())
    # A mesh of workers and shards has either as its inner dimension.
    stride = next((k for k, rank in enumerate(members) if rank != members[0] + k), len(members))
    count = world.size // len(members)
    first = world.rank - world.rank // stride % count * stride
    return divide(world, range(first, first + count * stride, stride), topology)
