""":func:`solve`, which runs an algorithm on a problem and records its progress."""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from dectool._display._progress import progress_bar
from dectool._display._tracebacks import UsersTraceback
from dectool._experiments.solving._checkpoint import (
    check_checkpoint,
    check_nodes,
    check_resume,
    nodes_of,
)
from dectool._experiments.solving._oracle import Oracle, check_oracle
from dectool._experiments.solving._pace import by_steps, by_time, check_duration, check_pace
from dectool._experiments.solving._recorder import HistoryRecorder
from dectool._runtime._arguments import checked_faults, default_backend
from dectool._runtime._pool import TIMEOUT, BaseCluster
from dectool._runtime._run import DETECTION, start as start_run
from dectool._utils._checks import check_int
from dectool._utils._text import nearest
from dectool.communicator import Communicator
from dectool.errors import ArgumentError, ArgumentTypeError, UnsupportedOperation
from dectool.fault_report import FaultReport
from dectool.history import History
from dectool.metrics import KNOWN, check_known
from dectool.problems import Problem
from dectool.problems._sampling import Sampled
from dectool.topology import Schedule, Topology, as_schedule, ring

if TYPE_CHECKING:
    from dectool.algorithms import Algorithm, State
    from dectool.sim import ComputeModel, Fault, NetworkModel

_RECORDS = 50
"""Default number of records for a run whose optimum is unknown."""

Stop = Mapping[str, float] | Callable[[dict[str, float]], bool]
"""Early stopping criterion: thresholds by metric (all must be met), or a function of a record."""


