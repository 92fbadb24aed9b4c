"""Compressed D-PSGD: differences (DCD), extrapolations (ECD), and BAGUA's 8-bit form."""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache
from typing import Any, ClassVar, final

import numpy as np

from dectool.algorithms._algorithm import Gradient, State, StepSize
from dectool.algorithms._compressed import CompressedAlgorithm, Compression, pull
from dectool.algorithms._needs import STATIC_CONTRACTING, Needs
from dectool.communicator import Communicator
from dectool.topology import Topology, from_matrix, ring


@dataclass(frozen=True)
class _Replicated(CompressedAlgorithm):
    """Decentralized SGD in which ranks follow their neighbors' models by compressed messages."""

    lr: StepSize
    compressor: Compression = "minmax8"

    exact: ClassVar[bool] = False


@final
@dataclass(frozen=True)
class DCD(_Replicated):
    r"""DCD-PSGD: difference compression.

    .. math:: z_i^k = \sum_j W_{ij} \hat x_j^k - \alpha \nabla f_i(x_i^k) - x_i^k, \qquad
       x_i^{k+1} = x_i^k + C(z_i^k), \qquad \hat x_j^{k+1} = \hat x_j^k + C(z_j^k)

    where :math:`\alpha` is `lr`. A rank applies the compressed step to its own x too, so the
    replicas equal the neighbors' iterates, and with C the identity it is DGD. It converges to the
    limit of DGD if C is accurate enough: unbiased, with variance ω < (1 - ρ)²/(4 ‖I - W‖²),
    ρ = ‖W - J‖. Each rank sends one compressed vector to each neighbor per step; x⁰ is sent
    uncompressed.

    Args:
        lr: Step size α, or a function of the step number.
        compressor: Compressor C, or its name.

    Example:
        >>> import dectool
        >>> from dectool import algorithms, problems, topology
        >>> q = problems.Quadratic(h=[[1.0], [2.0], [3.0]], b=[[0.0], [1.0], [2.0]])
        >>> h = dectool.solve(algorithms.DCD(lr=0.05), q, topology=topology.path(3), steps=500)
        >>> h.last["gap"] < 1e-3
        True

    References:
        H. Tang, S. Gan, C. Zhang, T. Zhang & J. Liu, Communication compression for decentralized
        training, NeurIPS 2018, Algorithm 1.
    """

    needs: ClassVar[Needs] = STATIC_CONTRACTING
    shards = "blocks"
    decays = "gradient"

    def init(self, comm: Communicator, x: Any, grad: Gradient) -> State:
        """Start at ``x``, and send it uncompressed to the neighbors."""
        return _init_replicas(comm, x)

    def step(self, comm: Communicator, s: State, grad: Gradient) -> State:
        """Take the compressed step."""
        c = self._send(comm, s.pull - self.lr * grad(s.x), s.draws)
        return State(x=s.x + c.value, pull=s.pull + pull(comm, c), draws=c.draws)


@final
@dataclass(frozen=True)
class ECD(_Replicated):
    r"""ECD-PSGD: extrapolation compression.

    .. math:: x_i^{t+1} &= \sum_j W_{ij} \tilde x_j^t - \alpha \nabla f_i(x_i^t) \\
       z_i^{t+1} &= (1 - t/2)\, x_i^t + (t/2)\, x_i^{t+1} \\
       \tilde x_j^{t+1} &= (1 - 2/t)\, \tilde x_j^t + (2/t)\, C(z_j^{t+1})

    for t = 1, 2, ..., where :math:`\alpha` is `lr` and :math:`\tilde x^1 = x^1` is the starting
    point. With C the identity, :math:`\tilde x = x` and it is DGD. The theory requires an unbiased
    C whose error is bounded independently of z, which grows with t; the error of x̃ then decays as
    1/t. If the error is proportional to z, as for most compressors, the method is stable only if
    the relative error is small. Each rank sends one compressed vector to each neighbor per step; x¹
    is sent uncompressed.

    Args:
        lr: Step size α, or a function of the step number.
        compressor: Compressor C, or its name.

    Example:
        >>> import dectool
        >>> from dectool import algorithms, problems, topology
        >>> q = problems.Quadratic(h=[[1.0], [2.0], [3.0]], b=[[0.0], [1.0], [2.0]])
        >>> h = dectool.solve(algorithms.ECD(lr=0.05), q, topology=topology.path(3), steps=500)
        >>> h.last["gap"] < 1e-2
        True

    References:
        H. Tang, S. Gan, C. Zhang, T. Zhang & J. Liu, Communication compression for decentralized
        training, NeurIPS 2018, Algorithm 2.
    """

    needs: ClassVar[Needs] = STATIC_CONTRACTING
    shards = "blocks"
    decays = "gradient"

    def init(self, comm: Communicator, x: Any, grad: Gradient) -> State:
        """Start at ``x``, and send it uncompressed to the neighbors."""
        return State(x=x, Wx_tilde=comm.neighbor_allreduce(x), t=1, draws=0)

    def step(self, comm: Communicator, s: State, grad: Gradient) -> State:
        """Take a gradient step from the mixed estimates, and send the extrapolation."""
        t = s.t
        x = s.Wx_tilde - self.lr * grad(s.x)
        c = self._send(comm, (1 - t / 2) * s.x + t / 2 * x, s.draws)
        # All estimates follow the same linear rule, so their weighted sum does too.
        Wx_tilde = (1 - 2 / t) * s.Wx_tilde + 2 / t * comm.neighbor_allreduce(c.payload)
        return State(x=x, Wx_tilde=Wx_tilde, t=t + 1, draws=c.draws)


