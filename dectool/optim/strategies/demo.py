"""DeMo: decoupled momentum, of which only the top-k frequency components are sent."""

from __future__ import annotations

import functools
import math
from dataclasses import KW_ONLY, dataclass, field
from typing import Any, ClassVar, final

import numpy as np
import torch

from dectool._utils._checks import check_flag, check_int, check_real
from dectool._utils._fields import OPTIONAL
from dectool.algorithms import State
from dectool.communicator import Communicator
from dectool.communicator.arrays._buckets import Buckets
from dectool.optim._params import _flat
from dectool.optim._params._chunks import on_device_of
from dectool.optim._params._parameters import view_like
from dectool.optim._pipeline._gather import allgather_members
from dectool.optim._replica import Replica
from dectool.optim._strategy import Kinds, Strategy
from dectool.optim._traits import COMPRESSED, Traits
from dectool.optim.strategies._options import check_options, read_lr
from dectool.optim.strategies._tiles import Tiles


class _DeMoState(State):
    delta: Buckets


@final
@dataclass(frozen=True)
class DeMo(Strategy[_DeMoState]):
    r"""DeMo: each rank keeps a local momentum, and sends its top-k frequency components.

    .. math:: \delta_i \leftarrow \beta \delta_i + \eta \nabla f_i(x), \qquad
       q_i = \mathrm{top}_k(F \delta_i), \qquad
       \delta_i \leftarrow \delta_i - F^{-1} q_i

    .. math:: x \leftarrow (1 - \eta \lambda) x - \eta\, \mathrm{sign}(F^{-1} \bar q)

    where F is the discrete cosine transform of blocks of at most ``chunk`` × ``chunk`` elements of
    each weight, k entries of a block are kept, and :math:`\bar q` is the mean over the ranks that
    sent an entry. The strategy applies the update itself: wrap ``SGD(lr=η, weight_decay=λ)``. The
    topology is not used. Each rank sends 6 bytes per kept entry to every other rank. If ranks are
    lost, the mean is over the survivors; a rank that joins starts with :math:`\delta_i = 0`.

    Under FSDP, the default tiles stay the same if a tensor's first dimension is a multiple of 64
    times the ranks per worker. Otherwise they may be much smaller, which means more traffic.

    Args:
        keep: Entries k kept per block.
        chunk: Longest side of a block; sides divide those of the weight.
        decay: Momentum decay β, in [0, 1).
        offload: Whether δ is kept in host memory when the model is on a GPU. It is copied to the
            GPU one tensor at a time, in every step, and the results are bitwise identical.

    References:
        B. Peng, J. Quesnelle & D. P. Kingma, DeMo: Decoupled momentum optimization, 2024,
        arXiv:2411.19870.
    """

    keep: int = 32
    chunk: int = 64
    decay: float = 0.999
    _: KW_ONLY
    # It may change when a run resumes.
    offload: bool = field(default=False, repr=False, metadata=OPTIONAL)

    kinds: ClassVar[Kinds] = {"delta": "local"}

    def __post_init__(self) -> None:
        """Validate the arguments."""
        check_int(f"{self.name}: keep", self.keep, 1)
        check_int(f"{self.name}: chunk", self.chunk, 1, 256)
        check_real(f"{self.name}: decay", self.decay, least=0, below=1)
        check_flag(f"{self.name}: offload", self.offload)

    @property
    def traits(self) -> Traits:
        """All ranks gather the compressed tiles."""
        return Traits(COMPRESSED, tile=self.chunk, gathers=True, own_codec=True, shards="rows")

    @property
    def _state_on_host(self) -> bool:
        return self.offload

    def check(self, optimizer: torch.optim.Optimizer) -> None:
        """Raise unless the optimizer is plain SGD."""
        check_options(self.name, optimizer, torch.optim.SGD, ("lr", "weight_decay"))

    def init(self, r: Replica) -> _DeMoState:
        """Begin with zero momentum."""
        return _DeMoState(delta=_flat.zeros(r.x, "cpu" if self.offload and r.on_device else None))

    def replica_group(self, r: Replica) -> Communicator:
        """All ranks apply the same update."""
        return r.comm

    def step(self, r: Replica, s: _DeMoState) -> _DeMoState:
        """Exchange the top-k components of the momentum, and take a sign descent step."""
        # Advance a simulated clock by the time of the forward and backward pass.
        r.compute()
        groups = r.groups
        x_views = r.x.views
        deltas = s.delta.views
        blocks_by_index = {
            i: _Blocks(p, self.keep, self.chunk) for i, p in enumerate(r.trained) if p.numel()
        }
        sent = {
            i: self._extract(r, i, blocks, deltas[i], read_lr(groups[i]))
            for i, blocks in blocks_by_index.items()
        }
        has_gradients = np.array([p.grad is not None for p in r.trained])
        # One all-gather carries the (indices, values) of every chunk of every parameter, and
        # returns them in the same order, with a row for each rank.
        message = [chunk for chunks in sent.values() for chunk in chunks]
        received, has_gradient_by_rank = allgather_members(r.comm, (message, has_gradients))
        rows = iter(received)
        for i, blocks in blocks_by_index.items():
            p = r.trained[i]
            gathered = [next(rows) for _ in sent[i]]
            # PyTorch's optimizers skip a parameter without a gradient too.
            if p.is_meta or not has_gradient_by_rank[:, i].any():
                continue
            # Another rank has a gradient, so update δ now, which _extract has deferred.
            if p.grad is None:
                with on_device_of(p, deltas[i]) as flat:
                    chunks = blocks.tiles.split(view_like(flat, p))
                    for delta, local_components in zip(chunks, sent[i], strict=True):
                        delta.mul_(self.decay).sub_(blocks.mean([local_components], delta))
            chunks = blocks.tiles.split(view_like(x_views[i], p))
            # x ← x - η (sign(F⁻¹ q̄) + λ x), a few rows of blocks at a time.
            for x, all_components in zip(chunks, gathered, strict=True):
                direction = _sign(blocks.mean(list(zip(*all_components, strict=True)), x))
                if decay := groups[i]["weight_decay"]:
                    direction.add_(x, alpha=decay)
                x.sub_(direction, alpha=read_lr(groups[i]))
        # x was written through flat views, which autograd does not notice by itself.
        r.changed()
        return s

    def _extract(
        self, r: Replica, index: int, blocks: _Blocks, momentum: torch.Tensor, lr: float
    ) -> list[tuple[torch.Tensor, torch.Tensor]]:
        """Return the top-k frequency components q of the momentum δ of parameter ``index``.

        There is one pair of indices and values for each group of rows that is processed together.
        If the parameter has a gradient g, δ becomes β δ + η g - F⁻¹ q, in place.
        """
        p = r.trained[index]
        sent = []
        with on_device_of(p, momentum) as flat:
            arrays = (view_like(array, p) for array in (flat, r.flat_gradient(index)))
            for delta, g in zip(*map(blocks.tiles.split, arrays), strict=True):
                # δ must stay as it is if no rank has a gradient, which only step() learns.
                if p.grad is None:
                    sent.append(blocks.largest(self.decay * delta))
                    continue
                sent.append(blocks.largest(delta.mul_(self.decay).add_(g, alpha=lr)))
                if not p.is_meta:
                    delta.sub_(blocks.mean(sent[-1:], delta))
        return sent


