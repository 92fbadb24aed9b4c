"""Asynchronous pairwise averaging."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, final

from dectool import algorithms
from dectool._utils._fields import OPTIONAL, format_call
from dectool.algorithms import State
from dectool.algorithms.asynchronous._one_sided import average_pair, random_neighbor
from dectool.communicator import Window
from dectool.compression import Compressor
from dectool.optim._replica import Replica
from dectool.optim._strategy import NEEDS_ALL_AT_START
from dectool.optim._traits import Traits
from dectool.optim.strategies._on_window import OnWindow
from dectool.optim.strategies._options import as_compressor
from dectool.optim.strategies._vectors import _point


@final
@dataclass(frozen=True)
class ADPSGD(OnWindow):
    r"""AD-PSGD: each rank averages asynchronously with one random neighbor at a time.

    .. math:: x_i, x_j \leftarrow \tfrac12 (x_i + x_j), \qquad
       x_i \leftarrow x_i - d(\hat x_i)

    where :math:`d(x) = x - \mathrm{step}(x, \nabla f_i(x))` and :math:`\hat x_i` is the model at
    which the gradient was taken; others may have averaged with it since. Averages are atomic. It is
    :class:`dectool.algorithms.ADPSGD`. One model goes each way per step.

    The error of a compressor also moves parameters that have no gradient.

    Args:
        compressor: A contractive compressor C or its name, such as ``"minmax8"``, ``"sign"`` or
            ``"topk:0.01"``. The ranks move toward each other by C((xⱼ - xᵢ) / 2), which preserves
            their sum. The neighbor's model is read uncompressed, so it saves at most half
            of the bytes.

    References:
        X. Lian, W. Zhang, C. Zhang & J. Liu, Asynchronous decentralized parallel stochastic
        gradient descent, ICML 2018.
    """

    compressor: Compressor | str | None = field(default=None, metadata=OPTIONAL)

    tolerance = NEEDS_ALL_AT_START
    """All neighbors open the window together."""

    def __post_init__(self) -> None:
        """Look up the compressor."""
        object.__setattr__(self, "compressor", as_compressor(self.name, self.compressor))

    __repr__ = format_call

    @property
    def traits(self) -> Traits:
        """Those of the algorithm."""
        return super().traits._replace(
            needs_whole="the shards of a worker would average at different times, so no pair of "
            "whole models is averaged atomically; use ATC on a schedule of pairs, or NoLoCo",
        )

    @property
    def algorithm(self) -> algorithms.Algorithm:
        """The underlying algorithm."""
        return algorithms.ADPSGD(lr=1.0, compressor=self.compressor)

    def communicate(self, r: Replica, window: Window, s: State, g: Any) -> State:
        """Average with a random neighbor, subtract the step g, and return the new state.

        This rank's model lives in the window, where neighbors may average with it at any time. So g
        is subtracted there, and the result is read back into the memory of g.
        """
        comm = r.comm
        average_pair(comm, window, random_neighbor(comm, window, "ADPSGD", s.k), _point(r), s.k)
        window.add(g, {comm.rank: -1.0})
        return State(x=window._read_into(g, comm.rank), k=s.k + 1)
