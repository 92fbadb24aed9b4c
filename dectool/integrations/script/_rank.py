"""Runs a script as one rank.

Every process that runs the script's code is patched exactly once, before the script's first line:
a rank itself, the process that forks it, or a new interpreter that the script starts. PyTorch is
patched when it is imported, so a script that does not use it never loads it. Likewise, the
modules of these patches import ``dectool.optim``, and with it PyTorch's compiler, only where they
use it.
"""

from __future__ import annotations

import functools
import importlib
import os
import re
import runpy
import sys
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import TYPE_CHECKING, cast, final

from dectool._runtime._init import torchrun_variables
from dectool._runtime._nodes import Nodes
from dectool._runtime._port import serve_on_loopback
from dectool._training.replay import _file_routes
from dectool._utils._torch_versions import noting_untested_torch
from dectool.backends.devices import _driver
from dectool.communicator import Communicator, _ambient, _loader_signals, _stop, when_imported
from dectool.communicator._step_counts import get_counter
from dectool.compat import install
from dectool.errors import BackendError, ContractError, DectoolError
from dectool.integrations.script import (
    _child_processes,
    _file_calls,
    _gpu_requests,
    _mpi4py,
    _real_gpu,
    _source,
    _state,
)
from dectool.integrations.script._report import CallSite, RankReport
from dectool.integrations.script._state import Options, RankContext
from dectool.integrations.script._user_lines import explain, is_in_source, locate_warnings
from dectool.integrations.script.clock import _clock, _readings
from dectool.integrations.script.findings._findings import Observed, Replicas
from dectool.integrations.script.findings._unequal_steps import RankSteps

if TYPE_CHECKING:
    from dectool._training.processes._clock import RemoteClock
    from dectool._training.processes._rank import RemoteOperations

_REPLICAS_DIFFER = (
    r"(?i)(differ|mismatch|inconsisten|diverg|not equal|out of sync).*(rank|replica|process)"
)

_patched = False
"""Whether PyTorch has been imported and patched."""
_is_preloaded = False
"""Whether :func:`prepare_simulated` has run, perhaps in the server that forks a study's runs."""


def prepare(options: Options, *, own_group: bool = False) -> None:
    """Apply the patches that a script needs; this process must end after the script.

    ``own_group`` says that the script keeps PyTorch's own process group, as it does on real GPUs.
    """
    # This comes first, since the simulated clock replaces the workers' loop again.
    _loader_signals.shelter_children()
    if options.compat is not None:
        install(options.compat)
    if options.simulated:
        _clock.install(options.zeros)
    when_imported("mpi4py.MPI", _mpi4py.guard_world)
    when_imported("torch", lambda _: _patch_torch(options, own_group))


def prepare_simulated(options: Options, file: Path) -> Callable[..., Observed]:
    """Patch this process for a simulated script, import its frameworks; return :func:`run_rank`.

    It runs in the process that forks the ranks, or in each rank if they are not forked.
    """
    global _is_preloaded
    if not _is_preloaded:
        prepare(options)
        if options.device:
            importlib.import_module("torch")
        _source.preload(file, _find_root(options), options.compat)
        _is_preloaded = True
    if options.isolation is not None:
        _file_routes.install()
    if _patched and options.cuda_is_cpu:
        from dectool.integrations.script.gpu._runtime import memory

        # The memory of the imports must not count as that of the virtual GPU.
        memory.rebase()
    # An import has initialized CUDA, which no fork of this process could then use.
    if options.device and _driver.device_count() is not None:
        os.environ["DECTOOL_START_METHOD"] = "spawn"
    return run_rank


@final
class PreparingProgram:
    """:func:`run_rank` for ranks that are new interpreters, which prepare as they unpickle it.

    So their imports run side by side, before the simulation gives each its turn.
    """

    def __init__(self, options: Options, file: Path) -> None:
        self._arguments = options, file

    def __call__(self, comm: Communicator, options: Options, directory: str | None) -> Observed:
        return prepare_simulated(*self._arguments)(comm, options, directory)

    def __reduce__(self) -> tuple[object, ...]:
        return prepare_simulated, self._arguments


