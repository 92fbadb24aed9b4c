"""A problem whose shards are loaded by the processes that evaluate them."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence, Sized
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any, NamedTuple, final

import numpy as np
from numpy.typing import NDArray

from dectool._user_code._caches import (
    CacheOwner,
    KeptResults,
    follows_edits,
    has_lost_source,
)
from dectool._user_code._draw_log import DrawLog, find_failure
from dectool._user_code._files import ReadFiles
from dectool._user_code._generators import OwnGenerators
from dectool._user_code._global_generators import seed_globals
from dectool._user_code._inputs import Change
from dectool.errors import ArgumentError
from dectool.problems._arrays import FloatArray, IndexArray, Rows
from dectool.problems._finite_sum import FiniteSum
from dectool.problems._problem import Curvature, Problem
from dectool.problems.data._names import Names, align, find_names, unite
from dectool.problems.objectives._overlap import Sketch, check_overlap, sketch_samples

NO_SAMPLES = "the function that loads the shards returns no samples for any rank"

_refusal: ContextVar[str] = ContextVar("refusal", default="")


def refuse_loading(message: str) -> AbstractContextManager[object]:
    """Raise an ``ArgumentError`` if the block needs a shard that this process has not loaded."""
    return _refusal.set(message)


class Summary(NamedTuple):
    """The names in a shard, and the hashes of its samples if its loading drew random numbers."""

    names: Names | None
    hashes: NDArray[np.uint64] | None


@final
class Loader(CacheOwner):
    """The user's function, and what it has loaded.

    A pickle or a key has no shards, unless their source has been freed.

    It has slots so that the search for the generators of a run does not enter it: loading is no
    part of a step.

    Args:
        function: Returns the shard of a rank.
        seed: Seed of the generators that the function does not create itself.

    Attributes:
        shards: The loaded shards, by rank.
        files: The files that each of them was read from.
        names: The classes and columns of all shards together, once they are known.
        sent_names: Those of the loader that this one is a copy of.
        test: A network's test set, with these names.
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
        "_generators",
        "_is_compared",
        "_orphans",
        "common",
        "files",
        "function",
        "largest",
        "names",
        "seed",
        "sent_names",
        "shards",
        "sharers",
        "single",
        "test",
        "whole",
    )

    def __init__(self, function: Callable[[int], Any], seed: int) -> None:
        self.function = function
        self.seed = seed
        self.sharers: int | None = None
        self.sent_names: Names | None = None
        self._draws = DrawLog()
        self._edit_watch = None
        self._orphans: dict[int, Any] = {}  # the shards whose source has been freed
        if type(function) is KeptResults and function.until_edit:
            self.function = function.function
            self._orphans = function.results
        self._reset()

    def _reset(self) -> None:
        """Start without shards, and without all that is derived from them."""
        self.shards: dict[int, Any] = {}
        self.files: dict[int, ReadFiles] = {}
        self.single: dict[int, Any] = {}
        self.whole: Problem | None = None
        self.largest: int | None = None
        self.common: list[Any] | None = None
        self.names: Names | None = None
        self.test: Any = None
        self._is_compared = False
        self._generators: OwnGenerators | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        function = self.function
        if self._orphans:
            function = KeptResults(function, self._orphans, until_edit=True)
        # A copy loads the same shards, even if the user's generators have advanced since.
        slots = {"_generators": self._generators, "sent_names": self.names}
        state = {name: value for name, value in slots.items() if value}
        return Loader, (function, self.seed), (None, state) if state else None

    def _describe_state(self) -> None:
        """Leave what has been loaded out of keys."""

    def _list_cache_inputs(self) -> dict[str, Any]:
        return {"function": self.function}

    def _outlive_changes(self, changes: list[Change]) -> bool:
        shards = self._orphans | self.shards
        ranks = sorted(rank for rank in shards if not is_empty(shards[rank]))
        trial = partial(find_failure, "data", self.function, ranks, is_empty)
        if not (shards and has_lost_source(self, changes, trial, had_none=bool(self._orphans))):
            self._orphans = {}
            return False
        self._orphans = shards
        return True

    def _name_caches(self) -> str:
        return "the loaded shards of a problem" if self.shards or self._orphans else ""

    def _keep_results(self) -> None:
        self.function = KeptResults(self.function, self._orphans | self.shards)

    def _drop_caches(self) -> None:
        self._draws.note_edit()
        if self.shards:
            self._orphans = {}
            self._reset()

    def _has_edited_files(self) -> bool:
        # Any file outdates all shards: behind a cache of the user's, one rank reads it for all.
        return any(files.find_changed() for files in self.files.values())

    @follows_edits
    def open(self, ranks: Sequence[int], size: int) -> dict[int, Any]:
        """Return the shards of some of ``size`` ranks, with common classes and columns."""
        shards = {rank: self.load(rank) for rank in ranks}
        needs_names = self.names is None and any(map(find_names, shards.values()))
        if not self._is_compared and (needs_names or len(self.shards) == size):
            self.compare(range(size), lambda summaries: summaries)
        return {rank: align(shards[rank], self.names, f"shard {rank}") for rank in ranks}

    def find_names(self, size: int) -> Names | None:
        """Return the names of all shards; one with samples shows whether they have any."""
        for rank in [] if self._is_compared else [*self.shards, *range(size)]:
            if not is_empty(self.open([rank], size)[rank]):
                break
        return self.names

    def compare(self, ranks: Sequence[int], gather: Callable[[list[Any]], list[Summary]]) -> None:
        """Find the names of all shards, and check that no random split makes them overlap.

        Args:
            ranks: The ranks of this process.
            gather: Returns the summaries of all ranks, given those of ``ranks``.
        """
        own = []
        sketches = {}
        for rank in ranks:
            shard = self.load(rank)
            if rank in self._draws:
                sketches[rank] = self._sketch(shard)
            hashes = sketches[rank].shorten() if rank in sketches else None
            own.append(Summary(find_names(shard), hashes))
        summaries = gather(own)
        if sketches:
            drawn = [one.hashes for one in summaries if one.hashes is not None]
            check_overlap(drawn, sketches, self._redraw)
        self.names = unite(one.names for one in summaries)
        self._is_compared = True

    def _sketch(self, shard: Any) -> Sketch:
        with self._seed("sketch"):  # it may read samples with random transforms
            return sketch_samples(shard)

    def _redraw(self, rank: int, trial: int) -> Sketch:
        with self._seed((rank, trial)):
            shard = self.function(rank)
        return self._sketch(shard)

    @contextmanager
    def _seed(self, holder: Hashable) -> Iterator[None]:
        """Seed the generators that the function does not create itself, and restore them."""
        if self._generators is None:
            self._generators = OwnGenerators(self.function, self.seed)
        try:
            self._generators.turn(holder)
            with seed_globals(self.seed, f"shard {holder}"):
                yield
        finally:
            self._generators.forget()

    def load(self, rank: int) -> Any:
        """Return what the function gives for a rank; the caller has checked for edits."""
        if rank not in self.shards:
            if message := _refusal.get():
                raise ArgumentError(message)
            files = ReadFiles()
            try:
                with self._seed(rank), files.watch():
                    shard = self._orphans.get(rank)
                    if rank not in self._orphans:
                        shard = self._draws.call(self.function, rank)
            except Exception as error:
                error.add_note(f"in data({rank}), which loads the shard of rank {rank}")
                raise
            self.shards[rank] = shard
            self.files[rank] = files
        return self.shards[rank]


