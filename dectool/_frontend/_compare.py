""":func:`compare`, which runs algorithms, a training function or a script in many combinations."""

from __future__ import annotations

import inspect
import os
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from dectool._display._users_traceback import UsersTraceback
from dectool._runtime._pool import BaseCluster
from dectool._runtime._run import DETECTION
from dectool._runtime._simulation_lock import one_thread
from dectool._solve.arguments._stop import Stop
from dectool._studies._compare_arguments import CompareArguments
from dectool._user_code._annotations import read_signature
from dectool.comparison import Comparison as Comparison
from dectool.metrics import Metrics
from dectool.problems import Problem
from dectool.topology import Schedule, Topology

if TYPE_CHECKING:
    import numpy as np

    from dectool.sim import ComputeModel, Fault, NetworkModel

Graph = Topology | Schedule | Callable[..., Topology | Schedule]


def compare(
    algorithms: Mapping[str, Any] | Sequence[Any],
    problem: Problem | Callable[..., Any] | str | os.PathLike[str] | None = None,
    *,
    topologies: Mapping[str, Graph] | Sequence[Graph] | None = None,
    steps: int | None = None,
    equal: str | None = None,
    duration: float | None = None,
    networks: Mapping[str, NetworkModel | None] | Sequence[NetworkModel | None] = (None,),
    computes: Mapping[str, ComputeModel | None] | Sequence[ComputeModel | None] = (None,),
    seeds: Iterable[int] | int | None = (0,),
    sweep: Mapping[str, Sequence[Any]] | None = None,
    metric: str | Sequence[str] | None = None,
    target: float | None = None,
    maximize: bool | None = None,
    control: bool = False,
    as_model: Any = None,
    batch: int | str | Sequence[int] | None = None,
    recipe: Mapping[str, Any] | None = None,
    faults: Sequence[Fault] = (),
    detection: float = DETECTION,
    missing: str = "error",
    channel: Callable[..., Any] | None = None,
    backend: str | BaseCluster | None = None,
    tolerance: Mapping[str, float] | None = None,
    stop: Stop | None = None,
    x0: Any = None,
    batch_size: int | None = None,
    sampler: str | None = None,
    device: Any = None,
    metrics: Metrics | None = None,
    among: Collection[int] | np.ndarray[Any, Any] | None = None,
    optimum: bool | None = None,
    record_every: int | None = None,
    record_interval: float | None = None,
    check: bool = True,
    resume: str | os.PathLike[str] | None = None,
    checkpoint: str | os.PathLike[str] | None = None,
    checkpoint_every: int | None = None,
    ranks_per_node: int | None = None,
    directory: str | os.PathLike[str] | None = None,
    processes: int | None = None,
    progress: bool | None = None,
    executor: Any = None,
    margin: float | None = None,
    **settings: Any,
) -> Comparison:
    r"""Run every combination of method, swept value, topology, network, compute model and seed.

    >>> import dectool
    >>> from dectool import algorithms, problems
    >>> methods = [algorithms.DGD(lr=0.05), algorithms.EXTRA(lr=0.05)]
    >>> problem = problems.Quadratic.random(4, 2, seed=1)
    >>> result = dectool.compare(methods, problem, steps=500, processes=1)
    >>> [(run.algorithm, run.reached is not None) for run in result]
    [('DGD', False), ('EXTRA', True)]

    It compares algorithms on a problem, with the arguments of :func:`dectool.solve`, or training
    strategies on a function or an unchanged script; see :doc:`/comparing`. An invalid combination
    of an algorithm has the status "refused", and a training run that raises an exception "failed";
    neither ends the study. The results do not depend on the number of processes. For a grid per
    algorithm, or several problems, see :func:`dectool.study`.

    Under ``mpiexec``, ``srun`` or torchrun, the tasks share a comparison of algorithms or of a
    training function on "mpi": all get every run, and only rank 0 uses ``directory``.

    Args:
        algorithms: Algorithms or strategies, as a list or a mapping by name; the first is the
            baseline. For training, each may also be a pair with its topology, a text such as
            ``"diloco:every={h}"`` or ``"awc@ring"``, or a function of swept values.
        problem: A problem, or a function of ``seed``, of the swept number of ranks ``n``, or of
            both that returns one. Or the path of a script for ``torchrun``. Or a function
            ``train(comm, strategy)``, which yields a loss or a dict of metrics whenever it has one.
            It may instead return :meth:`dectool.optim.Record.curves`, a dict by step, a list with
            one loss per step, or a dict of final metrics. Omit it if the algorithms have their own
            data, and pass ``x0``, as for :func:`dectool.solve`.
        topologies: Topologies, as a list or a mapping; default: a ring. For a problem, each may
            also be a function of ``n`` and optionally ``seed``, such as ``topology.ring``.
        steps: Number of steps per run; a problem needs this or ``duration``. For training, it
            replaces ``{steps}`` in a script's ``args``, or is the function's argument ``steps``.
        equal: For training with ``steps``: "time" gives each strategy the steps that fit into the
            baseline's time, which one more run of each setting measures; "steps" gives all the
            same. Default: "time", unless ``seeds`` is ``None`` and there is no ``target``. At equal
            time, a strategy gets whole rounds, and at most 100 times the baseline's steps.
        duration: Time per run on a problem [s]; see :func:`dectool.solve`.
        networks: Network models, as a list or a mapping; default: messages arrive instantly.
        computes: Compute-time models, as a list or a mapping; default: gradients take no time, and
            the work of a script takes its measured time.
        seeds: Random seeds, or their number; each combination runs once per seed.
            ``None`` lets a study of training choose its runs: 3 seeds at your own length, then
            longer runs and up to 8 seeds where they can change the verdict. With ``equal`` or
            ``target``, it means 3 seeds.
        sweep: Values to try, by name: a hyperparameter of the algorithms, an argument of ``train``,
            or ``{name}`` in a strategy or in the ``args`` of a script. ``train`` and ``args`` may
            also take the ``seed``. For a problem, "n" is the number of ranks; figures and rankings
            keep its values apart, instead of choosing the best. In ``args``, double braces stand
            for literal ones.
        metric: For a function, the metric to rank by; default: the first whose name has "val" or
            "test", else "loss". For a script, names that it prints or logs, such as "Val Acc", or
            regular expressions such as ``r"val loss (\S+)"``; the first is ranked. Default: a
            held-out metric that the baseline reports, else the training loss.
        target: A value of the metric, to compare the times at which it is reached. Default: compare
            whole runs that are as good as the baseline's.
        maximize: Whether higher values of the metric are better; default: if training raises the
            baseline's.
        control: Whether to train also without any communication.
        as_model: A model as for :func:`dectool.plan`, such as "llama-3-8b", whose compute time and
            traffic are charged to the one that is trained.
        batch: The batch of ``as_model`` per GPU and backward pass, such as "2x4096".
        recipe: How ``as_model`` trains, as arguments of :func:`dectool.plan`: ``shard``,
            ``checkpointing``, ``accumulate``, ``dtype``, ``autocast``, ``master_weights``,
            ``tf32``, ``compile``, ``fused_attention``, ``fused_loss``, ``reduce_dtype``, ``lora``
            and ``optimizer``. With ``shard``, each rank stands for a node of that many GPUs; "node"
            means 8.
        faults: Faults to inject in every simulated run; see :func:`dectool.solve`.
        detection: Failure detection delay [s]; see :func:`dectool.run`.
        missing: Policy for lost messages in neighbor averages: "error", "renormalize" or "self".
        channel: A function that alters the messages of every run on a problem; see
            :func:`dectool.solve`.
        backend: For a problem, as for :func:`dectool.solve`. For training, "sim" (default) or
            "mpi".
        tolerance: Thresholds by metric, all of which a record must meet to count as converged;
            default: ``{"gap": 1e-6, "consensus_error": 1e-3}``, or none if the optimum is not
            known, or ``{"distance": 1e-3}`` if that metric is yours. The gap is that of the mean
            iterate, and does not show that the ranks agree.
        stop: Early stopping criterion, as for :func:`dectool.solve`; default: none.
        x0: Initial iterates of all runs, as for :func:`dectool.solve`, or a function of ``seed``
            and optionally ``n`` that returns them.
        batch_size: Number of samples per stochastic gradient; default: the whole shard.
        device: "cpu" (default) or "cuda". For a problem, see :func:`dectool.solve`, whose
            ``offload`` is accepted too; for a script, :func:`dectool.run_script`.
        sampler: Generator of the minibatches of all runs; see :func:`dectool.solve`. Default:
            "philox", or another if ``resume`` has only checkpoints of that.
        metrics: Further columns to record on a problem; see :func:`dectool.solve`.
        among: The ranks by which each run on a problem is judged; see :func:`dectool.solve`.
        optimum: Whether to compute the minimizer; see :func:`dectool.solve`.
        record_every: Logging interval in steps; default: as for :func:`dectool.solve`. The
            tolerance is checked only at recorded steps.
        record_interval: Logging interval [s] when ``duration`` is used.
        check: Whether to reject a topology that violates the algorithm's assumptions.
        resume: A directory of checkpoints to continue from; it need not exist if it is also
            ``checkpoint``. A run continues after a change of its length, of where it runs, or of
            ``metrics``, ``stop`` or ``record_every``; the earlier values of a new or edited metric
            are NaN. After any other change it starts anew, and a warning says why.
        checkpoint: A directory in which each run on a problem keeps a checkpoint.
        checkpoint_every: Steps between checkpoints, a multiple of ``record_every``.
        ranks_per_node: Ranks on each node; default: 1, or as a fabric places them.
        directory: Where to store each finished run, under a key of its code and settings. A later
            call repeats only the runs that are missing there, or whose input files have changed;
            :func:`dectool.study` lists the edits that go unnoticed. Processes that compare
            algorithms on one directory divide the runs; see :doc:`/reference/shared_studies`.
        processes: Number of worker processes, or 1 to run in the calling process; default: one per
            core, and 1 for training on "mpi" and on a cluster. Functions and classes defined in a
            script or notebook are sent to the workers.
        progress: Whether to show a progress bar; default: on a terminal and in a notebook.
            Elsewhere, ``True`` prints lines.
        executor: Any ``concurrent.futures`` executor to submit the runs to, for example on multiple
            machines: ``mpi4py.futures.MPIPoolExecutor()``, a Dask client's ``get_executor()``,
            submitit or joblib's loky. Its workers need dectool. Default: processes on this machine.
            For a script, the workers must share a file system with the caller.
        margin: By how much a strategy may end worse than the baseline and count as equal, in the
            metric's units; default: derived from the baseline's runs, and stated in the verdict.
        **settings: ``topology``, ``network`` or ``compute`` for a single one. For a problem, other
            arguments of :func:`dectool.solve`, such as ``seed`` and ``hosts``. For training, other
            arguments of :func:`dectool.run` and :func:`dectool.run_script`, such as ``n``,
            ``hosts``, ``args`` and ``cuda_is_cpu``.

    Returns:
        One row per run; see :class:`dectool.Comparison`.

    Raises:
        ArgumentError: An argument is invalid, or cannot be sent to another process.
        BackendError: A process died while it ran an algorithm.
        Exception: That of the baseline's first training run, if it fails in all its settings.
        KeyboardInterrupt: Its attribute ``comparison`` has the finished runs, if any. In a
            notebook, so has a new variable that the message names.

    Notes:
        These rules apply to studies of training.

        - The metrics of a training function are averaged over the ranks that report them and never
          crash. One named "loss" is taken to be the training loss. Blocks of
          ``optimizer.averaged()`` count toward neither time nor bytes.
        - A script's metric belongs to the last optimizer step before it was reported, and is the
          mean over the ranks that report it. The default metric must change during the run, and
          have a value in its last quarter. Totals are preferred to the values of single batches,
          validation to test data, and an accuracy to a loss. A name that training and evaluation
          share means the evaluation's, but "loss" is always the training loss, as a trailing mean
          over a twentieth of the run.
        - The seed replaces ``{seed}`` in a script's arguments. Without that placeholder, it shifts
          the values that the script passes to ``torch.manual_seed``, ``numpy.random.seed`` and
          ``random.seed``. A script's time and bytes count from its first backward pass, and include
          its evaluation and checkpoints.
        - A strategy that ends worse is tried at 1.25 to 8 times the length, while it is still
          faster than the baseline. Options such as ``--lr_decay_iters`` grow with the length if
          they have the same value. At equal time, a strategy that comes close to the baseline at
          your own length is judged there too.
        - A script writes to ``runs/NAME/files/`` in the study's directory, and its output goes to
          ``runs/NAME/rank-0.log``. All runs share absolute paths, paths outside the current
          directory, hidden directories and those with over 1,000 entries. Native code or a
          subprocess that overwrites an existing file changes the original. A cache under a relative
          path is filled again in each run.
        - A stored run is reused until its settings, your code, or a file that a script has opened
          from Python changes. Upgrades of other packages, and changes of the files that a function
          opens, are not noticed. Use a new directory for runs of dectool 0.3 or 0.4 whose script
          uses FSDP, reduces its own gradients or divides the optimizer's step.
        - A synchronous run is timed on other networks from its log. It is trained again with
          faults, another placement, ``bucket_bytes="auto"`` or a test for completion; if a function
          reads ``comm.now()`` or ``comm.bytes_sent``; and if a script acts on the clock, sleeps,
          uses a store, spawns its ranks, has timed loader workers, or gets another compute model.
          tqdm, ``logging`` and similar libraries are trusted only to display the time.
        - With ``as_model``, the script's own collectives are scaled too, and its evaluation takes
          no time.
    """
    given = CompareArguments(locals())
    with UsersTraceback():
        if equal is not None or _is_training(problem, duration if steps is None else steps):
            from dectool._frontend._compare_training import compare_training

            return compare_training(algorithms, problem, given)
        from dectool._studies._algorithms import compare_algorithms

        with one_thread():
            return compare_algorithms(algorithms, problem, given)


def _is_training(problem: Any, steps: float | None) -> bool:
    if isinstance(problem, Problem) or not callable(problem):
        return isinstance(problem, (str, os.PathLike)) and (
            steps is None or os.fspath(problem).endswith(".py")
        )
    parameters = list(read_signature(problem).parameters.values())
    if parameters and parameters[0].name in ("n", "seed"):  # training gets a communicator first
        return False
    if len(parameters) > 1 and parameters[1].default is inspect.Parameter.empty:
        return parameters[1].kind is inspect.Parameter.POSITIONAL_OR_KEYWORD or steps is None
    # A function of a seed may have further arguments with defaults.
    spread = any(one.kind is one.VAR_POSITIONAL for one in parameters)
    return steps is None and (spread or len(parameters) > 1)
