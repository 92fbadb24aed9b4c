"""Checkpoints of a solve, and checks of what a later solve resumes.

A checkpoint is a `History` file of status "unfinished", written to a temporary file that then
replaces the old one: one format and one reader, without pickle. It holds a recorded state, so
``checkpoint_every`` is a multiple of ``record_every``, and the records of a resumed run are equal
too. None is written at step 0. The checkpoint of a signal may end with an extra record, which a
resumed run drops. All clocks stand still while one is written.

All records so far are written each time, some 100 bytes each, so that one file has everything and
may be copied away; to write the new ones alone would take a second file.
"""

from __future__ import annotations

import copy
import itertools
import math
import os
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, final

import numpy as np

from dectool._history_columns import AGAINST_OPTIMUM, read_error
from dectool._history_file import gather_parts
from dectool._io._lookup import exists, is_directory
from dectool._io._paths import expand_home
from dectool._runtime._launcher_tasks import may_be_task
from dectool._solve._timing import find_timing
from dectool._user_code._effects import is_stateless, may_draw
from dectool._utils._checks import check_int
from dectool._utils._text import listing
from dectool._utils._warnings import warn
from dectool._vectorizer._one_row import is_own_object
from dectool.errors import ArgumentError, ArgumentTypeError, DataError, UnsupportedOperation
from dectool.history import UNFINISHED, History
from dectool.problems import Problem

if TYPE_CHECKING:
    from dectool.algorithms import Algorithm
    from dectool.topology import Schedule

NAME = "checkpoint.npz"
"""Name of the file if the checkpoint is given as a folder."""
RESTART_LOSES = (
    "a new run with x0=history.x loses the rest of the state, such as momentum, and restarts "
    "step-size schedules and random streams"
)


class Checkpoint(NamedTuple):
    """File of the checkpoints, and the number of steps between them."""

    path: Path
    every: int


@final
class KeyedPath(type(Path())):  # type: ignore[misc]
    """The checkpoint of a run of ``compare``, which stores ``keys`` to recognize its run by.

    Attributes:
        keys: Under "run", the fingerprint of each part that decides the iterates; under "metrics",
            that of each metric.
    """

    keys: dict[str, dict[str, str]]

    def __reduce__(self) -> tuple[Any, ...]:
        return KeyedPath, (str(self),), vars(self)


def get_keys(path: Any) -> dict[str, dict[str, str]]:
    """Return the keys of a :class:`KeyedPath`; nothing for any other value."""
    return path.keys if isinstance(path, KeyedPath) else {}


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


def check_record_file(path: Any, every: Any) -> Checkpoint | None:
    """Return the file of a timed run, and the records between two writes; 0 if not given."""
    if path is not None and every is None:
        return Checkpoint(_check_target(_check_path("checkpoint", path)), 0)
    return check_checkpoint(path, every, 1)


def _check_path(name: str, path: Any) -> Path:
    """Return the file; for a folder, :data:`NAME` in it."""
    if not isinstance(path, (str, os.PathLike)):
        raise ArgumentTypeError(
            f"{name} is a {type(path).__name__}; expected a file path, such as 'run.npz'"
        )
    # Processes of other backends may have another working directory.
    file = Path(os.fspath(expand_home(path))).absolute()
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


class Continuation(NamedTuple):
    """What the arguments ``resume`` and ``x0`` of a solve mean in this process.

    Attributes:
        resume: The history or the path to resume; ``None`` if the run starts anew.
        x0: The initial iterates, unless the run's own checkpoint has replaced them.
        is_own: Whether ``resume`` has named the run's own checkpoint, which need not exist.
    """

    resume: Any
    x0: Any
    is_own: bool


def find_continuation(resume: Any, checkpoint: Any, x0: Any) -> Continuation:
    """Return what a run starts from; the same call may serve its first job and all later ones."""
    if not all(isinstance(path, (str, os.PathLike)) for path in (resume, checkpoint)):
        return Continuation(resume, x0, is_own=False)
    file = _check_path("resume", resume)
    if os.path.realpath(file) != os.path.realpath(_check_path("checkpoint", checkpoint)):
        return Continuation(resume, x0, is_own=False)
    return Continuation(resume, None, True) if exists(file) else Continuation(None, x0, True)


