""":func:`solve`, which runs an algorithm on a problem and records its progress."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np

from dectool._display._progress import progress_bar
from dectool._display._users_traceback import UsersTraceback
from dectool._runtime._pool import TIMEOUT, BaseCluster
from dectool._runtime._run import DETECTION
from dectool._solve._options import Options
from dectool._solve.arguments._stop import Stop
from dectool.fault_report import FaultReport
from dectool.history import History
from dectool.metrics import Metrics
from dectool.problems import Problem
from dectool.topology import Schedule, Topology

if TYPE_CHECKING:
    import torch

    from dectool.algorithms import Algorithm
    from dectool.sim import ComputeModel, Fault, NetworkModel


def solve(
    algorithm: Algorithm,
    problem: Problem | None = None,
    *,
    topology: Topology | Schedule | Any = None,
    steps: int | None = None,
    duration: float | None = None,
    backend: str | BaseCluster | None = None,
    device: str | torch.device | None = None,
    offload: bool | None = None,
    network: NetworkModel | None = None,
    compute: ComputeModel | None = None,
    faults: Sequence[Fault] | FaultReport = (),
    detection: float = DETECTION,
    missing: str = "error",
    channel: Callable[..., Any] | None = None,
    seed: int = 0,
    x0: Any = None,
    batch_size: int | None = None,
    sampler: str | None = None,
    metrics: Metrics | None = None,
    among: Collection[int] | np.ndarray[Any, Any] | None = None,
    optimum: bool | None = None,
    record_every: int | None = None,
    record_interval: float | None = None,
    stop: Stop | None = None,
    on_record: Callable[[dict[str, Any]], object] | None = None,
    trace: bool = False,
    check: bool = True,
    progress: bool | None = None,
    resume: History | str | os.PathLike[str] | None = None,
    checkpoint: str | os.PathLike[str] | None = None,
    checkpoint_every: int | None = None,
    gather: bool = True,
    ranks_per_node: int | None = None,
    timeout: float = TIMEOUT,
    env: Mapping[str, str] | None = None,
    hosts: Sequence[str] | None = None,
    launcher: str | Sequence[str] | None = None,
) -> History:
    r"""Run an algorithm on a problem and record its metrics.

    Most runs need only ``topology`` and ``steps``. Add ``batch_size`` for stochastic gradients,
    ``network`` and ``compute`` for simulated time, or ``backend="mpi"`` for real processes.
    :doc:`/reference/solve` has the formula of each recorded column, and the general rules; see
    also :doc:`/reference/checkpoints` and :doc:`/reference/timed_runs`.

    Example:
        >>> import dectool
        >>> from dectool import algorithms, problems, topology
        >>> q = problems.Quadratic(h=[[1.0], [3.0]], b=[[2.0], [2.0]])
        >>> h = dectool.solve(algorithms.ATCGradientTracking(lr=0.2), q,
        ...                   topology=topology.ring(2), steps=100, stop={"gap": 1e-12})
        >>> h.status, round(float(h.x[0, 0]), 5)
        ('stopped', 1.0)

    Args:
        algorithm: The algorithm, such as ``algorithms.EXTRA(lr=0.1)``.
        problem: The objective :math:`f(x) = \frac1n \sum_i f_i(x)`, where rank i knows :math:`f_i`.
            If the algorithm has its own data, omit it and pass ``x0``.
        topology: Communication graph and mixing weights: a topology, a schedule with one per
            step, or a NetworkX graph or a matrix (see :func:`dectool.topology.as_schedule`);
            default: a ring.
        steps: Total number of steps per rank, including those completed before ``resume``.
        duration: Time to run [s], instead of ``steps``: virtual time in a simulation, wall-clock
            time on real processes. See :doc:`/asynchronous`.
        backend: "stacked" (fast, synchronous), "sim" (discrete-event simulation), "sim-processes"
            (the same with a process per rank), "mpi" (real processes), "elastic" (the same without
            MPI), or an open :class:`dectool.Cluster`. Default: "stacked" if the run allows it, and
            otherwise "sim".
        device: "cpu" (default) or "cuda", which needs PyTorch; see :doc:`/gpus`.
        offload: Whether a simulation with a ``device`` keeps its state and runs its steps on the
            CPU, which needs less GPU memory. By default, "stacked" does so only if the run cannot
            stay on the GPU, and ``history.about["offload"]`` then says why.
        network: Model of the interconnect; default: messages arrive instantly. Not supported by
            "mpi", which uses the real network.
        compute: Model of the time per call of ``grad`` and per block of ``comm.computing()``;
            default: zero. The run warns if its steps have neither.
        faults: Faults to inject, on "sim" or "sim-processes"; see :func:`dectool.run`. Metrics are
            those of the surviving ranks, relative to their own optimum.
        detection: Failure detection delay [s]; see :func:`dectool.run`.
        missing: Policy for lost messages in neighbor averages: "error", "renormalize" or "self".
        channel: A function ``(x, source, dest, step)`` that returns what rank ``dest`` receives
            when ``source`` sends the array ``x``, such as an attack or noise. If it has a parameter
            ``rng``, it gets a seeded generator. See :doc:`/stragglers`.
        seed: Seed for all sources of randomness.
        x0: Initial iterates, of shape ``(n, *shape)``, or ``shape`` to use the same on all ranks;
            default: the problem's initial points, usually zeros.
        batch_size: Number of samples per stochastic gradient; default: the whole shard.
        sampler: Generator of the minibatches: "philox" (default) draws with replacement, and
            "epochs" without; see :meth:`dectool.problems.Oracle.sample`.
        metrics: Further columns to record, such as ``{"accuracy": accuracy}``. Each function gets
            the iterates of all ranks, of shape ``(n, *shape)``, and returns a number, or one per
            rank, of which the mean is recorded. A function with a second required parameter also
            gets the state, with one entry per rank for every field.
            :func:`dectool.metrics.of_mean` gives one the mean alone.
        among: The ranks by which the run is judged, such as the honest ones: their numbers, or a
            boolean mask; default: all.
        optimum: Whether to compute the minimizer, which "gap" and the distances need; they are NaN
            without it. Default: if ``problem.has_optimum``, or if ``stop`` names one of them.
        record_every: Logging interval in steps; the first and the last step are always recorded.
            Default: 1, or 1/50 of the steps for a :class:`dectool.problems.Network`.
        record_interval: Logging interval [s] when ``duration`` is used; default: ``duration /
            100``.
        stop: Early stopping criterion, checked at each record: thresholds such as ``{"gap": 1e-6}``
            (every named metric must be at or below its threshold), or a function of the record.
        on_record: A function that gets each new record as a dict, once and in order, during the
            run.
        trace: Whether to keep the timeline of :func:`dectool.run` as ``history.trace``.
        check: Whether to raise if the topology or the local functions violate the algorithm's
            assumptions, if a graph or a matrix is not connected, or if ``resume`` holds another
            run, and to warn of likely mistakes.
        progress: Whether to show a progress bar with the latest metrics; default: on a terminal and
            in a notebook. Elsewhere, ``True`` prints lines.
        resume: A history to resume from, or the path of a saved history or checkpoint. It must have
            the same algorithm, problem, topology, seed and batch size. If it is the same path as
            ``checkpoint``, the file need not exist yet, so one call serves every job.
        checkpoint: A file to which state and records are written during the run, so that a killed
            run can be resumed; for a directory, ``checkpoint.npz`` inside it. A run with
            ``duration`` cannot be resumed.
        checkpoint_every: Steps between checkpoints, a multiple of ``record_every``; with
            ``gather=False``, it defaults to 1/50 of the steps. With ``duration``, the records
            between them; default: about a second of wall-clock time.
        gather: Whether the history has the state of all ranks. If false, it has only their ``mean``
            and this task's ``local_state``, so that the memory of a task on MPI does not grow with
            the ranks; see :doc:`/slurm`.
        ranks_per_node: Number of ranks per node; see :func:`dectool.run`.
        timeout: Maximum wall-clock time [s] that a rank waits for a message before raising ("mpi"
            and "elastic").
        env: Additional environment variables for the processes ("mpi" and "elastic").
        hosts: Hosts of a multi-node job ("mpi" only); see :func:`dectool.run`.
        launcher: Remote shell command for ``hosts``; see :func:`dectool.run`.

    Returns:
        A :class:`dectool.History` with the metrics of each recorded step, the final state, and
        metadata. A run that diverges warns, and has the status "diverged".

    Raises:
        ArgumentError: An argument is invalid or conflicts with another, the problem lacks an
            oracle that the algorithm requires, or the device is missing or cannot evaluate it.
            With ``offload=False``, also if the GPU runs out of memory. Or another run is writing
            ``checkpoint``.
        TopologyError: The topology violates an assumption of the algorithm.
        UnsupportedOperation: The algorithm is asynchronous and ``backend`` is "stacked", or it
            cannot be resumed, or it is built in and cannot continue under the ``faults``.
        DeadlockError: Ranks wait for messages that cannot arrive.
        MessageLostError: A step has not handled a fault.
        LivelockError: Steps take no simulated time, so ``duration`` never elapses.
        OSError: A checkpoint cannot be written.
        KeyboardInterrupt: The user has interrupted the run. The exception's ``history`` has the
            records so far. On "stacked" and "sim", the current step ends first, so that ``resume``
            can take that history; a second Ctrl-C does not wait. Other backends need
            ``checkpoint``.
    """
    options = Options.select(locals())
    from dectool._runtime._simulation_lock import one_thread
    from dectool._solve._request import SolveRequest
    from dectool._solve._run import PreparedSolve
    from dectool._solve.arguments._checkpoint_lock import CheckpointLock
    from dectool._solve.arguments._memory import explain_memory_errors
    from dectool._user_code._caches import hold_caches
    from dectool.sim.fabric._fabric import fit_network
    from dectool.topology._study_seed import study_seeds, use_study_seeds

    with (
        one_thread(),
        explain_memory_errors(problem, batch_size),
        hold_caches() as block,
        closing(CheckpointLock()) as lock,
        use_study_seeds(study_seeds.get()),  # a resumed run sets its own
    ):
        request = SolveRequest(algorithm, problem, options, lock)
        request.options = replace(options, network=fit_network(network, request.problem.size))
        block.admit((algorithm, metrics, stop, channel, on_record))
        run = PreparedSolve(request)
        unit = "steps" if duration is None else "records"
        with (
            UsersTraceback(),
            run.watch() as shows_bar,
            progress_bar(shows_bar, algorithm.name, request.steps, unit) as advance,
        ):
            conclusion = run.execute(advance)
        return run.finish(conclusion)
