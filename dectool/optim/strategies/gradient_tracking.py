"""Gradient tracking."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, final

from dectool import algorithms
from dectool.algorithms import State
from dectool.communicator import Communicator
from dectool.optim._replica import Replica
from dectool.optim._strategy import Tolerance
from dectool.optim.strategies._coordinatewise import Coordinatewise


@final
@dataclass(frozen=True)
class GradientTracking(Coordinatewise):
    r"""Gradient tracking: each rank also averages an estimate y of the mean step.

    .. math:: x^{k+1} = W (x^k - y^k), \qquad y^{k+1} = W y^k + d(x^{k+1}) - d(x^k)

    where :math:`d(x) = x - \mathrm{step}(x, \nabla f(x))` and :math:`y^0 = d(x^0)`. With SGD it
    removes the bias that non-IID data causes. It is
    :class:`dectool.algorithms.SemiATCGradientTracking`. Each rank sends two models per neighbor and
    step.

    References:
        S. Pu & A. Nedić, Distributed stochastic gradient tracking methods, Mathematical Programming
        187, 2021.
    """

    tolerance = Tolerance(biased=True)
    """A fault leaves an error in the correction term."""

    @property
    def algorithm(self) -> algorithms.Algorithm:
        """The underlying algorithm."""
        return algorithms.SemiATCGradientTracking(lr=1.0)

    def init(self, r: Replica) -> State:
        """Begin at x. The tracker is stored without the gradient that the next step brings."""
        return State(x=r.snapshot(), y=r.zeros())

    def advance(self, comm: Communicator, s: State, d: Any) -> State:
        """Complete the tracker with d, and take the algorithm's step up to its gradient.

        The stored y lacks the newest gradient d, which is added here. The algorithm's step ends
        with the gradient at the new x, which is not known yet, so it gets 0 in its place.
        """
        return super().advance(comm, State(x=s.x, y=s.y + d, g=d), 0.0)

    def restored(self, r: Replica, saved: dict[str, Any]) -> State:
        """Return the saved state; format 1 has the state before the last average."""
        s = super().restored(r, saved)
        # Only format 1 stores the last gradient g. Its pending average is done here, collectively.
        if "g" not in s:
            return s
        r.select_graph(saved["step"])
        x, y = (r.comm.neighbor_allreduce(array) for array in (s.x - s.y, s.y))
        return State(x=x, y=y - s.g)
