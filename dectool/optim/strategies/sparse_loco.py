"""SparseLoCo: outer steps from a few large entries in two bits."""

from __future__ import annotations

import math
from dataclasses import KW_ONLY, dataclass, field
from typing import Any, ClassVar, final

import torch
from torch import Tensor

from dectool import compression
from dectool._utils._checks import check_flag, check_int, check_real
from dectool._utils._fields import OPTIONAL, format_call
from dectool.errors import ArgumentError
from dectool.optim._params import _flat
from dectool.optim._params._chunks import pieces
from dectool.optim._pipeline._codecs import pack, unpack
from dectool.optim._pipeline._gather import Parts, PendingGather
from dectool.optim._replica import Replica
from dectool.optim._strategy import Kinds, Periodic, RoundState
from dectool.optim._traits import RARE, Traits
from dectool.optim.strategies._stacks import TensorStack
from dectool.optim.strategies._tiles import Tiles

_Sparse = tuple[Tensor, Tensor]
"""Indices in a flattened stack of tensors, and their values; both have a row for each tensor."""


class _SparseState(RoundState):
    flight: PendingGather | None  # only with a delay


@final
@dataclass(frozen=True)
class SparseLoCo(Periodic[_SparseState]):
    r"""SparseLoCo: ranks exchange top-k entries of their pseudo-gradients, with error feedback.

    .. math:: e_i \leftarrow \beta e_i + x^0 - x_i^H, \qquad q_i = Q(e_i), \qquad
       e_i \leftarrow e_i - q_i, \qquad x^0 \leftarrow x^0 - \alpha \frac1n \sum_j q_j

    where :math:`x^0` starts the round and :math:`x^H` ends it. Q works per tensor, as in the
    authors' code. It keeps the ``keep`` largest entries of each 64 × 64 tile, and quantizes those
    of the tensor to four levels: the means of four bins that are 1.5 standard deviations apart.
    With 12 bits for the index that is 0.22 bits per parameter. The topology is not used: each rank
    sends its :math:`q_i` to every other rank once per round. If ranks are lost, the mean is over
    those whose message has reached all survivors; a rank that joins starts with :math:`e_i = 0`.

    With a ``delay`` of τ steps, :math:`q_i` is computed and sent τ steps before the round ends, as
    in :class:`StreamingDiLoCo`. Until the mean :math:`\bar q` arrives, the rank's own message takes
    its place, as in delayed gradient averaging:

    .. math:: x_i &\leftarrow x^0 - \alpha q_i \qquad \text{at step } H - \tau \\
       x_i &\leftarrow x_i + \alpha (q_i - \bar q), \qquad x^0 \leftarrow x^0 - \alpha \bar q
       \qquad \text{at step } H

    So :math:`x^0` is equal on all ranks, the models differ from it by their last τ steps, and these
    steps count toward the next message. The delay needs no further copy of the model. It is not
    part of the published method.

    With the defaults, a rank sends each entry once in 64 rounds on average, while its error fades
    within about 20. For a run of only some dozen rounds, raise ``keep`` to 512.

    The sides of a tile shrink to divisors of the weight's sides, and vectors are cut into runs of
    at most 64 elements, so such tensors are compressed less. Unlike the authors' code, this one
    accepts an odd ``keep`` and convolution kernels (one row per output channel), and does not
    entropy-code the indices.

    Under FSDP, the default tiles stay the same if a tensor's first dimension is a multiple of 64
    times the ranks per worker. Otherwise they may be much smaller, which means more traffic.

    Args:
        every: Local steps H per round.
        keep: Entries kept per tile.
        chunk: Maximum elements per tile, up to 65536; its square root is the side.
        decay: Error decay β, in [0, 1).
        lr: Outer learning rate α.
        bits: 2, or 32 to send unquantized values.
        senders: Use the aggregation of the authors' training code instead of the paper's mean: clip
            the norm of each tensor of :math:`q_i` to the median over ranks, and divide each entry
            by the number of ranks that sent it.
        delay: Steps τ that the exchange overlaps with training, below H.
        offload: Whether :math:`x^0` and e are kept in host memory when the model is on a GPU. They
            are copied to the GPU one bucket at a time, and the results are bitwise identical.

    References:
        A. Sarfi, B. Thérien, J. Lidin & E. Belilovsky, Communication efficient LLM pre-training
        with SparseLoCo, 2025, arXiv:2508.15706; for the delay, L. Zhu et al., Delayed gradient
        averaging, NeurIPS 2021.
    """

    every: int = 30
    keep: int = 64
    chunk: int = 4096
    decay: float = 0.95
    lr: float = 1.0
    bits: int = 2
    senders: bool = False
    _: KW_ONLY
    delay: int = field(default=0, metadata=OPTIONAL)
    # It may change when a run resumes.
    offload: bool = field(default=False, repr=False, metadata=OPTIONAL)

    kinds: ClassVar[Kinds] = {"start": "anchor", "error": "local"}
    common: ClassVar[tuple[str, ...]] = ("start",)

    def __post_init__(self) -> None:
        """Validate the arguments."""
        super().__post_init__()
        check_int(f"{self.name}: keep", self.keep, 1)
        check_int(f"{self.name}: chunk", self.chunk, self.keep, 65536)
        check_real(f"{self.name}: decay", self.decay, least=0, below=1)
        check_real(f"{self.name}: lr", self.lr, above=0)
        if self.bits not in (2, 32):
            raise ArgumentError(f"{self.name}: bits={self.bits} must be 2 or 32")
        check_int(f"{self.name}: delay", self.delay, 0)
        if self.delay >= self.every:
            raise ArgumentError(
                f"{self.name}: delay={self.delay} must be below every={self.every}, so that an "
                "exchange ends before the next begins"
            )
        check_flag(f"{self.name}: offload", self.offload)

    __repr__ = format_call

    @property
    def traits(self) -> Traits:
        """All ranks gather the compressed chunks."""
        return Traits(RARE, settles=True, tile=math.isqrt(self.chunk), gathers=True, shards="rows")

    @property
    def compressor(self) -> compression.Compressor:
        """The counterpart of Q for flat vectors, with the same bits per element."""
        largest = compression.BlockTopK(self.keep, self.chunk)
        return largest if self.bits == 32 else largest | compression.TwoBit()

    @property
    def _state_on_host(self) -> bool:
        return self.offload

    def _is_local_step(self, k: int) -> bool:
        return k % self.every + 1 not in (self.every - self.delay, self.every)

    def init(self, r: Replica) -> _SparseState:
        """Begin a round at x, with zero error feedback."""
        device = "cpu" if self.offload and r.on_device else None
        return _SparseState(start=_flat.copy(r.x, device), error=_flat.zeros(r.x, device))

    def step(self, r: Replica, s: _SparseState) -> _SparseState:
        """Descend; send the largest entries, or take the outer step, if it is time."""
        s = super().step(r, s)
        # With a delay, send τ steps before the round ends; outer() applies the result.
        if self.delay and (r.k + 1 + self.delay) % self.every == 0:
            s = self._complete_gather(r, s)
            return s.replace(flight=PendingGather(r.comm, self._compress(r, s)))
        return s

    def outer(self, r: Replica, s: _SparseState) -> _SparseState:
        """Take the outer step; without a delay, exchange the largest entries first."""
        # Apply the messages that were sent earlier, as they are with a delay.
        s = self._complete_gather(r, s)
        if not self.delay:
            gather = PendingGather(r.comm, self._compress(r, s))
            self._apply(r, s, gather, keeps_progress=False)
            r.x = s.start
        return s

    def saved(self, r: Replica, s: _SparseState) -> dict[str, Any]:
        """Return the state, with this rank's message if it is in flight."""
        saved = {"start": s.start, "error": s.error}
        flight = s.get("flight")
        return saved if flight is None else {**saved, "flight": flight.value}

    def restored(self, r: Replica, saved: dict[str, Any]) -> _SparseState:
        """Send again what was in flight."""
        s = _SparseState(start=saved["start"], error=saved["error"])
        if "flight" not in saved:
            return s
        # The saved message has a list of arrays for each parameter; move those to its device.
        message = [[part.to(r.trained[0].device) for part in parts] for parts in saved["flight"]]
        return s.replace(flight=PendingGather(r.comm, message))

    def hand_over(self, r: Replica, s: _SparseState) -> dict[str, Any]:
        """Return the start of the round, and the messages of an exchange in flight."""
        given = super().hand_over(r, s)
        flight = s.get("flight")
        return given if flight is None else {**given, "gather": flight.finished()}

    def take_over(self, r: Replica, s: _SparseState, given: dict[str, Any]) -> _SparseState:
        """Continue a peer's round; the model is the peer's, and so is the message that it holds."""
        s = super().take_over(r, s, given)
        # The peer adds this key if it had an exchange in flight, which it has completed for this
        # rank.
        if "gather" not in given:
            return s
        return s.replace(flight=PendingGather.of_finished(**given["gather"]))

    def _compress(self, r: Replica, s: _SparseState) -> Parts:
        """Return the message q, and update the error; with a delay, continue from x⁰ - α q.

        For each tensor, e ← β e + x⁰ - x, q = Q(e) and e ← e - q. With a delay, the model is also
        overwritten, as if the mean were this rank's q.
        """
        messages: dict[int, list[Tensor]] = {}
        models = r.x.views
        starts = s.start.views
        errors = s.error.views
        for stack in TensorStack.of(r, fused=r.on_device):
            p = stack.parameter
            model = stack.read(models)
            start = stack.read(starts)
            error = stack.read(errors)
            for x, x0, e in pieces(model, start, error):
                # The model began at start rounded to its dtype, which is no local progress.
                e.mul_(self.decay).add_(x0.to(p.dtype).to(x0.dtype) - x)
            encoded, q = self._encode(stack.view(error))
            messages.update(
                zip(stack.message_indices, map(list, zip(*encoded, strict=True)), strict=True)
            )
            if not p.is_meta:
                _subtract(stack.view(error), *q)
                stack.write(errors, error)
                if self.delay:
                    stack.view(model).copy_(self._predict(stack.view(start), q))
                    stack.write(models, model)
        if self.delay:
            r.changed()
        # Charge a simulated clock with the time of the compression.
        r.comm._clock.spend("compress", r.x.nbytes)
        return [messages[i] for i in sorted(messages)]

    def _complete_gather(self, r: Replica, s: _SparseState) -> _SparseState:
        """Take the outer step of the exchange in flight.

        There is none if the state was reset, resized or resharded since it was sent. A run that
        has resumed with another delay may have one at any step.
        """
        flight = s.get("flight")
        if flight is None:
            return s
        self._apply(r, s, flight, keeps_progress=True)
        r.changed()
        return s.replace(flight=None)

    def _apply(
        self, r: Replica, s: _SparseState, gather: PendingGather, *, keeps_progress: bool
    ) -> None:
        """Wait for the gathered messages, and take the outer step x⁰ ← x⁰ - α mean(q).

        With ``keeps_progress``, the model has trained on from x⁰ - α qᵢ since this rank sent qᵢ. It
        is then set to the new x⁰ plus that progress. Otherwise the model is left to the caller.
        """
        # `index` is the position of this rank's message (`inserted`) among the others.
        others, index = gather.wait()
        # Charge a simulated clock with decoding one model per other rank. Each array in `others`
        # has a row for each of those ranks.
        r.comm._clock.spend("decompress", (len(others[0][0]) if others else 0) * r.x.nbytes)
        models = r.x.views
        starts = s.start.views
        for stack in () if r.trained[0].is_meta else TensorStack.of(r, fused=r.on_device):
            p = stack.parameter
            # All ranks sum the messages in rank order, so that x⁰ stays bitwise equal.
            pairs = zip(stack.collect(others), stack.collect(gather.inserted), strict=True)
            q = self._decode(
                p, *(torch.cat([rows[:index], local[None], rows[index:]]) for rows, local in pairs)
            )
            start = stack.read(starts)
            x0 = stack.view(start)
            if keeps_progress:
                local_q = q[0][index], q[1][index]
                # After a rejoin or a resume, the model may have continued from another message
                # than the one that completes the gather.
                if gather.value is not gather.inserted:
                    local_q = self._decode(p, *stack.collect(gather.value))
                model = stack.read(models)
                # Round the prediction as the model did, so that rounding is no progress.
                progress = stack.view(model) - self._predict(x0, local_q).to(p.dtype).to(x0.dtype)
            for indices, values in zip(q[0], self.lr * self._terms_of_mean(q, x0), strict=True):
                _subtract(x0, indices, values)
            stack.write(starts, start)
            if keeps_progress:
                stack.view(model).copy_(progress.add_(x0.to(p.dtype)))
                stack.write(models, model)

    def _predict(self, start: Tensor, local: _Sparse) -> Tensor:
        """Return the result of the outer step if the mean were this rank's message."""
        indices, values = local
        predicted = start.clone()
        _subtract(predicted, indices, self.lr * values)
        return predicted

    def _layout(self, x: Tensor) -> tuple[Tiles, int, int]:
        """Return the tiles of a tensor, the entries kept of each, and the bits of an index."""
        side = math.isqrt(self.chunk)
        # A vector is a single row, which is cut into runs much shorter than a whole tile.
        width = self.chunk // side if x.dim() > 1 else max(side, min(self.chunk, 64))
        tiles = Tiles(x.shape, side, width)
        return tiles, min(self.keep, tiles.size), max(1, (tiles.size - 1).bit_length())

    def _encode(self, x: Tensor) -> tuple[list[Tensor], _Sparse]:
        """Compress a stack of tensors; return the message, with a row for each tensor, and Q(x).

        The message holds the packed indices within the tiles, and then either the values or, with 2
        bits, the four levels and the packed code of each value.
        """
        tiles, k, index_bits = self._layout(x[0])
        largest = [tiles.topk(rows, k) for rows in (tiles.split(x[0]) if len(x) == 1 else [x])]
        indices, values = (torch.cat(part).view(len(x), -1) for part in zip(*largest, strict=True))
        message = [pack(indices, index_bits), values]
        if self.bits == 2:
            levels, codes = _quantize(values)
            message[1:] = [levels, pack(codes, 2)]
            values = levels.gather(1, codes.long())
        return message, (tiles.flat_indices(indices, k).view_as(values), values)

    def _decode(
        self, like: Tensor, indices: Tensor, values: Tensor, codes: Tensor | None = None
    ) -> _Sparse:
        """Return the sparse stack of a message of :meth:`_encode`, or of one for each rank."""
        tiles, k, index_bits = self._layout(like)
        if codes is not None:
            values = values.gather(-1, unpack(codes, tiles.count * k, 2))
        flat = tiles.flat_indices(unpack(indices, tiles.count * k, index_bits).contiguous(), k)
        # The ranks' stacks have been counted as one.
        return flat.view_as(values) % (values.shape[-2] * like.numel()), values

    def _terms_of_mean(self, q: _Sparse, like: Tensor) -> Tensor:
        """Return the values of the ranks' sparse stacks, scaled so that their sum is the mean.

        With ``senders``, each tensor is clipped to the median norm, and an entry is divided by the
        number of ranks that sent it.
        """
        indices, values = q
        n = len(values)
        if not self.senders:
            return values / n
        norms = torch.linalg.vector_norm(values, dim=2, keepdim=True)
        median = norms.quantile(0.5, 0, interpolation="lower")
        clip = (median / (norms + 1e-8)).clamp(max=1.0)
        # The number of senders of each entry, in one byte if possible, since it is dense.
        count = like.new_zeros(like.numel(), dtype=torch.uint8 if n < 256 else torch.int32)
        count.index_add_(0, indices.flatten(), count.new_ones(indices.numel()))
        terms: Tensor = clip * values / count[indices]
        return terms


def _quantize(values: Tensor) -> tuple[Tensor, Tensor]:
    """Return four levels for each row, and the index of each value's level.

    The values are put into four bins, 1.5 standard deviations apart, and a level is the mean of its
    bin. If all values are equal, 0 / 0 counts as no deviation.
    """
    deviation = values - values.mean(1, keepdim=True)
    norm = torch.linalg.vector_norm(deviation, dim=1, keepdim=True)
    sigma = norm / math.sqrt(max(1, values.shape[1] - 1))
    codes = (deviation / (1.5 * sigma)).nan_to_num(0.0).round().add(2).clamp(0, 3).to(torch.uint8)
    in_bin = codes[:, None] == torch.arange(4, device=values.device)[:, None]
    return (in_bin * values[:, None]).sum(2) / in_bin.sum(2).clamp(min=1), codes


def _subtract(x: Tensor, indices: Tensor, values: Tensor) -> None:
    """Subtract a sparse tensor in place, in any memory format."""
    x.put_(indices, x.take(indices) - values)
