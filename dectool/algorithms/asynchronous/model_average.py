"""Local steps, with non-blocking averaging of all models.

The averages go through one-sided windows instead of a non-blocking all-reduce, because a state
cannot hold a request, and MPI makes no progress on a request while a rank computes.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import Any, ClassVar, final

import numpy as np

from dectool import topology
from dectool._utils._checks import check_int, check_real
from dectool._utils._fields import OPTIONAL
from dectool.algorithms._algorithm import Gradient, State, StepSize
from dectool.algorithms._needs import Needs
from dectool.algorithms.asynchronous._compression import FOR_MODELS
from dectool.algorithms.asynchronous._one_sided import CompressingWindowAlgorithm, WindowAlgorithm
from dectool.communicator import Communicator
from dectool.communicator.arrays._devices import brief_work
from dectool.communicator.windows._sharded_mean import ShardedMean
from dectool.compression import Compressor
from dectool.errors import ArgumentError

EVERYBODY = Needs("any")


@final
@dataclass(frozen=True, repr=False)
class AsynchronousModelAverage(CompressingWindowAlgorithm):
    r"""Local steps, overlapped with a non-blocking all-reduce of the models.

    .. math:: x_i \leftarrow x_i - \alpha \nabla f_i(x_i), \qquad
       x_i \leftarrow x_i + \frac1n \sum_j c_j - c_i \quad \text{when all } c_j \text{ have come}

    where :math:`\alpha` is `lr` and :math:`c_i` is the model at the start of the average. Steps
    taken since then are retained, so averaging preserves the sum of all models, and no rank waits.
    Only one average is in flight at a time, and the next one starts at least `period` steps later.
    The slowest rank limits the averaging frequency, but not the step rate of the others. With ranks
    in lockstep, period 1 and averages that finish within a step it is :class:`DGD` with W = 11ᵀ/n.
    A crashed rank stops the averaging, but not the local steps; see :class:`NewestModelAverage`.

    Each rank averages one shard of the models as soon as it has arrived, even while it computes,
    and returns the result to all. So an average takes two latencies, and each rank sends
    2(n - 1)/n d-dimensional vectors for it and holds about two. Lost shards are sent again, and
    averaging resumes when a crashed rank restarts. The topology is not used.

    Args:
        lr: Step size α, or a function of the step number.
        period: Minimum number of steps from the start of one average to that of the next.
        compressor: A compressor with a relative error below 10%, such as ``"minmax8"``.
            :math:`c_i` is then the compressed model, so the sum is still preserved. The mean
            returns uncompressed, since its error would shift all models alike.

    Example:
        >>> import dectool
        >>> from dectool import algorithms, problems, sim, topology
        >>> q = problems.Quadratic(h=[[1.0]] * 4, b=[[2.0]] * 4)
        >>> h = dectool.solve(algorithms.AsynchronousModelAverage(lr=0.1), q, steps=400,
        ...                   topology=topology.ring(4), backend="sim",
        ...                   compute=sim.PerRank({0: 3.0}))
        >>> h.last["gap"] < 1e-12
        True

    References:
        S. Gan et al., BAGUA: scaling up distributed learning with system relaxations, PVLDB 15(4),
        2021 (asynchronous model average).
    """

    lr: StepSize
    period: int = 1
    compressor: Compressor | str | None = field(default=None, metadata=OPTIONAL)

    needs: ClassVar[Needs] = EVERYBODY
    exact: ClassVar[bool] = False
    _revision: ClassVar[int] = 2  # a part of the keys of stored runs, so it never changes

    def __post_init__(self) -> None:
        """Check the parameters."""
        super().__post_init__()
        check_int(f"{self.name}: period", self.period, 1, type_error=ArgumentError)

    def init(self, comm: Communicator, x: Any, grad: Gradient) -> State:
        """Start at ``x``, and begin the first average."""
        means = ShardedMean(comm, x, self.name, self._codec)
        FOR_MODELS.check(self.name, self._window(comm))
        c = means.start(x, 1)
        return State(x=x, c=c, average=np.array(1), under_way=np.array(True), since=np.array(0))

    def step(self, comm: Communicator, s: State, grad: Gradient) -> State:
        """Take a gradient step, apply the average if complete, and start the next one if due."""
        x = s.x - self.lr * grad(s.x)
        with brief_work():
            return self._average(comm, s, x)

    def _average(self, comm: Communicator, s: State, x: Any) -> State:
        means = self._window(comm)._mean
        assert means is not None
        c = s.c
        average = int(s.average)
        under_way = bool(s.under_way)
        since = int(s.since) + 1
        if under_way:
            mean = means.poll(c)
            if mean is not None:
                x = x + (mean - c)
                under_way = False
            elif means.newest > average:  # this rank has restarted, and skips what it has missed
                average = means.newest
                under_way = False
        if not under_way and since >= self.period:
            average += 1
            under_way = True
            since = 0
            c = means.start(x, average)
        return State(
            x=x,
            c=c,
            average=np.array(average),
            under_way=np.array(under_way),
            since=np.array(since),
        )


@final
@dataclass(frozen=True)
class NewestModelAverage(WindowAlgorithm):
    r"""Local steps, each with an average of the newest models received.

    .. math:: x_i^{k+1} = \frac{1}{1 + |A_i|} \Big( x_i^k + \sum_{j \in A_i} \hat x_j \Big)
       - \alpha \nabla f_i(x_i^k)

    where :math:`\alpha` is `lr`, :math:`\hat x_j` the newest model received from j, and :math:`A_i`
    the ranks whose newest model was sent at most `horizon` seconds ago. No rank waits, so a crashed
    rank does not block the others and is ignored after `horizon`. The sum of the models is not
    preserved; with a constant step size the limit is that of :class:`DGD` with W = 11ᵀ/n,
    regardless of the delays. The topology is not used. Each rank sends n - 1 d-dimensional vectors
    per step.

    Args:
        lr: Step size α, or a function of the step number.
        horizon: Age [s] above which a model is ignored; default: no limit.

    Example:
        >>> from dectool import algorithms
        >>> algorithms.NewestModelAverage(lr=0.1, horizon=5.0)
        NewestModelAverage(lr=0.1, horizon=5.0)

    References:
        S. Gan et al., BAGUA: scaling up distributed learning with system relaxations, PVLDB 15(4),
        2021, with the newest values in place of a common average.
    """

    lr: StepSize
    horizon: float = math.inf

    needs: ClassVar[Needs] = EVERYBODY
    exact: ClassVar[bool] = False

    def __post_init__(self) -> None:
        """Check the parameters."""
        super().__post_init__()
        check_real(f"{self.name}: horizon", self.horizon, above=0, finite=False, unit="seconds")

    def init(self, comm: Communicator, x: Any, grad: Gradient) -> State:
        """Start at ``x``."""
        comm.window(x, self.name, topology.complete(comm.size))
        return State(x=x)

    def step(self, comm: Communicator, s: State, grad: Gradient) -> State:
        """Put x, compute a gradient, and average the models that are recent enough."""
        window = self._window(comm)
        window.iput(s.x)
        g = grad(s.x)
        sources = window.topology.in_neighbors(comm.rank)
        if self.horizon < math.inf:
            sources = tuple(
                j for j in sources if window.version(j) and window.age(j) <= self.horizon
            )
        share = 1.0 / (1 + len(sources))
        mean = window.update(self_weight=share, src_weights=dict.fromkeys(sources, share))
        return State(x=mean - self.lr * g)
