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
from dectool.topology.io._argument import convert_topology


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
    """Return the communicators of this rank's worker and of its peers, without communication.

    A worker is a group of ranks that together hold one sharded model. ``peers`` are the ranks that
    hold the same shard as this one, one per worker and evenly spaced. The strategy runs among them,
    on ``topology``. A rank that rejoins can call this alone.

    Raises:
        UnsupportedOperation: The peers are not a dimension of a mesh of all ranks.
    """
    num_workers = len(peers)
    # The distance between peers. Ranks cycle through the workers in runs of that length.
    stride = peers[1] - peers[0] if len(peers) > 1 else 1
    worker_index = world.rank // max(1, stride) % num_workers
    first_peer = world.rank - worker_index * stride
    if (
        stride < 1
        or world.size % (num_workers * stride)
        or [*peers] != [*range(first_peer, world.size, stride)][:num_workers]
    ):
        raise UnsupportedOperation(
            f"the ranks {[*peers]} hold the same shard, but are not a dimension of a mesh of all "
            f"{world.size} ranks; create the mesh with init_device_mesh"
        )
    # Number the calls, so that the groups of each model have their own names.
    number = world._operations.count("workers")
    worker_ranks = [
        rank for rank in range(world.size) if rank // stride % num_workers == worker_index
    ]
    peer_group = world.subgroup(f"peers {number}", peers)
    if topology is not None:
        topology = convert_topology(topology)
    if isinstance(topology, Schedule):
        peer_group._schedule = topology
    if topology is not None:
        peer_group.topology = topology.at(0) if isinstance(topology, Schedule) else topology
    return WorkerGroups(world, world.subgroup(f"worker {number}", worker_ranks), peer_group)


def find_workers(
    world: Communicator, parameters: Sequence[torch.Tensor], topology: Topology | Schedule | None
) -> WorkerGroups:
    """Return the groups of :func:`divide`, derived from the device mesh of sharded parameters."""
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
    # The ranks of this worker, which together hold one copy of the model.
    members = sorted(mesh.mesh.flatten().tolist())
    # The distance between ranks with the same shard is the length of the worker's first run of
    # consecutive ranks: its size if workers are contiguous, 1 if they are interleaved.
    stride = next((k for k, rank in enumerate(members) if rank != members[0] + k), len(members))
    num_workers = world.size // len(members)
    # Peers are the ranks that hold the same shard, one per worker. Go back from this rank by its
    # worker's index, rank // stride % num_workers, to the peer in worker 0.
    first_peer = world.rank - world.rank // stride % num_workers * stride
    return divide(world, range(first_peer, first_peer + num_workers * stride, stride), topology)
