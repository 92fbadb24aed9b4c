"""A resumable DataLoader for one rank's shard of a dataset."""

from __future__ import annotations

import itertools
import signal
import warnings
import weakref
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, final

import numpy as np
import torch
from numpy.typing import ArrayLike, NDArray
from torch.utils.data import DataLoader, IterableDataset, Sampler, default_collate, get_worker_info

from dectool._utils._checks import check_int
from dectool._utils._scopes import set_attribute
from dectool.communicator import Communicator, _loader_signals
from dectool.errors import ArgumentError, UnsupportedOperation
from dectool.optim._data import _rng
from dectool.optim._data._stream import ShardedStream
from dectool.problems.data._split import split
from dectool.problems.partition import Partitioner
from dectool.problems.torch._datasets import by_label, labels_of, opened

_RESERVED = ("sampler", "batch_sampler", "drop_last", "generator")

_Indices = Callable[[int, np.random.Generator], NDArray[np.intp]]
"""Returns a rank's samples in the order of an epoch, from the epoch and the rank's generator."""


def loader(
    dataset: Any,
    comm: Communicator,
    batch_size: int = 32,
    partition: str | Partitioner | Sequence[ArrayLike] = "shuffled",
    *,
    shuffle: bool | None = None,
    labels: ArrayLike | None = None,
    epoch: int = 0,
    complexity: ArrayLike | Callable[[Any], float] | None = None,
    random_level: float = 0.0,
    **options: Any,
) -> Loader:
    """Return a DataLoader for this rank's shard of a dataset; each iteration is one epoch.

    All ranks get the same number of batches. Pass the loader to :func:`save` and :func:`load` to
    resume in the middle of an epoch. A rank that rejoins continues at the batch of the others.

    **Map-style datasets.** Every batch is full, and the largest shard determines their number; a
    smaller shard wraps around. The order depends on the run's seed, the rank, the epoch and how
    many loaders the rank created before. The global RNGs of workers are seeded for each batch, so
    random augmentation is reproduced after a resume.

    **Load balancing.** With ``complexity``, ranks have no fixed shards. In each epoch the samples
    are sorted by complexity and dealt out in turn, so all ranks get batches of similar cost in the
    same step, and none is a straggler. This is BAGUA's ``LoadBalancingDistributedSampler``.

    **Iterable datasets.** Rank r of n gets samples r, r + n, ..., for any ``num_workers``. Every
    rank and worker reads the whole stream, with identically seeded global RNGs, so do expensive
    preprocessing in ``collate_fn``. The last two batches may be smaller, unless ``drop_last=True``.
    A sample is repeated only if a rank would have fewer samples than batches. If the dataset shards
    itself by rank and worker, pass ``partition="presharded"``; the number of batches may then
    differ between ranks (see :meth:`DistributedOptimizer.join`). Resuming replays the epoch up to
    the saved position.

    Args:
        dataset: A map-style or iterable PyTorch dataset; a tuple of arrays or tensors with one row
            per sample, such as ``(X, y)``; or a :class:`dectool.problems.Dataset`.
        comm: The rank's communicator.
        batch_size: Samples per batch and rank.
        partition: How a map-style dataset is sharded: "shuffled", "contiguous", "by_class",
            "dirichlet", a partitioner of :mod:`dectool.problems.partition`, or one index array per
            rank.
        shuffle: Whether to reshuffle a map-style dataset's shard in each epoch (the default). An
            iterable dataset keeps its own order.
        labels: One label per sample, for partitions by class. Default: the last array, the
            dataset's ``targets`` or ``labels``, or the last element of each sample, which loads all
            samples once.
        epoch: Index of the first epoch.
        complexity: The cost of each sample of a map-style dataset, such as its length; or a
            function of a sample that returns it, which loads all samples once.
        random_level: Noise added to the complexities when shuffling, as a fraction of their range:
            0 balances best, and 1 mixes samples most.
        **options: Arguments of :class:`torch.utils.data.DataLoader`, such as ``num_workers``.

    Raises:
        ArgumentError: A number is out of range, arrays differ in length, the partition leaves a
            rank without samples, or it needs indices that an iterable dataset does not have.
        ArgumentTypeError: ``dataset`` or ``partition`` has an unsupported type.

    Example:
        >>> import numpy as np, dectool
        >>> from dectool import optim
        >>> X, y = np.arange(10.0).reshape(10, 1), np.arange(10) % 2
        >>> def program(comm):
        ...     batches = optim.loader((X, y), comm, batch_size=2, partition="by_class")
        ...     return len(batches), {int(label) for _, labels in batches for label in labels}
        >>> dectool.run(program, n=2, backend="sim").values
        [(3, {0}), (3, {1})]
    """
    # Arrays have a leading axis over the ranks only on the stacked backend.
    if comm._operations.lead:
        raise UnsupportedOperation(
            f"backend {comm.backend!r} holds all ranks in one array, but a loader serves a single "
            "rank; use backend='sim' or 'mpi'"
        )
    is_stream = isinstance(dataset, IterableDataset)
    # Only a stream can have short batches; for other datasets the option is refused below.
    drop_last = is_stream and options.pop("drop_last", False)
    for name in _RESERVED:
        if name in options:
            raise ArgumentError(
                f"{name}= is set by the loader, so that all ranks get the same number of batches; "
                "leave it out, and use shuffle= and partition= to control the order"
            )
    batch_size = check_int("batch_size", batch_size, 1)
    epoch = check_int("epoch", epoch, 0)
    if complexity is not None and (is_stream or not _is_default(partition)):
        raise ArgumentError(
            "complexity= assigns samples to ranks by index, so it needs a map-style dataset and "
            "no partition=; omit one of them"
        )
    max_random_level = 0 if complexity is None else 1
    if not 0 <= random_level <= max_random_level:
        raise ArgumentError(f"random_level={random_level} must be from 0 to 1, with complexity=")
    if is_stream:
        _check_stream(partition, shuffle, labels)
        shard = None if partition == "presharded" else (comm.rank, comm.size)
        samples: Any = ShardedStream(dataset, shard, batch_size, drop_last)
        if options.get("persistent_workers"):
            # Persistent workers outlive an epoch, and must see the seeds of the next.
            samples.seeds.share_memory_()
        order = _EpochOrder(comm, epoch)
        # The stream forms the batches itself, so PyTorch only collates them.
        options |= {"batch_size": None, "collate_fn": options.get("collate_fn") or default_collate}
    else:
        samples, fetches_whole_batches = opened(dataset)
        count = len(samples)
        # Finding labels may load all samples, so a partition that ignores them gets zeros.
        sample_labels = (
            labels_of(samples, labels, count) if by_label(partition) else np.zeros(count)
        )
        parts = split(partition, sample_labels, comm.size)
        order = _EpochOrder(comm, epoch)
        shuffle = shuffle is None or shuffle
        indices: _Indices = partial(_from_shard, parts[comm.rank], shuffle)
        if complexity is not None:
            costs = _costs(samples, complexity)
            indices = partial(_balance, costs, comm, order, random_level if shuffle else None)
        sampler = _BatchSampler(
            indices,
            order,
            # Enough batches for the largest shard, rounded up.
            batches=-(-max(part.size for part in parts) // batch_size),
            batch_size=batch_size,
        )
        # Fetch a batch by one indexing operation, unless a collate_fn expects a list of samples.
        if fetches_whole_batches and "collate_fn" not in options:
            options |= {"sampler": sampler, "batch_size": None}
        else:
            options["batch_sampler"] = sampler
    # Without a generator, PyTorch draws the seed of its workers from the global one.
    result = Loader(samples, generator=torch.Generator(), **options)
    result._order = order
    # If this rank restarts, recovery moves its loaders to the position of a peer's.
    if (training := comm._operations.training) is not None:
        training.loaders.append(weakref.ref(result))
    return result


def _is_default(partition: Any) -> bool:
    return isinstance(partition, str) and partition == "shuffled"


def _from_shard(
    shard: NDArray[np.intp], shuffle: bool, epoch: int, rng: np.random.Generator
) -> NDArray[np.intp]:
    return rng.permutation(shard) if shuffle else shard


def _costs(samples: Any, complexity: Any) -> NDArray[np.float64]:
    """Return one finite number per sample."""
    if callable(complexity):
        complexity = [float(complexity(samples[i])) for i in range(len(samples))]
    costs = np.asarray(complexity, np.float64)
    if costs.shape != (len(samples),) or not np.isfinite(costs).all():
        raise ArgumentError(
            f"complexity has shape {costs.shape}, with {np.isfinite(costs).sum()} finite values; "
            f"pass one finite number for each of the {len(samples)} samples"
        )
    return costs


def _balance(
    costs: NDArray[np.float64],
    comm: Communicator,
    order: _EpochOrder,
    noise: float | None,
    epoch: int,
    rng: np.random.Generator,
) -> NDArray[np.intp]:
    """Return this rank's sample indices for an epoch, so that all ranks get similar costs.

    The samples are sorted by cost and cut into groups of one per rank. ``noise`` perturbs the costs
    by that fraction of their range, and the groups are shuffled; ``None`` does neither. All ranks
    must draw the same groups, so the rank's own generator ``rng`` is not used.
    """
    common_rng = np.random.default_rng(order.common_seed(epoch))
    groups = -(-len(costs) // comm.size)
    if noise is None:
        ranking = np.argsort(costs, kind="stable")
        group_order = np.arange(groups)
    else:
        # lexsort orders by its last key, the noisy cost, and breaks ties at random.
        ties, jitter = common_rng.random((2, len(costs)))
        ranking = np.lexsort((ties, costs + noise * np.ptp(costs) * jitter))
        group_order = common_rng.permutation(groups)
    # Rank r takes sample r of each group. The last group may be short; the modulo then repeats its
    # own samples, which keeps it balanced.
    starts = group_order * comm.size
    return np.asarray(ranking[starts + comm.rank % np.minimum(comm.size, len(costs) - starts)])


def _check_stream(partition: Any, shuffle: bool | None, labels: Any) -> None:
    """Raise for the options of :func:`loader` that an ``IterableDataset`` cannot follow."""
    if not isinstance(partition, str) or partition not in ("shuffled", "presharded"):
        raise ArgumentError(
            f"partition={partition!r:.60} needs a map-style dataset; for an IterableDataset omit "
            "it, or pass partition='presharded' if the dataset shards itself"
        )
    if labels is not None:
        raise ArgumentError("labels= needs a map-style dataset; omit it for an IterableDataset")
    if shuffle:
        raise ArgumentError(
            "shuffle=True needs a map-style dataset; omit it, and shuffle in the __iter__ of the "
            "IterableDataset"
        )


@final
class Loader(DataLoader[Any]):
    """A DataLoader that can resume in the middle of an epoch; created by :func:`loader`.

    The position counts the batches that the loop has received, not those that workers prefetched.
    """

    _order: _EpochOrder
    _position: dict[str, int] | None = None
    _moved = False

    def __iter__(self) -> Any:
        """Start the next epoch, or resume the one that was loaded."""
        order = self._order
        # It is set when a recovery moves the position during an iteration; see _move_to.
        self._moved = False
        epoch, first_batch = order.advance()
        position = {"epoch": epoch, "batch": first_batch}
        self._position = position
        # PyTorch draws the seeds of its workers from this loader's generator.
        seed, _ = order.randomness(epoch)
        self.generator.manual_seed(seed)
        stream = self.dataset if isinstance(self.dataset, ShardedStream) else None
        if stream is not None:
            # The first seed is equal on all ranks, which read the same stream; the second is this
            # rank's own.
            stream.seeds[0] = order.common_seed(epoch)
            stream.seeds[1] = seed
        handles_sigterm = callable(signal.getsignal(signal.SIGTERM))
        init = partial(_init_worker, self.worker_init_fn, handles_sigterm)
        with (
            # PyTorch may call the sampler's __iter__ twice; both calls read this fixed start.
            set_attribute(order, "starting", (epoch, first_batch)),
            # The user's worker_init_fn is wrapped only while PyTorch starts the workers.
            set_attribute(self, "worker_init_fn", init),
        ):
            batches = super().__iter__()
        if stream is not None and first_batch:
            # A stream cannot seek, so read and drop the batches that were consumed.
            with _rng.preserve():
                next(itertools.islice(batches, first_batch, first_batch), None)
        return self._count(batches, position)

    def _count(self, batches: Iterator[Any], position: dict[str, int]) -> Iterator[Any]:
        """Yield batches, and count them in ``position``, which :meth:`state_dict` reports."""
        for batch in batches:
            # A rejoin has moved the loader to a peer's position, so continue with a new iterator.
            if self._moved:
                yield from self
                return
            position["batch"] += 1
            yield batch
        position.update(epoch=position["epoch"] + 1, batch=0)

    def _move_to(self, position: dict[str, int]) -> None:
        """Continue at a peer's position, even in an iteration that has begun."""
        self.load_state_dict(position)
        self._moved = True

    def state_dict(self) -> dict[str, int]:
        """Return the position: the epoch, and the number of its batches that were consumed."""
        # Before the first iteration, or after a load, it is where the next iteration starts.
        position = self._position or {"epoch": self._order.epoch, "batch": self._order.first}
        epoch, batch = self._normalize(position)
        if batch and self.num_workers > 1 and not getattr(self, "in_order", True):
            warnings.warn(
                "with in_order=False, resuming in the middle of an epoch may repeat or skip "
                "batches; pass in_order=True",
                stacklevel=2,
            )
        return {"epoch": epoch, "batch": batch}

    def load_state_dict(self, state: dict[str, int]) -> None:
        """Set the position at which the next iteration starts."""
        self._order.epoch, self._order.first = self._normalize(state)
        self._position = None

    def _normalize(self, position: dict[str, int]) -> tuple[int, int]:
        """Return epoch and batch; the end of an epoch of known length is the start of the next."""
        if not isinstance(self.dataset, ShardedStream) and position["batch"] >= len(self):
            return position["epoch"] + 1, 0
        return position["epoch"], position["batch"]


def _init_worker(init: Callable[[int], None] | None, handles_sigterm: bool, worker: int) -> None:
    """Prepare a worker process, then call the user's ``worker_init_fn``."""
    # A rank that handles SIGTERM needs its workers to finish the step. Otherwise the signal ends
    # the rank too, and they need no protection.
    if handles_sigterm:
        _loader_signals.shelter_loader_worker()
    info = get_worker_info()
    if info is not None and isinstance(info.dataset, ShardedStream):
        info.dataset.enter_worker(info)
        # enter_worker may have changed the id; the user's function gets the one that it shows.
        worker = info.id
    if init is not None:
        init(worker)


_created: weakref.WeakKeyDictionary[Communicator, int] = weakref.WeakKeyDictionary()
"""Index of each rank's latest loader: every loader shuffles differently."""


@final
class _EpochOrder:
    """Where a loader's next iteration starts, and the randomness of each epoch.

    Attributes:
        epoch: Index of the next epoch.
        first: Index of its first batch.
        starting: Epoch and first batch while PyTorch creates an iterator. With workers it calls the
            sampler's ``__iter__`` twice, which must not advance the epoch twice.
    """

    def __init__(self, comm: Communicator, epoch: int) -> None:
        """Track where a loader's next iteration starts."""
        self._comm = comm
        # Index among this rank's loaders, so that each shuffles differently.
        self._number = _created.get(comm, -1) + 1
        _created[comm] = self._number
        self.epoch = epoch
        self.first = 0  # the batch at which that epoch starts, nonzero after a load
        # Epoch and first batch, only while PyTorch creates an iterator.
        self.starting: tuple[int, int] | None = None

    def advance(self) -> tuple[int, int]:
        """Return the epoch and first batch of a new iteration."""
        start = self.epoch, self.first
        self.epoch += 1
        self.first = 0
        return start

    def randomness(self, epoch: int) -> tuple[int, np.random.Generator]:
        """Return this rank's seed for workers, and its generator for shuffling."""
        rng = self._comm.rng(f"loader {self._number}", epoch)
        return int(rng.integers(2**63)), rng

    def common_seed(self, epoch: int) -> int:
        """Return a seed that is equal on all ranks, even if some created more loaders."""
        return int(np.random.default_rng([self._comm._clock.seed, epoch]).integers(2**63))


@final
class _BatchSampler(Sampler[Any]):
    """Yields the indices of ``batches`` full batches, wrapping around at the end of the epoch."""

    def __init__(
        self, indices: _Indices, order: _EpochOrder, *, batches: int, batch_size: int
    ) -> None:
        """Sample ``batches`` full batches per epoch, from the rank's ``indices(epoch, rng)``."""
        self._indices = indices
        self._order = order
        self._batches = batches
        self._batch_size = batch_size

    def __len__(self) -> int:
        return self._batches

    def __iter__(self) -> Iterator[list[int]]:
        # Loader.__iter__ has fixed the start, since PyTorch may call this twice. Otherwise the
        # sampler is iterated directly, and begins the next epoch itself.
        epoch, first = self._order.starting or self._order.advance()
        # Draw and drop the batches before ``first``, so that a resumed epoch has the same order.
        return itertools.islice(
            self._draw_batches(epoch, *self._order.randomness(epoch)), first, None
        )

    def _draw_batches(self, epoch: int, seed: int, rng: np.random.Generator) -> Iterator[list[int]]:
        """Yield an epoch's batches of indices; the shard is repeated to fill the last ones."""
        unused = np.zeros(0, np.intp)
        for batch in range(self._batches):
            while unused.size < self._batch_size:
                unused = np.concatenate([unused, self._indices(epoch, rng)])
            indices = _SeededIndices(unused[: self._batch_size].tolist())
            # A worker seeds its global RNGs from this, so augmentation is the same after a resume.
            indices.entropy = (seed, batch)
            yield indices
            unused = unused[self._batch_size :]


@final
class _SeededIndices(list[int]):
    """Indices of a batch that seed the worker which unpickles them, just before it loads them.

    Wrapping the dataset instead would change ``loader.dataset`` and ``get_worker_info().dataset``.
    """

    entropy: tuple[int, int]

    def __reduce__(self) -> tuple[Any, ...]:
        return _seed_worker, (list(self), self.entropy)


def _seed_worker(indices: list[int], entropy: tuple[int, int]) -> list[int]:
    if get_worker_info() is not None:
        _rng.seed(*entropy)
    return indices