def is_empty(shard: Any) -> bool:
    """Return whether a shard has no samples."""
    if isinstance(shard, dict):
        return all(map(is_empty, shard.values()))
    if isinstance(shard, tuple | list):
        return all(map(is_empty, shard))
    if hasattr(shard, "shape"):
        return 0 in shard.shape
    return shard is None or (isinstance(shard, Sized) and not len(shard))


class LoadsShards(FiniteSum):
    """A problem whose shards may come from a function of the rank."""

    _loader: Loader | None = None

    def _count_largest(self) -> int:
        told = None if self._loader is None else self._loader.largest
        return told or super()._count_largest()


def get_loader(problem: Problem) -> Loader | None:
    """Return the loader of a problem's shards, if a function provides them."""
    source = problem._source
    return source._loader if isinstance(source, LoadsShards) else None


class FunctionProblem(FiniteSum):
    """A result of :func:`from_functions`: its optimum and constants are known if they are given."""

    _optimum: NDArray[np.float64] | None
    _constants: Curvature | None

    def __repr__(self) -> str:
        return f"from_functions({self.name}, n={self.size}, shape={self.shape})"

    @property
    def has_optimum(self) -> bool:
        """Whether the optimum was given."""
        return self._optimum is not None

    @property
    def _is_editable(self) -> bool:
        return True

    @property
    def _has_own_code(self) -> bool:
        return True

    @property
    def _has_curvature(self) -> bool:
        return self._constants is not None

    def _curvature(self) -> Curvature:
        assert self._constants is not None
        return self._constants

    def _solve(self) -> NDArray[np.float64]:
        return super()._solve() if self._optimum is None else self._optimum.flatten()


@final
class OnDemand(FunctionProblem, LoadsShards):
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

    def _drop_caches(self) -> None:
        super()._drop_caches()
        for part in self._list_parts():
            part._drop_caches()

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
                    loader.single[rank] = self._create(loader.open([rank], self.size))
                return loader.single[rank], [0] * len(ranks)
            loader.whole = self._create(loader.open(range(self.size), self.size))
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

    def _values(self, X: FloatArray, rows: Rows) -> FloatArray:
        part, within = self._select(rows)
        return part._values(X, within)

    def _grads(self, X: FloatArray, rows: Rows) -> FloatArray:
        part, within = self._select(rows)
        return part._grads(X, within)

    def _products(self, X: FloatArray, V: FloatArray, rows: Rows, chosen: IndexArray | None) -> Any:
        part, within = self._select(rows)
        return part._products(X, V, within, chosen)

    def _hessians(self, X: FloatArray, rows: Rows) -> FloatArray:
        part, within = self._select(rows)
        return part._hessians(X, within)

    def _batch_values(self, X: FloatArray, rows: Rows, chosen: IndexArray) -> FloatArray:
        part, within = self._select(rows)
        return part._batch_values(X, within, chosen)

    def _batch_grads(self, X: FloatArray, rows: Rows, chosen: IndexArray) -> FloatArray:
        part, within = self._select(rows)
        return part._batch_grads(X, within, chosen)
