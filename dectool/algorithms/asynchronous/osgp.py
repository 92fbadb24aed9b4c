"""Overlap SGP: gradient push whose messages may be up to τ steps late."""

from __future__ import annotations

import functools
from dataclasses import dataclass, field
from typing import Any, ClassVar, final

import numpy as np
import scipy.sparse as sp

from dectool._utils._checks import check_int
from dectool._utils._fields import OPTIONAL
from dectool.algorithms._algorithm import Gradient, State, StepSize
from dectool.algorithms._needs import Needs
from dectool.algorithms.asynchronous._compression import FOR_MODELS
from dectool.algorithms.asynchronous._one_sided import CompressingWindowAlgorithm
from dectool.communicator import Communicator, Window
from dectool.compression import Compressor
from dectool.errors import ArgumentError
from dectool.topology import Schedule, Topology, complete, from_matrix


@final
@dataclass(frozen=True, repr=False)
class OSGP(CompressingWindowAlgorithm):
    r"""Overlap stochastic gradient push.

    .. math:: u_i^k = s_i^k - \alpha \nabla f_i(x_i^k), \qquad
       s_i^{k+1} = \frac{u_i^k}{d_i + 1} + \sum_j \sum_{t \in A_{ij}^k} \frac{u_j^t}{d_j + 1},
       \qquad x_i^{k+1} = \frac{s_i^{k+1}}{w_i^{k+1}}

    and likewise for the weights w, where :math:`\alpha` is `lr`, :math:`d_j` the out-degree, and
    :math:`A_{ij}^k` the steps of j whose messages have arrived since the last step of i. A rank
    waits in step k only for messages of step :math:`k - \tau` and before, where :math:`\tau` is
    `delay`. In a simulation with faults, crashed ranks are skipped and receive no push-sum mass;
    random message loss is not supported, because messages are counted. The weights of the topology
    are not used; the push-sum weights correct for the delays. With τ = 0 and ranks in lockstep it
    is stochastic gradient push. With a constant step size it converges to within O(α) of the
    optimum, so the bias vanishes as α tends to 0. Each rank sends one (d + 1)-dimensional vector to
    each out-neighbor per step.

    On a time-varying topology, such as the authors' ``one_peer_exponential``, step k sends along
    the edges of graph k. A rank keeps one buffer for every rank that may send to it in any step.

    Args:
        lr: Step size α, or a function of the step number.
        delay: Number of steps τ that a message may be late.
        compressor: A compressor with a relative error below 10%, such as ``"minmax8"``.
            The sender keeps what compression drops, so push-sum's mass is conserved. Ranks agree
            only up to that error.

    Example:
        >>> from dectool import algorithms
        >>> algorithms.OSGP(lr=0.1, delay=2)
        OSGP(lr=0.1, delay=2)

    References:
        M. Assran, N. Loizou, N. Ballas & M. Rabbat, Stochastic gradient push for distributed deep
        learning, ICML 2019, Algorithm 2.
    """

    lr: StepSize
    delay: int = 1
    compressor: Compressor | str | None = field(default=None, metadata=OPTIONAL)

    needs: ClassVar[Needs] = Needs("any")
    exact: ClassVar[bool] = False
    waits: ClassVar[bool] = True
    decays = "gradient"

    def __post_init__(self) -> None:
        """Check the parameters."""
        super().__post_init__()
        check_int(f"{self.name}: delay", self.delay, 0, type_error=ArgumentError)

    def init(self, comm: Communicator, x: Any, grad: Gradient) -> State:
        """Start with value ``x`` and weight 1."""
        schedule = comm._schedule
        union = None if schedule is None or schedule.period == 1 else _union(schedule)
        window = comm._open_window(x, self.name, union, push_sum=True, codec=self._codec)
        FOR_MODELS.check(self.name, window)
        state = State(x=x, s=x, w=np.ones(1), k=0)
        if union is None:
            return state
        return state.replace(due=np.zeros(union.in_degrees.max(), np.int64))

    def step(self, comm: Communicator, s: State, grad: Gradient) -> State:
        """Take a gradient step, send shares, wait for overdue ones, and add those received."""
        window = self._window(comm)
        s = self._push(comm, window, s.s - self.lr * grad(s.x), s)
        value, weight = window.collect(), window.weight
        return s.replace(x=value / weight, s=value, w=np.array([weight]), k=s.k + 1)

    def _push(self, comm: Communicator, window: Window, u: Any, s: State) -> State:
        """Send the shares of u, and wait for overdue ones."""
        if "due" in s:
            return s.replace(due=self._push_on_schedule(comm, window, u, s))
        window.iaccumulate(u)
        for source in window.topology.in_neighbors(comm.rank):
            window.wait(source, s.k + 1 - self.delay)
        return s

    def _push_on_schedule(self, comm: Communicator, window: Window, u: Any, s: State) -> Any:
        """Send on graph k and wait on graph k - τ; return the messages due from each source."""
        alive = window._live_destinations()
        receivers = [j for j in comm.schedule.at(s.k).out_neighbors(comm.rank) if j in alive]
        share = 1.0 / (len(receivers) + 1)
        window.iaccumulate(u, dst_weights=dict.fromkeys(receivers, share), self_weight=share)
        due, sources = s.due.copy(), window.topology.in_neighbors(comm.rank)
        if s.k >= self.delay:
            for source in comm.schedule.at(s.k - self.delay).in_neighbors(comm.rank):
                slot = sources.index(source)
                due[slot] += 1
                window.wait(source, int(due[slot]))
        return due


@functools.lru_cache(maxsize=1)  # simulated ranks share it
def _union(schedule: Schedule) -> Topology:
    """Return a topology that has the edges of all steps; its weights are arbitrary."""
    if schedule.period is None:
        return schedule._base or complete(schedule.size)
    loops = sp.csr_array(sp.identity(schedule.size))
    edges = sum((abs(schedule.at(k).W) for k in range(schedule.period)), loops)
    W = sp.diags(1.0 / edges.sum(axis=1)) @ edges
    return from_matrix(W, name=f"union of {schedule.name}", require_connected=False)