def solve(
    algorithm: Algorithm,
    problem: Problem,
    *,
    topology: Topology | Schedule | None = None,
    steps: int | None = None,
    duration: float | None = None,
    backend: str | BaseCluster | None = None,
    network: NetworkModel | None = None,
    compute: ComputeModel | None = None,
    faults: Sequence[Fault] | FaultReport = (),
    detection: float = DETECTION,
    missing: str = "error",
    seed: int = 0,
    x0: Any = None,
    batch_size: int | None = None,
    record_every: int | None = None,
    record_interval: float | None = None,
    stop: Stop | None = None,
    check: bool = True,
    progress: bool | None = None,
    resume: History | str | os.PathLike[str] | None = None,
    checkpoint: str | os.PathLike[str] | None = None,
    checkpoint_every: int | None = None,
    ranks_per_node: int | None = None,
    timeout: float = TIMEOUT,
    env: Mapping[str, str] | None = None,
    hosts: Sequence[str] | None = None,
    launcher: str | Sequence[str] | None = None,
) -> History:
    r"""Run an algorithm on a problem and record its metrics.

    Args:
        algorithm: The algorithm, such as ``algorithms.EXTRA(lr=0.1)``.
        problem: The objective :math:`f(x) = \frac1n \sum_i f_i(x)`, where rank i knows :math:`f_i`.
        topology: Communication graph and mixing weights: a topology, or a schedule with one per
            step; default: a ring.
        steps: Total number of steps per rank, including those completed before ``resume``.
        duration: Time to run [s], instead of ``steps``, for asynchronous algorithms: each rank
            takes as many steps as it can. Virtual time in a simulation, wall-clock time on "mpi".
        backend: "stacked" (fast, synchronous), "sim" (discrete-event simulation), "mpi" (real
            processes), "elastic" (the same without MPI), or an open :class:`dectool.Cluster`.
            Default: "stacked", or "sim" if ``network`` is a :class:`dectool.sim.Fabric`.
        network: Model of the interconnect; default: messages arrive instantly. Not supported by
            "mpi", which uses the real network.
        compute: Model of the time per gradient or proximal evaluation; default: zero.
        faults: Faults to inject ("sim" only); see :func:`dectool.run`. Metrics are those of the
            surviving ranks, relative to their own optimum. A rank that restarts begins at its
            initial point, and joins at the next step that no rank has begun.
        detection: Failure detection delay [s]; see :func:`dectool.run`.
        missing: Policy for lost messages in neighbor averages: "error", "renormalize" or "self".
        seed: Seed for all sources of randomness.
        x0: Initial iterates, of shape ``(n, *shape)``, or ``shape`` to use the same on all ranks;
            default: the problem's initial points, usually zeros.
        batch_size: Number of samples per stochastic gradient; default: the whole shard. A minibatch
            is a deterministic function of the seed, the rank and the index of the gradient
            evaluation.
        record_every: Logging interval in steps; the first and the last step are always recorded.
            Default: 1, or 1/50 of the steps for a :class:`dectool.problems.Network`.
        record_interval: Logging interval [s] when ``duration`` is used; default:
            ``duration / 100``. Each record reflects the states of all ranks at that time, and its
            "step" is the record index.
        stop: Early stopping criterion, checked at each record: thresholds such as ``{"gap": 1e-6}``
            (every named metric must be at or below its threshold), or a function of the record.
        check: Whether to raise if the topology or the local functions violate the algorithm's
            assumptions.
        progress: Whether to show a progress bar; default: on a terminal and in a notebook.
        resume: A history of the same algorithm and problem to resume from, or the path of a saved
            history or checkpoint. The iterates are bitwise identical to those of an uninterrupted
            run, on any backend. All clocks continue from the last record.
        checkpoint: A file to which state and records are written during the run, so that a killed
            run can be resumed; for a directory, ``checkpoint.npz`` inside it. The file is replaced
            atomically and loads like any history, with status "unfinished" until the run ends. A
            run that diverges keeps its last finite checkpoint.
        checkpoint_every: Steps between checkpoints, a multiple of ``record_every``.
        ranks_per_node: Number of ranks per node; see :func:`dectool.run`.
        timeout: Maximum wall-clock time [s] that a rank waits for a message before raising ("mpi"
            only).
        env: Additional environment variables for the processes ("mpi" only).
        hosts: Hosts of a multi-node job ("mpi" only); see :func:`dectool.run`.
        launcher: Remote shell command for ``hosts``; see :func:`dectool.run`.

    Returns:
        A :class:`dectool.History` with the metrics of each recorded step, the final state, and
        metadata. If the iterates become non-finite, the history ends there with status "diverged",
        and a warning names the rank. The same holds if they end farther from the optimum than at
        any earlier record, and 1000 times as far as the start, the origin and the minima of the
        local functions.

    Raises:
        ArgumentError: An argument is invalid or conflicts with another, or the problem lacks an
            oracle that the algorithm requires.
        TopologyError: The topology violates an assumption of the algorithm.
        UnsupportedOperation: The algorithm is asynchronous and cannot run on "stacked", or cannot
            be resumed.

    Example:
        >>> import dectool
        >>> from dectool import algorithms, problems, topology
        >>> q = problems.Quadratic(h=[[1.0], [3.0]], b=[[2.0], [2.0]])
        >>> h = dectool.solve(algorithms.ATCGradientTracking(lr=0.2), q,
        ...                   topology=topology.ring(2), steps=100, stop={"gap": 1e-12})
        >>> h.status, round(float(h.x[0, 0]), 5)
        ('stopped', 1.0)
    """
    from dectool.algorithms import State, check_needs

    backend = default_backend(network) if backend is None else backend
    counted = {"record_every": record_every, "resume": resume, "checkpoint": checkpoint}
    limit = check_duration(algorithm, steps, duration, record_interval, counted)
    steps = steps if limit is None else limit.records
    record_every = usual_interval(problem, steps) if record_every is None else record_every
    schedule = _check_schedule(algorithm, problem, topology, steps, record_every, batch_size)
    assert steps is not None
    if isinstance(stop, Mapping):
        check_known(problem, stop, "stop")
    history = check_resume(resume, algorithm, problem, steps, x0)
    check_nodes(history, schedule)
    target = check_checkpoint(checkpoint, checkpoint_every, record_every)
    check_pace(algorithm, backend, resume, checkpoint)
    if check:
        check_needs(algorithm.name, algorithm.needs, schedule)
    check_oracle(algorithm, problem, batch_size, check)
    start = _starting_points(problem, x0) if history is None else history.x0
    flat = start.reshape(problem.size, problem.dim)
    about = {
        "algorithm": algorithm.name,
        "parameters": algorithm.parameters(),
        "problem": problem.name,
        "topology": schedule.name,
        "size": problem.size,
        "backend": backend.backend if isinstance(backend, BaseCluster) else backend,
        "network": repr(network),
        "compute": repr(compute),
        "seed": _plain(seed),
        "batch_size": _plain(batch_size),
    }
    if nodes := nodes_of(schedule):
        about["nodes"] = nodes
    if limit is not None:
        about |= {"duration": duration, "record_interval": limit.interval}
    if faults:
        _check_faulty(resume, checkpoint)
        about |= {
            "faults": repr(list(checked_faults(faults, "sim"))),
            "detection": detection,
            "missing": missing,
        }
    recorder = HistoryRecorder(
        problem,
        steps,
        flat,
        about,
        stop=stop_rule(stop),
        resume=history,
        checkpoint=target,
        interval=None if limit is None else limit.interval,
    )
    drawn = recorder.gradients

    def program(comm: Communicator) -> None:
        gradient = Oracle(comm, problem, batch_size, drawn)
        comm.topology = schedule.at(recorder.first)
        if history is None:
            state = algorithm.at(0).init(comm, flat[comm.rank], gradient)
        else:
            state = State(
                **{
                    name: value[comm.rank] if isinstance(value, np.ndarray) else value
                    for name, value in history.state.items()
                }
            )

        def step(k: int, state: State) -> State:
            comm.topology = schedule.at(k)
            return algorithm.at(k).step(comm, state, gradient)

        def observe(k: int, state: State) -> None:
            comm._clock.observe(k, (state, gradient.number))

        if limit is None:
            by_steps(
                comm,
                step,
                observe,
                state,
                first=recorder.first,
                stop=steps,
                record_every=record_every,
                fresh=history is None,
            )
        else:
            by_time(comm, step, observe, state, limit)

    # An overflow is reported once, as a divergence.
    unit = "steps" if limit is None else "records"
    quiet = np.errstate(over="ignore", invalid="ignore")
    bar = progress_bar(progress, algorithm.name, steps, unit)
    with UsersTraceback(), bar as recorder.advance, quiet:
        outcome = start_run(
            program,
            problem.size,
            backend=backend,
            topology=schedule,
            network=network,
            compute=compute,
            faults=faults,
            detection=detection,
            missing=missing,
            seed=seed,
            ranks_per_node=ranks_per_node,
            timeout=timeout,
            env=env,
            hosts=hosts,
            launcher=launcher,
            observer=recorder,
        )
    # On a real backend the recorder was in the process of rank 0, which sends it back.
    assert isinstance(outcome.observer, HistoryRecorder)
    outcome.observer.faults = outcome.faults
    return outcome.observer.history()


