"""Which processes evaluate a problem, and the loading of shards that a function provides."""

from __future__ import annotations

from contextlib import AbstractContextManager
from functools import partial
from typing import Any

import numpy as np

from dectool._device_arrays._placement import leave_device
from dectool._solve._rng_positions import SideStreams
from dectool._user_code._caches import check_caches, holds_caches
from dectool._utils._origin import is_builtin
from dectool._utils._unpickling import unpickle_result
from dectool.backends._jobs._pickling import dumps
from dectool.communicator import Communicator
from dectool.errors import ArgumentError
from dectool.problems import Network, Problem
from dectool.problems._overrides import overrides
from dectool.problems.data._names import find_names
from dectool.problems.objectives._on_demand import NO_SAMPLES, get_loader, refuse_loading

_GLOBAL = (
    "objective", "gradient", "gap", "_objective", "_gradient", "_value_and_gradient", "_metrics",
)  # fmt: skip
"""The methods that evaluate all local functions at once."""


def loads_shards(problem: Problem) -> bool:
    """Return whether a function loads the problem's shards."""
    return get_loader(problem) is not None


def has_global_code(problem: Problem) -> bool:
    """Return whether the user has overridden a method that evaluates all local functions."""
    return any(overrides(part, name) for part in (problem, problem._source) for name in _GLOBAL)


def is_local(problem: Problem, *, optimum: bool) -> bool:
    """Return whether a real process should evaluate only its own local function."""
    if has_global_code(problem):
        return False
    return loads_shards(problem) or not (optimum or is_builtin(type(problem._source)))


def forbid_search() -> AbstractContextManager[object]:
    """Return a context in which the optimum cannot be searched on shards that a function loads."""
    return refuse_loading(
        "the search for the optimum needs all shards, and a real process loads only its own. Pass "
        "the minimizer to from_functions as optimum= and use neither among= nor a penalty, which "
        "change it; or judge the run by 'grad_norm'"
    )


@holds_caches
def load_shards(problem: Problem, rank: int | None = None, local_size: int | None = None) -> None:
    """Load the shard of a rank, or all, if a function provides them; the same in every process.

    ``local_size`` is the number of real processes that share the memory of the rank's node.
    """
    source = problem._source
    check_caches(source)
    loader = get_loader(problem)
    if loader is None or loader.whole is not None:
        return
    if rank is not None and source.size != problem.size:  # the problem has only some of its ranks
        return
    check_caches(loader)
    loader.sharers = local_size
    ranks = [*range(source.size)] if rank is None else [rank]
    shards = [*map(loader.load, ranks)]
    if rank is not None:
        loader.names = loader.names or loader.sent_names
        if loader.names is None and find_names(shards[0]):  # share_summaries brings the others'
            return
    _open_shards(source, loader.seed, ranks)


def _open_shards(source: Problem, seed: int, ranks: list[int]) -> None:
    # The first use of the shards checks the user's gradient, which may draw random numbers.
    SideStreams(source, seed, source.size).call(partial(source._count_samples, ranks))


def share_summaries(comm: Communicator, problem: Problem) -> None:
    """Tell each rank what it needs to know of the other shards; collective.

    That is their names and hashes, the size of the largest, to which gradients are padded, and the
    samples from which a network takes the running statistics of the averaged model.
    """
    if (loader := get_loader(problem)) is None:
        return
    source = problem._source
    if source.size == problem.size:
        loader.compare([comm.rank], partial(_concatenate_lists, comm))
        _open_shards(source, loader.seed, [comm.rank])
    counts = problem.smooth._count_samples([comm.rank])
    own = np.ones(1, np.int64) if counts is None else counts
    with leave_device():
        loader.largest = int(comm.allreduce(own, "max")[0])
    if not loader.largest:
        raise ArgumentError(NO_SAMPLES)
    if isinstance(source, Network) and source.size == problem.size:
        loader.common = _concatenate_lists(comm, source._select_common(comm.rank))


def _concatenate_lists(comm: Communicator, own: list[Any]) -> list[Any]:
    """Return the items of all ranks; collective."""
    data = np.frombuffer(dumps(own), np.uint8)
    with leave_device():
        longest = int(comm.allreduce(np.array([data.size]), "max")[0])
        rows = comm.allgather(np.pad(data, (0, longest - data.size)))  # pickle ignores the padding
    return [item for row in rows for item in unpickle_result(row.tobytes(), "communicator")]