def _describe_child(options: Options, own_group: bool) -> _child_processes.CallOnLoad:
    """Return the call that prepares a new interpreter like this process."""
    now = _clock.active.peek() if _clock.active else None
    plain = options._replace(strategy=None, counted=None)
    shares_new = _file_calls.shares_new_files()
    return _child_processes.CallOnLoad(_prepare_child, plain, own_group, _patched, now, shares_new)


def _prepare_child(
    options: Options, own_group: bool, with_torch: bool, now: float | None, shares_new: bool
) -> None:
    """Give a new interpreter that the script has started what a fork would inherit.

    That is the patches, the simulated time ``now`` [s] if any, and the protection of the user's
    files. ``with_torch`` says that the parent has imported PyTorch, and ``shares_new`` that the
    parent's new files are still real.
    """
    # Import it first. Otherwise one of the patch modules may trigger the import, and would be used
    # by the import hook while it is only half initialized.
    if with_torch:
        importlib.import_module("torch")
    prepare(options, own_group=own_group)
    if now is not None:
        _clock.start_in_child(now)
    if options.isolation is not None:
        _file_calls.divert_all(options, shares_new=shares_new)
    # Its own children get the same.
    _child_processes.install(functools.partial(_describe_child, options, own_group))


@noting_untested_torch()
def _patch_torch(options: Options, own_group: bool) -> None:
    """Apply the patches of PyTorch that the options call for.

    It runs once, when PyTorch is imported. With ``own_group``, ``torch.distributed`` keeps its real
    backend.
    """
    global _patched
    # A simulated rank would import it on its clock, and into memory that it shares with no other.
    # The virtual GPU and the seeds of a curve replace functions that the compiler's import reads.
    if options.simulated or options.cuda_is_cpu or options.curve:
        importlib.import_module("dectool.optim")
    from dectool.integrations import _resuming
    from dectool.integrations.script import _spawn, _stopping, _training, distributed, gpu
    from dectool.integrations.script.clock import _loaders
    from dectool.integrations.script.findings import _replicas, _step_counts, _writers

    _patched = True
    if not own_group:
        distributed.install(options)
    if options.cuda_is_cpu:
        gpu.install()
    elif options.device:
        from dectool.integrations.script.gpu import _shared_gpu

        _shared_gpu.install()
    elif options.simulated:
        _gpu_requests.install()
    if options.simulated and options.strategy is None:
        _training.announce_forward_passes()
    if options.strategy is not None:
        from dectool.integrations.script import _plain_ddp, _replicate, _sharding

        if options.keeps_ddp:
            _plain_ddp.install()
        else:
            _training.replace_ddp()
            _replicate.install()
        _sharding.install()
        when_imported("transformers.trainer", _training.watch_trainer_losses)
    _stopping.install(keeps_ddp=options.keeps_ddp, own_group=own_group)
    if options.simulated:
        _loaders.install()
    elif _state.rank is not None and _state.rank.comm._operations.training is not None:
        from dectool._training.replay import _dry_batches

        # A real rank that can restart replays steps to catch up, and need not load their batches.
        _dry_batches.install(_state.rank.comm, is_in_source)
    # The last two check any strategy, also one that the script creates itself.
    for module in (_training, _writers, _spawn, _resuming, _replicas, _step_counts):
        module.install()
    if options.curve:
        from dectool.integrations.script import _loss_curve

        _loss_curve.install(shifts_seeds=options.isolation is not None)
    if options.strategy is not None:
        from dectool.integrations.script import updates

        updates.install()


def _find_root(options: Options) -> str:
    """Return the directory that Python puts first on the path of the script."""
    return os.getcwd() if options.module else os.path.dirname(os.path.realpath(options.target))


