"""The products of PowerSGD, for all matrices of a flat buffer in few kernel launches.

The factors of all matrices are concatenated by rows: P has shape (Σ rows, rank), and Q has shape
(Σ columns, rank). Their order depends only on the shapes, so it is the same on every device.
"""

from __future__ import annotations

import itertools
import math
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple, final

import torch
from torch import Tensor

from dectool._training._torch_compat import copy_all, foreach
from dectool.communicator.arrays._buckets import Buckets
from dectool.compression._lowrank import orthonormal
from dectool.optim._params._chunks import PIECE

_GPU_BATCH = 1 << 25
"""Largest number of elements of a batch on a GPU, which bounds the temporary memory."""

_SMALL_FACTOR = 1 << 13
"""Number of elements up to which a P is orthonormalized with all smaller ones, padded by zeros."""


class _Batch(NamedTuple):
    """Parameters of one shape at equal distances in a flat buffer, as those of repeated layers.

    Attributes:
        indices: Their indices among the trained parameters.
        parameter: The first.
        start: Its offset in the buffer.
        distance: The offset from each to the next.
    """

    indices: list[int]
    parameter: Tensor
    start: int
    distance: int

    def select(self, flat: Tensor) -> Tensor:
        """Return a view of their elements, with shape (parameters, *parameter.shape)."""
        shape = len(self.indices), *self.parameter.shape
        strides = self.distance, *self.parameter.stride()
        return flat.as_strided(shape, strides, flat.storage_offset() + self.start)

    def as_matrices(self, x: Tensor, columns: int) -> Tensor:
        """Return a matrix for each parameter; a single one has no batch axis, which is faster."""
        count = len(self.indices)
        return x.reshape(count, -1, columns) if count > 1 else x.reshape(-1, columns)


def _find_batches(
    trained: Sequence[Tensor], indices: Sequence[int], starts: Mapping[int, int]
) -> Iterator[_Batch]:
    """Divide parameters, which are sorted by shape, into batches."""
    max_numel = PIECE if trained[0].is_cpu else _GPU_BATCH
    for _, group in itertools.groupby(indices, lambda i: (trained[i].shape, trained[i].stride())):
        remaining = list(group)
        parameter = trained[remaining[0]]
        while remaining:
            start = starts[remaining[0]]
            distance = max(1, starts[remaining[1]] - start) if len(remaining) > 1 else 1
            batch = [remaining.pop(0)]
            while remaining and starts[remaining[0]] == start + len(batch) * distance:
                if (len(batch) + 1) * parameter.numel() > max_numel:
                    break
                batch.append(remaining.pop(0))
            yield _Batch(batch, parameter, start, distance)