def _check_faulty(resume: Any, checkpoint: Any) -> None:
    """Check that a run with faults neither resumes nor writes checkpoints.

    Raises:
        UnsupportedOperation: ``resume`` or ``checkpoint`` is given.
    """
    for name, value in (("resume", resume), ("checkpoint", checkpoint)):
        if value is not None:
            raise UnsupportedOperation(
                f"{name}= is not supported with faults=: checkpoints do not store which ranks are "
                f"alive or when they fail; omit {name}"
            )


def _plain(number: Any) -> Any:
    """Convert a NumPy scalar to a Python scalar for JSON serialization."""
    return number.item() if isinstance(number, np.generic) else number


def stop_rule(stop: Any) -> Callable[[dict[str, float]], bool] | None:
    """Return the stop criterion as a function of a record.

    Raises:
        ArgumentError: A name is not a metric.
        ArgumentTypeError: It is neither a mapping of limits nor a function.
    """
    if stop is None:
        return None
    if callable(stop):
        return lambda record: bool(stop(record))
    if not isinstance(stop, Mapping) or not stop:
        raise ArgumentTypeError(
            f"stop is {stop!r}; expected thresholds by metric, such as {{'gap': 1e-6}}, or a "
            "function of a record"
        )
    limits = dict(stop)
    for name, limit in limits.items():
        if name not in KNOWN:
            raise ArgumentError(
                f"stop contains {name!r}, which is not a metric; {nearest(str(name), KNOWN)}"
            )
        if isinstance(limit, bool) or not isinstance(limit, (int, float)) or math.isnan(limit):
            raise ArgumentTypeError(f"stop[{name!r}] is {limit!r}; it must be a number")
    return lambda record: all(record[name] <= limit for name, limit in limits.items())


