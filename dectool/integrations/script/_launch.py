"""Starts the ranks of a script, and collects their reports."""

from __future__ import annotations

import ast
import dataclasses
import importlib
import os
import sys
import tempfile
import warnings
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Any

from dectool._io._paths import expand_home
from dectool._runtime._arguments import checked_size
from dectool._runtime._command import describe_script, hash_used
from dectool._runtime._elastic import Elastic
from dectool._runtime._file_objects import refuse_namesakes
from dectool._runtime._init import TIMEOUT
from dectool._runtime._nodes import Nodes
from dectool._runtime._run import run
from dectool._utils._checks import check_int
from dectool._utils._processes import pause_collection, start_method
from dectool._utils._system import require_posix
from dectool._utils._torch_versions import noting_untested_torch
from dectool._utils._warnings import get_category
from dectool.backends.devices._visibility import visible
from dectool.communicator._supervision import cleanup_on_sigterm
from dectool.errors import AdviceWarning, ArgumentError, ArgumentTypeError
from dectool.integrations.script import _real_gpu, _source
from dectool.integrations.script._report import ScriptReport
from dectool.integrations.script._state import SIMULATED, Options
from dectool.integrations.script.findings._findings import findings
from dectool.topology.io._argument import convert_topology

if TYPE_CHECKING:
    from dectool.algorithms import Algorithm
    from dectool.optim import Strategy
    from dectool.sim import GPU
    from dectool.topology import Schedule, Topology


