"""Which processes evaluate a problem, and the loading of shards that a function provides."""

from __future__ import annotations

from contextlib import AbstractContextManager
from functools import partial
from typing import TYPE_CHECKING

import numpy as np

from dectool._experiments.solving._streams import SideStreams
from dectool._user_code._caches import check_caches, holds_caches
from dectool._user_code._generators import OwnGenerators
from dectool._utils._origin import is_builtin
from dectool._utils._warnings import warn
from dectool.communicator._generators import seed_globals
from dectool.problems import Problem
from dectool.problems._overrides import overrides
from dectool.problems.objectives._on_demand import OnDemand, refuse_loading

if TYPE_CHECKING:
    from dectool.communicator import Communicator

_GLOBAL = (
    "objective", "gradient", "gap", "_objective", "_gradient", "_value_and_gradient", "_metrics",
)  # fmt: skip
"""The methods that evaluate all local functions at once."""


def loads_shards(problem: Problem) -> bool:
    """Return whether a function loads the problem's shards."""
    return isinstance(problem._source, OnDemand)


def is_local(problem: Problem, *, optimum: bool) -> bool:
    """Return whether a real process should evaluate only its own local function."""
    source = problem._source
    if any(overrides(part, name) for part in (problem, source) for name in _GLOBAL):
        return False
    return loads_shards(problem) or not (optimum or is_builtin(type(source)))


def forbid_search() -> AbstractContextManager[None]:
    """Return a context in which the optimum cannot be searched on shards that a function loads."""
    return refuse_loading(
        "the search for the optimum needs all shards, and a real process loads only its own. Pass "
        "the minimizer to from_functions as optimum= and use neither among= nor a penalty, which "
        "change it; or judge the run by 'grad_norm'"
    )


def warn_of_drawn_shards(problem: Problem, *, starts_processes: bool) -> None:
    """Warn if a run loads shards again that have drawn other random numbers before it."""
    source = problem._source
    if not isinstance(source, OnDemand):
        return
    if "_lost_draws" in vars(source) or (starts_processes and source._loader.drawn):
        warn(
            f"the shards of {source!r} drew random numbers when they were loaded before this run, "
            "as by problem.optimum. The run's processes load them again with their own seeds, and "
            "may get other data; draw from np.random.default_rng(rank) in the function data"
        )


@holds_caches
def load_shards(problem: Problem, rank: int | None = None) -> None:
    """Load the shard of a rank, or all, if a function provides them; the same in every process."""
    source = problem._source
    check_caches(source)
    if not isinstance(source, OnDemand) or source._loader.whole is not None:
        return
    if rank is not None and source.size != problem.size:  # the problem has only some of its ranks
        return
    loader = source._loader
    ranks = range(source.size) if rank is None else [rank]
    generators = OwnGenerators(loader.function, loader.seed)
    try:
        for owner in ranks:
            generators.turn(owner)
            with seed_globals(loader.seed, f"shard {owner}"):
                loader.load(owner)
    finally:
        generators.forget()
    # The first use of the shards checks the user's gradient, which may draw random numbers.
    SideStreams(source, loader.seed, source.size).call(partial(source._count_samples, [*ranks]))


def share_largest(comm: Communicator, problem: Problem) -> None:
    """Tell each rank the size of the largest shard, to which gradients are padded; collective."""
    source = problem._source
    if isinstance(source, OnDemand):
        counts = problem.smooth._count_samples([comm.rank])
        own = np.ones(1, np.int64) if counts is None else counts
        source._loader.largest = int(comm.allreduce(own, "max")[0])
