"""Reads each rank's state from a checkpoint, which other ranks may have saved."""

from __future__ import annotations

import re
import warnings
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, final

import torch

from dectool.errors import UnsupportedOperation
from dectool.optim._checkpoint import _format1, _storage
from dectool.optim._checkpoint._locate import find_newest_manifest, locate
from dectool.optim._checkpoint._manifest import rank_file
from dectool.optim._checkpoint._together import LiveRanks
from dectool.optim._data._loader import Loader
from dectool.optim._engine._fsdp import ShardOptimizer
from dectool.optim._engine._serialization import KEY
from dectool.optim._optimizer import DistributedOptimizer

_WEIGHT = re.compile(r"(optimizers\.[^.]+\.)?(model|parameters)\.(?!.*_extra_state)")


@final
class CheckpointReader:
    """The last complete checkpoint of a directory; creating and reading it are collective."""

    def __init__(self, group: LiveRanks, directory: Path, optimizer: DistributedOptimizer) -> None:
        self._group = group
        self._directory = directory
        self._optimizer = optimizer
        self._manifest = find_newest_manifest(group, directory)
        self._paths: dict[str, Path] = {}
        self._common: dict[str, torch.Tensor] = {}

    def read(self, others: Mapping[str, Any]) -> dict[str, Any]:
        """Return this rank's state.

        A rank that did not save (all of them, with another world size) gets the mean weights, the
        lowest rank's strategy state, which the optimizer reshards, no RNG state, and the rest from
        one of the saved ranks.
        """
        group = self._group
        manifest = self._manifest
        size = self._optimizer._comm.size
        saved_ranks = manifest.saved_ranks
        newcomers = set(group.ranks) - set(saved_ranks if manifest.ranks == size else ())
        if newcomers and isinstance(self._optimizer._replica.optimizer, ShardOptimizer):
            raise UnsupportedOperation(
                f"{self._directory} holds the shards of {manifest.ranks} ranks, and this job has "
                f"{size}; resume an FSDP model with the same ranks and mesh"
            )
        is_new = group.rank in newcomers
        source = saved_ranks[group.rank % len(saved_ranks)] if is_new else group.rank
        # The ranks divide the saved models among them to compute the mean.
        ranks_to_sum = saved_ranks[group.comm.rank :: group.comm.size] if newcomers else []
        names = [
            rank_file(rank)
            for rank in (
                source,
                *ranks_to_sum,
                *(saved_ranks[:1] if is_new or manifest.shared else ()),
            )
        ]
        names += [manifest.frozen] if manifest.frozen else []
        tree: dict[str, Any] = {}

        def read_own() -> int | None:
            if manifest.frozen:
                self._common = _storage.read(self._paths[manifest.frozen]).tensors
            if manifest.shared:
                lowest = self._paths[rank_file(saved_ranks[0])]
                self._common |= _storage.read(lowest, manifest.shared).tensors
            tree.update(self._tree(source, mean if is_new else {}))
            if is_new:
                _adopt(tree, self._tree(saved_ranks[0], {}))
            step = tree["others"].get("step")
            return step if isinstance(step, int) else None

        with locate(group, self._directory, manifest, names) as self._paths:
            mean = self._mean_weights(source, ranks_to_sum, len(saved_ranks)) if newcomers else {}
            steps = group.run(read_own)
        if manifest.format == 1 and len(set(steps.values())) > 1:
            warnings.warn(
                f"{self._directory} may mix two saves: its ranks stored different values of step= "
                f"({steps}), and format 1 has no checksums; if they should be equal, load another "
                "checkpoint",
                RuntimeWarning,
                stacklevel=2,
            )
        for name, state in tree["others"].items():
            if isinstance(others.get(name), Loader):  # the same fraction of the epoch
                state["batch"] = state["batch"] * manifest.ranks // size
        return tree

    def _tree(self, rank: int, replaced: Mapping[str, torch.Tensor]) -> dict[str, Any]:
        """Return the state that a rank has saved, with the ``replaced`` tensors for its own."""
        structure, own_tensors = _storage.read(self._paths[rank_file(rank)])
        tree: dict[str, Any] = _storage.unflatten(
            structure, {**self._common, **own_tensors, **replaced}
        )
        if self._manifest.format == 1:
            return _format1.migrate(tree, self._manifest, rank, self._optimizer)
        return tree

    def _mean_weights(self, like: int, terms: Sequence[int], count: int) -> dict[str, torch.Tensor]:
        """Return the mean of ``count`` saved models, of which this rank reads ``terms``."""
        sums: dict[str, torch.Tensor] = {}
        dtypes: dict[str, torch.dtype] = {}
        shared = set(self._manifest.shared)

        def add_up() -> None:
            # A rank without terms adds zeros, in the shapes of the model of rank `like`.
            for rank in terms or [like]:
                tensors = _storage.read(self._paths[rank_file(rank)]).tensors
                for name, tensor in sorted(tensors.items()):
                    if _WEIGHT.match(name) and tensor.is_floating_point() and name not in shared:
                        term = tensor.double() if terms else tensor.double().zero_()
                        sums[name] = sums.get(name, 0.0) + term
                        dtypes[name] = tensor.dtype

        self._group.run(add_up)
        totals = self._group.comm.allreduce(sums, "sum") if sums else {}
        return {name: (total / count).to(dtypes[name]) for name, total in totals.items()}


def _adopt(tree: dict[str, Any], lowest: dict[str, Any]) -> None:
    """Adapt another rank's state for a rank that did not save."""
    tree["rng"] = None  # two ranks would draw the same numbers
    tree["optimizer"][KEY] = lowest["optimizer"][KEY]
    for name, part in tree["optimizers"].items():
        part["optimizer"][KEY] = lowest["optimizers"][name]["optimizer"][KEY]
