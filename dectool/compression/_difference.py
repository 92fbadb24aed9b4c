"""Difference compression: sends the difference from a replica that the receiver holds."""

from __future__ import annotations

import dataclasses
from typing import Any, final

from dectool._utils._checks import check_real
from dectool.compression._compressor import Compressor, Payload
from dectool.compression._stateful import Memory, StatefulCompressor, as_stateful, zeros
from dectool.compression._warm_start import WarmStart


@dataclasses.dataclass(frozen=True)
class _ReplicaCompressor(StatefulCompressor):
    """Base class: sender and receivers hold the same replica h, and x - h is compressed."""

    inner: Compressor | WarmStart

    def __post_init__(self) -> None:
        """Check the inner compressor."""
        as_stateful(self.inner, type(self).__name__)

    @property
    def wire(self) -> Compressor:
        """The inner compressor."""
        return as_stateful(self.inner, type(self).__name__).wire

    def init(self, x: Any, *, lead: int | None = None) -> Memory:
        """Return a zero replica; replace it by a value that both sides know, if there is one."""
        within = as_stateful(self.inner, type(self).__name__).init(x, lead=lead)
        return {"replica": zeros(x), **within}

    def init_receiver(self, x: Any) -> Memory:
        """Return a zero replica."""
        return {"replica": zeros(x)}

    def compress(
        self, x: Any, rng: Any, memory: Memory, *, lead: int | None = None
    ) -> tuple[Payload, Memory]:
        """Return the payload of x - h, and the next replica."""
        inner = as_stateful(self.inner, type(self).__name__)
        replica = memory["replica"]
        payload, within = inner.compress(x - replica, rng, memory, lead=lead)
        # Update from the decompressed payload, as receivers do, so replicas stay bitwise identical.
        sent, _ = inner.decompress(payload, {})
        return payload, {"replica": self._update_replica(replica, sent), **within}

    def decompress(self, payload: Payload, memory: Memory) -> tuple[Any, Memory]:
        """Return the estimate h + C(x - h), and the next replica."""
        sent, _ = as_stateful(self.inner, type(self).__name__).decompress(payload, {})
        replica = memory["replica"]
        return replica + sent, {"replica": self._update_replica(replica, sent)}

    def _update_replica(self, replica: Any, sent: Any) -> Any:
        rate = getattr(self, "rate", 1.0)
        return replica + sent if rate == 1.0 else replica + rate * sent


@final
@dataclasses.dataclass(frozen=True)
class Difference(_ReplicaCompressor):
    r"""Compresses the difference from a replica that sender and receivers keep in sync.

    .. math:: \hat x_t = h_t + C(x_t - h_t), \qquad h_{t+1} = h_t + a\,C(x_t - h_t)

    so that the error vanishes as x converges. The receiver gets :math:`\hat x_t`. With rate a = 1,
    the replica is the estimate, as in CHOCO; an unbiased C of variance ω requires a ≤ 1/(1 + ω), as
    in DIANA and LEAD.

    The state of both sides is ``{"replica": h}``, bitwise identical.

    Args:
        inner: A compressor, or :class:`WarmStart`.
        rate: a, in (0, 1].

    Example:
        >>> import numpy as np
        >>> from dectool import compression
        >>> c = Difference(compression.TopK(1))
        >>> x, here, there = np.array([3.0, 2.0]), c.init(np.zeros(2)), c.init_receiver(np.zeros(2))
        >>> for _ in range(2):
        ...     payload, here = c.compress(x, None, here)
        ...     estimate, there = c.decompress(payload, there)
        >>> estimate
        array([3., 2.])

    References:
        K. Mishchenko, E. Gorbunov, M. Takáč & P. Richtárik, Distributed learning with compressed
        gradient differences, 2019; A. Koloskova, S. Stich & M. Jaggi, Decentralized stochastic
        optimization and gossip algorithms with compressed communication, ICML 2019.
    """

    rate: float = 1.0

    def __post_init__(self) -> None:
        """Check the inner compressor and the rate."""
        super().__post_init__()
        check_real("Difference: rate", self.rate, above=0, most=1)


@final
@dataclasses.dataclass(frozen=True)
class EF21(_ReplicaCompressor):
    r"""EF21: updates the receiver's estimate of a gradient by a compressed difference.

    .. math:: g_{t+1} = g_t + C(\nabla f(x_{t+1}) - g_t)

    The receiver gets :math:`g_{t+1}`. For a biased C with contraction δ, such as top-k, it
    converges like gradient descent, without a bound on the gradients. It is :class:`Difference`
    with rate 1 applied to gradients. The paper starts from :math:`g_0 = C(\nabla f(x_0))`, which is
    the first message if the replica starts at zero.

    The state of both sides is ``{"replica": g}``, bitwise identical.

    Args:
        inner: A compressor, or :class:`WarmStart`.

    Example:
        >>> import numpy as np
        >>> from dectool import compression
        >>> c = EF21(compression.TopK(1))
        >>> payload, memory = c.compress(np.array([3.0, 2.0]), None, c.init(np.zeros(2)))
        >>> memory
        {'replica': array([3., 0.])}

    References:
        P. Richtárik, I. Sokolov & I. Fatkhullin, EF21: A new, simpler, theoretically better, and
        practically faster error feedback, NeurIPS 2021, Algorithm 2.
    """
