"""RelaySum: sums relayed along a tree, in which each value counts once, after a delay."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar, NamedTuple, final

import numpy as np

from dectool._device_arrays._placement import zeros_on
from dectool.algorithms._algorithm import Algorithm, Gradient, State, StepSize
from dectool.algorithms._edges import InEdges
from dectool.algorithms._needs import Needs
from dectool.communicator import Communicator

__all__ = ["RelaySGD", "RelaySum"]

TREE = Needs("any", time_varying=False, tree=True)


@final
@dataclass(frozen=True)
class RelaySum(Algorithm):
    r"""RelaySum: exact averaging on a tree by relaying sums, in as many steps as its diameter.

    .. math:: m_{i \to j}^{k+1} = u_i + \sum_{l \ne j} m_{l \to i}^k, \qquad
       c_{i \to j}^{k+1} = 1 + \sum_{l \ne j} c_{l \to i}^k

    .. math:: x_i^{k+1} = \frac1n \Big( \big(n - \sum_j c_{j \to i}^{k+1}\big) u_i
       + \sum_j m_{j \to i}^{k+1} \Big)

    with :math:`u = x^0` here, and :math:`m = c = 0` initially. A rank's own value replaces those
    that have not arrived yet. Each rank sends one (d + 1)-dimensional vector to each neighbor per
    step.

    Example:
        >>> import numpy as np, dectool
        >>> from dectool import algorithms, problems, topology
        >>> h = dectool.solve(algorithms.RelaySum(), problems.Averaging(np.eye(5)),
        ...                   topology=topology.path(5), steps=4)
        >>> bool(np.allclose(h.x, 0.2, atol=1e-15, rtol=0))
        True

    References:
        T. Vogels, L. He, A. Koloskova, S. P. Karimireddy, T. Lin, S. U. Stich & M. Jaggi,
        RelaySum for decentralized deep learning on heterogeneous data, NeurIPS 2021, Algorithm 1.
    """

    needs: ClassVar[Needs] = TREE
    uses_gradient: ClassVar[bool] = False

    def init(self, comm: Communicator, x: Any, grad: Gradient) -> State:
        """Start at ``x``, with nothing received."""
        m, c = _init_messages(comm, x)
        return State(x=x, u=x, m=m, c=c)

    def step(self, comm: Communicator, s: State, grad: Gradient) -> State:
        """Relay once."""
        x, m, c = _relay(comm, s.u, s.m, s.c)
        return State(x=x, u=s.u, m=m, c=c)


@final
@dataclass(frozen=True)
class RelaySGD(Algorithm):
    r"""Gradient descent that averages with :class:`RelaySum`.

    .. math:: u_i^k = x_i^k - \alpha \nabla f_i(x_i^k), \qquad
       x_i^{k+1} = \frac1n \sum_j u_j^{k - \max(d_{ij} - 1,\, 0)}

    where :math:`\alpha` is `lr` and :math:`d_{ij}` the distance in the tree; the second equation
    holds once the number of steps reaches the diameter. The optimum is the only fixed point, even
    for non-IID data. Each rank sends one (d + 1)-dimensional vector to each neighbor per step.

    Before that, :math:`u_i^k` replaces values that have not arrived, as in the pseudocode that the
    authors publish with their code. Their training code uses the common starting point :math:`x^0`
    instead, which keeps the first iterates close to it and helps if it is near the optimum. Here
    ranks may start from different points, so there is no common starting point.

    Args:
        lr: Step size α, or a function of the step number.

    Example:
        >>> import dectool
        >>> from dectool import algorithms, problems, topology
        >>> q = problems.Quadratic(h=[[1.0], [3.0], [2.0]], b=[[2.0], [2.0], [2.0]])
        >>> h = dectool.solve(algorithms.RelaySGD(lr=0.2), q, topology=topology.star(3), steps=99)
        >>> h.last["gap"] < 1e-12
        True

    References:
        T. Vogels et al., RelaySum for decentralized deep learning on heterogeneous data,
        NeurIPS 2021, Algorithm 1.
    """

    lr: StepSize

    needs: ClassVar[Needs] = TREE
    shards = "elements"

    def init(self, comm: Communicator, x: Any, grad: Gradient) -> State:
        """Start at ``x``."""
        m, c = _init_messages(comm, x)
        return State(x=x, m=m, c=c)

    def step(self, comm: Communicator, s: State, grad: Gradient) -> State:
        """Take a gradient step, and relay the result."""
        x, m, c = _relay(comm, s.x - self.lr * grad(s.x), s.m, s.c)
        return State(x=x, m=m, c=c)


class Relayed(NamedTuple):
    """An average, and the messages received for it; stored states may hold this name.

    Attributes:
        x: The average.
        m: Sums received, one row per neighbor.
        c: Number of values in each sum.
    """

    x: Any
    m: Any
    c: Any


def _relay_average(size: int, u: Any, m: Any, c: Any) -> Any:
    """Return the average of the rank's own ``u`` and the sums received."""
    return (u * (size - total(c)) + total(m)) / size


def total(rows: Any) -> Any:
    """Return the sum over edges, from left to right."""
    result = rows[..., 0, :]
    for e in range(1, rows.shape[-2]):
        result = result + rows[..., e, :]
    return result


def _init_messages(comm: Communicator, x: Any) -> tuple[Any, Any]:
    edges = InEdges(comm)
    shape = (len(edges.owners), x.shape[-1])
    m = zeros_on(x, shape)
    c = zeros_on(x, (shape[0], 1))
    return edges.by_rank(m), edges.by_rank(c)


def _relay(comm: Communicator, u: Any, m: Any, c: Any) -> Relayed:
    edges = InEdges(comm)
    out_m = np.atleast_2d(u + total(m))[edges.owners] - edges.of_ranks(m)
    out_c = np.atleast_2d(1.0 + total(c))[edges.owners] - edges.of_ranks(c)
    new_m, new_c = map(edges.by_rank, comm.neighbor_alltoall((out_m, out_c)))
    return Relayed(_relay_average(comm.size, u, new_m, new_c), new_m, new_c)