def run_script(
    script: str | os.PathLike[str],
    n: int | None = None,
    *,
    args: Sequence[object] = (),
    module: bool = False,
    strategy: Strategy | Algorithm | str | None = None,
    cuda_is_cpu: bool = False,
    device: object = None,
    compat: str | None = None,
    backend: str | Elastic = "sim",
    curve: bool = False,
    ranks_per_worker: int | None = None,
    worker_topology: Topology | Schedule | Callable[[int], Topology | Schedule] | None = None,
    **settings: Any,
) -> ScriptReport:
    """Run an unchanged training script on ``n`` ranks, as ``dectool run`` does.

    The script runs in new processes, so the calling process is not changed. Its output goes to
    ``sys.stdout`` and ``sys.stderr``.

    Args:
        script: Path of a script written for ``torchrun``, or the name of a module.
        n: Number of ranks; default: that of ``topology``, ``network`` or ``hosts``.
        args: The script's arguments; each is converted with ``str``.
        module: Whether ``script`` names a module, as for ``python -m``.
        strategy: Replaces ``DistributedDataParallel``, or runs between FSDP's workers: a strategy,
            or its form on the command line, such as ``"diloco:every=50"`` or, for your own class,
            ``"method.py:Mine:lr=0.03"``. Default: PyTorch's own.
            On MPI, ``"ddp"`` is PyTorch's own too, over Gloo or NCCL.
        cuda_is_cpu: Whether the script sees one virtual GPU per local rank, and runs on the CPU.
        device: Where simulated ranks compute: "cpu", or "cuda" or "cuda:1" for one real GPU that
            they share. By default, a script that fails for the lack of a GPU before it has trained
            starts again on the first one, unless the virtual GPU was chosen.
        compat: "bluefog" or "bagua", if the script imports that library.
        backend: "sim", "mpi", "elastic", or a :class:`dectool.Elastic` with options.
        curve: Whether the report gets ``curves``, with the training loss of each step.
        ranks_per_worker: With a strategy, the ranks over which FSDP shards one replica; default: a
            row of the script's 2-D mesh, or a node.
        worker_topology: The topology of these workers, or a function of their number that returns
            it, such as ``topology.exponential``; default: a ring.
        **settings: Arguments of :func:`dectool.run`, such as ``network``, ``topology``, ``seed``
            and ``ranks_per_node``. Without ``compute``, simulated work takes its measured time;
            a :class:`dectool.sim.GPU` times its operators, and implies ``cuda_is_cpu`` unless
            ``device`` is a GPU. On a GPU, the default is the preset of that GPU.
            Without a placement, the ranks share one node.

    Returns:
        The report, with times, traffic and warnings.

    Raises:
        ArgumentError: An argument is invalid.
        ContractError: The strategy has no effect, or a framework has fallen back to one process.
        Exception: Any exception of the script, with notes that name the rank and the line.

    Notes:
        **Processes and groups**

        - With ``torch.multiprocessing.spawn``, all ranks run the code before the call, and only the
          first runs the code after it. All get the first rank's arguments; tensors and queues among
          them are shared, which needs one node. The call returns when the workers are done, even
          with ``join=False``, so collect large results with a queue, or in a thread that starts
          before the call. A worker that waits for the parent gets an error, but one that trains
          until the parent stops it never ends.
          Lightning's ``Fabric`` may start the ranks too, but ``multiprocessing.Process`` may not.
        - A rank's children are forked, except on macOS. A spawned child of a script without a main
          guard gets its definitions by value, so the globals that they use must be picklable.
        - The process group lacks ``split_group``, ``shrink_group`` and ``get_backend_impl``. Its
          ``timeout`` replaces the run's, but only extends that of a run that survives losses, and a
          simulation ignores it. On real GPUs, the script keeps its own NCCL group.
        - Collectives in other threads pass through the job's store, which keeps their data until
          the run ends. They are slow for large tensors, take no simulated time, and are not in the
          report. They never match a call in a peer's main thread, and raise an error once a rank or
          a message was lost.
        - Except on MPI, a script may use mpi4py only to read its rank and size.
        - A strategy replaces a DDP communication hook. ``"ddp"`` means ``AllReduce`` unless it runs
          on MPI without options, FSDP or an import of dectool. Unused parameters need
          ``find_unused_parameters=True`` only on MPI, if their gradients are sparse, or if they
          differ between ranks and the backward pass has other collectives.
        - PyTorch's ``replicate`` keeps its buffers local. It supports no tensor parallelism, and
          layers under ``fully_shard`` only if the strategy averages gradients. That of
          ``replicate_with_fsdp`` follows FSDP's rules, with one rank per worker by default.

        **The simulated clock and the virtual GPU**

        - ``time.sleep`` advances the clock without waiting. The workers of a ``DataLoader`` take
          their measured time, and other threads take none. ``time.process_time`` and the timeouts
          of threads and sockets stay real. So do those of queues and locks, unless the workers of
          ``spawn`` share them, and those of a ``Manager``'s barriers and conditions.
        - ``torch.cuda`` reports an 80 GB A100 or the simulated GPU, and the memory of the process.
          Events read the simulated clock, ``torch.compile`` runs eagerly, and
          ``torch.cuda.manual_seed`` has no effect. Memory pools, custom allocators and
          ``ExternalStream`` are not emulated.
        - Tensors report the CPU as their device, so one that the script forgets to move raises no
          error. ``.cuda()`` returns the tensor itself, and ``.cpu()`` a copy.

        **Scripts without DDP**

        - An all-reduce of gradients stays within the worker, and a sum is multiplied by the number
          of workers. Other all-reduces involve all ranks. Gradients are not traced through NumPy,
          Python numbers, ``torch.autograd.grad`` or custom kernels.
        - In the methods of an optimizer from outside ``torch.optim``, the rank and the world size
          describe the worker, so each worker holds the whole optimizer state.
        - Buffers, and parameters whose gradients the first step leaves unreduced, stay local.
        - Under "allreduce", the script's own reduction runs unchanged, unless the run must survive
          faults. Other strategies on gradients average them at the start of ``step()``, after any
          clipping. A worker of several ranks does not survive faults.
        - A line that sends the model to other workers in every step is an error, which is detected
          only in the first 32 steps.

        **FSDP**

        - Worker 0's weights are broadcast in the first forward pass that trains. With HSDP, an
          earlier evaluation can see each worker's own weights, unless FSDP1 has
          ``sync_module_states=True``.
        - Clipping and ``GradScaler`` see the mean gradient under "allreduce", and otherwise that of
          their worker. With FSDP1, "allreduce" does not overlap, and copies the shards twice per
          step.
        - Parameters that FSDP ignores stay local, and ``set_requires_all_reduce(False)`` stops the
          communication between workers. Meshes with different replicate dimensions are not
          supported.
        - Within a round, only ``load_state_dict`` counts as loading weights. A worker that skips a
          step must call ``zero_grad()`` before the script's next collective.
        - A sharded checkpoint has the strategy's state and the other workers under the keys
          ``dectool.v1.*``; with Adam and DiLoCo, that makes five models per worker. Without a
          shared disk, merge the sites' directories before you load it. A checkpoint of dectool 0.4
          must be resumed and saved again before ``dcp_to_torch_save`` can read it.
        - Workers rejoin only on the elastic backend, where they compute their dry steps in full,
          and get a moving average of the weights only if it is registered. FSDP's collectives
          between machines pass through host memory there, and the run's checkpoint resumes only
          with the same ranks per worker.

        **Checks**

        - ``--check`` lets a gradient differ by 1% of its norm and an update by 10%, or in 16 bits
          by 10% and 50%. It does not cover code that its steps do not reach. Writes to the caches
          of PyTorch, Triton and Hugging Face are real, and so are those of other programs and
          native libraries to files that it has not copied. It copies up to 10,000 entries and 256
          MiB, without files above 4 MiB, hidden directories and those with over 1,000 entries.
        - The checks of every run compare only wrapped or sharded models, and on real GPUs only at
          the end. They skip ignored tensors, buffers that each rank keeps, initial models with
          ``init_sync=False``, and saved copies of the weights that do not come from
          ``state_dict()``. The check of rounds after a resume needs an optimizer that counts its
          steps, such as Adam.
        - Unequal step counts are reported as a deadlock, or as a warning if every round was
          complete. Ranks that wait with equal counts, or in the script's own NCCL collective, end
          at a timeout.

        **Replay after a restart**

        - The others wait up to a minute for the last dry steps; a rank that is further behind stays
          out. Earlier dry steps reuse an output of the model and a batch of a ``DataLoader``, but
          every batch of an ``IterableDataset`` or an evaluation is loaded.
        - A broadcast or scatter of up to 1 MiB repeats what the run has sent. With
          ``missing="error"``, all ranks replay together, and their collectives are real.
        - Dry values can reach other ranks through ``send``, the collectives of ``comm`` and
          marked sums. They enter no curve or report, but the script's own log may get the
          last dry loss.
        - Writes are real for files that are created before the model is first called, caches, lock
          files, ``tempfile``, calls with ``dir_fd``, and descriptors that ``os.open`` has opened
          for appending before training. An open log keeps its earlier rows, and a truncated
          checkpoint is hidden.
        - Of the earlier versions of a replaced file, the oldest and the two newest stay, unless the
          disk is full. The script's own directory listings omit them.
        - A sampler that shares the global generator with dropout may shuffle the current epoch
          differently after a resume, and augmentation in a loader's processes draws other numbers.
          A log that the script opens with "w" before its first step is truncated.
        - ``Trainer`` and Lightning skip batches instead, without running hooks or restoring the
          global generators on a rejoin. They replay if a parameter group was added or the framework
          lacks the private methods of the tested version; Lightning also with manual optimization,
          ``dataloader_iter``, a loader with a ``state_dict``, or ``StochasticWeightAveraging``.
          ``Trainer`` leaves incomplete checkpoints for the steps that rank 0 has missed.

    Example:
        >>> import dectool
        >>> report = dectool.run_script(
        ...     "train.py", n=8, strategy="diloco:every=50", cuda_is_cpu=True, args=["--amp"]
        ... )  # doctest: +SKIP
        >>> report.time, report.mean_step_seconds  # doctest: +SKIP
    """
    options = checked_options(
        script, args, module, cuda_is_cpu, compat, ranks_per_worker, worker_topology
    )
    options = options._replace(strategy=strategy, curve=curve)
    return launch_on(device, options, n, backend, settings)


