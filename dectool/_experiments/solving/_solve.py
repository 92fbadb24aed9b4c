""":func:`solve`, which runs an algorithm on a problem and records its progress."""

from __future__ import annotations

import math
import os
import warnings
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import closing, nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from dectool._display._progress import progress_bar
from dectool._display._users_traceback import UsersTraceback
from dectool._experiments.solving._among import check_among, judged_by
from dectool._experiments.solving._checkpoint import (
    blank_redefined,
    check_checkpoint,
    check_nodes,
    check_resume,
    find_continuation,
    has_stopped,
    nodes_of,
    warn_of_changes,
    warn_of_restart,
    warn_of_unused_parameters,
)
from dectool._experiments.solving._device import check_device
from dectool._experiments.solving._interrupt import KeepRecords
from dectool._experiments.solving._no_problem import stand_in
from dectool._experiments.solving._oracle import check_oracle
from dectool._experiments.solving._pace import check_duration, check_pace, count_period
from dectool._experiments.solving._placement import Placement
from dectool._experiments.solving._record_interval import advise_interval, usual_interval
from dectool._experiments.solving._timer import RecordTimer
from dectool._runtime._arguments import checked_faults, default_backend
from dectool._runtime._pool import TIMEOUT, BaseCluster
from dectool._runtime._run import DETECTION, start as start_run
from dectool._utils._checks import check_int
from dectool._utils._columns import read_error
from dectool._utils._text import nearest
from dectool.errors import ArgumentError, ArgumentTypeError, BackendError, UnsupportedOperation
from dectool.fault_report import FaultReport
from dectool.history import History
from dectool.metrics import (
    KNOWN,
    NEED_OPTIMUM,
    Metrics,
    _list_replaced,
    _select_measured,
    _takes_state,
    check_known,
    check_metrics,
)
from dectool.problems import Problem
from dectool.problems._oracle import check_batch_size
from dectool.problems._samplers import check_sampler
from dectool.problems.objectives._on_device import evaluate_on
from dectool.topology import Schedule, Topology, as_schedule, ring
from dectool.topology.io._argument import convert_topology

if TYPE_CHECKING:
    import torch

    from dectool.algorithms import Algorithm
    from dectool.sim import ComputeModel, Fault, NetworkModel

Stop = Mapping[str, float] | Callable[[dict[str, float]], bool]
"""Early stopping criterion: thresholds by metric (all must be met), or a function of a record."""


