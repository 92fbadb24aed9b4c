"""Detection of shards that overlap because each call of their function splits the data anew."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sized
from hashlib import sha256
from typing import Any, NamedTuple, cast

import numpy as np
from numpy.typing import NDArray
from scipy import sparse

from dectool._user_code.hashing._fingerprint import fingerprint
from dectool.errors import ArgumentError

_Hashes = NDArray[np.uint64]

_INDICES = re.compile(r"ind(ex|ices|s)|idx|^_?ids$")
"""Names of the attribute in which a subset, such as PyTorch's ``Subset``, lists its samples."""
_MOST_COMPARED = 8192
"""Number of hashes that a rank tells the others. The smallest are a consistent random sample."""
_ODD = np.uint64(0x9E3779B97F4A7C15)


class Sketch(NamedTuple):
    """The identities of a shard's samples.

    Attributes:
        hashes: One for each sample.
        unique: Those that chance cannot repeat: of indices, or of real numbers with many digits.
        sums: For each sample, a number that flipping or rotating its inputs does not change;
            ``None`` for a subset or a concatenation.
    """

    hashes: _Hashes
    unique: _Hashes
    sums: NDArray[Any] | None = None

    def shorten(self) -> _Hashes:
        """Return the hashes that are compared between ranks."""
        return np.sort(self.hashes)[:_MOST_COMPARED]


