"""A problem whose shards are loaded by the processes that evaluate them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cached_property, partial
from typing import Any, final

import numpy as np
from numpy.typing import NDArray

from dectool._user_code._caches import (
    CacheOwner,
    KeptResults,
    export_state,
    follows_edits,
    has_lost_source,
)
from dectool._user_code._files import ReadFiles
from dectool._user_code._inputs import Change
from dectool.errors import ArgumentError
from dectool.problems._arrays import FloatArray, IndexArray, Rows
from dectool.problems._finite_sum import FiniteSum
from dectool.problems._problem import Curvature, Problem

_refusal: ContextVar[str] = ContextVar("refusal", default="")


@contextmanager
def refuse_loading(message: str) -> Iterator[None]:
    """Raise an ``ArgumentError`` if the block needs a shard that this process has not loaded."""
    token = _refusal.set(message)
    try:
        yield
    finally:
        _refusal.reset(token)


@final
class Loader(CacheOwner):
    """The user's function, and what it has loaded.

    A pickle or a key has only the function, unless the source of the shards has been freed.

    It has slots so that the search for the generators of a run does not enter it: loading is no
    part of a step.

    Args:
        function: Returns the shard of a rank.
        seed: Seed of the generators that the function does not create itself.

    Attributes:
        shards: The loaded shards, by rank.
        files: The files that each of them was read from.
        drawn: The ranks whose shards drew random numbers that no run had seeded.
        single: What the problem has made of single shards, by rank.
        whole: The problem of all shards, once several ranks have been evaluated together.
        largest: Number of samples in the largest shard, if the ranks have told each other.
        sharers: Number of shards on this node, if this is a real process.
        common: The samples that real processes have sent each other for running statistics.
    """

    __slots__ = (
        "__weakref__",
        "_draws",
        "_edit_watch",
        "_orphans",
        "common",
        "drawn",
        "files",
        "function",
        "largest",
        "seed",
        "shards",
        "sharers",
        "single",
        "whole",
    )

    def __init__(self, function: Callable[[int], Any], seed: int) -> None:
        from dectool.communicator._draw_log import DrawLog  # it imports the compressors

        self.function = function
        self.seed = seed
        self.shards: dict[int, Any] = {}
        self.files: dict[int, ReadFiles] = {}
        self.single: dict[int, Any] = {}
        self.whole: Problem | None = None
        self.largest: int | None = None
        self.sharers: int | None = None
        self.common: list[Any] | None = None
        self.drawn: set[int] = set()
        self._draws = DrawLog()
        self._edit_watch = None
        self._orphans: dict[int, Any] = {}  # the shards whose source has been freed
        if type(function) is KeptResults and function.until_edit:
            self.function = function.function
            self._orphans = function.results

    def __reduce__(self) -> tuple[Any, ...]:
        if self._orphans:
            return Loader, (KeptResults(self.function, self._orphans, until_edit=True), self.seed)
        return Loader, (self.function, self.seed)

    def _list_cache_inputs(self) -> dict[str, Any]:
        return {"function": self.function}

    def _outlive_changes(self, changes: list[Change]) -> bool:
        from dectool.communicator._draw_log import find_failure  # it imports the compressors

        shards = self._orphans | self.shards
        trial = partial(find_failure, "data", self.function, sorted(shards), _is_empty)
        if not (shards and has_lost_source(self, changes, trial, had_none=bool(self._orphans))):
            self._orphans = {}
            return False
        self._orphans = shards
        self.drawn.clear()
        return True

    def _name_caches(self) -> str:
        return "the loaded shards of a problem" if self.shards or self._orphans else ""

    def _keep_results(self) -> None:
        self.function = KeptResults(self.function, self._orphans | self.shards)

    def _drop_caches(self) -> None:
        self._draws.note_edit()
        if self.shards:
            self._orphans = {}
            self.shards.clear()
            self.files.clear()
            self.single.clear()
            self.whole = None
            self.largest = None
            self.common = None

    def _has_edited_files(self) -> bool:
        # Any file outdates all shards: behind a cache of the user's, one rank reads it for all.
        return any(files.find_changed() for files in self.files.values())

    @follows_edits
    def load_unseeded(self, ranks: Sequence[int]) -> dict[int, Any]:
        """Return the shards of some ranks, and note those whose loading draws random numbers."""
        for rank in ranks:
            if rank not in self.shards:
                is_repeated = rank in self._draws
                self.load(rank)
                if rank in self._draws and not is_repeated:
                    self.drawn.add(rank)
        return {rank: self.shards[rank] for rank in ranks}

    def load(self, rank: int) -> Any:
        """Return the shard of a rank; the caller has checked for edits."""
        if rank not in self.shards:
            if message := _refusal.get():
                raise ArgumentError(message)
            files = ReadFiles()
            try:
                with files.watch():
                    shard = self._orphans.get(rank)
                    if shard is None:
                        shard = self._draws.call(self.function, rank)
            except Exception as error:
                error.add_note(f"in data({rank}), which loads the shard of rank {rank}")
                raise
            if shard is None:
                raise ArgumentError(f"data({rank}) returned None; it must return the rank's shard")
            self.shards[rank] = shard
            self.files[rank] = files
            if rank not in self._draws:
                self.drawn.discard(rank)
        return self.shards[rank]


def _is_empty(shard: Any) -> bool:
    if isinstance(shard, dict):
        return all(map(_is_empty, shard.values()))
    if isinstance(shard, tuple | list):
        return all(map(_is_empty, shard))
    return shard is None or 0 in getattr(shard, "shape", ())


class LoadsShards(FiniteSum):
    """A problem whose shards may come from a function of the rank."""

    _loader: Loader | None = None

    def __getstate__(self) -> dict[str, Any]:
        state = export_state(self)
        return state | {"_lost_draws": True} if self._loader and self._loader.drawn else state

    @cached_property  # fingerprints leave out cached properties
    def _lost_draws(self) -> bool:
        """Whether it is the copy of a problem whose shards cannot be loaded again as they were."""
        return False

    def _count_largest(self) -> int:
        told = None if self._loader is None else self._loader.largest
        return told or super()._count_largest()


def get_loader(problem: Problem) -> Loader | None:
    """Return the loader of a problem's shards, if a function provides them."""
    source = problem._source
    return source._loader if isinstance(source, LoadsShards) else None


