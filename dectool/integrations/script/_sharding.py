"""Gives FSDP the ranks of one worker, so that the strategy can run between the workers.

The script keeps its world and its own meshes, so it divides its data and reduces its metrics as
before, and tensor parallelism stays as it is.
"""

from __future__ import annotations

import functools
import inspect
import sys
import weakref
from types import ModuleType
from typing import TYPE_CHECKING, Any, NoReturn, final

import torch
import torch.distributed as dist

from dectool._training import _torch_compat
from dectool._training._script_patches import DEEPSPEED, FSDP, FSDP_DIVIDE_FACTOR
from dectool._utils._scopes import set_attribute
from dectool.communicator import when_imported
from dectool.errors import ArgumentError, UnsupportedOperation
from dectool.integrations.script import _replicate, _state
from dectool.integrations.script.findings import _replicas
from dectool.optim._ddp._sharded import ShardedTraining
from dectool.optim._engine._workers import divide
from dectool.optim._traits import NOTHING
from dectool.topology import Schedule, Topology

if TYPE_CHECKING:
    from torch.distributed import ProcessGroup
    from torch.distributed.device_mesh import DeviceMesh

_WITHIN = {"HYBRID_SHARD": "FULL_SHARD", "_HYBRID_SHARD_ZERO2": "SHARD_GRAD_OP"}
"""What FSDP1's hybrid strategies do within a worker."""


