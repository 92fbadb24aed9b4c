"""A step on the links of ``topology.imperfect``.

An idle rank runs the step too, so that all ranks make the same calls. Its result is dropped, and
its gradients and messages are taken out of the counts.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, final

import numpy as np

from dectool._batched._graph_breaks import NotVectorized
from dectool._user_code._vectorized import is_vectorized
from dectool._utils._origin import is_builtin
from dectool._vectorizer._idle_rows import IdleRows
from dectool._vectorizer._subset import SubsetOracle
from dectool.algorithms import GTSAGA
from dectool.algorithms._states import map_leaves, snapshot
from dectool.communicator.imperfect._operations import ImperfectOperations

if TYPE_CHECKING:
    from dectool._solve.arguments._start import RankStart
    from dectool.algorithms import Algorithm
    from dectool.communicator import Communicator
    from dectool.history import History
    from dectool.problems import Oracle
    from dectool.topology.schedules._links import Links

_RULES_DUE = 100
"""The number of steps in which each rule of ``receive=`` must have had its exchange."""


@final
class ImperfectSteps:
    """Takes the steps of a rank, or of all ranks on "stacked"; ``init`` keeps perfect links.

    Args:
        comm: The communicator.
        links: The network.
        algorithm: The algorithm.
        grad: The oracle.
        last: The number of steps at which the run ends.
        lines: The calling lines of the exchanges, if other objects have taken steps of this run.

    Attributes:
        on_idle: Gets the mask of the rows whose results have just been dropped.
    """

    def __init__(
        self,
        comm: Communicator,
        links: Links,
        algorithm: Algorithm,
        grad: Oracle,
        *,
        last: int = _RULES_DUE,
        lines: dict[Any, Any] | None = None,
    ) -> None:
        self.operations = ImperfectOperations(comm, links, {} if lines is None else lines)
        self.on_idle: Callable[[Any], None] | None = None
        self._comm = comm
        self._counts = grad.counts if type(grad) is SubsetOracle else grad._counts
        self._due = min(last, _RULES_DUE)
        self._latest: Any = None, None
        self._is_vectorized = is_vectorized(algorithm)
        self._is_regular = is_builtin(type(algorithm))  # a step makes all its exchanges or none
        self._rows = None
        if links.has_idle and comm._operations.lead:
            may_write = not is_builtin(type(algorithm)) or isinstance(algorithm, GTSAGA)
            is_batched = bool(links.seeds) or not self._is_vectorized  # as in any joint run
            self._rows = IdleRows(is_batched=is_batched, may_write=may_write)

    def resume(self, start: RankStart, history: History) -> None:
        """Continue with the messages that were in transit at the end of a history."""
        # A number that differs between single ranks has become an array, which the step misreads.
        has_numbers = any(
            np.shape(value) == (self._comm.size,)
            for value in start.state.values()
            if type(value) is np.ndarray
        )
        was_stacked = history.about.get("execution") == "vectorized"
        if self._rows is not None and self._is_vectorized and has_numbers and not was_stacked:
            raise NotVectorized("resumes a number that may differ between idle ranks", "")
        self.operations.load(start.inboxes or {}, history.step)

    def take(self, k: int, step: Callable[[Any], Any], state: Any) -> Any:
        """Return the state after step k, which ``step`` computes from the one before."""
        comm, ops = self._comm, self.operations
        ops.begin(k)
        evaluations = self._counts.evaluations
        before = state if self._rows is None else self._rows.keep(state)
        perfect = comm._operations, comm._latest
        comm._operations, comm._latest = ops, self._latest  # type: ignore[assignment]
        try:
            after = step(_copy(state) if ops.is_idle is True else state)
        finally:
            self._latest = comm._latest
            comm._operations, comm._latest = perfect
        ops.end()
        if k + 1 == self._due or self._is_regular:
            ops.check_rules()
        if ops.is_idle is True:
            self._counts.evaluations = evaluations
            return before
        if self._rows is None or not isinstance(after, Mapping):  # the caller reports the latter
            return after
        self._counts.evaluations = np.where(ops.is_idle, evaluations, self._counts.evaluations)
        if self.on_idle is not None:
            self.on_idle(ops.is_idle)
        return self._rows.select(ops.is_idle, after, before)


def _copy(state: Any) -> Any:
    """Return a copy in which the same fields are one array, so that a step computes the same."""
    copies: dict[int, Any] = {}
    return map_leaves(lambda leaf: copies.setdefault(id(leaf), snapshot(leaf)), state)
