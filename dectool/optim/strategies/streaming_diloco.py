"""DiLoCo in fragments, whose communication overlaps with training."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar, final

from dectool._utils._checks import check_int, check_real
from dectool.algorithms import State
from dectool.communicator.arrays._bucket import Bucket
from dectool.communicator.arrays._buckets import Buckets
from dectool.compression import Compressor
from dectool.errors import ArgumentError
from dectool.optim._params import _flat
from dectool.optim._params._chunks import by_pieces
from dectool.optim._replica import Replica
from dectool.optim._strategy import Kinds, PendingAllReduce, nesterov
from dectool.optim._traits import RARE, Traits, shards_under
from dectool.optim.strategies._base import OuterSteps
from dectool.optim.strategies._options import as_compressor


class _StreamingState(State):
    common: Buckets  # the global model
    m: Buckets
    flight: PendingAllReduce | None


@final
@dataclass(frozen=True)
class StreamingDiLoCo(OuterSteps[_StreamingState]):
    r"""Streaming DiLoCo: one fragment after the other, sent τ steps before it is applied.

    Each of P fragments of the model has its turn every H steps. In a turn of H/P steps

    .. math:: d_p &= \tfrac1n \sum_i (G_p - x_{i,p}) \qquad \text{sent at step } H/P - \tau \\
       m_p &\leftarrow \mu m_p + d_p, \qquad G_p \leftarrow G_p - \gamma (d_p + \mu m_p), \qquad
       x_{i,p} \leftarrow (1 - \alpha) G_p + \alpha x_{i,p} \qquad \text{at its end}

    where G is the global model. Peak traffic falls by a factor of P, and messages have τ steps to
    arrive. The topology is not used. Each rank sends 2(n-1)/n models every H steps. The authors'
    fragments are groups of layers; here they are equal, contiguous slices of the parameters.

    Args:
        every: Steps H between two turns of a fragment, a multiple of ``fragments``.
        lr: Outer learning rate γ.
        momentum: Outer Nesterov momentum μ.
        fragments: Number of fragments P.
        delay: Steps τ that a message overlaps with training, below H/P.
        mix: Weight α of the local fragment, in [0, 1]. With 0 the τ overlapped steps are discarded;
            with 1 the local models never receive the global one.
        compressor: Compressor of the messages, or its name; the authors use 4 bits, such as
            "qsgd:7,norm=max,block=64".

    References:
        A. Douillard et al., Streaming DiLoCo with overlapping communication, 2025,
        arXiv:2501.18512.
    """

    every: int = 100
    fragments: int = 4
    delay: int = 1
    mix: float = 0.5
    compressor: Compressor | str | None = None

    common: ClassVar[tuple[str, ...]] = ("common", "m")
    kinds: ClassVar[Kinds] = {"common": "anchor", "m": "shared"}

    def __post_init__(self) -> None:
        """Validate the arguments."""
        super().__post_init__()
        object.__setattr__(self, "compressor", as_compressor(self.name, self.compressor))
        check_int(f"{self.name}: fragments", self.fragments, 1)
        check_int(f"{self.name}: delay", self.delay, 0)
        check_real(f"{self.name}: mix", self.mix, least=0, most=1)
        if self.every % self.fragments:
            raise ArgumentError(
                f"{self.name}: every={self.every} must be a multiple of fragments="
                f"{self.fragments}, so that all turns are equally long"
            )
        if self.delay >= self._turn:
            raise ArgumentError(
                f"{self.name}: delay={self.delay} must be below the {self._turn} steps of a turn "
                "(every / fragments)"
            )

    @property
    def _turn(self) -> int:
        """Number of steps between the outer steps of two consecutive fragments."""
        return self.every // self.fragments

    def _is_local_step(self, k: int) -> bool:
        return k % self._turn + 1 not in (self._turn - self.delay, self._turn)

    @property
    def traits(self) -> Traits:
        """Ranks synchronize rarely; fragments are cut from each shard."""
        shards = shards_under(self.compressor) if self.fragments == 1 else "blocks"
        return Traits(RARE, settles=True, tile=1, shards=shards)

    def init(self, r: Replica) -> _StreamingState:
        """Begin with x as the global model, zero momentum and nothing in flight."""
        return _StreamingState(common=r.snapshot(), m=r.zeros(), flight=None)

    def step(self, r: Replica, s: _StreamingState) -> _StreamingState:
        """Descend; send a fragment, or take its outer step, if it is time."""
        r.descend()
        # p is the fragment whose turn it is, and G below its part of the global model.
        p, step_in_turn = divmod(r.k % self.every, self._turn)
        if step_in_turn + 1 == self._turn - self.delay:
            x, G = (self._fragment(array, p) for array in (r.x, s.common))
            # The model holds G rounded to its dtype, and that rounding is no local progress.
            d = _flat.widen(_flat.round_like(G, x)) - _flat.widen(x)
            s = s.replace(flight=self._start_allreduce(r, d))
        return self.outer(r, s) if step_in_turn + 1 == self._turn else s

    def outer(self, r: Replica, s: _StreamingState) -> _StreamingState:
        """Take the outer step of the fragment whose turn ends.

        The mean pseudo-gradient in flight updates the fragment's global model G and momentum m, and
        the local model x becomes α x + (1 - α) G.
        """
        if s.flight is None:  # the state was reset, resized or resharded during this turn
            return s
        # The index of the fragment; a round has one turn of `_turn` steps for each.
        p = r.k % self.every // self._turn
        x, G, m = (self._fragment(array, p) for array in (r.x, s.common, s.m))
        nesterov(G, s.flight.wait(), m, self.lr, self.momentum)
        x = _flat.widen(x)
        by_pieces(lambda x, G: x.mul_(self.mix).add_((1 - self.mix) * G), x, G)
        # The fragments may be copies, so write them back.
        for full_array, fragment in ((r.x, x), (s.common, G), (s.m, m)):
            for bucket, values in zip(full_array, fragment.flats, strict=True):
                _flat.write(bucket, values, self._fragment_start(bucket, p))
        r.changed()
        return s.replace(flight=None)

    def restored(self, r: Replica, saved: dict[str, Any]) -> _StreamingState:
        """Return the saved state, and restart the all-reduce that was in flight; collective."""
        sent = saved["flight"]
        if sent is not None:
            # A fragment is sent as plain flat buffers, without the padding that loading may add.
            sent = _flat.as_buckets([_flat.read(bucket) for bucket in sent])
        return _StreamingState(
            **{**saved, "flight": None if sent is None else self._start_allreduce(r, sent)}
        )

    def _fragment_start(self, bucket: Bucket, p: int) -> int:
        """Return the first element of fragment p."""
        return _flat.numel(bucket) * p // self.fragments

    def _fragment(self, x: Buckets, p: int) -> Buckets:
        return _flat.as_buckets(
            [_flat.read(b, self._fragment_start(b, p), self._fragment_start(b, p + 1)) for b in x]
        )

    def _start_allreduce(self, r: Replica, d: Any) -> PendingAllReduce:
        if self.compressor is None:
            return PendingAllReduce(r, d)
        return PendingAllReduce(r, d, compressor=self.compressor, number=r.k // self._turn)