@final
class _Sharding:
    """The workers of this rank's script, which its first sharded module decides."""

    def __init__(self) -> None:
        """Divide FSDP's ranks into workers, each of which shards one replica of the model."""
        self._training: ShardedTraining | None = None  # created for the first sharded module
        self._peers: list[int] = []  # the ranks that hold this rank's shard, one in each worker
        self._meshes: dict[DeviceMesh, DeviceMesh] = {}  # by the script's mesh, this worker's part
        self._groups: list[ProcessGroup] = []  # FSDP1's groups that already span one worker
        # This worker's group for FSDP1, by whether the script has asked for a hybrid mode.
        self._created_groups: dict[bool, ProcessGroup] = {}
        # By the group of a worker, that over which the script has asked to shard, if it is larger.
        self._undivided: dict[ProcessGroup, ProcessGroup | None] = {}
        # The groups of the FSDP1 modules for which the script has asked for a hybrid mode.
        self.hybrid_groups: set[ProcessGroup] = set()
        self._is_wrapping = False  # whether a constructor of FSDP1 is running
        # The FSDP2 modules whose worker has only one rank.
        self._unsharded = weakref.WeakSet[torch.nn.Module]()

    @property
    def training(self) -> ShardedTraining:
        assert self._training is not None
        return self._training

    def _count_workers(self, ranks: list[int]) -> int:
        """Return into how many workers the ranks of an FSDP mesh are divided.

        A worker shards one replica: over ``ranks_per_worker`` ranks, or by default over a node. Its
        ranks must be consecutive in ``ranks``, and all workers must have the same size.
        """
        rank = _state.current()
        ranks_per_worker = rank.options.ranks_per_worker
        owners = [
            member // ranks_per_worker if ranks_per_worker else rank.nodes.index(member)
            for member in ranks
        ]
        count = len(set(owners))
        # Compare with the layout in which each worker has one run of equal length.
        if owners != [owner for owner in dict.fromkeys(owners) for _ in range(len(ranks) // count)]:
            raise ArgumentError(
                f"FSDP's ranks {ranks} would belong to the workers {owners}, which are not "
                "consecutive and of one size; pass a --ranks-per-worker that divides them evenly"
            )
        # One worker trains as FSDP does, which must not pass for the strategy. A check reports it.
        is_meant = ranks_per_worker or rank.options.trial is not None
        is_plain = rank.options.strategy.traits.changes == NOTHING
        if count == 1 < rank.comm.size and not (is_meant or is_plain):
            raise ArgumentError(
                f"--strategy acts between workers, but all {len(ranks)} ranks of FSDP are on one "
                "node and form one; divide them with --ranks-per-node or --ranks-per-worker, or "
                f"pass --ranks-per-worker {rank.comm.size} to train as one worker"
            )
        return count

    def _set_peers(self, peers: list[int]) -> None:
        """Set up the strategy between ``peers``, the ranks that hold the same shard in each worker.

        The first call does so; later ones only check that their mesh gives the same peers.
        """
        if self._training is None:
            rank = _state.current()
            self._peers = peers
            workers = divide(rank.comm, peers, find_worker_topology(rank, len(peers)))
            rank.sharded = workers
            self._training = ShardedTraining(rank.options.strategy, workers)
        if peers != self._peers:
            raise UnsupportedOperation(
                f"FSDP got meshes under which the ranks {self._peers} and {peers} hold the same "
                "shard; with --strategy, give all meshes the same replicate dimension"
            )

    def select_mesh(self, mesh: DeviceMesh) -> DeviceMesh:
        """Return this worker's part of a data-parallel mesh; collective for a new one.

        A worker is the group of ranks that shards one replica. The mesh is arranged as a grid with
        a row for each worker; FSDP gets this rank's row, and the strategy runs along its column.
        """
        if mesh not in self._meshes:
            grid = mesh
            ranks_per_worker = _state.current().options.ranks_per_worker
            # The rows of a 2-D mesh are the workers, unless there is only one or the user has set
            # their size.
            if mesh.ndim == 1 or mesh.size(0) == 1 or ranks_per_worker:
                count = self._count_workers(mesh.mesh.flatten().tolist())
                if mesh.ndim == 1 or mesh.size(0) != count:
                    grid = _torch_compat.divide_mesh(mesh, count)
            across, within = grid.mesh_dim_names or ()
            self._set_peers(grid[across].mesh.tolist())
            worker_mesh = grid[within]
            # Checkpoints still need the larger group over which the script has asked to shard.
            if worker_mesh.size() < mesh.size(mesh.ndim - 1):
                self._undivided[worker_mesh.get_group()] = mesh.get_group(mesh.ndim - 1)
            self._meshes[mesh] = worker_mesh
            self._meshes[worker_mesh] = worker_mesh  # it is not divided again
        return self._meshes[mesh]

    def select_group(
        self, group: ProcessGroup | tuple[ProcessGroup, ProcessGroup] | None, *, is_hybrid: bool
    ) -> ProcessGroup:
        """Return this worker's part of FSDP1's ``process_group``; collective for the first.

        A worker is the group of ranks that shards one replica. ``is_hybrid`` says that the script
        has asked for a hybrid sharding strategy, such as ``HYBRID_SHARD``.
        """
        if group is not None and group in self._groups:  # FSDP1 wraps the inner modules
            return group
        if isinstance(group, tuple):  # those that shard and that replicate
            self._set_peers(dist.get_process_group_ranks(group[1]))
            self._groups.append(group[0])
            return group[0]
        size = dist.get_world_size()
        if dist.get_world_size(group) != size:
            raise UnsupportedOperation(
                "with --strategy, FullyShardedDataParallel needs all ranks; omit process_group"
            )
        # The two cases get separate groups, since only one is mapped back for checkpoints: under a
        # hybrid strategy the script expects the group of a node, and otherwise the whole world.
        if is_hybrid not in self._created_groups:
            ranks_per_worker = size // self._count_workers([*range(size)])
            worker_group = dist.new_subgroups(ranks_per_worker)[0]
            self._created_groups[is_hybrid] = worker_group
            self._groups.append(worker_group)
            if not is_hybrid and ranks_per_worker < size:
                self._undivided[worker_group] = group
            # The peers are the ranks at the same position in each worker.
            self._set_peers([*range(dist.get_rank() % ranks_per_worker, size, ranks_per_worker)])
        return self._created_groups[is_hybrid]

    def find_undivided(self, group: ProcessGroup) -> ProcessGroup | None:
        """Return the group that the script takes a worker's group for; any other as it is."""
        return self._undivided.get(group, group)

    def patch_fsdp2(self, fsdp: ModuleType) -> None:
        """Patch FSDP2 to shard within each worker, so that the strategy runs between the workers.

        This replaces ``fully_shard`` in every module that exports it, and rescales the script's
        gradient divide factor.
        """
        shard = fsdp.fully_shard
        kind = fsdp.FSDPModule
        set_factor = kind.set_gradient_divide_factor

        def apply(
            shard: Any,
            module: torch.nn.Module | list[torch.nn.Module],
            *,
            mesh: DeviceMesh | None = None,
            **named: object,
        ) -> object:
            """Call ``shard``, such as ``fully_shard``, on this worker's part of the mesh.

            The sharded modules are then registered with the strategy and with the check of the
            replicas.
            """
            if named.get("dp_mesh_dims") is not None:
                raise UnsupportedOperation(
                    "--strategy cannot divide a mesh with dp_mesh_dims into workers; give "
                    "fully_shard only the data-parallel dimensions, or omit --strategy"
                )
            worker_mesh = self.select_mesh(
                _torch_compat.create_default_mesh() if mesh is None else mesh
            )
            reshard_size = named.get("reshard_after_forward")
            # FSDP2 needs a number of ranks that divides the mesh, which is smaller now.
            if type(reshard_size) is int and (
                reshard_size >= worker_mesh.size() or worker_mesh.size() % reshard_size
            ):
                named["reshard_after_forward"] = True
            result = shard(module, mesh=worker_mesh, **named)
            for sharded in module if isinstance(module, list) else [module]:
                _replicas.watch_sharded(sharded, self.training.workers.peers)
                self.training.watch(sharded, divided=worker_mesh.get_group() in self._undivided)
                if worker_mesh.size() == 1:
                    self._unsharded.add(sharded)
            return result

        @functools.wraps(shard)
        def fully_shard(*args: Any, **named: Any) -> object:
            return apply(shard, *args, **named)

        when_imported(
            _torch_compat.REPLICATE_WITH_FSDP_MODULE,
            lambda source: _replicate.divide_into_workers(source, apply),
        )

        @FSDP_DIVIDE_FACTOR.replace(kind, "set_gradient_divide_factor")
        def set_gradient_divide_factor(module: Any, factor: float) -> None:
            # The script's factor divides the sum over all ranks, and workers take their mean.
            factor /= len(self._peers)
            if module in self._unsharded and hasattr(module, "set_all_reduce_hook"):
                # On a mesh of one rank, FSDP2 would apply a factor twice if it sums.
                module.set_all_reduce_hook(lambda gradients: gradients.div_(factor))
            else:
                set_factor(module, factor)

        # These modules have already bound the original by `from ... import`.
        for name, module in [*sys.modules.items()]:
            if name.startswith("torch.distributed") and vars(module).get("fully_shard") is shard:
                FSDP.set(module, "fully_shard", fully_shard)

    def patch_fsdp1(self, fsdp: ModuleType) -> None:
        """Patch FSDP1's constructor to shard within each worker; the strategy runs between them."""
        construct = fsdp.FullyShardedDataParallel.__init__
        signature = inspect.signature(inspect.unwrap(construct))
        _torch_compat.map_optimizer_state_groups(fsdp.FullyShardedDataParallel, self.find_undivided)

        @FSDP.replace(fsdp.FullyShardedDataParallel, "__init__")
        def create(wrapper: Any, /, *args: object, **named: object) -> None:
            """Construct FSDP1 on this worker's ranks, and register it with the strategy."""
            arguments = signature.bind(wrapper, *args, **named).arguments
            sharding_name = getattr(arguments.get("sharding_strategy"), "name", "")
            if arguments.get("device_mesh") is not None:
                arguments["device_mesh"] = self.select_mesh(arguments["device_mesh"])
            else:
                group = arguments.get("process_group")
                arguments["process_group"] = self.select_group(
                    group, is_hybrid=sharding_name in _WITHIN
                )
            if sharding_name in _WITHIN:
                # The strategy replaces the replication of a hybrid mode, leaving its sharding.
                arguments["sharding_strategy"] = fsdp.ShardingStrategy[_WITHIN[sharding_name]]
            with set_attribute(self, "_is_wrapping", True):
                construct(arguments.pop("self"), **arguments)
            if sharding_name in _WITHIN:
                self.hybrid_groups.add(wrapper.process_group)
            # `_undivided` maps each worker's group to the script's own, so its keys are the groups
            # that come from a division. Without shards, a forward pass is not collective.
            divided = wrapper.process_group in self._undivided and sharding_name != "NO_SHARD"
            _replicas.watch_sharded(wrapper, self.training.workers.peers)
            self.training.watch(wrapper, divided=divided)
            # Another constructor is running if its auto_wrap_policy has called this one.
            if arguments.get("sync_module_states") and not self._is_wrapping:
                self.training.share(wrapper)  # FSDP has broadcast within each worker


def find_worker_topology(rank: _state.RankContext, count: int) -> Topology | Schedule | None:
    """Return the topology of the workers, or ``None`` for a ring."""
    topology = rank.options.worker_topology
    if callable(topology):
        return topology(count)
    # Each rank is a worker, so the run's own topology applies.
    if topology is None and count == rank.comm.size:
        return rank.comm._schedule or rank.comm.topology
    return topology


def _refuse_pipeline(stage: torch.nn.Module) -> None:
    """Raise when a pipeline stage is created, unless its module is wrapped in DDP."""
    if not isinstance(stage, torch.nn.parallel.DistributedDataParallel):
        raise UnsupportedOperation(
            "--strategy does not support pipeline parallelism, whose schedule runs the backward "
            "passes and reduces the gradients itself; set its degree to 1, or omit --strategy"
        )


def _refuse_deepspeed(*args: object, **named: object) -> NoReturn:
    raise UnsupportedOperation(
        "--strategy does not support DeepSpeed, whose engine reduces the gradients and steps the "
        "optimizer itself; use DDP or FSDP, or omit --strategy"
    )


def install() -> None:
    """Make FSDP train with the rank's strategy, and refuse the kinds of sharding that cannot."""
    sharding = _Sharding()
    when_imported("torch.distributed.fsdp", sharding.patch_fsdp1)
    when_imported("torch.distributed.fsdp", sharding.patch_fsdp2)
    when_imported(
        "torch.distributed.checkpoint.utils",
        lambda utils: _torch_compat.map_checkpoint_groups(utils, sharding.find_undivided),
    )
    when_imported(
        "torch.distributed.checkpoint.state_dict",
        lambda module: _torch_compat.treat_as_hybrid(module, sharding.hybrid_groups),
    )
    when_imported(
        "torch.distributed.pipelining.stage",
        lambda stages: _torch_compat.when_pipeline_stage_is_created(stages, _refuse_pipeline),
    )
    when_imported(
        "deepspeed", lambda module: DEEPSPEED.set(module, "initialize", _refuse_deepspeed)
    )