def checked_options(
    script: str | os.PathLike[str],
    args: Sequence[object] = (),
    module: bool = False,
    cuda_is_cpu: bool = False,
    compat: str | None = None,
    ranks_per_worker: int | None = None,
    worker_topology: Topology | Schedule | Callable[[int], Topology | Schedule] | None = None,
) -> Options:
    """Return the options of these arguments of :func:`run_script`."""
    script = expand_home(script)
    if isinstance(args, (str, bytes)):
        raise ArgumentTypeError(f"args={args!r} must be a list, such as ['--lr', '0.1']")
    if not module and not Path(script).is_file():
        raise ArgumentError(f"script={str(script)!r} is not a file; for a module, pass module=True")
    return Options(
        str(script),
        tuple(map(str, args)),
        module,
        cuda_is_cpu=cuda_is_cpu,
        compat=compat,
        ranks_per_worker=ranks_per_worker,
        worker_topology=worker_topology,
    )


def launch_on(
    device: object,
    options: Options,
    n: int | None,
    backend: str | Elastic,
    settings: dict[str, Any],
    *,
    last: bool = False,
) -> ScriptReport:
    """Do :func:`launch` on a device; for ``None``, on a GPU if the script fails without one."""
    options, chosen = _real_gpu.select_device(device, options, backend, settings)
    try:
        return launch(options, n, backend, chosen, last=last)
    except Exception as error:
        has_choice = device is not None or options.cuda_is_cpu or backend not in SIMULATED
        if has_choice or not _real_gpu.lacks_gpu(error) or not visible(os.environ):
            raise
        if list_gpus(settings.get("compute"), count_ranks(n, settings)):
            raise
        if _real_gpu.has_trained(error):
            error.add_note("the script has trained, so it is not started again with --device cuda")
            raise
    print("the script needs CUDA, so it starts again with --device cuda", file=sys.stderr)
    return launch_on("cuda", options, n, backend, settings)


