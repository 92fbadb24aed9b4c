"""DiLoCo, with the exact mean or on any graph."""

from __future__ import annotations

from dataclasses import KW_ONLY, dataclass, field
from typing import Any, ClassVar, final

from dectool._utils._checks import check_flag
from dectool.algorithms import State
from dectool.compression import Compressor
from dectool.optim._params import _flat
from dectool.optim._pipeline._gossip import CompressedAverage, NeighborAverage
from dectool.optim._pipeline._mean import (
    ERRORS,
    average,
    check_feedback,
    init_errors,
    restore_errors,
)
from dectool.optim._replica import Replica
from dectool.optim._strategy import (
    NEEDS_ALL_MESSAGES,
    Kinds,
    OuterState,
    Tolerance,
    change,
    common_start,
    nesterov,
)
from dectool.optim._traits import RARE, Traits, shards_under
from dectool.optim.strategies._base import OuterSteps, check_accurate
from dectool.optim.strategies._options import as_compressor, resolved
from dectool.topology import Schedule, Topology
from dectool.topology.io._argument import convert_topology


@final
@dataclass(frozen=True)
class DiLoCo(OuterSteps[OuterState]):
    r"""DiLoCo: H local steps, then an outer step with Nesterov momentum.

    .. math:: d_i = x_i^0 - \sum_j W_{ij} x_j^H, \qquad
       m_i \leftarrow \mu m_i + d_i, \qquad
       x_i^0 \leftarrow x_i^0 - \gamma (d_i + \mu m_i)

    where :math:`x^0` starts the round, :math:`x^H` ends it, and d is the pseudo-gradient. Without a
    topology :math:`W_{ij}` is 1/n, as published, and all ranks start from the same model. On a
    graph, momentum also accelerates consensus, without changing the fixed point. Each rank sends
    2(n-1)/n models per round, or one per neighbor.

    The defaults are the paper's, for long runs with rounds of hundreds of steps. In rounds not much
    longer than the memory of the inner momentum, 10 steps for Adam's default, the two momenta
    compound, and a lower inner learning rate does not help. For such rounds, or for only some dozen
    of them, start with :class:`LocalSGD`, or lower ``lr`` or ``momentum``.
    ``python -m benchmarks.training.outer_noise`` shows the effect.

    Args:
        every: Local steps H per round.
        lr: Outer learning rate γ.
        momentum: Outer momentum μ.
        topology: Topology W or schedule of the averages; default: the exact mean.
        compressor: A compressor of fixed size, or its name. With the exact mean it compresses the
            pseudo-gradients, with error feedback and only between nodes. On a graph it compresses
            the models as :class:`ATC` does on a schedule, so it must have a low error.
        offload: Whether :math:`x^0` and m are kept in host memory when the model is on a GPU.

    References:
        A. Douillard et al., DiLoCo: Distributed low-communication training of language models,
        2023, arXiv:2311.08105; for momentum on a graph, K. Yuan et al., DecentLaM, ICCV 2021.
    """

    every: int = 500
    topology: Topology | Schedule | None = None
    compressor: Compressor | str | None = None
    _: KW_ONLY
    offload: bool = field(default=False, repr=False)  # may change when a run resumes

    common: ClassVar[tuple[str, ...]] = ("start", "m")
    kinds: ClassVar[Kinds] = {"start": "anchor", "m": "shared", **ERRORS}

    def __post_init__(self) -> None:
        """Validate the arguments."""
        super().__post_init__()
        if self.topology is not None:
            object.__setattr__(self, "topology", convert_topology(self.topology))
        object.__setattr__(self, "compressor", as_compressor(self.name, self.compressor))
        check_flag(f"{self.name}: offload", self.offload)

    @property
    def traits(self) -> Traits:
        """Rounds end with a mean over all ranks, or over its own topology."""
        return Traits(
            RARE, topology=self.topology, settles=True, tile=1, shards=shards_under(self.compressor)
        )

    @property
    def tolerance(self) -> Tolerance:
        """A compressed model on a graph has no substitute."""
        return Tolerance() if None in (self.topology, self.compressor) else NEEDS_ALL_MESSAGES

    def init(self, r: Replica) -> OuterState:
        """Begin a round at x, with zero momentum."""
        device = "cpu" if self.offload and r.on_device else None
        m = _flat.zeros(r.x, device)
        # Compressed pseudo-gradients need error feedback, and the same start on all ranks.
        if self.compressor is not None and self.topology is None:
            check_feedback(self.name, r, resolved(self.compressor), r.spans)
            return self._offload_state(r, OuterState(m=m, **init_errors(r), start=common_start(r)))
        # On a graph whole models are compressed, without error feedback.
        check_accurate(self.name, resolved(self.compressor))
        return OuterState(start=_flat.copy(r.x, device), m=m)

    def outer(self, r: Replica, s: OuterState) -> OuterState:
        """End a round: compute the averaged pseudo-gradient d, and take the Nesterov step."""
        x = r.position(s.start)
        # None means the mean over all ranks; a graph means an average with the neighbors.
        W = self.topology
        C = resolved(self.compressor)
        # Either branch leaves d in the memory of x. This one compresses x⁰ - x with error feedback;
        # the other averages the models first, and then subtracts them from x⁰.
        if W is None and C is not None:
            s = average(r, change(s.start, x), C, s)
        else:
            if W is None:
                average(r, x)
            else:
                # A schedule advances once per round. The empty State() keeps no estimates of the
                # neighbors, so whole models are compressed.
                W = W._at_turn(r.k // self.every) if isinstance(W, Schedule) else W
                (
                    NeighborAverage(r, W, x)
                    if C is None
                    else CompressedAverage(r, W, C, State(), x=x)
                ).wait()
            change(s.start, x)
        nesterov(s.start, x, s.m, self.lr, self.momentum)
        r.x = s.start
        return s

    def restored(self, r: Replica, saved: dict[str, Any]) -> OuterState:
        """Return the saved state."""
        return self._offload_state(r, OuterState(**restore_errors(r, saved)))

    def resharded(self, r: Replica, saved: dict[str, Any]) -> OuterState:
        """Keep the start of the round and the momentum."""
        return self._offload_state(r, super().resharded(r, saved))

    def take_over(self, r: Replica, s: OuterState, given: dict[str, Any]) -> OuterState:
        """Continue a peer's round."""
        return self._offload_state(r, super().take_over(r, s, given))

    def _offload_state(self, r: Replica, s: OuterState) -> OuterState:
        if not (self.offload and r.on_device):
            return s
        return s.replace(start=_flat.copy(s.start, "cpu"), m=_flat.copy(s.m, "cpu"))