@final
class OnDemand(LoadsShards):
    """The result of :func:`from_functions` for a function of the rank.

    It passes each call to an ordinary problem: that of one rank's shard, or that of all shards once
    several ranks are evaluated together, as in a simulation.

    Args:
        create: Returns the problem of some shards, given by rank.
        loader: Loads the shards.
        size: Number of ranks n.
        shape: Shape of one rank's variable.
        optimum: The minimizer, if it is known.
        curvature: The smoothness and strong convexity constants, if they are known.
        name: Name for tables and messages.
    """

    _loader: Loader

    def __init__(
        self,
        create: Callable[[dict[int, Any]], Problem],
        loader: Loader,
        size: int,
        shape: tuple[int, ...],
        optimum: NDArray[np.float64] | None,
        curvature: Curvature | None,
        name: str,
    ) -> None:
        super().__init__(size, shape, name)
        self._create = create
        self._loader = loader
        self._optimum = optimum
        self._constants = curvature

    def __repr__(self) -> str:
        return f"from_functions({self.name}, n={self.size}, shape={self.shape})"

    @property
    def has_optimum(self) -> bool:
        """Whether the optimum was given."""
        return self._optimum is not None

    @property
    def _is_editable(self) -> bool:
        return True

    def _drop_caches(self) -> None:
        super()._drop_caches()
        for part in self._list_parts():
            part._drop_caches()

    @property
    def _has_own_code(self) -> bool:
        return True

    @property
    def _has_curvature(self) -> bool:
        return self._constants is not None

    @property
    def _has_samples(self) -> bool:
        """Whether the shards have samples; that is assumed until one is loaded."""
        return all(part._has_samples for part in self._list_parts())

    @property
    def _takes_batches(self) -> bool:
        whole = self._loader.whole
        return whole is not None and whole._takes_batches

    def _list_parts(self) -> Iterable[Problem]:
        loader = self._loader
        return loader.single.values() if loader.whole is None else [loader.whole]

    def _select(self, rows: Rows | Sequence[int]) -> tuple[Problem, Any]:
        """Return a problem that has the shards of some ranks, and their rows in it."""
        loader = self._loader
        if loader.whole is None:
            ranks = self._ranks[rows].tolist()
            if len(set(ranks)) == 1:
                rank = ranks[0]
                if rank not in loader.single:
                    loader.single[rank] = self._create(loader.load_unseeded([rank]))
                return loader.single[rank], [0] * len(ranks)
            loader.whole = self._create(loader.load_unseeded(range(self.size)))
            loader.single.clear()
        return loader.whole, rows

    def _count_samples(self, rows: Rows | Sequence[int]) -> IndexArray | None:
        part, within = self._select(rows)
        return part._count_samples(within)

    def _get_gradient_parts(self, rank: int) -> dict[str, Any]:
        if rank not in self._loader.shards:
            return {}
        part, (within,) = self._select([rank])
        return part._get_gradient_parts(within)

    def _explain_cpu_only(self) -> str:
        return next(filter(None, (part._explain_cpu_only() for part in self._list_parts())), "")

    def _curvature(self) -> Curvature:
        assert self._constants is not None
        return self._constants

    def _solve(self) -> NDArray[np.float64]:
        return super()._solve() if self._optimum is None else self._optimum.flatten()

    def _values(self, X: FloatArray, rows: Rows) -> FloatArray:
        part, within = self._select(rows)
        return part._values(X, within)

    def _grads(self, X: FloatArray, rows: Rows) -> FloatArray:
        part, within = self._select(rows)
        return part._grads(X, within)

    def _hessians(self, X: FloatArray, rows: Rows) -> FloatArray:
        part, within = self._select(rows)
        return part._hessians(X, within)

    def _batch_values(self, X: FloatArray, rows: Rows, chosen: IndexArray) -> FloatArray:
        part, within = self._select(rows)
        return part._batch_values(X, within, chosen)

    def _batch_grads(self, X: FloatArray, rows: Rows, chosen: IndexArray) -> FloatArray:
        part, within = self._select(rows)
        return part._batch_grads(X, within, chosen)
