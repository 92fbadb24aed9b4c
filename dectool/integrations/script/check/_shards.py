"""Makes a model's tensors comparable between runs that shard them differently, without a message.

A *sketch* of a tensor adds element i of the whole tensor to bin i mod ``BINS``. It is linear, so
the sketches of the shards add up to that of the whole. The distance between two sketches estimates
that between the tensors, and is exact for tensors that have no more elements than bins.
"""

from __future__ import annotations

import math
import os
import sys
from pathlib import Path
from typing import Any, NamedTuple, final

import numpy as np
import torch
import torch.distributed as dist
from numpy.typing import NDArray
from torch.utils.weak import WeakIdKeyDictionary

from dectool._training import _torch_compat
from dectool.optim._engine._fsdp import is_sharded, local

BINS = 1021
"""A prime, so that a bin does not collect one column of a matrix, whose sum may vanish."""


class Sketch(NamedTuple):
    """One rank's share of a tensor's sketch.

    Attributes:
        bins: The share, of at most ``BINS`` values.
        ranks: The ranks whose shares add up to the sketch of the whole tensor.
    """

    bins: NDArray[np.float64]
    ranks: tuple[int, ...]


class _ShardIndices(NamedTuple):
    """Where a rank's elements of a tensor belong.

    Attributes:
        indices: Their flat positions in the whole.
        size: Number of elements of the whole.
        ranks: The ranks that together hold it.
        copies: How many of these hold each element.
    """

    indices: torch.Tensor
    size: int
    ranks: tuple[int, ...]
    copies: int = 1


def is_fsdp1(module: torch.nn.Module) -> bool:
    """Return whether a module is a ``FullyShardedDataParallel``."""
    kind = getattr(sys.modules.get("torch.distributed.fsdp"), "FullyShardedDataParallel", None)
    return kind is not None and isinstance(module, kind)


@final
class ShardLayout:
    """The layout of this rank's parameters.

    Args:
        rank: This rank.
    """

    def __init__(self, rank: int) -> None:
        """Locate a rank's shards in the whole tensors, to compare runs that shard differently."""
        self._rank = rank
        self._wrappers: Any = WeakIdKeyDictionary()  # by parameter, its innermost FSDP1 wrapper
        self._shared = 0  # parameters that share() has handled; it numbers their files

    def add(self, root: torch.nn.Module) -> list[torch.Tensor]:
        """Note a model before its first forward pass, and return its sharded parameters."""
        for wrapper in filter(is_fsdp1, root.modules()):  # the innermost comes last
            for parameter in _torch_compat.list_fsdp_parameters(wrapper):
                self._wrappers[parameter] = wrapper
        return [p for p in root.parameters() if is_sharded(p) or p in self._wrappers]

    def _locate(self, parameter: torch.Tensor, x: Any) -> _ShardIndices:
        """Return where this rank's part of ``x`` lies in the whole, and which ranks hold that.

        ``x`` is ``parameter`` or its gradient. It may be a ``DTensor``, a plain tensor, or a shard
        of FSDP1.
        """
        if is_sharded(x):
            mesh = x.device_mesh
            # The number of ranks that hold this same shard.
            copies = math.prod(
                mesh.size(k) for k, placement in enumerate(x.placements) if placement.is_replicate()
            )
            indices = _torch_compat.take_shard(torch.arange(x.numel()).view(x.shape), x)
            return _ShardIndices(
                indices.flatten(), x.numel(), tuple(mesh.mesh.flatten().tolist()), copies
            )
        indices = torch.arange(x.numel())
        if (wrapper := self._wrappers.get(parameter)) is None:
            return _ShardIndices(indices, x.numel(), (self._rank,))
        # FSDP1's whole is the flat parameter, of which an original parameter is a view.
        [flat] = wrapper.params
        ranks = [self._rank]
        if wrapper.sharding_strategy.name != "NO_SHARD":
            ranks = dist.get_process_group_ranks(wrapper.process_group)
        indices += ranks.index(self._rank) * flat.numel()
        indices += parameter.storage_offset() - flat.storage_offset()
        return _ShardIndices(indices, len(ranks) * flat.numel(), tuple(ranks))

    def sketch(self, parameter: torch.Tensor, x: torch.Tensor | None) -> Sketch:
        """Return this rank's share of the sketch of ``x``: a parameter, or its gradient.

        A gradient of ``None`` is zero. The sketch adds element i of the whole tensor to bin i mod
        ``BINS``. Replicated elements are divided by their number of copies, so that the ranks'
        shares add up to it.
        """
        shard = self._locate(parameter, parameter if x is None else x)
        if x is None or x.is_meta:
            return Sketch(np.zeros(0), shard.ranks)
        values = local(x).detach().to_dense().flatten()
        if values.is_complex():
            # An irrational weight keeps changes of the two parts from canceling.
            values = values.real + math.pi * values.imag
        bins = torch.bincount(shard.indices % BINS, values.double() / shard.copies)
        return Sketch(bins.numpy(), shard.ranks)

    def share(self, parameters: list[torch.Tensor], folder: Path, *, writes: bool) -> bool:
        """Pass initial weights and the RNG state to another run, through files in ``folder``.

        Random initialization depends on the sharding, so the reference run ``writes`` its sharded
        parameters, and the compared run reads its own shards of them. Both number them in the same
        order.

        Returns:
            Whether reading has changed a parameter.
        """
        has_changed = False
        for parameter in parameters:
            self._shared += 1
            shard = self._locate(parameter, parameter)
            values = local(parameter).detach()
            path = folder / f"{self._shared}-{self._rank}"
            if writes:
                # The ranks that shard a tensor fill one float64 file, to which each leaves a link
                # for the reader of the same rank.
                common = folder / f"{self._shared}-whole-{min(shard.ranks)}"
                with common.open("ab") as file:
                    os.ftruncate(file.fileno(), 8 * max(1, shard.size))
                whole = np.memmap(common, np.float64, "r+")
                whole[shard.indices.numpy()] = values.flatten().double().numpy()
                path.symlink_to(common)
            elif path.exists():
                whole = np.memmap(path, np.float64, "r")
                is_stored = shard.indices < len(whole)  # FSDP1's padding depends on the ranks
                new = values.flatten().clone()
                new[is_stored] = torch.from_numpy(whole[shard.indices[is_stored].numpy()]).to(new)
                has_changed |= not torch.equal(new, values.flatten())
                values.copy_(new.view(values.shape))
        # Shards of other sizes have drawn other amounts of random numbers.
        state = folder / f"{self._shared}-generator-{self._rank}"
        if writes:
            state.write_bytes(torch.get_rng_state().numpy().tobytes())
        elif state.exists():
            torch.set_rng_state(torch.frombuffer(bytearray(state.read_bytes()), dtype=torch.uint8))
        return has_changed