def _starting_points(problem: Problem, x0: Any) -> np.ndarray[Any, Any]:
    if x0 is None:
        return np.asarray(problem.initial(np.arange(problem.size)))
    points = np.array(x0, dtype=np.float64 if np.asarray(x0).dtype.kind in "iub" else None)
    shape = (problem.size, *problem.shape)
    if points.shape == problem.shape:
        points = np.broadcast_to(points, shape).copy()
    if points.shape != shape:
        raise ArgumentError(
            f"x0 has shape {points.shape}; expected {shape} (one point for each rank), or "
            f"{problem.shape} (the same for all)"
        )
    if points.dtype.kind != "f" or not np.isfinite(points).all():
        raise ArgumentError(f"x0 (dtype {points.dtype}) must contain finite real numbers")
    return points


def _check_schedule(
    algorithm: Any,
    problem: Any,
    topology: Any,
    steps: int | None,
    record_every: int,
    batch_size: int | None,
) -> Schedule:
    from dectool.algorithms import Algorithm

    if not isinstance(algorithm, Algorithm):
        hint = "pass an instance, such as algorithms.EXTRA(lr=0.1)"
        raise ArgumentTypeError(f"algorithm is {algorithm!r}; {hint}")
    if not isinstance(problem, Problem):
        raise ArgumentTypeError(
            f"problem is a {type(problem).__name__}; expected a problem from dectool.problems, or "
            "a subclass of problems.Problem"
        )
    schedule = as_schedule(ring(problem.size) if topology is None else topology)
    if schedule.size != problem.size:
        raise ArgumentError(
            f"topology is a {schedule.name} with {schedule.size} ranks, but the problem has "
            f"{problem.size}; build both for the same number of ranks"
        )
    check_numbers(problem, steps, record_every, batch_size)
    return schedule


def usual_interval(problem: Any, steps: Any) -> int:
    """Return the default logging interval in steps.

    Evaluating a neural network takes a full pass over the data, which costs as much as many steps.
    """
    few = isinstance(problem, Problem) and not problem.has_optimum and isinstance(steps, int)
    return max(1, -(-steps // _RECORDS)) if few else 1


def check_numbers(problem: Problem, steps: Any, record_every: Any, batch_size: Any) -> None:
    """Check the number of steps, of steps between records, and of samples.

    Raises:
        ArgumentError: One of the values is invalid.
    """
    whole = [("steps", steps, 0), ("record_every", record_every, 1)]
    if batch_size is not None:
        if not isinstance(problem.smooth, Sampled):
            raise ArgumentError(
                f"batch_size={batch_size}, but {problem.name} has no samples to draw; omit "
                "batch_size"
            )
        whole.append(("batch_size", batch_size, 1))
    for name, value, least in whole:
        check_int(name, value, least, type_error=ArgumentError)
