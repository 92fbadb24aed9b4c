"""The options of a script, and the rank that this process is.

Patches are applied before the script's frameworks are imported and the ranks are known, so they
look up the rank when they are called.
"""

from __future__ import annotations

import copyreg
import os
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple, SupportsIndex, cast

from dectool._runtime._nodes import Nodes
from dectool.communicator import Communicator
from dectool.communicator._timeline import Number
from dectool.communicator.operations._restart_interface import find_loop
from dectool.errors import UnsupportedOperation

if TYPE_CHECKING:
    from dectool.backends.elastic._operations import ElasticOperations
    from dectool.backends.elastic._worker import Worker
    from dectool.integrations.script._plain_ddp import ReducedParameters
    from dectool.optim import DistributedOptimizer
    from dectool.optim._engine._workers import WorkerGroups
    from dectool.sim import GPU, ComputeModel
    from dectool.topology import Schedule, Topology

SIMULATED = ("sim", "sim-processes")
"""The backends whose ranks are simulated."""

GRADIENTS = "gradient allreduce"
"""Name under which the non-blocking all-reduces of a backward pass are counted."""


class Dismissed(BaseException):
    """Ends the script on a rank that has served as a worker of ``spawn``."""


class RunIsolation(NamedTuple):
    """What keeps a run of a study apart from the others.

    Attributes:
        directory: The run's directory, which gets the output of each rank.
        roots: The paths outside of it that hold the user's code and data.
        seed: Shifts the seeds that the script sets.
        started: When the run began [s since the epoch]; older checkpoints are the user's.
    """

    directory: str
    roots: tuple[str, ...]
    seed: int
    started: float = 0.0


class Trial(NamedTuple):
    """A run of a check or a probe, which stops early and changes none of the user's files.

    Attributes:
        steps: Steps after which the script is stopped.
        period: It is stopped only after a multiple of this many steps.
        compares: Whether the steps are recorded; those with a learning rate of zero do not count.
        weights: The directory through which a run without a strategy passes its initial sharded
            weights to one with a strategy.
        directory: The check's directory, in which changes are real.
        seconds: Set for a study's probe: the real time of training after which no step begins [s].
    """

    steps: int
    period: int = 1
    compares: bool = False
    weights: str | None = None
    directory: str = ""
    seconds: float | None = None


class Options(NamedTuple):
    """How to run a script.

    Attributes:
        target: The script's absolute path, or the name of its module.
        args: Its arguments.
        module: Whether ``target`` names a module.
        strategy: Replaces ``DistributedDataParallel``, if given.
        cuda_is_cpu: Whether the script sees virtual GPUs.
        compat: The library of ``dectool.compat`` that the script imports, if any.
        simulated: Whether the ranks are simulated.
        measured: Whether their work takes its measured time.
        counted: The compute model that measures it by its operators, instead of the processor.
        gpus: The simulated GPU of each rank, if one is named.
        nodes: The nodes that the script sees; default: those of the communicator.
        curve: Whether to log the training loss of each step.
        isolation: Set for a run of a study.
        zeros: What each clock showed when the simulation began [s].
        ranks_per_worker: The ranks over which FSDP shards one replica; default: see the manual.
        worker_topology: The topology of these workers, or a function of their number.
        keeps_ddp: Whether PyTorch's own DDP stands in for the strategy; see `_plain_ddp.py`.
        trial: Set for a run of a check or a probe, which also has ``isolation``.
        device: The real GPU on which simulated ranks compute, such as "cuda".
        assumes_preset: Whether the user has left the clock to the preset of that GPU.
    """

    target: str
    args: tuple[str, ...] = ()
    module: bool = False
    strategy: Any = None
    cuda_is_cpu: bool = False
    compat: str | None = None
    simulated: bool = True
    measured: bool = False
    counted: ComputeModel | None = None
    nodes: Nodes | None = None
    curve: bool = False
    isolation: RunIsolation | None = None
    zeros: Mapping[str, float] = {}
    ranks_per_worker: int | None = None
    worker_topology: Topology | Schedule | Callable[[int], Topology | Schedule] | None = None
    gpus: tuple[GPU, ...] = ()
    keeps_ddp: bool = False
    trial: Trial | None = None
    device: str | None = None
    assumes_preset: bool = False

    def __reduce_ex__(self, protocol: SupportsIndex) -> tuple[object, ...]:
        """Pickle without the trailing fields that are unset, from ``zeros`` on.

        The key of a stored run is derived from this pickle. Version 0.4 omitted unset fields in the
        same way, and its stored runs must keep their keys when fields are added.
        """
        values = [*self]
        first = self._fields.index("zeros")
        while len(values) > first and values[-1] in (None, {}, (), False):
            values.pop()
        return copyreg.__newobj__, (Options, *values)  # type: ignore[attr-defined]