@final
class Matrices:
    """The parameters of one flat buffer whose gradients are approximated by P Qᵀ.

    Args:
        trained: All trained parameters.
        x: Their flat buffers.
        buffer: Index of the flat buffer.
        initial_q: The initial Q of each of its matrices, by index among ``trained``.

    Attributes:
        indices: Those indices, in the order of the factors.
    """

    def __init__(
        self, trained: Sequence[Tensor], x: Buckets, buffer: int, initial_q: Mapping[int, Tensor]
    ) -> None:
        self.indices = sorted(initial_q, key=lambda i: (trained[i].shape, i))
        self._buffer = buffer
        starts = dict(zip(x[buffer].indices, x[buffer].starts, strict=True))
        self._batches = list(_find_batches(trained, self.indices, starts))
        self._rows = [len(trained[i]) for i in self.indices]
        self._columns = [len(initial_q[i]) for i in self.indices]
        self._initial_q = torch.cat(
            [initial_q[i] / math.sqrt(len(initial_q[i])) for i in self.indices]
        )
        self._rank = self._initial_q.shape[1]
        device = self._initial_q.device
        # For each row of Q, the index of its matrix.
        matrix_of_row = torch.repeat_interleave(torch.tensor(self._columns, device="cpu"))
        self._matrix_of_row = matrix_of_row.to(device)
        self._paddings = _plan_paddings(self._rows, _SMALL_FACTOR // self._rank, device)

    def add(self, error: Buckets, gradients: Sequence[Tensor]) -> list[Tensor]:
        """Add the gradients to ``error``; return the sums M, batch by batch."""
        flat = error[self._buffer].flat
        batches = [batch.select(flat) for batch in self._batches]
        errors = [matrix for batch in batches for matrix in batch.unbind()]
        foreach.add_(errors, [gradients[i] for i in self.indices])
        return [
            batch.as_matrices(M, math.prod(M.shape[2:]))
            for batch, M in zip(self._batches, batches, strict=True)
        ]

    def multiply(self, M: Sequence[Tensor], right: Mapping[int, Tensor]) -> Tensor:
        """Return P = M Q, given each matrix's Q by its index."""
        Q = torch.cat([right[i] for i in self.indices]).to(M[0])
        pairs = zip(M, self._split(Q, self._columns), strict=True)
        return torch.cat([(m @ q).flatten(0, -2) for m, q in pairs])

    def multiply_transposed(self, M: Sequence[Tensor], P: Tensor) -> Tensor:
        """Return Q = Mᵀ P, as (Pᵀ M)ᵀ, which reads M in memory order."""
        pairs = zip(M, self._split(P, self._rows), strict=True)
        return torch.cat([(p.mT @ m).mT.flatten(0, -2) for m, p in pairs])

    def orthonormalize(self, P: Tensor) -> Tensor:
        """Return orthonormal columns with the span of each matrix's P."""
        if P.is_meta:
            return P
        if P.is_cpu:
            arrays = [p.numpy() for p in P.split_with_sizes(self._rows)]
            return torch.cat([torch.from_numpy(orthonormal(p)) for p in arrays])
        parts = P.split_with_sizes([len(padding.row_indices) for padding in self._paddings])
        results = []
        for part, (count, rows, row_indices) in zip(parts, self._paddings, strict=True):
            padded = part.new_zeros(count * rows, self._rank).index_copy_(0, row_indices, part)
            factors = _gram_schmidt(padded.view(count, rows, self._rank))
            results.append(factors.flatten(0, 1).index_select(0, row_indices))
        return torch.cat(results)

    def approximate(
        self, error: Buckets, gradients: Sequence[Tensor], P: Tensor, Q: Tensor
    ) -> None:
        """Write P Qᵀ to the gradients, and subtract it from ``error``."""
        flat = error[self._buffer].flat
        factors = self._split(P, self._rows), self._split(Q, self._columns)
        for batch, p, q in zip(self._batches, *factors, strict=True):
            M = batch.select(flat)
            if len(M) == 1:
                _approximate(gradients[batch.indices[0]], M[0], p, q)
            else:
                M.sub_(mean := (p @ q.mT).view(M.shape))
                copy_all([gradients[i] for i in batch.indices], mean.unbind())

    def next_factors(self, Q: Tensor) -> dict[int, Tensor]:
        """Return each matrix's Q, with zero columns reinitialized, since they would stay zero."""
        nonzeros = Q.new_zeros(len(self.indices), self._rank, dtype=torch.int32)
        nonzeros.index_add_(0, self._matrix_of_row, (Q != 0).int())
        Q = Q.where(nonzeros.index_select(0, self._matrix_of_row) > 0, self._initial_q)
        return dict(zip(self.indices, Q.split_with_sizes(self._columns), strict=True))

    def _split(self, factors: Tensor, lengths: list[int]) -> Iterator[Tensor]:
        """Yield each batch's views of concatenated factors, which have ``lengths`` rows."""
        remaining = iter(lengths)
        sizes = [sum(itertools.islice(remaining, len(batch.indices))) for batch in self._batches]
        for batch, part in zip(self._batches, factors.split_with_sizes(sizes), strict=True):
            yield batch.as_matrices(part, self._rank)


def _approximate(g: Tensor, M: Tensor, P: Tensor, Q: Tensor) -> None:
    """Write P Qᵀ to g and subtract it from M, a cache-sized block of rows at a time.

    ``g`` and ``M`` have the shape of the parameter. What remains in ``M`` is the next error.
    """
    blocks: Iterable[tuple[Tensor, ...]] = [(g, M, P)]
    if g.is_cpu:
        rows = max(1, PIECE // len(Q))
        blocks = zip(*(torch.split(matrix, rows) for matrix in (g, M, P)), strict=True)
    for g_rows, M_rows, P_rows in blocks:
        # Multiply directly into the gradient if its layout and dtype allow that.
        if g_rows.is_contiguous() and g_rows.dtype == P_rows.dtype:
            torch.mm(P_rows, Q.T, out=g_rows.view(len(g_rows), -1))
            M_rows.sub_(g_rows)
        else:
            g_rows.copy_(mean := (P_rows @ Q.T).view(g_rows.shape))
            M_rows.sub_(mean)


class _Padding(NamedTuple):
    """A padded batch of shape (factors, rows, rank), and the indices of its unpadded rows."""

    factors: int
    rows: int
    row_indices: Tensor


def _plan_paddings(rows: Sequence[int], small: int, device: torch.device) -> list[_Padding]:
    """Group factors of ascending ``rows``; one of over ``small`` rows is at most doubled."""
    paddings = []
    for _, similar in itertools.groupby(rows, lambda count: (max(count, small) - 1).bit_length()):
        lengths = torch.tensor(list(similar), device="cpu")
        longest = int(lengths[-1])
        is_filled = torch.arange(longest, device="cpu") < lengths[:, None]
        row_indices = is_filled.flatten().nonzero()[:, 0]
        paddings.append(_Padding(len(lengths), longest, row_indices.to(device)))
    return paddings


def _gram_schmidt(P: Tensor) -> Tensor:
    """Apply :func:`orthonormal` to a batch of matrices, without a branch on their values."""
    rows = P.mT.double().contiguous()
    rows /= rows.abs().amax(2, keepdim=True).clamp_(min=sys.float_info.min)
    tolerance = 32 * torch.finfo(P.dtype).eps * torch.linalg.vector_norm(rows, dim=2, keepdim=True)
    for k in range(P.shape[2]):
        row = rows[:, k : k + 1]
        for _ in range(2 if k else 0):
            row -= row @ rows[:, :k].mT @ rows[:, :k]
        norm = torch.linalg.vector_norm(row, dim=2, keepdim=True)
        row *= norm.reciprocal().masked_fill_(norm <= tolerance[:, k : k + 1], 0.0)
    return rows.to(P.dtype).mT