def sketch_samples(shard: Any) -> Sketch:
    """Return the sketch of a shard, from its indices or else its arrays; empty if it has none."""
    if (subset := _find_indices(shard)) is not None:
        dataset, indices = subset
        # Subsets of different datasets have no common samples, whatever their indices.
        probed = np.linspace(0, len(dataset) - 1, 8, dtype=int).tolist()
        rows = getattr(dataset, "iloc", dataset)
        origin = _hash(_encode_rows([[rows[j] for j in probed]]), 0)
        hashes = (indices.astype(np.uint64) + origin) * _ODD
        return Sketch(hashes, hashes)
    if isinstance(parts := _read_attributes(shard).get("datasets"), list):  # a ConcatDataset
        every, unique, _ = zip(*map(sketch_samples, parts), strict=True)
        return Sketch(np.concatenate(every), np.concatenate(unique))
    columns = _list_columns(shard) or [np.empty((0, 1), np.uint8)]
    columns = [column for column in columns if count_rows(column) == count_rows(columns[0])]
    encoded = [*map(_encode_rows, columns)]
    hashes = np.sum([_hash(rows, seed) for seed, rows in enumerate(encoded)], 0, np.uint64)
    is_real = np.zeros(len(hashes), bool)
    for column in columns:
        if isinstance(column, np.ndarray) and column.dtype.kind == "f" and column.size:
            values = column.reshape(len(column), -1)[:, :: -(-column[0].size // 16)]
            if np.unique(values[:256]).size >= np.unique(hashes[:256]).size:
                is_real |= (values != values.round(4)).any(axis=1)
    return Sketch(hashes, hashes[is_real], encoded[0].sum(axis=1))


def _find_indices(shard: Any) -> tuple[Any, NDArray[np.int64]] | None:
    """Return the dataset of a subset, and the indices of its samples in it."""
    attributes = _read_attributes(shard)
    size = count_rows(shard)
    datasets = [
        one
        for one in attributes.values()
        if hasattr(one, "__getitem__") and (count_rows(one) > size or _read_attributes(one))
    ]
    for name, given in attributes.items():
        if not _INDICES.search(name) or count_rows(given) != size:
            continue
        items = given.tolist() if hasattr(given, "tolist") else given
        indices = np.asarray(() if any(map(count_rows, items)) else items)
        if indices.dtype.kind in "iu":
            for dataset in [one for one in datasets if count_rows(one) > indices.max()]:
                inner = _find_indices(dataset)
                return (inner[0], inner[1][indices]) if inner else (dataset, indices)
    # A wrapper may only add a transform.
    wrapped = (_find_indices(one) for one in datasets if count_rows(one) == size)
    return next(filter(None, wrapped), None)


def _read_attributes(value: Any) -> dict[str, Any]:
    """Return the attributes of a map-style dataset; an array or a table has none of interest."""
    is_dataset = count_rows(value) and not hasattr(value, "shape")
    return getattr(value, "__dict__", {}) if is_dataset else {}


def count_rows(value: Any) -> int:
    """Return the number of rows of an array, or the length of a sequence or a dataset, or 0."""
    if isinstance(shape := getattr(value, "shape", None), tuple):
        return int(shape[0]) if shape else 0
    is_sized = isinstance(value, Sized) and not isinstance(value, str | Mapping | set)
    return len(value) if is_sized else 0


def _list_columns(value: Any) -> list[Any]:
    """Return the arrays and lists in a shard that may have one entry for each sample."""
    if isinstance(value, Mapping):
        value = tuple(value.values())
    if isinstance(value, tuple) or (isinstance(value, list) and len(value) <= 3):
        return [column for item in value for column in _list_columns(item)]
    if not count_rows(value):
        return []
    if sparse.issparse(value) or isinstance(value, list):
        return [value]
    if hasattr(value, "detach"):
        value = value.detach().cpu().to_dense()
        return [(value.float() if value.element_size() <= 2 else value).numpy()]
    if hasattr(value, "__array__"):
        array = np.asarray(value)
        return [array.tolist() if array.dtype.hasobject else array]
    columns = _list_columns(_read_attributes(value))
    if any(count_rows(column) > count_rows(value) for column in columns):
        return []  # the others may be indices into it
    return [column for column in columns if count_rows(column) == count_rows(value)]


def _encode_rows(column: Any) -> NDArray[np.uint8]:
    """Return a row of bytes for each sample."""
    if isinstance(column, list):
        column = np.array([fingerprint(item).encode() for item in column])
    if sparse.issparse(column):
        rows = sparse.csr_array(cast(Any, column)).sorted_indices()
        parts = np.split(np.stack([rows.indices, rows.data], axis=1), rows.indptr[1:-1])
        column = np.array([sha256(part.tobytes()).digest() for part in parts])
    flat = np.ascontiguousarray(column).reshape(len(column), column[:1].size)
    return flat.view(np.uint8)


def _hash(rows: NDArray[np.uint8], seed: int) -> _Hashes:
    factors = np.random.default_rng(seed).integers(1 << 64, size=rows.shape[1], dtype=np.uint64)
    hashes: _Hashes = np.einsum("ij,j->i", rows, factors)
    return hashes


def check_overlap(
    shards: list[_Hashes], own: dict[int, Sketch], redraw: Callable[[int, int], Sketch]
) -> None:
    """Raise an ``ArgumentError`` if random draws have given a rank samples of other ranks.

    Args:
        shards: The shortened sketches of all shards whose loading drew random numbers.
        own: The sketches of those among them that this process has loaded, by rank.
        redraw: Returns the sketch of a rank's shard in a numbered trial with other seeds.
    """
    hashes, owners = np.unique(np.concatenate([*map(np.unique, shards)]), return_counts=True)
    common = hashes[owners > 1]
    for rank, sketch in own.items():
        compared = sketch.shorten()
        shared = compared[np.isin(compared, common)]
        allowed = len(compared) // 100  # a few equal samples may be duplicates in the dataset
        if len(shared) <= allowed:
            continue
        other = redraw(rank, 0)
        drawn = shared[~np.isin(shared, other.hashes)]
        if len(drawn) <= allowed or _is_augmented(sketch, other):
            continue
        trials = range(1, 16 if sum(map(len, shards)) < 1000 else 1)
        if np.isin(drawn, sketch.unique).sum() > allowed or _exceeds_chance(
            [*shards, other.shorten(), *(redraw(rank, trial).shorten() for trial in trials)]
        ):
            raise ArgumentError(
                "the function that loads the shards selects samples at random, with another seed "
                f"for each rank, so rank {rank} shares {len(shared) / len(compared):.0%} of its "
                "samples with other ranks. Split the data once, outside the function, or with the "
                "same seed in every call: np.random.default_rng(0).permutation(m), or "
                "random_split(..., generator=torch.Generator().manual_seed(0)). If the shards "
                "should overlap, draw from np.random.default_rng(rank)"
            )


def _is_augmented(first: Sketch, second: Sketch) -> bool:
    """Return whether two draws have the same samples, some of which are changed."""
    if first.sums is None or second.sums is None or len(first.sums) != len(second.sums):
        return False
    in_place = (first.hashes == second.hashes).sum()
    if in_place > 1 and in_place == np.isin(first.hashes, second.hashes).sum():
        return True
    return bool(np.ptp(first.sums)) and np.array_equal(np.sort(first.sums), np.sort(second.sums))


def _exceeds_chance(shards: list[_Hashes]) -> bool:
    """Return whether samples recur between shards, but much less within them.

    Synthetic samples of few possible values are equal by chance, and as often within a shard.
    """

    def count_equal_pairs(hashes: _Hashes) -> float:
        counts = np.unique(hashes, return_counts=True)[1]
        return float(counts @ (counts - 1) / 2)

    sizes = np.array([*map(len, shards)])
    fraction = sizes @ (sizes - 1) / (sizes.sum() * (sizes.sum() - 1))
    expected = fraction * count_equal_pairs(np.concatenate(shards))
    # The root of a Poisson count has a standard deviation of 1/2.
    return bool(np.sqrt(expected) - np.sqrt(sum(map(count_equal_pairs, shards))) > 3.3)
