"""Reads each rank's state from a checkpoint, which other ranks may have saved."""

from __future__ import annotations

import re
import warnings
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, final

import torch

from dectool.errors import AdviceWarning, UnsupportedOperation
from dectool.optim._checkpoint import _storage
from dectool.optim._checkpoint._collectives import LiveRanks
from dectool.optim._checkpoint._locate import locate
from dectool.optim._checkpoint._manifest import Manifest, ShardPosition, rank_file
from dectool.optim._checkpoint._storage import Flat
from dectool.optim._engine._serialization import KEY

_WEIGHT = re.compile(r"(optimizers\.[^.]+\.)?(model|parameters)\.(?!.*_extra_state)")


@final
class CheckpointReader:
    """Reads a checkpoint, which is collective.

    Args:
        group: The ranks that read.
        directory: This rank's directory of the checkpoint.
        manifest: Its manifest.
        size: The present world size.
        shard: What this rank holds, if FSDP shards the model.
        migrate: Converts the content of a rank's file of format 1.
    """

    def __init__(
        self,
        group: LiveRanks,
        directory: Path,
        manifest: Manifest,
        size: int,
        shard: ShardPosition | None = None,
        migrate: Callable[[dict[str, Any], int], dict[str, Any]] | None = None,
    ) -> None:
        """Prepare to read a checkpoint collectively, which another world size may have saved."""
        self._group = group
        self._directory = directory
        self._manifest = manifest
        self._size = size  # the present world size
        self._shard = shard  # what this rank holds under FSDP
        self._migrate = migrate  # converts a rank's state of format 1
        self._paths: dict[str, Path] = {}  # verified files by name, valid during read()

    @property
    def newcomers(self) -> list[int]:
        """The reading ranks that have no file of their own; all, with another world size."""
        saved_ranks = self._manifest.saved_ranks if self._manifest.ranks == self._size else ()
        return [rank for rank in self._group.ranks if rank not in saved_ranks]

    def read(self, *, averages: bool = True) -> dict[str, Any]:
        """Return this rank's state; collective.

        A newcomer, a rank without a file of its own, gets the lowest rank's strategy state, which
        the optimizer reshards, no RNG state, and the rest from one of the saved ranks. With
        ``averages``, its weights are the mean of the saved ones, unless FSDP shards the model.
        """
        group = self._group
        manifest = self._manifest
        sources = self._list_sources()
        is_new = group.rank in self.newcomers
        index = group.rank if self._shard is None else self._shard.worker
        # Newcomers take the saved ranks in turn; under FSDP, all shards come from one worker.
        source = sources[index % len(sources)] if is_new else group.rank
        averages = averages and bool(self.newcomers) and self._shard is None
        # The ranks divide the saved models among them to compute the mean.
        ranks_to_sum = sources[group.comm.rank :: group.comm.size] if averages else []
        # The files to fetch: those of these ranks, their bases with the tensors that ranks have in
        # common, and the frozen weights.
        ranks = [source, *ranks_to_sum, *(sources[:1] if is_new else ())]
        names = [*map(rank_file, ranks), *map(manifest.find_base, ranks), manifest.frozen]
        tree: dict[str, Any] = {}

        def read_own() -> int | None:
            """Fill ``tree``; return the ``step=`` that the user has saved, if it is an integer."""
            tree.update(self._tree(source, mean if is_new else {}))
            if is_new:
                # sources[0] is the lowest saved rank, whose strategy state a newcomer takes.
                _adopt(tree, tree if source == sources[0] else self._tree(sources[0], {}))
            step = tree["others"].get("step")
            return step if isinstance(step, int) else None

        with locate(group, self._directory, manifest, [*filter(None, names)]) as self._paths:
            mean = self._mean_weights(source, ranks_to_sum, len(sources)) if averages else {}
            steps = group.run(read_own)
        # Without checksums, unequal values of the user's step= are the only sign of a mixed save.
        if manifest.format == 1 and len(set(steps.values())) > 1:
            warnings.warn(
                f"{self._directory} may mix two saves: its ranks stored different values of step= "
                f"({steps}), and format 1 has no checksums; if they should be equal, load another "
                "checkpoint",
                AdviceWarning,
                stacklevel=2,
            )
        return tree

    def _list_sources(self) -> list[int]:
        """Return the saved ranks whose state this rank can load.

        Under FSDP these are the ranks that held the same shard; otherwise all saved ranks.

        Raises:
            UnsupportedOperation: The model is sharded in another way than it was.
        """
        manifest = self._manifest
        ranks = manifest.saved_ranks
        shards = [
            ShardPosition(*manifest.shards[rank_file(rank)]) for rank in ranks if manifest.shards
        ]
        if self._shard is None and not shards:
            return ranks
        if self._shard is not None and shards and shards[0].total == self._shard.total:
            pairs = zip(ranks, shards, strict=True)
            return [rank for rank, shard in pairs if shard.number == self._shard.number]
        # A checkpoint without shard positions fits a sharded model only if each rank has its own
        # file.
        if shards or self.newcomers:
            per_worker = f", {shards[0].total} to a worker" if shards else ""
            raise UnsupportedOperation(
                f"{self._directory} holds the shards of {manifest.ranks} ranks{per_worker}, and "
                f"this job has {self._size}; resume an FSDP model with the same ranks and mesh"
            )
        return ranks

    def _read_tensors(self, rank: int, *, with_shared: bool = True) -> Flat:
        """Return the content of a rank's file, completed by the tensors that another file stores.

        Tensors that several ranks have in common are stored once, in a base file. Without
        ``with_shared``, those that the manifest lists as equal on all ranks are not read.
        """
        structure, tensors = _storage.read(self._paths[rank_file(rank)])
        base = self._manifest.find_base(rank)
        if base not in (None, rank_file(rank)) and (with_shared or not self._manifest.shared):
            # Elastic runs list no names. Then all of the base is read, and the rank's own tensors
            # win.
            names = self._manifest.shared or None
            tensors = _storage.read(self._paths[str(base)], names).tensors | tensors
        return Flat(structure, tensors)

    def _tree(self, rank: int, replaced: Mapping[str, torch.Tensor]) -> dict[str, Any]:
        """Return the nested state that a rank has saved, including the frozen weights.

        The tensors in ``replaced`` take the place of the saved ones of the same names.
        """
        frozen = self._manifest.frozen
        frozen_tensors = _storage.read(self._paths[frozen]).tensors if frozen else {}
        structure, tensors = self._read_tensors(rank)
        tree: dict[str, Any] = _storage.unflatten(
            structure, {**frozen_tensors, **tensors, **replaced}
        )
        if self._manifest.format == 1 and self._migrate is not None:
            return self._migrate(tree, rank)
        return tree

    def _mean_weights(self, like: int, terms: Sequence[int], count: int) -> dict[str, torch.Tensor]:
        """Return the mean of the floating-point weights of ``count`` saved models; collective.

        This rank sums the files of the saved ranks ``terms`` in float64, and an all-reduce adds the
        sums. Weights that were equal on all ranks need no mean, and are left out. ``like`` is a
        saved rank whose file provides the shapes if ``terms`` is empty.
        """
        sums: dict[str, torch.Tensor] = {}
        dtypes: dict[str, torch.dtype] = {}
        shared = set(self._manifest.shared)

        def add_up() -> None:
            # A rank without terms adds zeros, in the shapes of the model of rank `like`.
            for rank in terms or [like]:
                tensors = self._read_tensors(rank, with_shared=False).tensors
                for name, tensor in sorted(tensors.items()):
                    if _WEIGHT.match(name) and tensor.is_floating_point() and name not in shared:
                        term = tensor.double() if terms else tensor.double().zero_()
                        sums[name] = sums.get(name, 0.0) + term
                        dtypes[name] = tensor.dtype

        self._group.run(add_up)
        totals = self._group.comm.allreduce(sums, "sum") if sums else {}
        return {name: (total / count).to(dtypes[name]) for name, total in totals.items()}


def _adopt(tree: dict[str, Any], lowest: dict[str, Any]) -> None:
    """Adapt another rank's state ``tree`` in place, for a rank that has no file of its own.

    Each optimizer gets the strategy's entry from ``lowest``, the state of the lowest saved rank, so
    that all such ranks reshard the same one.
    """
    tree["rng"] = None  # two ranks would draw the same numbers
    tree["optimizer"][KEY] = lowest["optimizer"][KEY]
    for name, part in tree["optimizers"].items():
        part["optimizer"][KEY] = lowest["optimizers"][name]["optimizer"][KEY]
