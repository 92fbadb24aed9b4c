"""Adapt-while-communicate (AWC)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import final

from dectool.algorithms import State
from dectool.communicator._request import Waitable
from dectool.optim._pipeline import _stages
from dectool.optim._replica import Replica
from dectool.optim.strategies._base import GossipStrategy


@final
@dataclass(frozen=True)
class AWC(GossipStrategy):
    r"""Adapt-while-communicate (AWC, or D-PSGD): average models while gradients are computed.

    .. math:: x_i^{k+1} = \mathrm{step}\Big(\sum_j W_{ij} x_j^k, \; \nabla f_i(x_i^k)\Big)

    The gradient is taken before averaging, so models can be sent during the whole forward and
    backward pass. With SGD this is :class:`dectool.algorithms.DGD`. Each rank sends one model per
    neighbor and step. With a compressor it sends the difference from the copy that its neighbors
    hold, or on a schedule the compressed model, as :class:`ATC` does.

    Between hosts, sending starts with the forward pass, so modify parameters directly after
    ``step()``, not between the forward pass and ``step()``. If the first iteration modifies them
    there, as ``Embedding(max_norm=)`` does, they are sent during ``step()`` instead. If
    :class:`DistributedOptimizer` has no ``model``, or a compiled one, sending starts with the first
    gradient.

    Args:
        compressor: A low-error compressor, or its name, such as "minmax8" or "cast:bfloat16".

    References:
        X. Lian et al., Can decentralized algorithms outperform centralized algorithms?, NeurIPS
        2017.
    """

    def send_early(self, r: Replica, s: State) -> Waitable:
        """Send the model."""
        if self.compressor is None:
            return _stages.neighbors(r.apart, r.x, r.comm.topology)
        return self._exchange(r, s, later=r.concurrent).post_all()

    def step(self, r: Replica, s: State) -> State:
        """Average, then descend."""
        # The average may have started before this step; otherwise it runs now. The request of an
        # exact one returns the new x, whereas a compressed one writes to the model itself.
        if self.compressor is None:
            r.mix_while_computing(lambda: self.send_early(r, s))
        else:
            r.while_computing(lambda: self.send_early(r, s))
        r.descend()
        return s
