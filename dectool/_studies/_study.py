""":func:`study`, which tunes and compares methods through the user's own experiment."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from dectool._display._users_traceback import UsersTraceback
from dectool._io._paths import expand_home
from dectool._runtime._simulation_lock import one_thread
from dectool._studies._arguments import check_seeds
from dectool._studies._grids import check_across, check_tune
from dectool.comparison import Comparison
from dectool.errors import ArgumentTypeError
from dectool.history import History

_Grid = Mapping[str, Iterable[Any]] | Sequence[Mapping[str, Iterable[Any]]]


def study(
    experiment: Callable[..., History],
    tune: Mapping[Any, _Grid | None] | Sequence[Any],
    *,
    across: _Grid | None = None,
    seeds: int | Iterable[int] = 1,
    directory: str | os.PathLike[str] | None = None,
    processes: int | None = None,
    executor: Any = None,
    progress: bool | None = None,
) -> Comparison:
    """Tune each method on its own grid, in each column of a table, over several seeds.

    The runs are those of a loop over ``experiment``; see :doc:`/experiments`. Before each, the
    global generators of ``random``, NumPy and PyTorch are seeded from its seed. A run in which
    dectool raises an error, such as a method on a graph that it does not support, has the status
    "refused". Any other exception ends the study, and the finished runs stay in ``directory``. If
    an executor refuses or loses a job, the other runs finish first.

    Processes that call a study on one ``directory``, such as the tasks of a job array, divide its
    runs, and each returns all of them. Under ``mpiexec``, ``srun`` or torchrun, all tasks must call
    a study whose runs use their MPI job. See :doc:`/reference/shared_studies`.

    Args:
        experiment: A function ``experiment(method, seed, **values)`` that returns the history of
            :func:`dectool.solve`. It gets one value for each name in ``across`` and in the
            method's grid, and should change no variable outside itself.
        tune: The grid of each method, such as ``{algorithms.DGD: {"lr": [0.01, 0.1]}}``, or a list
            of methods that are not tuned. A method is a class, a function or a name, and is passed
            to ``experiment`` as it is. The first is the baseline of a ranking. A grid stands for
            all combinations of its values, and a list of grids for those of each. To label
            values, pass a dict in place of their list.
        across: A grid whose combinations are kept apart, as the columns of the table and the panels
            of the figure, such as ``{"graph": {"ring": ring, "torus": torus}}``.
        seeds: The seeds, or their number.
        directory: Where to store each finished run, under a fingerprint of its code and values. A
            later call repeats only the runs that are missing there, or whose input files have
            changed; see :doc:`/reference/edits`.
        processes: Number of worker processes, or 1 to run in the calling process; default: one per
            core. Pass 1 if ``experiment`` launches MPI processes or uses a GPU. Runs that use a
            launcher's job are always made in the tasks themselves.
        executor: A ``concurrent.futures`` executor to run on instead; see :func:`dectool.compare`.
        progress: Whether to show a progress bar; default: on a terminal and in a notebook.
            Elsewhere, ``True`` prints lines.

    Returns:
        All runs, each with its final iterates. :meth:`Comparison.table` and :meth:`Comparison.plot`
        show the :meth:`~Comparison.best` ones.

    Raises:
        ArgumentError: An argument is invalid, or cannot be sent to another process.
        DectoolError: That of the first run, if all are refused.
        KeyboardInterrupt: Its attribute ``comparison`` has the finished runs, if any. In a
            notebook, so has a new variable that the message names.

    Note:
        If ``experiment`` changes a variable outside itself, the study warns and stops storing. To
        build a problem only once, use ``functools.cache``.

        If the final iterates exceed a quarter of the free memory, they stay in ``directory``, with
        a warning. Tables and plots do not read them; ``save`` and a pickle include them. Tasks
        that share a study keep them in memory.

    Note:
        Worker processes get your modules as they are in the calling process, including a constant
        that you have set, and not an edit that you have yet to reload. If a definition cannot be
        sent, the study warns and runs in the calling process. The workers of an ``executor`` get
        changed constants and functions, but not arrays or other values that a module computes. If
        the study uses one that differs there, it warns and stores nothing.

    Note:
        A study calls ``experiment`` once per run. :func:`dectool.compare` sees the arguments, and
        gets bitwise identical records from less work:

        - One run serves all seeds if it draws no random numbers, and has no ``faults`` and no
          problem or ``x0`` per seed.
        - Runs that differ in the seed, or in swept floats or schedules, share their calls of
          ``step``. This needs the backend "stacked". It excludes ``channel``, ``duration``, a
          function as ``stop``, metrics of the state, neural networks, ``vectorized = True``,
          ``allgather``, and compressed or hierarchical collectives. If ``step`` needs a swept value
          as a Python number, as in ``if``, only the seeds are joined.

        Runs stay separate if the joint run does not reproduce the first one, if your code changes
        variables outside its state, and with ``executor``, ``device``, ``checkpoint`` or
        ``resume``. Each process joins its own runs, so ``processes=1`` is fastest for a comparison
        of a few seconds.

    Example:
        >>> import dectool
        >>> from dectool import algorithms, problems
        >>> def experiment(method, seed, lr):
        ...     problem = problems.Quadratic.random(4, 2, seed=seed)
        ...     return dectool.solve(method(lr), problem, steps=500, stop={"distance": 1e-3})
        >>> result = dectool.study(experiment, {algorithms.NIDS: {"lr": [0.01, 0.1]}}, processes=1)
        >>> [run.settings for run in result.best()]
        [{'lr': 0.1}]
    """
    from dectool._studies._execution import Execution
    from dectool._studies._experiment import run_experiment

    directory = expand_home(directory)
    if not callable(experiment):
        raise ArgumentTypeError(
            f"experiment is {experiment!r:.60}; pass a function experiment(method, seed, ...) that "
            "returns the result of dectool.solve"
        )
    columns = check_across(across)
    methods = check_tune(tune, columns)
    checked_seeds = check_seeds(seeds)
    execution = Execution(
        processes, executor, progress, directory, follows_caches=True, name="study"
    )
    with UsersTraceback(), one_thread():
        return run_experiment(experiment, methods, columns, checked_seeds, execution)
