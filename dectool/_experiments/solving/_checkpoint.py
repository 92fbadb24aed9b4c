"""Checkpoints of a solve, and checks of what a later solve resumes.

A checkpoint is a `History` file of status "unfinished", written to a temporary file that then
replaces the old one: one format and one reader, without pickle. It holds a recorded state, so
``checkpoint_every`` is a multiple of ``record_every``, and the records of a resumed run are equal
too. None is written at step 0. A run with checkpoints records while it goes on, as one with
``stop`` does, and all clocks stand still meanwhile.

All records so far are written each time, some 100 bytes each, so that one file has everything and
may be copied away; to write the new ones alone would take a second file.
"""

from __future__ import annotations

import copy
import math
import os
import warnings
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from dectool._experiments.solving._among import Judged
from dectool._io._lookup import exists, is_directory
from dectool._io._paths import expand_home
from dectool._utils._checks import check_int
from dectool.errors import ArgumentError, ArgumentTypeError, UnsupportedOperation
from dectool.history import History
from dectool.metrics import measure
from dectool.problems import Problem

if TYPE_CHECKING:
    from dectool.algorithms import Algorithm
    from dectool.topology import Schedule

NAME = "checkpoint.npz"
"""Name of the file if the checkpoint is given as a folder."""


class Checkpoint(NamedTuple):
    """File of the checkpoints, and the number of steps between them."""

    path: Path
    every: int


