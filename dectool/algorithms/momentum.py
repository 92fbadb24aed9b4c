"""Decentralized gradient descent with momentum: heavy ball, quasi-global, and DecentLaM."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar, final

from dectool._utils._checks import check_real
from dectool.algorithms._algorithm import Algorithm, Gradient, State, StepSize
from dectool.algorithms._needs import Needs
from dectool.communicator import Communicator


@dataclass(frozen=True)
class _Momentum(Algorithm):
    """Base class: parameters α and β, and a momentum m that starts at 0."""

    lr: StepSize
    beta: float = 0.9

    needs: ClassVar[Needs] = Needs("doubly stochastic")
    exact: ClassVar[bool] = False

    def __post_init__(self) -> None:
        """Check the parameters."""
        super().__post_init__()
        check_real(f"{self.name}: beta", self.beta, least=0, below=1)

    def init(self, comm: Communicator, x: Any, grad: Gradient) -> State:
        """Start at ``x`` with momentum 0."""
        return State(x=x, m=0.0 * x)


@final
@dataclass(frozen=True)
class DmSGD(_Momentum):
    r"""Decentralized momentum SGD: adapt-then-combine with a local momentum buffer on each rank.

    .. math:: m^{k+1} = \beta m^k + \nabla f(x^k), \qquad x^{k+1} = W (x^k - \alpha m^{k+1})

    where :math:`\alpha` is `lr` and :math:`\beta` is `beta`. It has the same limit as :class:`ATC`
    with the larger step size :math:`\alpha / (1 - \beta)`, so momentum increases the bias. Each
    rank sends one d-dimensional vector to each neighbor per step. With `mix_momentum` the momentum
    is averaged too,

    .. math:: m^{k+1} = W (\beta m^k + \nabla f(x^k)), \qquad x^{k+1} = W (x^k - \alpha m^k)

    and each rank sends one 2d-dimensional vector to each neighbor instead.

    Args:
        lr: Step size α, or a function of the step number.
        beta: Momentum β, in [0, 1).
        mix_momentum: Whether neighbors average their momenta too.

    Example:
        >>> from dectool import algorithms, problems, theory, topology
        >>> q = problems.Quadratic(h=[[1.0], [3.0], [2.0]], b=[[2.0], [2.0], [2.0]])
        >>> ring = topology.ring(3, weights="metropolis_hastings").lazy()
        >>> end = theory.fixed_point(algorithms.DmSGD(lr=0.02, beta=0.9), q, ring)
        >>> plain = theory.fixed_point(algorithms.ATC(lr=0.2), q, ring)
        >>> abs(end.bias - plain.bias) < 1e-12
        True

    References:
        K. Yuan, Y. Chen, X. Huang, Y. Zhang, P. Pan, Y. Xu & W. Yin, DecentLaM, ICCV 2021, on the
        bias; B. Ying, K. Yuan, Y. Chen, H. Hu, P. Pan & W. Yin, Exponential graph is provably
        efficient for decentralized deep training, NeurIPS 2021, for momenta that are averaged (its
        code averages only the models).
    """

    mix_momentum: bool = False

    is_gossip = True
    shards = "elements"

    def step(self, comm: Communicator, s: State, grad: Gradient) -> State:
        """Update the momentum, take a step along it, and average."""
        m = self.beta * s.m + grad(s.x)
        if self.mix_momentum:
            x, m = comm.neighbor_allreduce((s.x - self.lr * s.m, m))
            return State(x=x, m=m)
        return State(x=comm.neighbor_allreduce(s.x - self.lr * m), m=m)


@final
@dataclass(frozen=True)
class QuasiGlobalMomentum(_Momentum):
    r"""Quasi-global momentum (QG-DSGDm): a moving average of the updates, including the mixing.

    .. math:: x^{k+1} = W (x^k - \alpha (\beta m^k + \nabla f(x^k))), \qquad
       m^{k+1} = \beta m^k + (1 - \beta) \frac{x^k - x^{k+1}}{\alpha}

    where :math:`\alpha` is `lr` and :math:`\beta` is `beta`. It has the same limit as :class:`ATC`
    with the same step size. Without neighbors m decays by a factor of :math:`1 - (1 - \beta)^2` per
    step, so β = 0.9 corresponds to a momentum of 0.99. Each rank sends one d-dimensional vector to
    each neighbor per step.

    Args:
        lr: Step size α, or a function of the step number.
        beta: Momentum β, in [0, 1).

    Example:
        >>> from dectool import algorithms, problems, theory, topology
        >>> q = problems.Quadratic(h=[[1.0], [3.0], [2.0]], b=[[2.0], [2.0], [2.0]])
        >>> end = theory.fixed_point(algorithms.QuasiGlobalMomentum(lr=0.1), q, topology.path(3))
        >>> plain = theory.fixed_point(algorithms.ATC(lr=0.1), q, topology.path(3))
        >>> abs(end.bias - plain.bias) < 1e-12
        True

    References:
        T. Lin, S. P. Karimireddy, S. U. Stich & M. Jaggi, Quasi-global momentum: accelerating
        decentralized deep learning on heterogeneous data, ICML 2021, with one parameter in place of
        the two in its code: `momentum` is β, and `factor` 1 - β.
    """

    shards = "elements"

    def step(self, comm: Communicator, s: State, grad: Gradient) -> State:
        """Step along momentum and gradient, average, and add the displacement to the momentum."""
        x = comm.neighbor_allreduce(s.x - self.lr * (self.beta * s.m + grad(s.x)))
        lr = self._check_divisor(self.lr)
        return State(x=x, m=self.beta * s.m + (1.0 - self.beta) * (s.x - x) / lr)


@final
@dataclass(frozen=True)
class DecentLaM(_Momentum):
    r"""DecentLaM: heavy-ball momentum on gradients that include the mixing.

    .. math:: \tilde g^k = \frac{x^k - W (x^k - \alpha \nabla f(x^k))}{\alpha}, \qquad
       m^{k+1} = \beta m^k + \tilde g^k, \qquad x^{k+1} = x^k - \alpha m^{k+1}

    where :math:`\alpha` is `lr` and :math:`\beta` is `beta`. This is the heavy-ball method on the
    function that :class:`ATC` minimizes by gradient descent, so it has the same limit as ATC with
    the same step size. Each rank sends one d-dimensional vector to each neighbor per step.

    Args:
        lr: Step size α, or a function of the step number.
        beta: Momentum β, in [0, 1).

    Example:
        >>> from dectool import algorithms, problems, theory, topology
        >>> q = problems.Quadratic(h=[[1.0], [3.0], [2.0]], b=[[2.0], [2.0], [2.0]])
        >>> end = theory.fixed_point(algorithms.DecentLaM(lr=0.1), q, topology.path(3))
        >>> plain = theory.fixed_point(algorithms.ATC(lr=0.1), q, topology.path(3))
        >>> abs(end.bias - plain.bias) < 1e-12
        True

    References:
        K. Yuan, Y. Chen, X. Huang, Y. Zhang, P. Pan, Y. Xu & W. Yin, DecentLaM: decentralized
        momentum SGD for large-batch deep training, ICCV 2021.
    """

    is_gossip = True
    shards = "elements"

    def step(self, comm: Communicator, s: State, grad: Gradient) -> State:
        """Derive a gradient from the adapt-then-combine step, and step along its momentum."""
        x = comm.neighbor_allreduce(s.x - self.lr * grad(s.x))
        m = self.beta * s.m + (s.x - x) / self._check_divisor(self.lr)
        return State(x=s.x - self.lr * m, m=m)