def solve(
    algorithm: Algorithm,
    problem: Problem | None = None,
    *,
    topology: Topology | Schedule | Any = None,
    steps: int | None = None,
    duration: float | None = None,
    backend: str | BaseCluster | None = None,
    device: str | torch.device | None = None,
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
            Omit it if the algorithm has its own data. ``x0`` then gives the shape of x, ``grad``
            cannot be called, and the objective, its gradient, the gap and the distances are NaN.
        topology: Communication graph and mixing weights: a topology, a schedule with one per
            step, or a NetworkX graph or a matrix (see :func:`dectool.topology.as_schedule`);
            default: a ring.
        steps: Total number of steps per rank, including those completed before ``resume``.
        duration: Time to run [s], instead of ``steps``: virtual time in a simulation, wall-clock
            time on "mpi". If ``algorithm.waits`` is false, each rank takes as many steps as it
            can. Otherwise the run ends with the last step that all ranks complete in that time.
        backend: "stacked" (fast, synchronous), "sim" (discrete-event simulation), "mpi" (real
            processes), "elastic" (the same without MPI), or an open :class:`dectool.Cluster`.
            Default: "stacked", or "sim" if ``network`` is a :class:`dectool.sim.Fabric`. If your
            algorithm does something that "stacked" cannot do for all ranks at once, it runs on
            "sim", and a warning names the line; see :doc:`/custom_algorithms`.
        device: "cpu" (default) or "cuda", which needs PyTorch. On "mpi", each rank keeps its shard,
            state and messages on its own GPU. The other backends compute the gradients and the
            objective there, and the steps on the CPU. Results agree with the CPU's up to rounding;
            see :doc:`/gpus`.
        network: Model of the interconnect; default: messages arrive instantly. Not supported by
            "mpi", which uses the real network.
        compute: Model of the time per call of ``grad`` and per block of ``comm.computing()``;
            default: zero. The run warns if its steps have neither.
        faults: Faults to inject ("sim" only); see :func:`dectool.run`. Metrics are those of the
            surviving ranks, relative to their own optimum. A rank that restarts begins at its
            initial point, and joins at the next step that no rank has begun.
        detection: Failure detection delay [s]; see :func:`dectool.run`.
        missing: Policy for lost messages in neighbor averages: "error", "renormalize" or "self".
        channel: A function ``(x, source, dest, step)`` that returns what rank ``dest`` receives
            when ``source`` sends the array ``x``, such as an attack or noise. If it has a parameter
            ``rng``, it gets a seeded generator. It applies to every operation; see the note below,
            and :doc:`/stragglers`.
        seed: Seed for all sources of randomness.
        x0: Initial iterates, of shape ``(n, *shape)``, or ``shape`` to use the same on all ranks;
            default: the problem's initial points, usually zeros. Without a problem, only a vector
            stands for all ranks. If ``resume`` is the run's own checkpoint, x0 serves only the
            first job.
        batch_size: Number of samples per stochastic gradient; default: the whole shard. A minibatch
            is a deterministic function of the seed, the rank and the number of earlier draws.
        sampler: Generator of the minibatches: "philox" draws with replacement, and "epochs"
            without; see :meth:`dectool.problems.Oracle.sample`. "legacy" gives those of dectool 0.4
            and earlier, and is slower. Default: "philox", or the one that ``resume`` has used,
            which is "legacy" for a history without ``about["sampler"]``.
        metrics: Further columns to record, such as ``{"accuracy": accuracy}``. Each function gets
            the iterates of all ranks, of shape ``(n, *shape)``, and returns a number, or one per
            rank, of which the mean is recorded. Rows of crashed ranks are NaN. A function with a
            second required parameter, as in ``lambda X, state: ...``, also gets a copy of the whole
            state, in the form of ``history.state``, where a number that is equal on all ranks is
            one scalar; so count with a mean over the ranks, not a sum. Recording is not part of the
            run's time, on any backend. Metrics run in the process of rank 0 on "mpi", and in the
            caller's on "elastic". A metric may replace a built-in column of progress or cost; see
            the note below.
        among: The ranks by which the run is judged, such as the honest ones: their numbers, or a
            boolean mask; default: all. The built-in metrics, ``stop`` and divergence are those of
            these ranks, relative to their own optimum, and so is the mean of a metric per rank.
            The other ranks may hold any value, even NaN. The column "alive" counts the live ranks
            among them, and the metrics are NaN while it is 0.
        optimum: Whether to compute the minimizer, which "gap" and the distances need; they are NaN
            without it. Default: if ``problem.has_optimum``, or if ``stop`` names one of them.
        record_every: Logging interval in steps; the first and the last step are always recorded.
            Default: 1, or 1/50 of the steps for a :class:`dectool.problems.Network`. A record reads
            the whole dataset, so a long run with minibatches warns of the default.
        record_interval: Logging interval [s] when ``duration`` is used; default:
            ``duration / 100``. Each record reflects the states of all ranks at that time, and its
            "step" is their mean number of steps.
        stop: Early stopping criterion, checked at each record: thresholds such as ``{"gap": 1e-6}``
            (every named metric must be at or below its threshold), or a function of the record. A
            gap that is negative by more than rounding error counts by its size.
            The history ends at that record. Asynchronous ranks on real processes do not wait for
            the check, so they may stop late, and their further steps are discarded.
        check: Whether to raise if the topology or the local functions violate the algorithm's
            assumptions, and to warn if a resumed run has other settings, if the tasks of an MPI job
            have built different runs, or if the graphs that the run has used do not connect its
            ranks.
        progress: Whether to show a progress bar; default: on a terminal and in a notebook.
        resume: A history of the same algorithm and problem to resume from, or the path of a saved
            history or checkpoint. The iterates are bitwise identical to those of an uninterrupted
            run, on any backend, and agree up to rounding on another device. All clocks continue
            from the last record. If it is the same path as ``checkpoint``, one call serves every
            job: the run starts if the file does not exist yet, and a finished run takes no more
            steps. In a job of ``mpiexec`` or ``srun``, all ranks must see the file.
        checkpoint: A file to which state and records are written during the run, so that a killed
            run can be resumed; for a directory, ``checkpoint.npz`` inside it. The file is replaced
            atomically and loads like any history, with status "unfinished" until the run ends. A
            run that diverges keeps its last finite checkpoint. Only rank 0 writes it. Without
            ``resume``, the run starts anew, warns of an unfinished checkpoint, and keeps that as
            ``NAME.step-K.npz``. For signals, see the note below.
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
        local functions. Without a known optimum, it holds if the objective has risen 1000-fold,
        its gradient has not shrunk, and the iterates grow: by half in the second half of the run,
        or 1000-fold without coming to rest. Your own "distance" takes the objective's place, and
        without either, the change of the iterates does; their norm must then exceed 1000.

    Raises:
        ArgumentError: An argument is invalid or conflicts with another, the problem lacks an
            oracle that the algorithm requires, or the device is missing or cannot evaluate it.
        TopologyError: The topology violates an assumption of the algorithm.
        UnsupportedOperation: The algorithm is asynchronous and cannot run on "stacked", or cannot
            be resumed.
        OSError: A checkpoint cannot be written. The exception's ``history`` has its content, which
            you can save elsewhere or pass as ``resume``.
        KeyboardInterrupt: The user has interrupted the run. The exception's ``history`` has the
            records so far; it is ``None`` on "mpi", where they end with the processes. In a
            notebook, get it as ``sys.last_value.history``. Its state usually has only ``x``, so
            pass ``checkpoint`` to a run that you may want to resume.

    Note:
        A metric named "distance", "gap", "objective", "grad_norm", "worst_distance",
        "consensus_error", "bytes", "messages", "gradients" or "communication_rounds" replaces that
        column. The first of the first four that you replace is what histories and studies show and
        tune by default. With your own "distance", the minimizer of f is not searched, and the gap,
        the objective, its gradient and the largest distance are NaN unless you replace them too.
        If a resumed run replaces other columns than its history, their earlier values become NaN.

    Note:
        On real processes with ``checkpoint``, SIGTERM, SIGUSR1 and SIGUSR2 make the ranks agree on
        a step and save it, which takes about three more steps. Then the process ends as by SIGTERM.
        A resumed run drops the extra record of that checkpoint. If a rank has its own handler for
        the signal, that is called instead of ending the run; an exception that it raises waits for
        the save. Asynchronous ranks stop without a save if the slowest does not reach the step of
        the fastest within 15 s, and so does an elastic run unless ``missing`` is "error".

    Note:
        A ``channel`` is called for each array of a message, which need not be an iterate: gradient
        tracking also sends its tracker, and push-sum its weight.

        - ``x`` is a NumPy copy, which the function may change. It is the decompressed value, times
          its factor in ``dst_weights``. The result has the shape of ``x`` or is one number, and is
          converted to its dtype.
        - ``source`` and ``dest`` are ranks of the whole run, and always differ. ``step`` counts
          from 0, and is 0 in ``init``.
        - The function runs on the receiver, or on the writer of a window, and gets that rank's
          step. It cannot read other messages, and checkpoints do not store what it keeps.
        - In a collective, it gets the value or term of each ``source`` as if it came directly, and
          never a partial sum. An all-reduce thus takes n (n - 1) calls, and ranks can get different
          results. On real processes it also sends each term to each rank, which is not counted.
        - In a compressed reduction, it gets the uncompressed term, and the honest result moves by
          the weighted change of each term.
        - Barriers, fences, locks and ``split`` are not altered. bfloat16 and meta tensors raise
          ``UnsupportedOperation``, as does a hierarchical average in a run that continues without
          lost ranks.

    Example:
        >>> import dectool
        >>> from dectool import algorithms, problems, topology
        >>> q = problems.Quadratic(h=[[1.0], [3.0]], b=[[2.0], [2.0]])
        >>> h = dectool.solve(algorithms.ATCGradientTracking(lr=0.2), q,
        ...                   topology=topology.ring(2), steps=100, stop={"gap": 1e-12})
        >>> h.status, round(float(h.x[0, 0]), 5)
        ('stopped', 1.0)
    """
    from dectool._experiments.solving._channel import check_channel
    from dectool._experiments.solving._execute import execute
    from dectool._experiments.solving._losses import find_losses
    from dectool._experiments.solving._program import Program
    from dectool._experiments.solving._recorder import HistoryRecorder
    from dectool._experiments.solving._shard_meter import Measurement
    from dectool._experiments.solving._shards import is_local, load_shards
    from dectool._experiments.solving._stateless import is_stateless
    from dectool._experiments.solving._tasks import join_tasks
    from dectool._runtime._seeded_schedule import seed_schedule
    from dectool.algorithms import check_needs

    backend = default_backend(network) if backend is None else backend
    if topology is not None:
        topology = convert_topology(topology)
    given = find_continuation(resume, checkpoint, x0)
    problem = stand_in(given.x0, topology, given.resume, batch_size) if problem is None else problem
    counted = {"record_every": record_every, "resume": resume, "checkpoint": checkpoint}
    limit = check_duration(algorithm, steps, duration, record_interval, counted)
    steps = steps if limit is None else limit.records
    is_usual = record_every is None and limit is None
    record_every = usual_interval(problem, steps) if record_every is None else record_every
    schedule = _check_schedule(algorithm, problem, topology, steps, record_every, batch_size)
    assert steps is not None
    schedule = seed_schedule(schedule, check_int("seed", seed, 0))
    metrics = check_metrics(metrics)
    ranks = check_among(among, problem.size)
    measured = _select_measured(problem, metrics)
    judged = judged_by(measured, ranks)
    rule = stop_rule(stop, measured, metrics)
    tasks = join_tasks(problem.size, timeout, env) if backend == "mpi" and not hosts else None
    backend_name = backend.backend if isinstance(backend, BaseCluster) else backend
    place = Placement(backend_name, algorithm, missing, tasks)
    if tasks is not None:
        tasks.check_resume(given.resume)
    history = check_resume(
        given.resume, algorithm, problem, steps, given.x0, with_values=place.records_here
    )
    history = None if history is None else blank_redefined(history, _list_replaced(metrics))
    first = 0 if history is None else history.step
    is_over = given.is_own and has_stopped(history, stop)
    steps = first if is_over else steps
    check_nodes(history, schedule)
    sampler = check_sampler(sampler, None if history is None else history.about)
    find_target = partial(check_checkpoint, checkpoint, checkpoint_every, record_every)
    target = find_target() if tasks is None else tasks.call_on_first(find_target)
    check_pace(algorithm, backend, resume, checkpoint)
    if is_usual and place.records_here:
        advise_interval([algorithm], measured, steps - first, batch_size, checkpoint_every)
    users_channel = check_channel(channel, history, check=check)
    if check:
        check_needs(algorithm.name, algorithm.needs, schedule)
    check_oracle(algorithm, problem, batch_size, check)
    if not place.can_measure_on_ranks:
        load_shards(problem)
    gpu = check_device(device, problem, backend_name, batch_size)
    start = place.find_start(problem, given.x0, history)
    limits = stop if isinstance(stop, Mapping) else {}
    needed = [name for name in limits if name not in metrics]
    optimum = find_optimum(judged.problem, optimum, needed, on_ranks=place.can_measure_on_ranks)
    is_spread = place.can_measure_on_ranks and is_local(problem, optimum=optimum)
    about = {
        "algorithm": algorithm.name,
        "parameters": _plain(algorithm.parameters()),
        "problem": problem.name,
        "topology": schedule.name,
        "weights": schedule.at(0).weights,
        "size": problem.size,
        "backend": backend_name,
        "device": "cpu" if gpu is None else gpu.name,
        "network": repr(network),
        "compute": repr(compute),
        "seed": _plain(seed),
        "batch_size": _plain(batch_size),
        "sampler": sampler,
        **problem._source._describe_data(),
    }
    if ranks is not None:
        about["among"] = ranks
    if replaced := _list_replaced(metrics):
        about["replaced"] = replaced
    checks_objective = history is not None and check and "objective" not in metrics
    if history is not None and check:
        is_here = checks_objective and place.records_here and not is_spread
        warn_of_changes(history, judged if is_here else None, about)
    if history is not None and first == steps > 0:
        if check:
            warn_of_unused_parameters(history, algorithm.parameters())
        about["parameters"] = history.about.get("parameters", about["parameters"])
    if target is not None and place.records_here:
        warn_of_restart(target, first)
    if users_channel is not None:
        about["channel"] = users_channel.name
    if nodes := nodes_of(schedule):
        about["nodes"] = nodes
    if limit is not None:
        about |= {"duration": duration, "record_interval": limit.interval}
    if isinstance(stop, Mapping):
        about["stop"] = _plain(dict(stop))
    losses = None
    if faults:
        _check_faulty(resume, checkpoint)
        injected = checked_faults(faults, "sim")
        about |= {"faults": repr(list(injected)), "detection": detection, "missing": missing}
        if backend == "sim" and channel is None and not algorithm.asynchronous:
            losses = find_losses(injected, detection, missing, network)
    common = limit if algorithm.waits else None
    reports_state = any(map(_takes_state, metrics.values()))
    on_gpus = gpu is not None and gpu.runs_steps
    is_live = place.is_live(
        is_timed=limit is not None,
        needs_each=rule is not None or reports_state,
        needs_some=target is not None or is_spread,
        on_gpus=on_gpus,
    )
    keep_every = target.every if target is not None else steps or 1
    on_host = problem
    if gpu is not None:
        problem = evaluate_on(gpu.open, problem)
        measured = _select_measured(problem, metrics)
        judged = judged._replace(problem=evaluate_on(gpu.open, judged.problem))
    expected = None
    if (
        history is not None
        and checks_objective
        and is_spread
        and history.about.get("among") == ranks
    ):
        expected = history.last["objective"]
    measurement = Measurement(measured, judged, optimum, bool(metrics), expected)
    program = Program(
        algorithm,
        problem,
        schedule,
        *place.select_for_ranks(start, history),
        batch_size,
        sampler,
        steps,
        record_every,
        keep_every,
        None if algorithm.waits else limit,
        common_duration=common,
        seed=seed,
        may_stop=rule is not None or common is not None,
        saves=target is not None,
        reports_state=reports_state,
        channel=users_channel,
        losses=losses,
        device=gpu,
        measurement=measurement if on_gpus or is_spread else None,
        is_spread=is_spread,
        mentions_gpus=device is None and backend_name == "mpi",
    )
    if tasks is not None:
        settings = {name: about[name] for name in ("seed", "batch_size", "sampler")}
        settings["algorithm"] = algorithm.name, about["parameters"]
        differences = tasks.list_differences(settings, program, start, on_host)
        for message in differences if check else ():
            warnings.warn(message, RuntimeWarning, stacklevel=2)
        start = start if place.records_here else start[:0].copy()
    run = partial(
        start_run,
        n=problem.size,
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
    )
    recorders: list[HistoryRecorder] = []
    callbacks = [algorithm, schedule, channel, rule, *metrics.values()]  # they may edit the shards

    def new_recorder() -> HistoryRecorder:
        recorder = HistoryRecorder(
            measured,
            program.steps,
            start,
            about,
            among=judged,
            metrics=metrics,
            optimum=optimum,
            stop=rule,
            limits=limits,
            resume=history,
            checkpoint=target,
            duration=limit,
            timer=None if common is None else RecordTimer(common),
            live=is_live,
            asynchronous=place.is_asynchronous(on_gpus=on_gpus),
            waits=algorithm.waits,
            expects_compute=compute is not None and algorithm.uses_gradient,
            device=gpu,
            defers=not problem._has_own_code or all(map(is_stateless, callbacks)),
        )
        recorder.advance = advance
        recorders.append(recorder)
        return recorder

    # An overflow is reported once, as a divergence.
    quiet = np.errstate(over="ignore", invalid="ignore")
    bar = progress_bar(progress, algorithm.name, steps, "steps" if limit is None else "records")
    frees_gpu = nullcontext() if gpu is None else closing(gpu)
    with frees_gpu, UsersTraceback(), KeepRecords(recorders), bar as advance, quiet:
        conclusion = execute(program, backend, run, new_recorder)
    if conclusion.history is None:
        raise BackendError(
            f"backend {backend_name!r} has returned no records; its Clock.observe must pass them "
            "to settings.observer, and its start function return that as Outcome.observer"
        )
    # The steps before a resume may have had graphs or collectives that a shorter part lacks.
    split = check and conclusion.describe_split(schedule, max(count_period(algorithm), first))
    for message in [split, *conclusion.warnings] if split else conclusion.warnings:
        warnings.warn(message, RuntimeWarning, stacklevel=2)
    if is_over:
        conclusion.history.status = "stopped"
    return conclusion.history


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


def _plain(value: Any) -> Any:
    """Return a value that JSON can store: numbers, strings, their containers, or else a repr."""
    if isinstance(value, np.generic):
        value = value.item()
    if isinstance(value, dict) and all(isinstance(key, str) for key in value):
        return {key: _plain(item) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(map(_plain, value))
    return value if value is None or isinstance(value, (str, int, float)) else repr(value)


def find_optimum(
    problem: Problem, wanted: Any, columns: Collection[str], *, on_ranks: bool = False
) -> bool:
    """Compute the optimum if it is wanted; return whether it is known.

    Args:
        problem: The problem.
        wanted: The argument ``optimum`` of :func:`solve`.
        columns: Metrics that the run must have.
        on_ranks: Whether shards that a function loads must stay with their ranks.

    Raises:
        ArgumentError: It is required, but was declined or cannot be found.
    """
    if not isinstance(wanted, bool | None):
        raise ArgumentTypeError(
            f"optimum is a {type(wanted).__name__}; expected True or False. To give a known "
            "minimizer, pass it to problems.from_functions"
        )
    needed = [name for name in columns if name in NEED_OPTIMUM]
    if wanted is False and needed:
        raise ArgumentError(f"optimum=False, but {needed[0]!r} needs it; use 'grad_norm' instead")
    if not (wanted or needed or (wanted is None and problem.has_optimum)):
        return False
    from dectool._experiments.solving._shards import forbid_search, load_shards, loads_shards

    try:
        if on_ranks and loads_shards(problem):
            with forbid_search():
                _ = problem.optimum  # the ranks compute its value
        else:
            load_shards(problem)
            _ = problem.optimal_value
    except ArgumentError as error:
        if wanted or needed:
            raise
        warnings.warn(
            f"the gap and the distances are not recorded, because {error}. Pass optimum=False to "
            "skip the search",
            RuntimeWarning,
            stacklevel=3,
        )
        return False
    return True


def stop_rule(
    stop: Any, problem: Problem | None = None, metrics: Collection[str] = ()
) -> Callable[[dict[str, float]], bool] | None:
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
    check_limits(limits, "stop", problem, metrics)
    for name, limit in limits.items():
        if isinstance(limit, bool) or not isinstance(limit, (int, float)) or math.isnan(limit):
            raise ArgumentTypeError(f"stop[{name!r}] is {limit!r}; it must be a number")
    return lambda record: all(read_error(record, name) <= limit for name, limit in limits.items())


def check_limits(
    limits: Mapping[str, Any], what: str, problem: Problem | None, metrics: Collection[str]
) -> None:
    """Check that the argument ``what`` has thresholds only for metrics that the run records.

    Raises:
        ArgumentError: It names another.
    """
    known = (*KNOWN, *metrics)
    for name in limits:
        if name not in known:
            raise ArgumentError(
                f"{what} contains {name!r}, which is not a metric; {nearest(str(name), known)}"
            )
    if problem is not None:
        check_known(problem, {name: limits[name] for name in limits if name not in metrics}, what)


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


def check_numbers(problem: Problem, steps: Any, record_every: Any, batch_size: Any) -> None:
    """Check the number of steps, of steps between records, and of samples.

    Raises:
        ArgumentError: One of the values is invalid.
    """
    check_int("steps", steps, 0, type_error=ArgumentError)
    check_int("record_every", record_every, 1, type_error=ArgumentError)
    check_batch_size(problem, batch_size)