def is_missing(resume: Any) -> bool:
    """Return whether an argument ``resume`` names a file that does not exist."""
    return isinstance(resume, (str, os.PathLike)) and not exists(_check_path("resume", resume))


def has_stopped(history: History | None, stop: Any) -> bool:
    """Return whether a stop rule has ended a history, and ``stop`` holds for its last record."""
    if history is None or history.status != "stopped" or stop is None:
        return False
    if isinstance(stop, Mapping):
        last = dict.fromkeys(stop, math.nan) | history.last
        return all(read_error(last, name) <= limit for name, limit in stop.items())
    if not is_stateless(stop) or may_draw(stop):  # it may mean the end of one job, as a deadline
        return False
    try:
        return bool(stop(history.last))
    except KeyError:  # of a metric that the history does not have yet
        return False


def list_edited_metrics(history: History, keys: Mapping[str, Mapping[str, str]]) -> list[str]:
    """Return the metrics that a checkpoint of ``compare`` has under other keys."""
    before = history.about.get("keys", {}).get("metrics", {})
    return [name for name, key in keys["metrics"].items() if before.get(name, key) != key]


def blank_redefined(history: History, replaced: Collection[str]) -> History:
    """Return a history with NaN in the columns that the new run defines in another way.

    Those are the built-in ones that only one of them replaces.
    """
    changed = {*history.about.get("replaced", ())} ^ {*replaced}
    if "distance" in changed:
        changed |= {*AGAINST_OPTIMUM, "objective"} - ({*replaced} - changed)
    return blank_columns(history, changed)


def blank_columns(history: History, changed: Collection[str]) -> History:
    """Return a history with NaN in some columns."""
    if not changed:
        return history
    blanked = copy.copy(history)
    blanked.records = history.records | {name: np.full(len(history), math.nan) for name in changed}
    return blanked


def name_backup(path: Path, first: int) -> Path | None:
    """Return a free name for an unfinished checkpoint that a run from step ``first`` would undo."""
    with suppress(OSError, DataError):
        stored = History._read(path, with_values=False)
        if stored.status == UNFINISHED and stored.step > first:
            endings = itertools.chain([""], (f"-{number}" for number in itertools.count(2)))
            names = (path.with_stem(f"{path.stem}.step-{stored.step}{end}") for end in endings)
            return next(name for name in names if not exists(name))
    return None


def warn_of_restart(checkpoint: Checkpoint, first: int) -> None:
    """Warn if a run from step ``first`` replaces the checkpoint of one that has come further."""
    if backup := name_backup(checkpoint.path, first):
        warn(
            f"checkpoint={str(checkpoint.path)!r} holds an unfinished run, but this one starts at "
            f"step {first}; its first checkpoint moves that file to {backup.name}. To continue the "
            "run instead, pass the same path as resume= too"
        )


def nodes_of(schedule: Schedule) -> list[str] | None:
    """Return the node of each rank as text, or ``None`` if the topology does not name its nodes."""
    topology = schedule._base or schedule.at(0)
    return None if topology._labels is None else [str(label) for label in topology.labels]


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


def check_handles(
    argument: str, algorithm: str, windows: Sequence[str], groups: Sequence[str]
) -> None:
    """Check that a state that is to be saved or resumed has no fields with windows or groups.

    Raises:
        UnsupportedOperation: It has some.
    """
    if windows:
        raise UnsupportedOperation(
            f"{argument}= is not supported with {algorithm}: its state has a window in "
            f"{windows[0]!r}, and checkpoints do not store windows or messages in flight; omit "
            f"{argument}"
        )
    if groups:
        raise UnsupportedOperation(
            f"{argument}= is not supported with {algorithm}: its state has a group in "
            f"{groups[0]!r}, and checkpoints do not store communicators; omit {argument}, or get "
            "the group in each step, from comm.node or comm.subgroup(name, ranks)"
        )


def describe_unsaved(argument: str, algorithm: str, parts: Sequence[str]) -> str:
    """Return the message for a checkpoint that lacks some parts of its run."""
    return (
        f"{argument}= does not include {listing(parts)}, so a resumed run of {algorithm} may fail "
        "or differ from an uninterrupted one. Let each step free its windows and complete its "
        f"messages, omit {argument}, or pass check=False if the run does not need that part"
    )