@final
@dataclass(frozen=True)
class LowPrecisionDecentralized(_Replicated):
    r"""BAGUA's low-precision decentralized algorithm: DCD-PSGD in 8 bits on a ring.

    .. math:: z = x - \alpha \nabla f(x) + \tfrac13 l + \tfrac13 r - \tfrac53 x, \qquad
       x^+ = x + C(z), \quad l^+ = l + C(z_l), \quad r^+ = r + C(z_r)

    where :math:`\alpha` is `lr`, l and r are replicas of the neighbors in the ring of all ranks,
    regardless of the run's topology, and C is BAGUA's min-max quantization of the whole vector in
    one chunk. With two ranks both neighbors are the other rank, with a total weight of 2/3;
    messages to it are sent once here and twice by BAGUA. BAGUA starts all ranks at the same x; here
    the replicas start as the neighbors' x, sent uncompressed. Its hierarchical form, in which the
    first rank of each node runs the algorithm on the node's mean, is not implemented. Each rank
    sends 2 (32 + d) bytes per step, with d rounded up to a multiple of 32.

    Args:
        lr: Step size α, or a function of the step number.
        compressor: Compressor C, or its name.

    Example:
        >>> import dectool
        >>> from dectool import algorithms, problems, topology
        >>> q = problems.Quadratic(h=[[1.0], [2.0], [3.0]], b=[[0.0], [1.0], [2.0]])
        >>> method = algorithms.LowPrecisionDecentralized(lr=0.05)
        >>> h = dectool.solve(method, q, topology=topology.path(3), steps=500)
        >>> h.last["gap"] < 1e-2
        True

    References:
        S. Gan et al., BAGUA: Scaling up distributed learning with system relaxations, PVLDB
        15(4), 2021; the operations of its repository at version 0.9.2.
    """

    needs: ClassVar[Needs] = Needs("any")
    shards = "blocks"
    decays = "gradient"

    def init(self, comm: Communicator, x: Any, grad: Gradient) -> State:
        """Start at ``x``, and send it uncompressed to the neighbors."""
        return _init_replicas(comm, x, _bagua_ring(comm.size))

    def step(self, comm: Communicator, s: State, grad: Gradient) -> State:
        """Compress the gradient step plus the consensus term; apply and send it."""
        # x + l/3 + r/3 - 5x/3 is (l - x)/3 + (r - x)/3, which the state keeps, as in DCD.
        c = self._send(comm, s.pull - self.lr * grad(s.x), s.draws)
        moved = s.pull + pull(comm, c, _bagua_ring(comm.size))
        return State(x=s.x + c.value, pull=moved, draws=c.draws)


def _init_replicas(comm: Communicator, x: Any, topology: Topology | None = None) -> State:
    """Send x uncompressed, so that all replicas are exact; return the initial state."""
    return State(x=x, pull=comm.neighbor_allreduce(x, topology) - x, draws=0)


@lru_cache(maxsize=8)
def _bagua_ring(size: int) -> Topology:
    if size == 2:
        return from_matrix(np.array([[1.0, 2.0], [2.0, 1.0]]) / 3.0)
    return ring(size)
