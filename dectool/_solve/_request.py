"""The arguments of a solve after their checks, with the values that follow from them."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any, final

import numpy as np

from dectool._runtime._arguments import checked_faults, default_backend
from dectool._runtime._launcher_tasks import count_tasks
from dectool._runtime._pool import BaseCluster
from dectool._runtime._seeded_schedule import seed_schedule
from dectool._solve._identity import (
    ORDER,
    Identity,
    has_all_keys,
    list_parts,
    list_small_parts,
)
from dectool._solve._inputs import current_sources
from dectool._solve._options import Options
from dectool._solve._signatures import condense, probe_graphs, probe_order, probe_shards
from dectool._solve.arguments._among import (
    check_among,
    check_measured_rank,
    judged_by,
)
from dectool._solve.arguments._channel import UsersChannel
from dectool._solve.arguments._checkpoint import (
    blank_redefined,
    check_checkpoint,
    check_nodes,
    check_objects,
    check_record_file,
    check_resume,
    find_continuation,
    has_stopped,
)
from dectool._solve.arguments._checkpoint_lock import CheckpointLock
from dectool._solve.arguments._device import check_device
from dectool._solve.arguments._duration import check_duration, check_pace
from dectool._solve.arguments._imperfect import check_links, check_same_links
from dectool._solve.arguments._no_problem import stand_in
from dectool._solve.arguments._offload import explain_offload
from dectool._solve.arguments._optimum import find_optimum
from dectool._solve.arguments._oracle import check_oracle
from dectool._solve.arguments._record_interval import (
    RecordCount,
    advise_interval,
    check_numbers,
    usual_interval,
)
from dectool._solve.arguments._shards import (
    has_global_code,
    is_local,
    load_shards,
)
from dectool._solve.arguments._stop import stop_rule
from dectool._solve.execution._placement import Placement
from dectool._solve.execution._tasks import join_tasks
from dectool._solve.records._costs import infer_evaluations
from dectool._user_code._caches import check_caches
from dectool._user_code._vectorized import is_vectorized
from dectool._user_code._walk import import_ahead
from dectool._utils._checks import check_int
from dectool.algorithms import Algorithm, TorchAlgorithm, check_needs
from dectool.algorithms._field_order import check_field_order
from dectool.errors import ArgumentError, ArgumentTypeError, UnsupportedOperation
from dectool.metrics import _check_metrics, _list_replaced, _select_measured, _takes_state
from dectool.problems import Network, Problem
from dectool.problems._samplers import check_sampler
from dectool.problems.objectives._no_problem import NoProblem
from dectool.problems.torch._network import require_network, use_local_models
from dectool.topology import Schedule, as_schedule, ring
from dectool.topology._study_seed import get_study_seed, study_seeds
from dectool.topology.io._argument import convert_topology
from dectool.topology.schedules._links import find_links, open_links

_CHECKPOINTS = 50
"""Checkpoints of a run with ``gather=False``, unless their interval is given."""


@final
class SolveRequest:
    """A solve whose arguments are valid; the constructor raises for any that is not.

    In a job of ``mpiexec``, the constructor is collective.

    Attributes:
        algorithm, options: As given.
        lock: The lock of the checkpoint, which the constructor acquires and the caller closes.
        problem: The problem, or its stand-in.
        schedule: The topology of each step.
        steps: Number of the last step, or of the last record of a run with a ``duration``.
        record_every, duration: The interval of records, and the times of a timed run.
        count: The number of records after the first.
        metrics, stop, limits: The user's metrics, the stop rule, and its thresholds if it has any.
        measured, among, judged: What the built-in metrics refer to, its ranks, and both together.
        optimum: Whether they are measured against the minimizer.
        backend, place: The backend or cluster, and what it means for the records.
        resume, first: The history to continue, and the first step.
        resumes_own: Whether that history is the run's own checkpoint.
        identity: What a resume compares.
        is_over: Whether that history has met the stop rule already.
        sampler, checkpoint, channel, device, faults: Those options in their internal forms.
        record_file: In place of ``checkpoint`` for a timed run, which keeps only its records.
        start: The starting points.
        is_spread: Whether no process may evaluate the local function of another rank.
        keeps_states: Whether real processes keep their states, instead of the recorder.
    """

    def __init__(
        self, algorithm: Algorithm, problem: Problem | None, options: Options, lock: CheckpointLock
    ) -> None:
        self.algorithm = algorithm
        self.options = options
        self.lock = lock
        import_ahead((algorithm, options.channel))
        self._given = find_continuation(options.resume, options.checkpoint, options.x0)
        self._check_task(problem)
        self._check_measures()
        self._check_backend()
        self._check_gather()
        self._lock_checkpoint()
        self._check_resume()
        self._check_assumptions()
        self._prepare_data()
        if self.place.records_here and self.duration is None:
            self._probe()

    def _check_task(self, problem: Problem | None) -> None:
        """Check the algorithm, the problem, the topology and the length."""
        options, given = self.options, self._given
        topology = options.topology
        if topology is not None:
            topology = convert_topology(topology, connected=options.check)
        if problem is None:
            problem = stand_in(given.x0, topology, given.resume, options.batch_size)
        self.problem = problem
        if isinstance(problem, Problem):
            check_caches(problem)
        counted = options.pick("record_every", "resume")
        self.duration = check_duration(
            self.algorithm, options.steps, options.duration, options.record_interval, counted
        )
        steps: Any = options.steps if self.duration is None else self.duration.records
        every = options.record_every
        self.steps: int = steps
        self.record_every = usual_interval(problem, steps) if every is None else every
        schedule = _check_schedule(self.algorithm, problem, topology)
        check_numbers(problem, steps, self.record_every, options.batch_size)
        may_stop = options.stop is not None
        total = steps // self.record_every
        self.count = RecordCount(total, "record_every", self.record_every, may_stop)
        if self.duration is not None:
            self.count = RecordCount(steps, "record_interval", self.duration.interval, may_stop)
        self.count.check_columns()
        check_field_order(type(self.algorithm))
        self._given_schedule = schedule
        self.schedule = open_links(seed_schedule(schedule, check_int("seed", options.seed, 0)))

    def _check_measures(self) -> None:
        """Check what is recorded, of which ranks, and when the run stops."""
        options = self.options
        self.metrics = _check_metrics(options.metrics)
        on_record: object = options.on_record
        if not (on_record is None or callable(on_record)):
            raise ArgumentTypeError(
                f"on_record is {on_record!r}; expected a function of a record, such as print"
            )
        if isinstance(self.algorithm, TorchAlgorithm):
            require_network(self.problem)
            self.metrics = {name: use_local_models(metric) for name, metric in self.metrics.items()}
        self.among = check_among(options.among, self.problem.size)
        self.measured = _select_measured(self.problem, self.metrics)
        rank = check_measured_rank(self.algorithm, self.problem.size)
        self.judged = judged_by(self.measured, self.among, rank)
        self.stop = stop_rule(options.stop, self.measured, self.metrics)
        self.limits = options.stop if isinstance(options.stop, Mapping) else {}

    def _check_backend(self) -> None:
        """Choose the backend, and meet the other tasks of a job."""
        options = self.options
        backend = options.backend
        if backend is None:
            needs_events = self.algorithm.asynchronous or options.trace or options.faults
            backend = "sim" if needs_events else default_backend(options.network)
        runs_unsynchronized = self.duration is not None and not self.algorithm.waits
        if backend == "stacked" and runs_unsynchronized and not self.algorithm.asynchronous:
            backend = "sim"  # "stacked" cannot give its ranks different numbers of steps
        if backend == "stacked" and isinstance(self.algorithm, TorchAlgorithm):
            backend = "sim"
        self.backend = backend
        tasks = None
        if backend == "mpi" and not options.hosts:
            tasks = join_tasks(self.problem.size, options.timeout, options.env)
        name = backend.backend if isinstance(backend, BaseCluster) else backend
        if find_links(self.schedule) is not None:
            check_links(self.algorithm, options, name)
        self.place = Placement(name, self.algorithm, options.missing, tasks)

    def _check_gather(self) -> None:
        """Check that the states can stay on their ranks, if they are to."""
        options = self.options
        gathers: object = options.gather
        if not isinstance(gathers, bool | np.bool_):
            raise ArgumentTypeError(f"gather is {gathers!r}; expected True or False")
        self.keeps_states = not gathers and self.place.backend == "mpi"
        if gathers:
            return
        for name in filter(lambda name: _takes_state(self.metrics[name]), self.metrics):
            raise UnsupportedOperation(
                f"metrics[{name!r}] reads the state of all ranks, which gather=False leaves there; "
                "use dectool.metrics.of_mean, evaluate history.local_state, or omit gather"
            )
        may_end_early = options.stop is not None and options.checkpoint is not None
        refused = {
            "backend='elastic'": self.place.backend == "elastic",
            "a problem that overrides a method of all ranks, such as objective": (
                has_global_code(self.problem)
            ),
            "stop= together with checkpoint= for an asynchronous algorithm": (
                may_end_early and self.duration is None and not self.place.is_synchronous
            ),
        }
        for what in filter(refused.get, refused):
            raise UnsupportedOperation(f"gather=False does not support {what}; omit gather")

    def _lock_checkpoint(self) -> None:
        """Become the only writer of the checkpoint, before its state is read."""
        options = self.options
        tasks = self.place.tasks
        # The workers of a study, and tasks that each simulate, take turns with one file.
        has_siblings = current_sources.get() is not None or (tasks is None and count_tasks() > 1)
        acquire = partial(
            self.lock.acquire,
            options.checkpoint,
            self.steps,
            options.stop,
            resumes_own=self._given.is_own,
            waits=has_siblings,
        )
        self._may_write = acquire() if tasks is None else tasks.call_on_first(acquire)
        # The last holder may have created the file while this job was starting.
        self._given = find_continuation(options.resume, options.checkpoint, options.x0)

    def _keep_graphs(self, seed: int) -> None:
        """Let random schedules without a seed continue a history that has given them ``seed``."""
        if seed != get_study_seed():
            study_seeds.set((seed,))
            self.schedule = open_links(seed_schedule(self._given_schedule, self.options.seed))

    def _check_resume(self) -> None:
        """Read the history to continue, and check the checkpoint."""
        options, given, tasks = self.options, self._given, self.place.tasks
        if tasks is not None:
            tasks.check_resume(given.resume)
        history = check_resume(
            given.resume,
            self.algorithm,
            self.problem,
            self.steps,
            given.x0,
            with_values=self.place.records_here,
            with_parts=self.place.records_here and not self.keeps_states,
        )
        if history is not None:
            if options.check and not is_vectorized(self.algorithm):
                check_objects(history)
            replaced = _list_replaced(self.metrics)
            history = blank_redefined(history, replaced)
            self._keep_graphs(history.about.get("schedule_seed", 0))
        self.resume = history
        self.resumes_own = given.is_own
        self.first = 0 if history is None else history.step
        self.is_over = given.is_own and has_stopped(history, options.stop)
        self.steps = self.first if self.is_over else self.steps
        check_nodes(history, self.schedule)
        check_same_links(history, self.schedule.name)
        self.sampler = check_sampler(options.sampler, None if history is None else history.about)
        every = options.checkpoint_every
        if every is None and options.checkpoint is not None and not options.gather:
            every = self.record_every * max(1, self.steps // (_CHECKPOINTS * self.record_every))
        check = partial(check_checkpoint, options.checkpoint, every, self.record_every)
        if self.duration is not None:
            check = partial(check_record_file, options.checkpoint, options.checkpoint_every)
        file = check() if tasks is None else tasks.call_on_first(check)
        self.checkpoint = file if self.duration is None and self._may_write else None
        self.record_file = None if self.duration is None else file
        has_keys = history is not None and has_all_keys(history)
        lacks_probes = self.place.can_measure_on_ranks and is_local(self.problem, optimum=False)
        parts = list_small_parts(self.algorithm, self.problem, options)
        if self.place.records_here and (has_keys or lacks_probes or self.checkpoint is not None):
            parts = list_parts(
                self.algorithm,
                self.problem,
                self.schedule,
                self.metrics,
                options,
                self.place.backend,
            )
        self.identity = Identity(parts)

    def _check_assumptions(self) -> None:
        """Check that the algorithm, the problem and the options fit together."""
        algorithm, options = self.algorithm, self.options
        check_pace(algorithm, self.backend, options.resume, self.checkpoint)
        if options.record_every is None and self.duration is None and self.place.records_here:
            lengths = self.steps - self.first, options.batch_size, options.checkpoint_every
            advise_interval([algorithm], self.measured, *lengths, self._count_ranks_per_meter())
        self.channel = None if options.channel is None else UsersChannel(options.channel)
        if options.check:
            check_needs(algorithm.name, algorithm.needs, self.schedule)
        has_all = not self.place.can_measure_on_ranks
        check_oracle(
            algorithm, self.problem, options.batch_size, options.check, has_all_ranks=has_all
        )
        for name, value in options.pick("resume", "checkpoint").items():
            if options.faults and value is not None and self.duration is None:
                raise UnsupportedOperation(
                    f"{name}= is not supported with faults=: checkpoints do not store which ranks "
                    f"are alive or when they fail; omit {name}"
                )
        self.faults = checked_faults(options.faults, "sim") if options.faults else ()

    def _count_ranks_per_meter(self) -> int:
        """Return the number of ranks that an MPI process measures on its CPU, or else 0."""
        problem = self.problem
        options = self.options
        if self.place.backend != "mpi" or str(options.device).startswith("cuda"):
            return 0
        optimum = problem.has_optimum if options.optimum is None else bool(options.optimum)
        return 1 if self.keeps_states or is_local(problem, optimum=optimum) else problem.size

    def _prepare_data(self) -> None:
        """Load the shards that this process needs, and find the start and the optimum."""
        problem, options, on_ranks = self.problem, self.options, self.place.can_measure_on_ranks
        if not on_ranks:
            load_shards(problem)
        if self.resume is not None:
            self.resume = infer_evaluations(self.resume, problem)
        has_channel = self.channel is not None
        self.device = check_device(
            options.device,
            problem,
            self.place.backend,
            options.batch_size,
            offload=options.offload,
            has_channel=has_channel,
        )
        if self.device is not None and self.resume is not None:
            self.device.sizes |= self.resume.about.get("sizes", {})
        must_stay = (
            self.device is not None and self.device.stacks_ranks and options.offload is False
        )
        if must_stay and self.judged.rank is not None:
            raise UnsupportedOperation("offload=False does not support measured_rank; omit offload")
        self.start = self.place.find_start(
            problem, self._given.x0, self.resume, is_stacked_on_device=must_stay
        )
        if self.device is not None and self.device.is_tentative:
            reason = explain_offload(
                self.start.dtype,
                self.resume,
                has_channel=has_channel,
                has_measured_rank=self.judged.rank is not None,
            )
            if reason is not None:
                self.device.offload(reason)
        has_rounds = isinstance(self.algorithm, TorchAlgorithm) and self.place.backend == "sim"
        if self.device is not None and has_rounds and not self.faults and self.duration is None:
            self.device.round_bytes = problem.size * self.start[0].nbytes
        needed = [name for name in self.limits if name not in self.metrics]
        self.optimum = find_optimum(self.judged.problem, options.optimum, needed, on_ranks=on_ranks)
        self.is_spread = on_ranks and is_local(problem, optimum=self.optimum)

    def _probe(self) -> None:
        """Give the identity its probes, without evaluating what the records do not."""
        probes, problem = self.identity.probes, self.problem
        probes["topology"] = probe_graphs(self.schedule, range(self.steps)).tolist()
        if self.is_spread or isinstance(problem, NoProblem) or "objective" in self.metrics:
            return
        # A user's loss may take only arrays on the device; the probe of a network calls no loss.
        calls_loss = problem._has_own_code and not isinstance(problem._source, Network)
        if self.device is not None and calls_loss:
            return
        repeats = self.resume is not None
        if shards := probe_shards(problem, self.start[0], slice(None), repeats=repeats):
            probes["problem"] = condense(shards).tolist()
        if self.options.batch_size is not None:
            probes[ORDER] = probe_order(problem.smooth)


def _check_schedule(algorithm: Any, problem: Any, topology: Any) -> Schedule:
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
    return schedule