@final
class _Blocks:
    """The blocks of a weight, and their frequencies.

    Args:
        p: The weight, read as a matrix with one row for each entry of its first axis.
        keep: Number of frequencies kept of each block.
        chunk: Longest side of a block.
    """

    def __init__(self, p: torch.Tensor, keep: int, chunk: int) -> None:
        """Prepare the two-dimensional discrete cosine transform (DCT) of a weight's blocks."""
        self.tiles = Tiles(p.shape, chunk, chunk)
        # The number of frequencies that are sent of each block.
        self._keep = min(keep, self.tiles.size)
        dtype = torch.promote_types(p.dtype, torch.float32)
        # The DCT of a block B is L B Rᵀ, with these matrices for its height and its width.
        self._left, self._right = (
            _cosines(side, dtype, p.device) for side in (self.tiles.height, self.tiles.width)
        )

    def largest(self, m: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the indices within their blocks, and the values, of the top-k components."""
        indices, values = self.tiles.topk(_transform(m, self._left, self._right), self._keep)
        return indices.to(torch.int16), values

    def mean(self, sent: list[tuple[Any, Any]], like: torch.Tensor) -> torch.Tensor:
        """Return the inverse DCT of the components in ``sent``, each averaged over its senders.

        ``sent`` holds one result of :meth:`largest` per rank.

        It has the shape and device of ``like``, and at least float32.
        """
        total = like.new_zeros(like.numel(), dtype=self._left.dtype)
        # Indices are sent as int16, so the mask restores those of 32768 and more.
        terms = [(self.tiles.flat_indices(i.long() & 0xFFFF, self._keep), v) for i, v in sent]
        # `total` first counts the senders of each entry, and is then cleared to hold the mean. One
        # rank at a time: atomic additions of a GPU would round differently on each rank.
        for indices, values in terms:
            total.index_add_(0, indices, torch.ones_like(values))
        terms = [(indices, values / total[indices]) for indices, values in terms]
        for indices, _ in terms:
            total.index_fill_(0, indices, 0.0)
        for indices, values in terms:
            total.index_add_(0, indices, values)
        return _transform(total.view(like.shape), self._left.T, self._right.T).view(like.shape)


def _transform(x: torch.Tensor, left: torch.Tensor, right: torch.Tensor) -> torch.Tensor:
    """Return L B Rᵀ for each block B of a weight, in the blocks' positions."""
    columns = x.numel() // len(x) if x.dim() > 1 else x.numel()
    return left @ (x.reshape(-1, len(right)) @ right.T).view(-1, len(left), columns)


def _sign(x: torch.Tensor) -> torch.Tensor:
    """Return the signs, overwriting x, with 0 for values within rounding error of 0."""
    low, high = torch.aminmax(x)
    tolerance = 8 * torch.finfo(x.dtype).eps * torch.maximum(-low, high)
    # The mean of sign(x - tolerance) and sign(x + tolerance) is 0 between the two bounds.
    return (x - tolerance).sign_().add_(x.add_(tolerance).sign_()).mul_(0.5)


@functools.cache
def _cosines(size: int, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
    """Return the orthonormal matrix of the discrete cosine transform (type II)."""
    k, t = np.mgrid[:size, :size]
    scale = np.where(k, math.sqrt(2 / size), math.sqrt(1 / size))
    matrix = scale * np.cos(np.pi * (2 * t + 1) * k / (2 * size))
    return torch.from_numpy(matrix).to(dtype).to(device)
