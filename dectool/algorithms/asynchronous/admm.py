"""Asynchronous ADMM: randomly activated edges update one at a time."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar, cast, final

import numpy as np

from dectool._utils._checks import check_real
from dectool.algorithms._algorithm import Algorithm, Gradient, State, StepSize
from dectool.algorithms._needs import Needs
from dectool.algorithms.asynchronous import _clocks
from dectool.algorithms.asynchronous.gossip import PAIRS
from dectool.algorithms.relay import total
from dectool.communicator import Communicator
from dectool.errors import MessageLostError, PeerLostError


@final
@dataclass(frozen=True)
class AsynchronousADMM(Algorithm):
    r"""Decentralized ADMM in which random edges are activated one at a time.

    Each edge e of rank i imposes the constraint :math:`x_i = z_e`, with the multiplier
    :math:`\lambda_{ei}`. When the edge between i and j is active, both endpoints update, with f
    linearized:

    .. math:: x_i \leftarrow \arg\min_x\ \langle \nabla f_i(x_i) + \sum_{e \ni i} \lambda_{ei},
       x \rangle + \frac{1}{2\alpha} \|x - x_i\|^2 + \frac{\rho}{2} \sum_{e \ni i} \|x - z_e\|^2
       = \frac{x_i - \alpha \big( \nabla f_i(x_i)
       - \sum_{e \ni i} (\rho z_e - \lambda_{ei}) \big)}{1 + \alpha \rho d_i}

    .. math:: z_e \leftarrow \tfrac12 (x_i + x_j), \qquad
       \lambda_{ei} \leftarrow \lambda_{ei} + \rho (x_i - z_e)

    where :math:`\alpha` is `lr`, :math:`\rho` is `rho` and :math:`d_i` the degree. The multipliers
    of an edge sum to 0, so at a fixed point the ranks agree on the exact optimum. Poisson clocks
    determine the order of activations; each rank's clock ticks once per step on average. Each
    activation sends one d-dimensional vector in each direction. A rank without neighbors takes one
    gradient step per step.

    Unless ``missing`` is "error", the method survives faults. A lost message leaves the multipliers
    of its edge unbalanced. From then on, that edge takes the update of relaxed ADMM, which is the
    same for balanced multipliers and converges from any:
    :math:`w_{ei} \leftarrow \tfrac12 (w_{ei} + 2 \rho x_j - w_{ej})`, with
    :math:`w_{ei} = \rho z_e - \lambda_{ei}`. The edge to a crashed rank is dropped.

    Args:
        lr: Step size α of the linearized objective.
        rho: Penalty parameter ρ of the consensus constraint.

    Example:
        >>> import dectool
        >>> from dectool import algorithms, problems, topology
        >>> q = problems.Quadratic(h=[[1.0], [3.0], [2.0]], b=[[2.0], [2.0], [2.0]])
        >>> h = dectool.solve(algorithms.AsynchronousADMM(lr=0.3), q, topology=topology.ring(3),
        ...                   steps=100, backend="sim")
        >>> h.last["gap"] < 1e-12
        True

    References:
        E. Wei & A. Ozdaglar, On the O(1/k) convergence of asynchronous distributed alternating
        direction method of multipliers, GlobalSIP 2013; Q. Ling, W. Shi, G. Wu & A. Ribeiro,
        DLM: decentralized linearized alternating direction method of multipliers, IEEE TSP
        63(15), 2015; N. Bastianello, R. Carli, L. Schenato & M. Todescato, Asynchronous distributed
        optimization over lossy networks via relaxed ADMM, IEEE TAC 66(6), 2021.
    """

    lr: StepSize
    rho: float = 1.0

    needs: ClassVar[Needs] = PAIRS
    asynchronous: ClassVar[bool] = True
    evenly: ClassVar[bool] = False
    _draws_by_step: ClassVar[bool] = True

    def __post_init__(self) -> None:
        """Check the parameters."""
        super().__post_init__()
        check_real(f"{self.name}: rho", self.rho, above=0)

    def init(self, comm: Communicator, x: Any, grad: Gradient) -> State:
        """Start at ``x``, with a copy of z at both ends of each edge; share the clock seed."""
        # One row per edge, padded with zeros to the largest degree.
        rows = np.arange(max(1, comm.topology.max_degree)) < comm.topology.out_degree(comm.rank)
        z = rows[:, None] * x
        return State(x=x, z=z, multipliers=0.0 * z, seed=_clocks.broadcast_seed(comm), k=0)

    def step(self, comm: Communicator, s: State, grad: Gradient) -> State:
        """Process all edge activations within one unit of clock time."""
        near, alpha = comm.topology.out_neighbors(comm.rank), cast(float, self.lr)
        x, z, multipliers = s.x, s.z.copy(), s.multipliers.copy()
        relaxed = {*s.get("relaxed", ())}
        for peer in _clocks.partners(comm, s.seed, s.k):
            pull = total(self.rho * z - multipliers)
            x = (x - alpha * (grad(x) - pull)) / (1.0 + alpha * self.rho * len(near))
            if peer is None:
                continue
            e = near.index(peer)
            w = self.rho * z[e] - multipliers[e]
            sent = {"relaxed": 2 * self.rho * x - w} if e in relaxed else x
            try:
                received = comm.sendrecv(sent, peer, peer)
            except MessageLostError as error:
                if comm.missing == "error":
                    raise
                relaxed.add(e)
                if isinstance(error, PeerLostError):
                    z[e], multipliers[e] = x, 0.0
                continue
            if isinstance(received, dict):
                relaxed.add(e)
                multipliers[e] = self.rho * z[e] - 0.5 * (w + received["relaxed"])
            elif e not in relaxed:
                z[e] = 0.5 * (x + received)
                multipliers[e] += self.rho * (x - z[e])
        faults = {"relaxed": sorted(relaxed)} if relaxed else {}
        return State(x=x, z=z, multipliers=multipliers, seed=s.seed, k=s.k + 1, **faults)