def launch(
    options: Options,
    n: int | None,
    backend: str | Elastic,
    settings: dict[str, Any],
    *,
    last: bool = False,
) -> ScriptReport:
    """Run a script as :func:`_launch_here` does, in a new process if it is simulated.

    That keeps the patches out of the caller's process. ``last`` says that the caller's process ends
    after this run, so it can be patched itself.
    """
    require_posix("running a script")
    if last and options.strategy is not None:
        with pause_collection():
            import_strategies()
    if last or backend not in SIMULATED:
        return _launch_here(options, n, backend, settings)
    from dectool.backends._jobs._workers import call_in_new_process

    return call_in_new_process(_launch_here, options, n, backend, settings)


@noting_untested_torch()
def import_strategies() -> None:
    """Import ``dectool.optim``, and with it the private parts of PyTorch that training uses."""
    importlib.import_module("dectool.optim")


def _launch_here(
    options: Options, n: int | None, backend: str | Elastic, settings: dict[str, Any]
) -> ScriptReport:
    """Run a script. A simulation patches this process, and forks its ranks from it.

    Args:
        options: The script and the user's choices; the others are made here.
        n: Number of ranks.
        backend: Name of the backend.
        settings: Other arguments of :func:`dectool.run`.
    """
    from dectool.integrations.script._rank import PreparingProgram, prepare_simulated, run_rank
    from dectool.integrations.script.clock._clock import read_zeros
    from dectool.sim import ComputeModel

    if backend == "stacked":
        raise ArgumentError(
            f"{options.target} is a script, which needs --backend sim or mpi, or elastic"
        )
    if options.strategy is not None:
        import_strategies()
    file = _source.locate(options.target, module=options.module)
    simulated = backend in SIMULATED
    settings = {"timeout": TIMEOUT, "stall_timeout": TIMEOUT / 6, **settings}
    size = count_ranks(n, settings)
    shards = options.ranks_per_worker
    if shards is not None and size % check_int("ranks_per_worker", shards, 1):
        raise ArgumentError(f"ranks_per_worker={shards} must divide the {size} ranks")
    ranks_per_node = settings.get("ranks_per_node")
    network = settings.get("network")
    # By default, an elastic launcher's node has one rank for each of its slots.
    slots = backend._options.slots if isinstance(backend, Elastic) else None
    nodes = Nodes.requested(
        size, ranks_per_node or (len(slots) if slots else None), network, settings.get("hosts")
    )
    compute = settings.get("compute") if isinstance(settings.get("compute"), ComputeModel) else None
    # Such a compute model times the script's PyTorch operators, not whole steps.
    counts_operators = simulated and compute is not None and compute.needs_work
    gpus = list_gpus(compute, size)
    tree = _source.parse(file)
    strategy = build_strategy(options.strategy, size, nodes)
    is_from_file = _is_from_file(options.strategy)
    if is_from_file:
        refuse_namesakes(file)
    # The elastic backend knows the strategy by its text.
    if backend == "elastic" or isinstance(backend, Elastic):
        command = describe_script(
            file,
            options.args,
            module=options.target if options.module else None,
            strategy=options.strategy,
            seed=settings.get("seed", 0),
        )
        if is_from_file:
            command = command._replace(sent_code=hash_used(strategy, ()))
        backend = backend if isinstance(backend, Elastic) else Elastic()
        # A caller in Python may start runs side by side that differ only in their settings.
        is_command_line = bool(backend._options.fingerprint)
        backend = backend._with_command(command._replace(may_share_name=not is_command_line))
    options = options._replace(
        keeps_ddp=backend == "mpi" and _can_keep_ddp(options.strategy, tree),
        target=options.target if options.module else os.path.abspath(options.target),
        strategy=strategy,
        compat=_source.library(tree, options.compat),
        simulated=simulated,
        cuda_is_cpu=options.cuda_is_cpu or bool(gpus and not options.device),
        gpus=gpus,
        # Only a compute model that times whole steps replaces the measurement of the work.
        measured=compute is None or counts_operators,
        counted=compute if counts_operators else None,
    )
    program: Callable[..., object] = run_rank
    if simulated:
        if nodes.count == 1 and not getattr(network, "node_sizes", None):
            # Without a placement, all simulated ranks share one node.
            settings["ranks_per_node"] = size
        elif nodes.count == size and ranks_per_node is None and options.compat is None:
            # A network with a link for each rank says nothing about the launcher, and many
            # scripts work only under one: they spawn their workers, or take LOCAL_RANK for RANK.
            options = options._replace(nodes=Nodes.requested(size))
        options = options._replace(zeros=read_zeros())
        # Forked ranks inherit the patches and imports; new interpreters must prepare themselves.
        if start_method() == "fork":
            prepare_simulated(options, file)
        if start_method() != "fork":  # also if the preparation has ruled out forks
            program = PreparingProgram(options, file)
    elif backend == "mpi" or isinstance(backend, Elastic):
        from dectool.backends.devices._selection import SHOW_ALL

        # A script picks its GPU by LOCAL_RANK, so each rank must see all of them.
        settings["env"] = {**SHOW_ALL, **(settings.get("env") or {})}
        if backend != "mpi" and _source.imports(tree, "torch"):
            # Elastic workers are forked with the libraries that this process has.
            importlib.import_module("torch")
    # Simulated ranks share a directory, which must also be removed if the job is terminated.
    shared = tempfile.TemporaryDirectory(prefix="dectool-script-") if simulated else nullcontext()
    with shared as directory, cleanup_on_sigterm(lambda: shared.__exit__(None, None, None)):
        arguments = options, directory
        # A script has global state, so each simulated rank needs its own process.
        backend = "sim-processes" if simulated else backend
        with _real_gpu.marking_errors(directory):
            result = run(program, size, backend=backend, args=arguments, **settings)
    # Each rank's result of run_rank, or None if it has returned none.
    ranks = result.values
    # Ignore the ranks that have left an elastic run early, unless all have.
    if any(observed and not observed.has_left for observed in ranks):
        ranks = [None if observed and observed.has_left else observed for observed in ranks]
    report = ScriptReport(
        dataclasses.replace(result, values=[observed and observed.report for observed in ranks]),
        tuple(findings(ranks, in_study=options.isolation is not None)),
        ranks if options.curve else (),
        is_complete=not any(observed and observed.lacks_rank_0 for observed in ranks),
        _gpus=tuple(gpu.name for gpu in gpus),
    )
    for text in report.warnings:
        warnings.warn(str(text), get_category(text), stacklevel=3)
    # first_batch is a digest. Ranks that train on the same data have nothing to average.
    if simulated and any(rank.first_batch for rank in report.ranks):
        from dectool.optim._engine._first_batch import warn_of_same_batches

        warn_of_same_batches([rank.first_batch for rank in report.ranks])
    return report


