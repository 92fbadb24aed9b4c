"""Centralized gradient descent with compressed gradients, with and without error feedback."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar, cast, final

from dectool._device_arrays._placement import zeros_on
from dectool._utils._checks import check_real
from dectool.algorithms._algorithm import Gradient, State, StepSize
from dectool.algorithms._compressed import CompressedAlgorithm, Compression, mean_over_ranks
from dectool.algorithms._needs import Needs
from dectool.communicator import Communicator
from dectool.compression import Compressor


@dataclass(frozen=True)
class _CompressedMean(CompressedAlgorithm):
    """Descent along a mean over all ranks, which needs no topology."""

    lr: StepSize

    needs: ClassVar[Needs] = Needs("any")
    exact: ClassVar[bool] = False


@final
@dataclass(frozen=True)
class QSGD(_CompressedMean):
    r"""QSGD: gradient descent on the mean of quantized gradients.

    .. math:: x^{k+1} = x^k - \frac{\alpha}{n} \sum_i C(\nabla f_i(x^k))

    where :math:`\alpha` is `lr` and C is unbiased. If all local gradients vanish at the optimum it
    converges to the optimum, and otherwise to within O(√α) of it in expectation. Each rank sends
    its payload to all other ranks, and no value is compressed twice; the topology is not used.

    Args:
        lr: Step size α, or a function of the step number.
        compressor: Compressor C, or its name.

    Example:
        >>> import dectool
        >>> from dectool import algorithms, problems, topology
        >>> q = problems.Quadratic(h=[[1.0], [2.0], [3.0]], b=[[0.0], [1.0], [2.0]])
        >>> h = dectool.solve(algorithms.QSGD(lr=0.05), q, topology=topology.ring(3), steps=500)
        >>> h.last["gap"] < 1e-2
        True

    References:
        D. Alistarh, D. Grubic, J. Li, R. Tomioka & M. Vojnovic, QSGD, NeurIPS 2017, Algorithm 1.
    """

    compressor: Compression = "qsgd:4"

    shards = "blocks"

    def init(self, comm: Communicator, x: Any, grad: Gradient) -> State:
        """Start at ``x``; differences between ranks persist."""
        return State(x=x, draws=0)

    def step(self, comm: Communicator, s: State, grad: Gradient) -> State:
        """Take a step along the mean of the compressed gradients."""
        c = self._send(comm, grad(s.x), s.draws)
        return State(x=s.x - self.lr * mean_over_ranks(comm, c.payload), draws=c.draws)


@final
@dataclass(frozen=True)
class EFSGD(_CompressedMean):
    r"""EF-SGD: the compression error is added to the next gradient step.

    .. math:: p_i^k = \alpha \nabla f_i(x^k) + e_i^k, \qquad \Delta_i^k = C(p_i^k), \qquad
       e_i^{k+1} = p_i^k - \Delta_i^k, \qquad x^{k+1} = x^k - \frac1n \sum_i \Delta_i^k

    where :math:`\alpha` is `lr` and :math:`e^0 = 0`. :math:`x - \frac1n \sum_i e_i` evolves like
    the iterate of gradient descent, so C may be biased. With a constant step size it converges to
    within O(α) of the optimum. Each rank sends its payload to all other ranks; the topology is not
    used.

    Args:
        lr: Step size α, or a function of the step number.
        compressor: Compressor C, or its name.

    Example:
        >>> import dectool
        >>> from dectool import algorithms, problems, topology
        >>> q = problems.Quadratic(h=[[1.0], [2.0], [3.0]], b=[[0.0], [1.0], [2.0]])
        >>> h = dectool.solve(algorithms.EFSGD(lr=0.05), q, topology=topology.ring(3), steps=500)
        >>> h.last["gap"] < 1e-2
        True

    References:
        S. P. Karimireddy, Q. Rebjock, S. Stich & M. Jaggi, Error feedback fixes SignSGD, ICML 2019,
        Algorithm 2, for several workers.
    """

    compressor: Compression = "sign"

    shards = "blocks"

    def init(self, comm: Communicator, x: Any, grad: Gradient) -> State:
        """Start at ``x``; differences between ranks persist."""
        return State(x=x, error=0.0 * x, draws=0)

    def step(self, comm: Communicator, s: State, grad: Gradient) -> State:
        """Compress the step plus the previous error, and apply the mean over ranks."""
        p = self.lr * grad(s.x) + s.error
        c = self._send(comm, p, s.draws)
        x = s.x - mean_over_ranks(comm, c.payload)
        return State(x=x, error=p - c.value, draws=c.draws)


@final
@dataclass(frozen=True)
class EF21(_CompressedMean):
    r"""EF21: error feedback with gradient estimates that are updated by compressed differences.

    .. math:: x^{k+1} = x^k - \frac{\alpha}{n} \sum_i g_i^k, \qquad
       g_i^{k+1} = g_i^k + C(\nabla f_i(x^{k+1}) - g_i^k)

    where :math:`\alpha` is `lr` and :math:`g_i^0 = C(\nabla f_i(x^0))`. With a biased C with
    contraction factor δ it converges at the rates of gradient descent for
    :math:`\alpha \le 1 / (L + \tilde L \sqrt{\beta / \theta})`, θ = 1 - √(1 - δ), β = (1 - δ)/θ, L
    the smoothness constant of f and :math:`\tilde L^2` the mean of the :math:`L_i^2`. Each rank
    sends its payload to all other ranks; the topology is not used.

    Args:
        lr: Step size α, or a function of the step number.
        compressor: Compressor C, or its name.

    Example:
        >>> import dectool
        >>> from dectool import algorithms, problems, topology
        >>> q = problems.Quadratic(h=[[1.0], [2.0], [3.0]], b=[[0.0], [1.0], [2.0]])
        >>> method = algorithms.EF21(lr=0.2, compressor="topk:1")
        >>> h = dectool.solve(method, q, topology=topology.ring(3), steps=200)
        >>> round(float(h.x[0, 0]), 9)
        0.5

    References:
        P. Richtárik, I. Sokolov & I. Fatkhullin, EF21: A new, simpler, theoretically better, and
        practically faster error feedback, NeurIPS 2021, Algorithm 2 and Theorem 1.
    """

    compressor: Compression = "topk:0.1"

    exact: ClassVar[bool] = True
    shards = "blocks"

    def init(self, comm: Communicator, x: Any, grad: Gradient) -> State:
        """Start at ``x`` and send the first estimate; differences between ranks persist."""
        c = self._send(comm, grad(x), 0)
        return State(x=x, g=c.value, mean=mean_over_ranks(comm, c.payload), draws=c.draws)

    def step(self, comm: Communicator, s: State, grad: Gradient) -> State:
        """Take a step along the mean estimate, and update the estimates."""
        x = s.x - self.lr * s.mean
        c = self._send(comm, grad(x) - s.g, s.draws)
        mean = s.mean + mean_over_ranks(comm, c.payload)
        return State(x=x, g=s.g + c.value, mean=mean, draws=c.draws)


@final
@dataclass(frozen=True)
class DGC(_CompressedMean):
    r"""Deep gradient compression: top-k with momentum correction and factor masking.

    .. math:: u_i \leftarrow m\,u_i + \nabla f_i(x), \qquad v_i \leftarrow v_i + u_i, \qquad
       c_i = C(v_i), \qquad x \leftarrow x - \frac{\alpha}{n} \sum_i c_i

    Then u and v are set to 0 in the coordinates that were sent. The unsent residual accumulates
    velocities, so it retains the effect of momentum. :math:`\alpha` is `lr`. With C the identity
    the masking leaves no momentum, and it is gradient descent. With a constant step size it
    converges to a neighborhood of the optimum. The paper warms up with denser messages for a few
    epochs; to do so, pass a function of the step number as the compressor. The gradient clipping
    that the paper uses for recurrent networks is left to the gradient function. Each rank sends its
    payload to all other ranks; the topology is not used.

    Args:
        lr: Step size α, or a function of the step number.
        momentum: Momentum m, in [0, 1).
        compressor: Sparsifying compressor C, or its name.

    Example:
        >>> import dectool
        >>> from dectool import algorithms, problems, topology
        >>> q = problems.Quadratic(h=[[1.0], [2.0], [3.0]], b=[[0.0], [1.0], [2.0]])
        >>> method = algorithms.DGC(lr=0.05, compressor="topk:1")
        >>> h = dectool.solve(method, q, topology=topology.ring(3), steps=500)
        >>> h.last["gap"] < 1e-2
        True

    References:
        Y. Lin, S. Han, H. Mao, Y. Wang & W. Dally, Deep gradient compression, ICLR 2018,
        Algorithm 4 with vanilla momentum.
    """

    momentum: float = 0.9
    compressor: Compression = "topk:0.1"

    shards = "blocks"

    def __post_init__(self) -> None:
        """Check the parameters."""
        super().__post_init__()
        check_real("DGC: momentum", self.momentum, least=0, below=1)

    def init(self, comm: Communicator, x: Any, grad: Gradient) -> State:
        """Start at ``x``; differences between ranks persist."""
        return State(x=x, u=0.0 * x, v=0.0 * x, draws=0)

    def step(self, comm: Communicator, s: State, grad: Gradient) -> State:
        """Accumulate the velocity, send its compressed part, and reset the coordinates sent."""
        u = self.momentum * s.u + grad(s.x)
        v = s.v + u
        c = self._send(comm, v, s.draws)
        x = s.x - self.lr * mean_over_ranks(comm, c.payload)
        # Coordinates that were not sent decompress to exactly 0.
        kept = c.value == 0
        return State(x=x, u=u * kept, v=v * kept, draws=c.draws)


@final
@dataclass(frozen=True)
class ByteGrad(_CompressedMean):
    r"""BAGUA's ByteGrad: gradient descent with an 8-bit all-reduce.

    .. math:: x^{k+1} = x^k - \alpha\, g, \qquad
       g_{[r]} = C\Big(\frac1n \sum_i C(\nabla f_i(x^k)_{[r]})\Big)

    where :math:`\alpha` is `lr`, and [r] is block r of n equal blocks, the last padded with zeros.
    All ranks send block r to rank r, which averages it and sends the mean to all ranks. Every rank
    uses the decompressed mean, so x stays identical across ranks. Gradients are quantized twice,
    without error feedback, so it converges to a neighborhood of the optimum. The topology is not
    used. Each rank sends 2 (n - 1)(32 + d/n) bytes per step.

    With `hierarchical`, gradients are first averaged uncompressed within each node; the first rank
    of each node then runs the compressed all-reduce and broadcasts the result within the node. This
    requires a backend with process groups, which excludes "stacked", unless each node has one rank,
    as in simulations by default.

    Args:
        lr: Step size α, or a function of the step number.
        compressor: Compressor C, or its name.
        hierarchical: Whether only one rank of each node compresses, as in BAGUA.

    Example:
        >>> import dectool
        >>> from dectool import algorithms, problems, topology
        >>> q = problems.Quadratic(h=[[1.0], [2.0], [3.0]], b=[[0.0], [1.0], [2.0]])
        >>> h = dectool.solve(algorithms.ByteGrad(lr=0.1), q, topology=topology.ring(3), steps=300)
        >>> h.last["gap"] < 1e-2
        True

    References:
        S. Gan et al., BAGUA: Scaling up distributed learning with system relaxations, PVLDB
        15(4), 2021; the operations of its repository at version 0.9.2.
    """

    compressor: Compression = "minmax8"
    hierarchical: bool = True

    shards = "blocks"

    def init(self, comm: Communicator, x: Any, grad: Gradient) -> State:
        """Start at ``x``; differences between ranks persist."""
        return State(x=x, t=0)

    def step(self, comm: Communicator, s: State, grad: Gradient) -> State:
        """Take a step along the quantized mean gradient."""
        C = cast("Compressor", self.compressor)
        mean = _byte_mean(comm, grad(s.x), C, self.hierarchical, s.t)
        return State(x=s.x - self.lr * mean, t=s.t + 1)


def _byte_mean(
    comm: Communicator, v: Any, compressor: Compressor, hierarchical: bool, number: int
) -> Any:
    """Return the mean over ranks, compressed before and after averaging, as BAGUA does.

    Random numbers are a function of ``number``, so a resumed run draws the same ones.
    """
    if not hierarchical or comm.local_size == 1:
        return _blockwise_mean(comm, v, compressor, number)
    node = comm.node
    mean = node.allreduce(v)
    if comm.local_rank == 0:
        mean = _blockwise_mean(comm.peers_across_nodes, mean, compressor, number)
    return node.broadcast(mean)


def _blockwise_mean(comm: Communicator, v: Any, compressor: Compressor, number: int) -> Any:
    d = v.shape[-1]
    filled = zeros_on(v, (*v.shape[:-1], -(-d // comm.size) * comm.size))
    filled[..., :d] = v
    return comm.allreduce(filled, "mean", "flat", compressor=compressor, number=number)[..., :d]
