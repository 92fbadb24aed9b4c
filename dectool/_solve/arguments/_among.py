"""The ranks by which a solve is judged: those of ``among=`` that are alive."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from dectool._display._html import shorten
from dectool._utils._checks import is_int
from dectool._utils._types import Array
from dectool.algorithms import TorchAlgorithm
from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.problems import Network, Problem
from dectool.problems.objectives._rank_subset import among as restrict
from dectool.problems.torch._network import require_network

if TYPE_CHECKING:
    from dectool.problems.torch.rounds._evaluated_model import ModelJudge


class Judged(NamedTuple):
    """Some ranks, and the problem that they have together.

    Attributes:
        problem: The mean of their local functions, which keeps its optimum once that is found.
        mask: Which ranks they are, (n,); ``None`` for all.
        rank: The ``measured_rank``, whose model is judged in place of theirs.
    """

    problem: Problem
    mask: Array | None
    rank: int | None = None

    def rows(self, X: Array) -> Array:
        """Return their rows of an array with one row per rank."""
        return X if self.mask is None else X[self.mask]

    def models(self, X: Array) -> Array:
        """Return the rows of the models that are judged."""
        return self.rows(X) if self.rank is None else X[[self.rank]]


def judged_by(problem: Problem, ranks: Collection[int] | None, rank: int | None = None) -> Judged:
    """Return one or more distinct ranks, by default all, with their problem."""
    if ranks is None or len(ranks) == problem.size:
        return Judged(problem, None, rank)
    mask = np.isin(problem.ranks, list(ranks))
    if isinstance(problem, Network) and problem._shard_of is not None:
        ranks = np.flatnonzero(mask & (problem._count_samples(slice(None)) > 0)).tolist()
    return Judged(restrict(problem, ranks) if len(ranks) else problem, mask, rank)


def create_judge(algorithm: Any, problem: Problem) -> ModelJudge | None:
    """Return what gives the judged model its buffers, if the ranks have models of their own."""
    if not isinstance(algorithm, TorchAlgorithm):
        return None
    from dectool.problems.torch.rounds._evaluated_model import ModelJudge  # it imports PyTorch

    return ModelJudge(algorithm, require_network(problem._source)._copies)


def check_measured_rank(algorithm: Any, size: int) -> int | None:
    """Return an algorithm's ``measured_rank``, or raise an ``ArgumentError``."""
    if (rank := algorithm.measured_rank) is None:
        return None
    if not (is_int(rank) and 0 <= rank < size):
        raise ArgumentError(
            f"{algorithm.name} has measured_rank = {rank!r}; use a rank from 0 to {size - 1}"
        )
    return int(rank)


def check_among(among: Any, size: int) -> list[int] | None:
    """Return the ranks that a collection of ranks or a boolean mask selects, in ascending order.

    Raises:
        ArgumentError: It selects no rank, one twice, or one that does not exist.
        ArgumentTypeError: It is neither.
    """
    if among is None:
        return None
    given = f"among={shorten(repr(among), 60)}"
    usage = f"pass ranks, such as range(1, {size}), or a boolean mask of length {size}"
    items = among.tolist() if hasattr(among, "tolist") else among
    if not isinstance(items, Collection) or isinstance(items, (str, bytes, Mapping)):
        raise ArgumentTypeError(f"{given} is a {type(among).__name__}; {usage}")
    if items and all(isinstance(item, (bool, np.bool_)) for item in items):
        if len(items) != size:
            raise ArgumentError(f"{given} is a mask of length {len(items)}; {usage}")
        items = [rank for rank, is_chosen in enumerate(items) if is_chosen]
    for item in items:
        if not is_int(item):
            raise ArgumentTypeError(f"{given} contains {item!r}, which is not a rank; {usage}")
        if not 0 <= item < size:
            raise ArgumentError(f"{given} contains {item}; use the ranks 0 to {size - 1}")
    if not items:
        raise ArgumentError(f"{given} selects no rank; {usage}")
    if len(set(items)) < len(items):
        raise ArgumentError(
            f"{given} contains a rank twice; list each once, or use True and False for a mask"
        )
    return sorted(map(int, items))
