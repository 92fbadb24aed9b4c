"""EXTRA: gradient descent with a correction that removes the bias."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, final

from dectool.algorithms._algorithm import Algorithm, Gradient, State, StepSize
from dectool.algorithms._needs import STATIC_ABOVE_MINUS_ONE, Needs
from dectool.communicator import Communicator
from dectool.errors import ArgumentError

__all__ = ["EXTRA"]


@dataclass(frozen=True)
class KeptGradient(Algorithm):
    r"""An algorithm whose update uses the difference of two successive gradient steps.

    The state stores the previous gradient, ``g_prev``, and its step size, ``lr_prev``. The gradient
    steps then telescope to the latest one even if the step size changes; with
    :math:`\alpha_k (\nabla f(x^k) - \nabla f(x^{k-1}))` a part of every old gradient would remain
    and shift the fixed point.
    """

    lr: StepSize

    def _step_difference(self, s: State, g: Any) -> Any:
        r"""Return :math:`\alpha_k g^k - \alpha_{k-1} g^{k-1}`."""
        return self.lr * g - s.get("lr_prev", self.lr) * s.g_prev

    def _restored(
        self, state: Mapping[str, Any], step: int, parameters: Mapping[str, Any]
    ) -> Mapping[str, Any]:
        """Return the state with its last step size, which files of earlier releases lack."""
        if "lr_prev" in state or step == 0:
            return state
        last = parameters["lr"]
        if isinstance(last, str):  # a function, of which only the repr is stored
            last = self.at(step - 1).lr
            if not callable(self.lr):
                raise ArgumentError(
                    f"the history of {self.name} was created with lr={parameters['lr']} and does "
                    f"not store its value at step {step - 1}; resume with a function that returns "
                    f"the old step size before step {step} and the new one from there on"
                )
        return {**state, "lr_prev": last}


@final
@dataclass(frozen=True)
class EXTRA(KeptGradient):
    r"""EXTRA, an exact first-order algorithm.

    .. math:: x^{k+2} = (I + W) x^{k+1} - \tilde W x^k
       - (\alpha_{k+1} \nabla f(x^{k+1}) - \alpha_k \nabla f(x^k)), \qquad
       x^1 = W x^0 - \alpha_0 \nabla f(x^0)

    where :math:`\alpha` is `lr` and :math:`\tilde W = (I + W)/2`. It converges to the optimum for
    α < 2 λ_min(W̃)/L, and linearly if f is strongly convex, in which case the bound relaxes to
    α < (5 + 3 λ_n(W))/(4L). Each rank sends one d-dimensional vector to each neighbor per step.

    Args:
        lr: Step size α, or a function of the step number.

    Example:
        >>> import dectool
        >>> from dectool import algorithms, problems, topology
        >>> q = problems.Quadratic(h=[[1.0], [2.0], [3.0]], b=[[0.0], [1.0], [2.0]])
        >>> h = dectool.solve(algorithms.EXTRA(lr=0.2), q, topology=topology.ring(3), steps=200)
        >>> round(float(h.x[0, 0]), 9)
        0.5

    References:
        W. Shi, Q. Ling, G. Wu & W. Yin, SIAM J. Optim. 25(2), 2015; Y. Li & M. Yan, J. Optim.
        Theory Appl. 189, 2021 (the larger step).
    """

    needs: ClassVar[Needs] = STATIC_ABOVE_MINUS_ONE
    is_gossip = True
    shards = "elements"
    decays = "gradient"

    def init(self, comm: Communicator, x: Any, grad: Gradient) -> State:
        """Start at ``x``, with previous values chosen to give the paper's first iterate."""
        return State(x=x, x_prev=x, Wx_prev=x, g_prev=0.0 * x, lr_prev=self.lr)

    def step(self, comm: Communicator, s: State, grad: Gradient) -> State:
        """Average, take a gradient step, and apply the correction from the previous step."""
        request = comm.ineighbor_allreduce(s.x)
        g = grad(s.x)
        Wx = request.wait()
        x = s.x + Wx - (s.x_prev + s.Wx_prev) / 2 - self._step_difference(s, g)
        return State(x=x, x_prev=s.x, Wx_prev=Wx, g_prev=g, lr_prev=self.lr)