def run_rank(comm: Communicator, options: Options, directory: str | None) -> Observed:
    """Run the script as ``__main__``.

    Args:
        comm: The rank's communicator.
        options: How to run it; a simulation has passed them to :func:`prepare_simulated`.
        directory: A temporary directory of the simulation.

    Raises:
        ContractError: A strategy was given, and the script never used it.
    """
    rank = RankContext(comm, options, options.nodes or Nodes.of(comm), directory)
    _state.rank = rank
    # This is how dectool.init() and dectool.optim find the rank, if the script uses them.
    _ambient.script = _ambient.ScriptRank(
        comm, rank.optimizers, options.strategy, steps=RankSteps(rank)
    )
    # A process group of NCCL could neither lose a rank nor take one back.
    if not options.simulated and comm.backend != "elastic":
        rank.own_group = not options.cuda_is_cpu and _has_gpus(comm)
    # A launcher's variables describe a real rank; a simulated one has inherited its parent's.
    if "RANK" not in os.environ or options.simulated:
        os.environ.update(torchrun_variables(comm, reachable=rank.own_group, nodes=rank.nodes))
        if rank.own_group and comm.rank == 0 and os.environ["GROUP_WORLD_SIZE"] == "1":
            port = int(os.environ["MASTER_PORT"])
            when_imported("torch", lambda _: serve_on_loopback(port))
    _source.rebind_ranks(comm.rank)
    sys.argv = [options.target, *options.args]
    sys.path.insert(0, _find_root(options))
    # The meter of the operators' time, and what a run of --check records; None if unused.
    meter = None
    record = None
    if options.simulated:
        clock = cast("RemoteClock", comm._clock)
        clock.run_ahead(cast(str, directory))
        # A study may time this run again for another network, unless it acts on the clock.
        if options.isolation is not None:
            _readings.start(clock)
        _clock.start(clock, measured=options.measured)
        if options.gpus:
            from dectool.integrations.script.gpu._runtime import properties

            properties.describe(options.gpus[comm.rank])
        # The compute model times the script's operators, so they must be observed.
        if options.counted is not None:
            from dectool.integrations.script.clock import _operators

            meter = _operators.start(options.counted, comm)
    else:
        # A simulated rank was patched by prepare_simulated; a real one is patched here.
        prepare(options, own_group=rank.own_group)
    # Processes that the script starts, such as loader workers, need the patches too.
    _child_processes.install(functools.partial(_describe_child, options, rank.own_group))
    if options.strategy is not None:  # which has imported PyTorch
        from dectool.integrations.script.findings import _rising_loss

        _rising_loss.start(rank)
    try:
        with ExitStack() as stack:
            if options.device:
                from dectool.integrations.script.gpu import _shared_gpu

                _shared_gpu.start(cast("RemoteOperations", comm._operations), options, meter)
            if options.curve:
                _start_recording(rank, stack)
            stack.enter_context(locate_warnings())
            stack.enter_context(_file_calls.protect_files(rank))
            # This is one of the short runs of `dectool run --check`.
            if options.trial is not None:
                from dectool.integrations.script.check._trial import recording

                with recording(rank) as record:
                    _run(options)
                # A check stops the script by an exception, which skips this call in _run.
                _finish_script()
            else:
                _run(options)
    except _stop.StopRequested as request:
        _close_native_groups(request, rank)
        raise
    except Exception as error:
        # A peer that has already stopped has closed its connections, so this is no failure.
        if _stop.is_requested() and _has_native_groups(rank) and _is_from_group(error):
            _close_native_groups(error, rank)
            raise _stop.begin_unwinding() from None
        if options.device:
            _real_gpu.refuse_full_card(error, comm.size)
        elif options.simulated and not options.cuda_is_cpu:
            _gpu_requests.note_failure(error)
        explain(error, options)
        _explain_difference(error, rank)
        raise
    finally:
        _ambient.script.timeout = None  # a rank may end the script long before the others
        with suppress(Exception):
            _clock.stop()
    observed = _observe(rank)._replace(has_widened=meter is not None and meter.has_widened)
    return _with_log(observed)._replace(trial=record) if options.curve else observed


