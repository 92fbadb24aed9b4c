""":func:`run`, which checks its arguments, chooses a backend and runs a program on it."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from dectool._display._html import display, outline, panel, picture_of, table_of
from dectool._display._users_traceback import UsersTraceback
from dectool._runtime._arguments import (
    check_program,
    check_ranks_fit,
    check_timeout,
    checked_faults,
    checked_local_size,
    checked_model,
    checked_size,
    checked_variables,
)
from dectool._runtime._pool import STALL_TIMEOUT, TIMEOUT, BaseCluster
from dectool._utils._checks import check_float, check_int
from dectool._utils._text import format_size, listing
from dectool.backends._hosts import Host, check_slots, checked_hosts, checked_launcher, slots_of
from dectool.backends._registry import backend_of
from dectool.communicator import EARLY, Observer, Outcome, Settings, describe_channel
from dectool.communicator.operations._lost_messages import checked_policy
from dectool.errors import ArgumentError, ContractError
from dectool.fault_report import FaultReport
from dectool.topology import Schedule, Topology
from dectool.topology._study_seed import study_seeds
from dectool.topology.io._argument import convert_topology

DETECTION = 0.01

if TYPE_CHECKING:
    from matplotlib.axes import Axes

    from dectool.sim import ComputeModel, Fault, NetworkModel, Trace


@dataclass(frozen=True, repr=False)
class Result:
    """Result of :func:`dectool.run`: return values, timing and communication volume.

    Attributes:
        values: Return value of the program on each rank.
        time: Time until the last rank finished [s]; virtual in a simulation.
        times: Time until each rank finished [s].
        messages: Number of messages sent by all ranks.
        bytes: Payload bytes sent by all ranks.
        trace: Timeline of the run, if ``trace=True``.
        faults: Fault report, if faults were injected or an elastic run could survive them. For a
            rank that crashed and did not restart, or that another site started, ``values`` holds
            ``None``; in a simulation, ``times`` holds the time of the crash.
        transports: GPU transport used for each (source, destination) pair: "nccl", "ipc" or
            "staged". Empty if no operation needed one.
    """

    values: Sequence[Any]
    time: float
    times: Sequence[float]
    messages: int
    bytes: int
    trace: Trace | None = None
    faults: FaultReport | None = None
    transports: Mapping[tuple[int, int], str] = field(default_factory=dict)

    def __repr__(self) -> str:
        return f"<{self._describe()}, {self.bytes} bytes>"

    def _describe(self) -> str:
        return f"Result of {len(self.values)} ranks: {self.time:.6g} s, {self.messages} messages"

    @display
    def _repr_html_(self) -> str:
        """Return the notebook view: values and times of the first and last ranks."""

        def draw(ax: Axes) -> None:
            if self.trace is not None:
                self.trace.plot(ax)
                return
            ax.plot(self.times, ".")
            ax.set(xlabel="rank", ylabel="finish time [s]")

        table = table_of(
            ["rank", "value", "time [s]"],
            len(self.values),
            lambda rank: [rank, outline(self.values[rank]), self.times[rank]],
        )
        title = f"{self._describe()}, {format_size(self.bytes)}"
        notes = [] if self.faults is None else [str(self.faults).partition("\n")[0]]
        picture = picture_of(draw, title) if len(set(self.times)) > 1 else ""
        return panel(title, table, notes=notes, picture=picture)


def run(
    program: Callable[..., Any],
    n: int | None = None,
    *,
    backend: str | BaseCluster = "sim",
    topology: Topology | Schedule | Any = None,
    network: NetworkModel | None = None,
    compute: ComputeModel | None = None,
    faults: Sequence[Fault] | FaultReport = (),
    detection: float = DETECTION,
    missing: str = "error",
    min_workers: int = 1,
    seed: int = 0,
    args: Sequence[Any] = (),
    ranks_per_node: int | None = None,
    trace: bool = False,
    timeout: float = TIMEOUT,
    stall_timeout: float = STALL_TIMEOUT,
    env: Mapping[str, str] | None = None,
    hosts: Sequence[str] | None = None,
    launcher: str | Sequence[str] | None = None,
    deterministic: bool = False,
) -> Result:
    """Run ``program(comm, *args)`` on ``n`` ranks.

    Args:
        program: Function that takes a :class:`dectool.Communicator`. It is called once per rank
            (once for all ranks with ``"stacked"``).
        n: Number of ranks (world size); default: the size of ``topology``, otherwise the total
            number of ranks in ``hosts`` or in a :class:`dectool.sim.Fabric`.
        backend: "sim" (discrete-event simulation), "sim-processes" (the same with a process for
            each rank), "stacked" (all ranks as rows of one array),
            "mpi" (real processes, launched by this call unless the script already runs under
            ``mpiexec``), an open :class:`dectool.Cluster`, or "elastic" (real processes that may
            fail and rejoin; :class:`dectool.Elastic` has its options). What applies to "mpi" below
            also applies to "elastic", except ``hosts`` and ``launcher``.
        topology: Topology of neighbor operations; default: a ring. A schedule starts at step 0;
            select another step with ``comm.topology = comm.schedule.at(k)``.
            For a NetworkX graph or a matrix, see :func:`dectool.topology.as_schedule`.
        network: Model of the interconnect; default: messages arrive instantly. Not supported by
            "mpi", which uses the real network.
        compute: Model of the duration of a ``with comm.computing():`` block; default: zero. On
            "mpi", the rank sleeps for this duration after the block.
        faults: Faults to inject in a simulation, such as ``[dectool.sim.MessageLoss(0.1),
            dectool.sim.Crash(rank=3, at=1.5)]``, or the report of an elastic run to reproduce.
        detection: Failure detection delay [s], measured from when a lost message would have arrived
            or its sender crashed.
        missing: Fault tolerance policy for lost messages in neighbor averages: "error",
            "renormalize" or "self". With the last two, collectives run among the surviving ranks.
            Sets the initial value of ``comm.missing``.
        min_workers: With fewer ranks alive, training pauses after the current step until enough
            have returned.
        seed: Random seed for ``comm.rng``, the compute model and faults.
        args: Additional positional arguments passed to ``program``.
        ranks_per_node: Number of consecutive ranks on each node; default: 1 in a simulation, and
            auto-detected by MPI on real machines. A fabric places the ranks itself.
        trace: Whether to record spans and messages ("sim" and "mpi").
        timeout: Maximum wall-clock time [s] that a rank waits for a message or a GPU transfer
            before raising; may be ``inf``. The simulator detects deadlocks at once instead.
        stall_timeout: Wall-clock time [s] after which a blocked rank reports which ranks it is
            waiting for ("mpi" and "elastic").
        env: Additional environment variables for the processes ("mpi" and "elastic").
        hosts: Hosts of a multi-node job ("mpi" only), each with its number of ranks (default 1), as
            in ``["first:2", "second:2"]``. Ranks are assigned to hosts in order. Every host needs
            the same Python installation at the same path.
        launcher: Remote shell command that accepts the same arguments as ``ssh`` (the default), as
            a string or a sequence of strings.
        deterministic: Whether collectives on GPUs use dectool's reduction order instead of NCCL's
            own collectives. That is slower, and bitwise identical to the simulator, as results on
            the CPU always are.

    Returns:
        A :class:`Result` with each rank's return value, the elapsed time, and message and byte
        counts.

    Raises:
        ArgumentError: An argument is invalid.
        DeadlockError: Ranks are waiting for messages that can never arrive, or ``timeout`` expired.
        BackendError: A process died, or could not be started.
        Exception: Any exception raised by ``program``, with a note that names the rank.

    Notes:
        SIGINT, SIGTERM, SIGHUP, SIGUSR1 and SIGUSR2 stop ranks that are processes at the end of a
        step, or outside a step at their next communication; see :doc:`/fault_tolerance`.

        - Signals are forwarded only from the main thread, and not a SIGINT, SIGUSR1 or SIGUSR2 for
          which the caller has a handler. After Ctrl-C this function raises ``KeyboardInterrupt``; a
          second Ctrl-C kills the ranks at once.
        - A program's own handler decides what its signal does, and gets Ctrl-C as SIGTERM. The
          deadline of 30 s does not apply to a scheduler's warning that the program handles.
        - If a scheduler signals every process, the workers of a ``DataLoader`` survive, as does a
          fork server that starts during the run; other children need not. Have it warn with
          SIGUSR1, since SIGUSR2 becomes SIGTERM under Open MPI and on other hosts. Under Open MPI,
          signal only the driver.
        - With PyTorch's own DDP, the ranks take up to one more step. On GPUs, MPI ranks agree where
          to stop, or stop alone after 15 s. That agreement needs ``MPI_THREAD_MULTIPLE``, and does
          not cover a process group that the program creates.
        - Under ``mpiexec``, ``srun`` or torchrun, the launcher has the deadline, and SIGINT raises
          ``KeyboardInterrupt`` in MPI ranks. A script that calls :func:`init` on MPI keeps Python's
          default handlers.

    Example:
        >>> import numpy as np, dectool
        >>> from dectool import topology
        >>> def program(comm):
        ...     return comm.neighbor_allreduce(np.array([6.0]) * comm.rank)
        >>> result = dectool.run(program, backend="sim", topology=topology.ring(3))
        >>> float(result.values[0][0]), result.messages, result.bytes
        (6.0, 6, 48)
    """
    with UsersTraceback():
        outcome = start(
            program,
            n,
            backend=backend,
            topology=topology,
            network=network,
            compute=compute,
            faults=faults,
            detection=detection,
            missing=missing,
            min_workers=min_workers,
            seed=seed,
            args=args,
            ranks_per_node=ranks_per_node,
            trace=trace,
            timeout=timeout,
            stall_timeout=stall_timeout,
            env=env,
            hosts=hosts,
            launcher=launcher,
            deterministic=deterministic,
        )
    return Result(
        values=outcome.values,
        time=max(outcome.times),
        times=outcome.times,
        messages=outcome.messages,
        bytes=outcome.bytes,
        trace=outcome.trace,
        faults=outcome.faults,
        transports=dict(outcome.transports),
    )


def start(
    program: Callable[..., Any],
    n: int | None,
    *,
    backend: str | BaseCluster,
    topology: Topology | Schedule | None,
    network: NetworkModel | None,
    compute: ComputeModel | None,
    seed: int,
    ranks_per_node: int | None,
    faults: Sequence[Fault] | FaultReport = (),
    detection: float = DETECTION,
    missing: str = "error",
    min_workers: int = 1,
    args: Sequence[Any] = (),
    trace: bool = False,
    timeout: float = TIMEOUT,
    stall_timeout: float = STALL_TIMEOUT,
    env: Mapping[str, str] | None = None,
    hosts: Sequence[str] | None = None,
    launcher: str | Sequence[str] | None = None,
    deterministic: bool = False,
    observer: Observer | None = None,
) -> Outcome:
    """Check the arguments of :func:`run`, choose the backend, and run with an observer."""
    from dectool.sim.fabric._fabric import fit_network

    chosen = backend_of(backend.backend if isinstance(backend, BaseCluster) else backend)
    check_program(program)
    machines = checked_hosts(hosts)
    agent = checked_launcher(launcher, machines)
    network = checked_model("network", network, "NetworkModel")
    if topology is not None:
        topology = convert_topology(topology)
    if n is None and topology is None:
        if isinstance(backend, BaseCluster):
            n = backend.n
        elif machines:
            n = slots_of(machines)
        elif network is not None and network.node_sizes:
            n = sum(network.node_sizes)
    if isinstance(topology, Schedule):
        from dectool._runtime._seeded_schedule import seed_schedule

        topology = seed_schedule(topology, check_int("seed", seed, 0))
    size = checked_size(n, topology)
    starts_processes = isinstance(backend, str) and "processes" in chosen.offers and not machines
    check_ranks_fit(size, chosen.name, starts_processes=starts_processes)
    network = fit_network(network, size)
    node_sizes = None if network is None else network.node_sizes
    settings = Settings(
        size=size,
        topology=topology.at(0) if isinstance(topology, Schedule) else topology,
        schedule=topology if isinstance(topology, Schedule) else None,
        network=network,
        compute=checked_model("compute", compute, "ComputeModel"),
        seed=check_int("seed", seed, 0),
        local_size=checked_local_size(ranks_per_node, node_sizes),
        node_sizes=node_sizes,
        trace=trace,
        observer=observer,
        timeout=check_timeout("timeout", timeout),
        stall_timeout=check_timeout("stall_timeout", stall_timeout),
        env=checked_variables(env),
        faults=checked_faults(faults, chosen.name),
        detection=check_float("detection", detection, least=0, unit="seconds"),
        missing=checked_policy(missing),
        hosts=machines,
        launcher=agent,
        deterministic=bool(deterministic),
        min_workers=check_int("min_workers", min_workers, 1),
        study_seeds=study_seeds.get(),
    )
    if settings.min_workers > settings.size:
        raise ArgumentError(f"min_workers={min_workers} must be at most the {settings.size} ranks")
    if trace:
        chosen.require("trace", "trace=True")
    if network is not None:
        chosen.require("network", f"network={network!r}")
    if settings.env:
        chosen.require("processes", "env=")
    if machines:
        _check_hosts(backend, settings.size, machines)
    running = backend.execute if isinstance(backend, BaseCluster) else chosen.start
    outcome = running(program, args, settings)
    _check_received(outcome.unreceived)
    return outcome


def _check_hosts(backend: str | BaseCluster, n: int, hosts: Sequence[Host]) -> None:
    """Check that the backend accepts hosts, and that they have slots for ``n`` ranks."""
    if getattr(backend, "backend", backend) == "elastic":
        raise ArgumentError(
            "backend 'elastic' starts workers only on this machine; omit hosts=, and make the same "
            "call on each host with backend=dectool.Elastic(join=..., slots=...)"
        )
    if isinstance(backend, BaseCluster):
        raise ArgumentError(
            "hosts= cannot be applied to running processes; pass it to Cluster(hosts=...)"
        )
    backend_of(backend).require("processes", "hosts=")
    check_slots(n, hosts)


def _check_received(unreceived: Sequence[tuple[int, int, Any]]) -> None:
    """Check that every message of a neighbor operation was received."""
    lost = [
        f"from rank {source} to rank {dest} in {describe_channel(channel)}"
        for source, dest, channel in unreceived
        if EARLY not in channel
    ]
    if lost:
        raise ContractError(
            f"{len(lost)} message{'s' if len(lost) > 1 else ''} sent but never received: "
            f"{listing(lost, most=4)}; every send needs a matching receive in the same operation, "
            "each destination must list its source, and all ranks must run a backward pass through "
            "an operation. Only solve(duration=) with waits = False may end with messages in flight"
        )