def check_unsaved(history: History, algorithm: Algorithm) -> None:
    """Check that a history that is continued has all parts of its run.

    Raises:
        UnsupportedOperation: It lacks one.
    """
    parts = [*history.about.get("unsaved", ())]
    if "duration" in history.about and not algorithm.waits:
        parts.append("the unfinished steps and the random streams of a run with duration=")
    if parts:
        raise UnsupportedOperation(describe_unsaved("resume", algorithm.name, parts))


def read_resume(resume: Any, *, with_values: bool = True) -> History:
    """Return the history to resume; if a path is given, it is read with or without its state.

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
        shared = ". In a job, all ranks must see the file" if may_be_task() else ""
        raise ArgumentError(
            f"resume={str(resume)!r}: file {file} does not exist; omit resume to start from "
            f"scratch, or pass the same path as checkpoint= too{shared}"
        )
    return History._read(file, with_values=with_values)


def check_objects(history: History) -> None:
    """Refuse a history in which each rank's object may have the arrays of all ranks.

    Up to 0.11, a vectorized step stored a dataclass so. Such an array cannot be told from one that
    has n rows on every rank.

    Raises:
        ArgumentError: It has such an object.
    """
    from dectool.algorithms._states import walk

    is_old = history.about.get("version", "0.10.").startswith(("0.10.", "0.11."))
    if not is_old or history.about.get("backend") != "stacked":
        return
    for name, value in history.state.items():
        objects = [*filter(is_own_object, walk(value))]
        lengths = [item.shape[:1] for item in walk(objects) if type(item) is np.ndarray]
        if history._starts.shape[:1] in lengths:
            raise ArgumentError(
                "resume is from dectool 0.11 or earlier, which stored the arrays of all ranks in "
                f"each rank's object in the state's {name!r}; start a new run with x0=history.x, "
                "or pass check=False if each rank's arrays do have one row per rank"
            )


def check_resume(
    resume: Any,
    algorithm: Algorithm,
    problem: Problem,
    steps: int,
    x0: Any,
    *,
    with_values: bool = True,
    with_parts: bool = True,
) -> History | None:
    """Return the history to resume, if there is one; see :func:`read_resume`.

    Without ``with_parts``, the ranks read their own parts of a checkpoint that has any.

    Raises:
        ArgumentError: It belongs to another run, ends after ``steps``, or lacks part of its state.
        UnsupportedOperation: Its state had windows or groups.
    """
    if resume is None:
        return None
    history = read_resume(resume, with_values=with_values)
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
    if history._starts.shape != (problem.size, *problem.shape):
        raise ArgumentError(
            f"{what} has iterates of shape {history._starts.shape}, but the problem's are "
            f"{(problem.size, *problem.shape)}; resume with the same problem"
        )
    if steps < history.step:
        raise ArgumentError(
            f"steps={steps}, but {what} is already at step {history.step}; steps is the total, "
            "including completed steps"
        )
    about = history.about
    check_handles("resume", algorithm.name, about.get("windows", ()), about.get("groups", ()))
    if lost := about.get("lost"):
        raise ArgumentError(
            f"{what} lacks a part of its state, so start a new run with x0=history.x; {lost}"
        )
    if not (history._has_state or history._parts):
        raise ArgumentError(
            f"{what} lacks the states of the ranks, since its run had gather=False; pass "
            "checkpoint= to such a run, and resume from that file. Do not load it with state=False"
        )
    if history.about.get("partial_state"):
        if (file := history.about.get("checkpoint")) is None:
            advice = "pass checkpoint= to runs that you may want to resume"
        elif exists(Path(file)):
            advice = f"continue from its checkpoint with resume={file!r}"
        else:
            advice = f"repeat the run, whose checkpoint {file!r} was not yet written"
        raise ArgumentError(
            f"{what} was interrupted at step {history.step}, of which only x was kept, and "
            f"{RESTART_LOSES}; {advice}"
        )
    if with_parts:
        history = gather_parts(history)
    if not (with_values and history._has_state):
        return history
    state = algorithm._restored(history.state, history.step, history.about["parameters"])
    restored = copy.copy(history)
    restored.state = dict(state)
    restored._timing = find_timing(history)
    if history._rank_states is not None:
        restored._rank_states = history._rank_states.drop_edited(restored.state)
    return restored