def _has_native_groups(rank: RankContext) -> bool:
    """Return whether the script's process groups are those of Gloo or NCCL."""
    return _patched and (rank.own_group or rank.options.keeps_ddp)


def _is_from_group(error: Exception) -> bool:
    """Return whether an error may be that of Gloo or NCCL for a peer that has gone."""
    return isinstance(error, RuntimeError) and bool(re.search(r"(?i)gloo|nccl", str(error)))


def _close_native_groups(error: BaseException, rank: RankContext) -> None:
    """Close the connections of Gloo or NCCL, so that the ranks that wait in them stop too.

    ``error`` is the exception that has ended the script; its traceback is cleared.
    """
    if _has_native_groups(rank):
        from dectool.integrations.script import _stopping, distributed

        # Drop this reference to the script's model, so that it can be collected.
        rank.plain_ddp = None
        _stopping.close_groups(error)
        distributed.free_groups()


def _explain_difference(error: Exception, rank: RankContext) -> None:
    """Add a note to an error that may come from a check that all ranks have the same model."""
    is_check = isinstance(error, AssertionError) or re.search(_REPLICAS_DIFFER, str(error))
    if is_check and not isinstance(error, DectoolError):
        # Only the last optimizer, if any; r.k is the number of steps that its strategy has taken.
        for stepper in (optimizer._stepper for optimizer in rank.optimizers[-1:]):
            if stepper.differs_between_ranks and stepper.r.k:
                error.add_note(
                    f"under {stepper.strategy.name}, the ranks' weights and optimizer states "
                    "differ, and so does what is computed from them, such as a moving average. If "
                    "this checks that they are equal, turn the check off, or use --strategy "
                    "allreduce"
                )


def _start_recording(rank: RankContext, stack: ExitStack) -> None:
    """Log the rank's training; in a study, also its output."""
    from dectool.integrations.script import _loss_curve, _losses
    from dectool.integrations.script.study import _observations

    _loss_curve.active = _loss_curve.CurveRecorder(rank)
    _losses.readers.append(_loss_curve.active)
    if (isolation := rank.options.isolation) is not None:
        log = Path(isolation.directory, f"rank-{rank.comm.rank}.log")
        if not log.parent.is_dir():
            raise BackendError(
                f"rank {rank.comm.rank} cannot see {log.parent}; store the study (-o) on a file "
                "system that all hosts share"
            )
        stack.enter_context(_loss_curve.active.capturing(log))
        _observations.start(_loss_curve.active)


def _with_log(observed: Observed) -> Observed:
    """Add the loss curve to a rank's result; in a study, also its output, files and clock use."""
    from dectool.integrations.script import _loss_curve, _workspace
    from dectool.integrations.script.study import _observations

    assert _loss_curve.active is not None
    read, written = _workspace.active.files() if _workspace.active else ((), ())
    log = _loss_curve.active.log()
    output = _loss_curve.active.output()
    if _observations.active is not None:
        observed = observed._replace(facts=_observations.active.collect())
    if _readings.active is not None:
        files = {path for path in (*read, _state.current().options.target) if path.endswith(".py")}
        observed = observed._replace(readings=_readings.active.judge(files))
    return observed._replace(log=log, output=output, read=read, written=written)


def _run(options: Options) -> None:
    """Run the script; an exit with a status other than 0 becomes a ``BackendError``."""
    try:
        if options.module:
            runpy.run_module(options.target, run_name="__main__", alter_sys=True)
        else:
            runpy.run_path(options.target, run_name="__main__")
    except _stop.StopRequested:
        raise
    except SystemExit as error:
        _stop.check_unwinding()  # the script has turned its stop into an exit
        if error.code not in (None, 0):
            handled = error.__context__  # frameworks such as Hydra print an error, and then exit
            after = f" after {type(handled).__name__}: {handled}" if handled else ""
            failure = BackendError(f"the script called sys.exit({error.code!r}){after}")
            raise failure.with_traceback((handled or error).__traceback__) from handled
    except _state.Dismissed:  # a worker of spawn, whose parent has finished
        return
    _stop.check_unwinding()  # the script has caught it
    _finish_script()