def check_checkpoint(path: Any, every: Any, record_every: int) -> Checkpoint | None:
    """Return the file and interval of checkpoints, or ``None`` if there are none.

    Raises:
        ArgumentError: One of the two is missing or invalid, or the folder does not exist.
        ArgumentTypeError: ``path`` is no path.
    """
    if path is None and every is None:
        return None
    if path is None:
        raise ArgumentError(
            f"checkpoint_every={every!r} requires checkpoint=, the file to write, such as "
            "checkpoint='run.npz'"
        )
    if every is None:
        raise ArgumentError(
            f"checkpoint={path!r} needs checkpoint_every=, the steps between checkpoints, such as "
            "checkpoint_every=100"
        )
    check_int("checkpoint_every", every, 1, type_error=ArgumentError)
    if every % record_every:
        below = max(every // record_every, 1) * record_every
        raise ArgumentError(
            f"checkpoint_every={every} must be a multiple of record_every={record_every}, because "
            f"only recorded steps can be saved; use {below}, or record more often"
        )
    return Checkpoint(_check_target(_check_path("checkpoint", path)), int(every))


def _check_path(name: str, path: Any) -> Path:
    """Return the file; for a folder, :data:`NAME` in it."""
    if not isinstance(path, (str, os.PathLike)):
        raise ArgumentTypeError(
            f"{name} is a {type(path).__name__}; expected a file path, such as 'run.npz'"
        )
    # Processes of other backends may have another working directory.
    file = Path(expand_home(path)).absolute()
    return file / NAME if is_directory(file) else file


def _check_target(file: Path) -> Path:
    folder = file.parent
    if not is_directory(folder):
        raise ArgumentError(
            f"checkpoint={str(file)!r}: directory {folder} does not exist; create it first"
        )
    if not os.access(folder, os.W_OK | os.X_OK):
        raise ArgumentError(
            f"checkpoint={str(file)!r}: directory {folder} is not writable; choose another, or "
            "change its permissions"
        )
    return file


def nodes_of(schedule: Schedule) -> list[str] | None:
    """Return the node of each rank as text, or ``None`` if the topology does not name its nodes."""
    topology = schedule._base or schedule.at(0)
    return None if topology._labels is None else [str(label) for label in topology.labels]


def warn_of_changes(history: History, judged: Judged, about: Mapping[str, Any]) -> None:
    """Warn if a resumed run has settings that are easily forgotten, or another objective."""
    for name in ("topology", "batch_size", "seed"):
        if history.about.get(name, about[name]) != about[name]:
            warnings.warn(
                f"resume has {name}={history.about[name]!r}, but this run has {about[name]!r}; "
                "pass the same arguments to continue that run, or check=False to change them",
                RuntimeWarning,
                stacklevel=3,
            )
    if (before := history.about.get("among")) != about.get("among"):
        warnings.warn(
            f"resume has among={before!r}, but this run has {about.get('among')!r}; pass the same "
            "ranks to continue its records, or check=False to measure others from here on",
            RuntimeWarning,
            stacklevel=3,
        )
        return
    # Problems of one name may differ in their data. The objective of a costly or a user's own
    # problem may be random, which two evaluations show.
    X, stored = np.asarray(history.state["x"], np.float64), history.last["objective"]
    values = (measure(judged.problem, judged.rows(X), optimum=False)["objective"] for _ in range(2))
    with np.errstate(all="ignore"):
        is_close = math.isclose(now := next(values), stored, rel_tol=1e-4, abs_tol=1e-12)
        differs = math.isfinite(stored) and not is_close and next(values) == now
    if differs:
        warnings.warn(
            f"resume ends with the objective {stored:.6g}, but this problem has {now:.6g} there; "
            "pass the same problem, or check=False to continue on another",
            RuntimeWarning,
            stacklevel=3,
        )


def check_nodes(history: History | None, schedule: Schedule) -> None:
    """Check that ranks are the same nodes as in the history to resume.

    Raises:
        ArgumentError: They are not; the message has a rank, its two nodes, and a remedy.
    """
    now = nodes_of(schedule)
    if history is None or now is None:
        return
    before = history.about.get("nodes")
    # Older histories do not name nodes; their ranks follow the graph's own order of nodes.
    if before == now or (before is None and not (schedule._base or schedule.at(0))._moved):
        return
    rank = 0 if before is None else next(r for r, node in enumerate(now) if node != before[r])
    then = "the first node that the graph lists" if before is None else f"node {before[rank]}"
    raise ArgumentError(
        f"resume: rank {rank} of the history is {then}, but node {now[rank]} of this topology; "
        "resume with the same node order. For the graph's insertion order, use "
        "topology.from_graph(networkx.convert_node_labels_to_integers(graph))"
    )


def check_windows(argument: str, algorithm: str, fields: Sequence[str]) -> None:
    """Check that a state that is to be saved or resumed has no ``fields`` with windows.

    Raises:
        UnsupportedOperation: It has some.
    """
    if fields:
        raise UnsupportedOperation(
            f"{argument}= is not supported with {algorithm}: its state has a window in "
            f"{fields[0]!r}, and checkpoints do not store windows or messages in flight; omit "
            f"{argument}"
        )


def read_resume(resume: Any) -> History:
    """Return the history to resume, read from its file if a path is given.

    Raises:
        ArgumentError: The file does not exist.
        ArgumentTypeError: It is neither a history nor a path.
        DataError: The file is no history.
    """
    if isinstance(resume, History):
        return resume
    if not isinstance(resume, (str, os.PathLike)):
        raise ArgumentTypeError(
            f"resume is a {type(resume).__name__}; expected a History, or the path of a saved "
            "one, such as 'run.npz'"
        )
    file = _check_path("resume", resume)
    if not exists(file):
        raise ArgumentError(
            f"resume={str(resume)!r}: file {file} does not exist; omit resume to start from scratch"
        )
    return History.load(file)


def check_resume(
    resume: Any, algorithm: Algorithm, problem: Problem, steps: int, x0: Any
) -> History | None:
    """Return the history to resume, if there is one; see :func:`read_resume`.

    Raises:
        ArgumentError: It belongs to another run, ends after ``steps``, or lacks part of its state.
        UnsupportedOperation: Its state had windows.
    """
    if resume is None:
        return None
    history = read_resume(resume)
    what = "resume" if history is resume else f"resume={str(resume)!r}"
    if x0 is not None:
        raise ArgumentError(
            "x0 and resume are mutually exclusive; the history has its own initial point, so omit "
            "x0"
        )
    for name, value in (("algorithm", algorithm.name), ("problem", problem.name)):
        if history.about[name] != value:
            raise ArgumentError(
                f"{what} is a history of {history.about[name]}, not of {value}; resume with the "
                f"same {name}"
            )
    if history.x0.shape != (problem.size, *problem.shape):
        raise ArgumentError(
            f"{what} has iterates of shape {history.x0.shape}, but the problem's are "
            f"{(problem.size, *problem.shape)}; resume with the same problem"
        )
    if steps < history.step:
        raise ArgumentError(
            f"steps={steps}, but {what} is already at step {history.step}; steps is the total, "
            "including completed steps"
        )
    check_windows("resume", algorithm.name, history.about.get("windows", ()))
    if history.about.get("partial_state"):
        raise ArgumentError(
            f"{what} was interrupted at step {history.step}, of which only x was kept; start a new "
            "run with x0=history.x, or pass checkpoint= to runs that you may want to resume"
        )
    state = algorithm._restored(history.state, history.step, history.about["parameters"])
    if state is history.state:
        return history
    restored = copy.copy(history)
    restored.state = dict(state)
    return restored
