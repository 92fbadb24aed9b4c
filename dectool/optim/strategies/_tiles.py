"""Top-k selection in the rectangular tiles of a weight."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import final

import torch
from torch import Tensor

from dectool._kernels import largest_places
from dectool.optim._params._chunks import PIECE


@final
class Tiles:
    """Equal tiles of a non-empty tensor, read as a matrix with one row per index of its first axis.

    Args:
        shape: Shape of the tensor. A vector is a single row.
        height: Maximum height of a tile; the largest divisor of the rows up to it is used.
        width: Likewise for the columns.

    Attributes:
        count: Number of tiles.
        size: Elements of a tile.

    Example:
        >>> x = torch.tensor([[1.0, 2.0, 0.0, -9.0], [5.0, 3.0, 4.0, 0.0]])
        >>> tiles = Tiles(x.shape, 2, 2)
        >>> x.flatten()[tiles.flat_indices(tiles.topk(x, 1)[0], 1)]
        tensor([ 5., -9.])
    """

    def __init__(self, shape: torch.Size, height: int, width: int) -> None:
        """Divide a tensor, read as a matrix with its first axis as rows, into equal tiles."""
        rows = shape[0] if len(shape) > 1 else 1
        columns = math.prod(shape) // rows
        # The sides are the largest divisors up to the given ones, so no tile is partial.
        self.height = _largest_divisor(rows, height)
        self.width = _largest_divisor(columns, width)
        # The number of tiles side by side, the elements of a tile, and the number of all tiles.
        self._across = columns // self.width
        self.size = self.height * self.width
        self.count = rows * columns // self.size

    def split(self, x: Tensor) -> Sequence[Tensor]:
        """Return views of whole rows of tiles; on a CPU, as many as fit into the cache."""
        if x.dim() < 2 or not x.is_cpu:
            return [x]
        return torch.split(x, self.height * max(1, PIECE // (self._across * self.size)))

    def topk(self, x: Tensor, k: int) -> tuple[Tensor, Tensor]:
        """Return the k largest magnitudes of each tile: indices in the tile and values, flat.

        ``x`` is the tensor, or whole rows of its tiles.
        """
        # Rearrange to one row per tile.
        tiles = x.reshape(-1, self.height, self._across, self.width).transpose(1, 2)
        tiles = tiles.reshape(-1, self.size)
        # Both branches return the indices of a tile in ascending order.
        if tiles.is_cpu and tiles.element_size() >= 4:
            indices = torch.from_numpy(largest_places(tiles.numpy(), k))
        else:
            indices = tiles.abs().topk(k, sorted=False).indices.sort().values
        return indices.flatten(), tiles.gather(1, indices).flatten()

    def flat_indices(self, indices: Tensor, k: int) -> Tensor:
        """Convert the indices of :meth:`topk` to indices in the flattened tensor."""
        tiles_per_row = self._across
        width = self.width
        # The axes are the row of tiles, the tile in that row, and its k entries.
        indices = indices.view(-1, tiles_per_row, k)
        tile_rows = torch.arange(len(indices), device=indices.device)
        row = self.height * tile_rows[:, None, None] + indices // width
        col = width * torch.arange(tiles_per_row, device=indices.device)[:, None] + indices % width
        return (row * (tiles_per_row * width) + col).flatten()


def _largest_divisor(length: int, limit: int) -> int:
    return next(d for d in range(min(length, limit), 0, -1) if length % d == 0)
