"""PG-EXTRA: EXTRA for smooth local functions plus a shared nonsmooth regularizer."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar, final

from dectool.algorithms._algorithm import Gradient, State
from dectool.algorithms._needs import STATIC_ABOVE_MINUS_ONE, Needs
from dectool.algorithms.extra import KeptGradient
from dectool.communicator import Communicator


@final
@dataclass(frozen=True)
class PGEXTRA(KeptGradient):
    r"""PG-EXTRA: proximal gradient EXTRA, for problems with a shared regularizer r.

    .. math:: z^{k+2} = W x^{k+1} + z^{k+1} - \tilde W x^k
       - (\alpha_{k+1} \nabla f(x^{k+1}) - \alpha_k \nabla f(x^k)), \qquad
       x^{k+1} = \mathrm{prox}_{\alpha_k r}(z^{k+1}), \qquad
       z^1 = W x^0 - \alpha_0 \nabla f(x^0)

    where :math:`\alpha` is `lr`, :math:`\tilde W = (I + W)/2` and r the `regularizer` of the
    problem (:class:`dectool.problems.Composite`); without one it is :class:`EXTRA`. It converges
    for α < 2 λ_min(W̃)/L. Each rank sends one d-dimensional vector to each neighbor per step.

    Args:
        lr: Step size α, or a function of the step number.

    Example:
        >>> import dectool
        >>> from dectool import algorithms, problems, topology
        >>> p = problems.Composite(problems.Averaging([[1.0], [2.0], [0.0]]), problems.L1(0.4))
        >>> h = dectool.solve(algorithms.PGEXTRA(lr=0.5), p, topology=topology.ring(3), steps=80)
        >>> round(float(h.x[0, 0]), 9)
        0.6

    References:
        W. Shi, Q. Ling, G. Wu & W. Yin, A proximal gradient algorithm for decentralized composite
        optimization, IEEE TSP 63(22), 2015.
    """

    needs: ClassVar[Needs] = STATIC_ABOVE_MINUS_ONE
    composite: ClassVar[bool] = True
    shards = "elements"
    decays = "gradient"

    def init(self, comm: Communicator, x: Any, grad: Gradient) -> State:
        """Start at ``x``, with previous values chosen to give the paper's first z."""
        return State(x=x, z=x, x_prev=x, Wx_prev=x, g_prev=0.0 * x, lr_prev=self.lr)

    def step(self, comm: Communicator, s: State, grad: Gradient) -> State:
        """Average, take a corrected gradient step, and apply the proximal operator."""
        request = comm.ineighbor_allreduce(s.x)
        g = grad(s.x)
        Wx = request.wait()
        z = s.z + Wx - (s.x_prev + s.Wx_prev) / 2 - self._step_difference(s, g)
        x = grad.prox_regularizer(z, self.lr)
        return State(x=x, z=z, x_prev=s.x, Wx_prev=Wx, g_prev=g, lr_prev=self.lr)
