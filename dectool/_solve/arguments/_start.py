"""Where the ranks of a solve start: at their initial points, or at the state of a history."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from dectool._history_file import read_part
from dectool._utils._optional import is_tensor
from dectool._utils._types import Array
from dectool.errors import ArgumentError
from dectool.problems import Problem
from dectool.problems._overrides import overrides

if TYPE_CHECKING:
    from dectool.algorithms._rank_states import Layout
    from dectool.history import History


class RankStart(NamedTuple):
    """What a rank starts from, or all ranks on "stacked".

    Attributes:
        x: A copy of its initial point; ``None`` in a resumed run.
        state: A copy of its stored state; empty in a new run.
        streams: The stored states of random generators, by rank.
        draws: Number of minibatches that it has drawn.
        previous: Its iterate at the last regular record, if there is one.
        evaluations: Number of per-sample gradients that it has evaluated.
        part: The file from which it is yet to read ``state`` and ``previous``, if any.
        layout: That of ``state``, if the history has it.
        inboxes: The messages in transit to all ranks, on an imperfect network.
    """

    x: Any
    state: dict[str, Any]
    streams: dict[int, dict[str, Any]]
    draws: int
    previous: Any
    evaluations: Any = 0
    part: Path | None = None
    layout: Layout | None = None
    inboxes: dict[str, Any] | None = None

    def read_part(self) -> RankStart:
        """Return the start with the values in its file."""
        if self.part is None:
            return self
        state, previous, layout = read_part(self.part)
        previous = state["x"].copy() if previous is None else previous
        return self._replace(state=state, previous=previous, part=None, layout=layout)


def select_start(start: Any, resume: History | None, rank: Any) -> RankStart:
    """Return the start of a rank or of all, given the points (n, dim) or one for all (1, dim)."""
    from dectool.algorithms._states import select, snapshot

    if resume is None:
        return RankStart(start.take(rank % len(start), 0), {}, {}, 0, None)
    ranks = np.atleast_1d(rank).tolist()
    streams = {i: resume._streams[i] for i in ranks} if resume._streams else {}
    draws = streams.get(ranks[0], {}).get("draws", resume.about["gradients"])
    evaluations = select_evaluations(resume, rank)
    first = RankStart(None, {}, streams, draws, None, evaluations, inboxes=resume._inboxes)
    if resume._parts:
        return first._replace(part=resume._parts[rank])
    state = snapshot(resume.state) if np.ndim(rank) else select(resume.state, rank)
    layout = None
    if (own := resume._rank_states) is not None:
        state = state if np.ndim(rank) else own.complete(state, rank)
        layout = own.get_layout(ranks[0])
    return first._replace(state=state, previous=find_previous(resume)[rank], layout=layout)


def select_evaluations(resume: History | None, rank: Any) -> Any:
    """Return the ``grad.evaluations`` that a rank, or all ranks, continue from."""
    if resume is None or resume._evaluations is None:
        return 0
    counts = resume._evaluations[rank]
    if np.ndim(rank) == 0:
        return int(counts)
    # An oracle of all ranks counts minibatches in one number.
    is_common = resume.about.get("batch_size") and (counts == counts[0]).all()
    return int(counts[0]) if is_common else counts


def find_previous(resume: History) -> Any:
    """Return the iterates (n, dim) to which the next "change" refers, if they were read."""
    if not resume._has_state:
        return None
    return resume.state.get("x") if resume._previous is None else resume._previous


def starting_points(problem: Problem, x0: Any) -> Array:
    r"""Return the initial iterates, (n, \*shape).

    Raises:
        ArgumentError: ``x0`` has another shape, or is not finite.
    """
    points = _check_points(problem, x0)
    return points if len(points) == problem.size else np.repeat(points, problem.size, axis=0)


def find_compact_start(problem: Problem, x0: Any) -> Array:
    """Return :func:`starting_points`, but only the first if all are equal."""
    is_own = any(overrides(problem._source, name) for name in ("initial", "_starts"))
    if x0 is None and not (is_own or overrides(problem, "initial")):
        first = problem.initial(0)
        if all(problem.initial(i).tobytes() == first.tobytes() for i in range(1, problem.size)):
            return first[None]
    points = _check_points(problem, x0)
    is_common = len(points) > 1 and all(x.tobytes() == points[0].tobytes() for x in points[1:])
    return points[:1].copy() if is_common else points


def _check_points(problem: Problem, x0: Any) -> Array:
    r"""Return a copy of the initial iterates: (n, \*shape), or (1, \*shape) if x0 is one point."""
    if x0 is None and overrides(problem, "initial"):
        # An override may be written for one rank, or only for the array of all.
        with suppress(AttributeError, IndexError, TypeError):
            x0 = [problem.initial(rank) for rank in range(problem.size)]
        if x0 is None or np.shape(x0[0]) != problem.shape:
            x0 = problem.initial(np.arange(problem.size))
    if x0 is None:
        return np.asarray(problem.initial(np.arange(problem.size)))
    if is_tensor(x0):
        x0 = x0.numpy(force=True)
    points = np.array(x0, dtype=np.float64 if np.asarray(x0).dtype.kind in "iub" else None)
    shape = (problem.size, *problem.shape)
    if points.shape == problem.shape:
        points = np.ascontiguousarray(points)[None]
    elif points.shape != shape:
        raise ArgumentError(
            f"x0 has shape {points.shape}; expected {shape} (one point for each rank), or "
            f"{problem.shape} (the same for all)"
        )
    if points.dtype.kind != "f" or not np.isfinite(points).all():
        raise ArgumentError(f"x0 (dtype {points.dtype}) must contain finite real numbers")
    return points