def list_gpus(compute: object, size: int) -> tuple[GPU, ...]:
    """Return the simulated GPU of each rank, if a compute model names any."""
    from dectool.sim import ComputeModel

    if not isinstance(compute, ComputeModel):
        return ()
    return tuple(filter(None, map(compute.gpu, range(size))))


def count_ranks(n: int | None, settings: dict[str, Any]) -> int:
    """Return the number of ranks; without ``n`` or a topology, that of the hosts or nodes."""
    topology = settings.get("topology")
    node_sizes = getattr(settings.get("network"), "node_sizes", None)
    hosts = settings.get("hosts")
    if n is None and topology is None and node_sizes:
        n = sum(node_sizes)
    elif n is None and topology is None and hosts:
        # Asking for unlimited ranks fills every slot of the hosts.
        n = sum(map(len, Nodes.requested(sys.maxsize, hosts=hosts).members))
    return checked_size(n, None if topology is None else convert_topology(topology))


def _is_from_file(strategy: object) -> bool:
    """Return whether the strategy is a text with ``FILE.py:NAME``."""
    if not isinstance(strategy, str):
        return False
    from dectool.optim._parsing import has_own_code

    return has_own_code(strategy)


def _can_keep_ddp(strategy: object, tree: ast.Module) -> bool:
    """Return whether the strategy is "ddp", and PyTorch's own DDP can run it.

    A script that imports dectool may need the methods of dectool's wrapper. It gets that wrapper,
    with a warning.
    """
    if not isinstance(strategy, str):
        return False
    from dectool.optim._parsing import is_plain_ddp

    if is_plain_ddp(strategy) and _source.imports(tree, "dectool"):
        warnings.warn(
            "the script imports dectool and may need its wrapper, so the strategy ddp is dectool's "
            "AllReduce, which can be slower than PyTorch's DistributedDataParallel; name it "
            "allreduce, or remove the import to measure PyTorch's",
            RuntimeWarning,
            stacklevel=4,
        )
        return False
    return is_plain_ddp(strategy)


def build_strategy(
    strategy: Strategy | Algorithm | str | None, size: int, nodes: Nodes
) -> Strategy | None:
    """Return a strategy from any of its forms, and warn if it has no effect on these nodes."""
    if strategy is None:
        return None
    from dectool import optim
    from dectool.optim.strategies._from_algorithm import as_strategy

    if isinstance(strategy, str):
        from dectool.optim._parsing import parse_strategy as parse

        strategy = parse(strategy, size, nodes.count)
    if isinstance(strategy, (optim.Hierarchical, optim.PerNode)) and nodes.count == 1 < size:
        warnings.warn(
            f"{strategy.name} acts between nodes, but all {size} ranks are on one, where it "
            "averages in every step; place them with --ranks-per-node or a cluster file",
            AdviceWarning,
            stacklevel=4,
        )
    return as_strategy(strategy)