@dataclass
class RankContext:
    """One rank of a script's job.

    Attributes:
        comm: Its communicator.
        options: How the script runs.
        nodes: The nodes that the script sees.
        directory: A directory that all simulated ranks share.
        own_group: Whether the script keeps PyTorch's process group, as it does on real GPUs.
        optimizers: The distributed optimizers that the script has created.
        calls: Number of calls of ``torch.distributed``, by operation and line.
        waited: The time spent in them [s].
        steps: The number of a strategy's steps that had such calls, and the last of those steps.
        sent_in_pass: Called with the bytes of each gradient bucket, before it is sent.
        plain_ddp: With ``keeps_ddp``, what PyTorch's DDP has last averaged; or what the script's
            own reduction averages, where that stands for the strategy.
        sharded: The workers, once FSDP has sharded a module under a strategy.
        kept_lines: The lines whose collectives were kept within the worker, in order.
        crossing_bytes: What the calls of each operation and line have sent to other workers.
        doubts: Warnings that the strategy may not be what ran, in order.
    """

    comm: Communicator
    options: Options
    nodes: Nodes
    directory: str | None = None
    own_group: bool = False
    optimizers: list[DistributedOptimizer] = field(default_factory=list)
    calls: Counter[tuple[str, str]] = field(default_factory=Counter)
    waited: dict[tuple[str, str], Number] = field(default_factory=dict)
    steps: dict[tuple[str, str], tuple[int, int]] = field(default_factory=dict)
    sent_in_pass: Callable[[int], None] | None = None
    plain_ddp: ReducedParameters | None = None
    sharded: WorkerGroups | None = None
    kept_lines: dict[str, None] = field(default_factory=dict)
    crossing_bytes: Counter[tuple[str, str]] = field(default_factory=Counter)
    doubts: dict[str, None] = field(default_factory=dict)
    pid: int = field(default_factory=os.getpid)

    def count_call(
        self, site: tuple[str, str], group: Communicator, args: Sequence[Any] = ()
    ) -> None:
        """Count a call of ``torch.distributed`` for the report, unless the rank is replaying steps.

        ``site`` is the operation and the script's line. ``steps`` also counts the training steps in
        which the site has involved other workers; a call within one worker makes no other worker
        wait.
        """
        if self.is_dry:
            return
        ranks = group._list_world_ranks()
        # With a strategy, this hook checks the script's own call, given its ranks and arguments.
        if on_call is not None:
            on_call(self, site, ranks, args)
        self.calls[site] += 1
        # Without a strategy there are no steps; -1 equals the initial last_step, so none is
        # counted.
        step = self.optimizers[-1]._replica.timing.steps if self.optimizers else -1
        step_count, last_step = self.steps.get(site, (0, -1))
        worker_ranks = self.workers.own._list_world_ranks() if self.workers else [self.comm.rank]
        # Count each step once, and only if the call has reached beyond this worker. kept_lines are
        # the lines whose collectives dectool has confined to the worker.
        if site[1] not in self.kept_lines and not {*ranks} <= {*worker_ranks}:
            step_count += step != last_step
            last_step = step
        self.steps[site] = step_count, last_step

    @property
    def is_dry(self) -> bool:
        """Whether the script has wrapped its model, and runs dry steps, which no report counts."""
        ops = self.comm._operations
        return find_loop(ops) is not None and ops.rejoining

    @property
    def workers(self) -> WorkerGroups | None:
        """The workers, if a strategy runs between those of a sharded model."""
        shards = self.optimizers[-1]._tensors.shards if self.optimizers else None
        return None if shards is None else shards.workers

    @property
    def counts_calls(self) -> bool:
        """Whether the script's process groups are dectool's, which count their calls."""
        return not (self.own_group or self.options.keeps_ddp)

    @property
    def elastic_worker(self) -> Worker:
        """This rank's worker; only on the elastic backend."""
        return cast("ElasticOperations", self.comm._operations).worker

    @property
    def local_size(self) -> int:
        """Number of ranks on this rank's node."""
        return len(self.nodes.beside(self.comm.rank))


on_call: Callable[[RankContext, tuple[str, str], list[int], Sequence[Any]], None] | None = None
"""With a strategy, checks a call of ``torch.distributed``: its site, ranks and arguments."""

has_used_gpu = False
"""Whether the script has put anything on the virtual GPU."""

rank: RankContext | None = None
"""Set when the script starts."""


def current() -> RankContext:
    """Return the rank, in order to communicate.

    Raises:
        UnsupportedOperation: This is a process that the script has started.
    """
    if rank is None or rank.pid != os.getpid():
        raise UnsupportedOperation(
            "the script starts its workers with multiprocessing.Process, but dectool has already "
            "started the ranks; use torch.multiprocessing.spawn, or call the worker directly with "
            "the variables RANK and WORLD_SIZE. If dcp.async_save has started this process, omit "
            "its async_checkpointer_type, so that it uses a thread"
        )
    return rank