def _finish_script() -> None:
    """Complete the collectives in flight, and let the workers of ``spawn`` end."""
    if _patched:
        from dectool.integrations.script import _spawn, distributed

        distributed.finish_collectives()
        distributed.finish_helpers()
        distributed.free_groups()
        _spawn.dismiss()


def _has_gpus(comm: Communicator) -> bool:
    from dectool.backends.devices._visibility import has_device

    return bool(comm.allreduce(float(has_device()), "max"))


def _observe(rank: RankContext) -> Observed:
    """Return this rank's report after the script has ended; collective if it has trained.

    Besides times and traffic, the result has the step counts and model digests from which the
    launcher derives its warnings.
    """
    calls: Counter[str] = Counter()
    for (operation, _), count in rank.calls.items():
        calls[operation] += count
    # A call site is one operation of torch.distributed at one line: key is (operation, line).
    sites = [
        CallSite(
            *key,
            count,
            float(rank.waited.get(key, 0.0)),
            # The number of steps in which it has involved other workers.
            rank.steps[key][0],
            rank.crossing_bytes[key],
            key[1] in rank.kept_lines,
        )
        for key, count in rank.calls.items()
    ]
    sites.sort(key=lambda site: -site.seconds)
    comm = rank.comm
    waited = sum(map(float, rank.waited.values()), 0.0)
    report = RankReport(
        comm.now(),
        comm.bytes_sent,
        dict(calls),
        waited,
        call_sites=tuple(sites),
        kept_lines=tuple(rank.kept_lines),
    )
    # The script has never imported PyTorch, so there is no training to report.
    if not _patched:
        if rank.options.strategy is not None:
            raise ContractError("--strategy had no effect: the script never imported PyTorch")
        return Observed(report, Replicas({}, {}))
    from dectool.integrations import _loss_scale
    from dectool.integrations.script import _elastic, _training
    from dectool.integrations.script.findings import _last_save, _replicas, _saving, _step_counts

    _training.check_strategy(rank, "ended without")
    # Weights are checksummed at the next backward pass, and none follows the last step.
    _saving.note_replica(rank)
    # Likewise, the steps since the last backward pass have yet to be compared.
    _step_counts.counter.compare(rank)
    # Whether the strategy makes all ranks wait in every step anyway; true without one.
    waits = True
    if rank.optimizers:
        from dectool.optim._strategy import averages_gradients

        waits = all(averages_gradients(optimizer._strategy) for optimizer in rank.optimizers)
    observed = Observed(
        _training.with_steps(report, rank),
        _saving.replicas,
        waits,
        doubts=(*rank.doubts, *_loss_scale.advice),
        sync_batch_norm=_training.has_sync_batch_norm(rank),
        # Under FSDP, the rank within the worker tells which shard this one holds.
        shard=rank.workers.own.rank if rank.workers else None,
        steps=_step_counts.counter.findings,
    )
    # PyTorch's DDP or the script's own reduction has stood in for the strategy.
    if rank.plain_ddp is not None:
        from dectool.integrations.script._plain_ddp import measure_consensus

        distance = measure_consensus(comm, rank.plain_ddp)
        report = observed.report._replace(consensus_distance=distance)
    else:
        counter = cast(RankSteps, get_counter())
        # A restarted rank's count is unreliable: the steps that it has replayed to catch up do not
        # count for a model that it has since replaced.
        if not comm.restarts:
            observed = observed._replace(step_count=counter.count())
        # Ranks may have left, so there the final collectives run among the survivors.
        if comm.backend == "elastic":
            return _elastic.conclude(rank, observed)
        # Meet first, or the collectives below could match a round of a rank that still trains.
        counter.compare_at_end()
        observed = observed._replace(has_saved_mean=_last_save.save_mean(rank))
        report = _training.with_consensus(observed.report, rank)
    # After the consensus distance, which completes an average that is in flight.
    return observed._replace(report=report, models={comm.rank: _replicas.collect(rank)})
