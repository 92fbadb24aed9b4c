"""QAdam: quantized momentum, scaled by a frozen variance."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import ClassVar, final

from dectool._training._torch_compat import copy_all, foreach
from dectool._utils._checks import check_flag
from dectool.compression import Compressor
from dectool.optim._pipeline._mean import InPlaceMean, MeanOptions
from dectool.optim._pipeline._speculation import StepExchange
from dectool.optim._replica import Replica
from dectool.optim._strategy import Kinds
from dectool.optim._traits import COMPRESSED, Traits, shards_under
from dectool.optim.strategies._frozen_adam import AdamState, FrozenAdam, group_by_beta1, list_beta1
from dectool.optim.strategies._options import as_compressor, resolved


@final
@dataclass(frozen=True)
class QAdam(FrozenAdam):
    r"""BAGUA's QAdam: AdamW for some steps, then an 8-bit all-reduce of the momentum.

    After ``warmup`` steps on the exact mean gradient, v is frozen, and step t is

    .. math:: m \leftarrow C\Big(\frac1n \sum_i C(\beta_1 m + (1 - \beta_1) \nabla f_i(x))\Big),
       \qquad x \leftarrow x - \eta \Big(
       \frac{m / (1 - \beta_1^t)}{\sqrt{v / (1 - \beta_2^t)} + \epsilon} + \lambda x\Big)

    without error feedback. With several ranks per node, C applies only between nodes. The strategy
    applies the update itself: wrap ``AdamW``. The topology is not used. Each rank sends 2(n-1)/n
    bytes per parameter and step.

    As in BAGUA, the bias correction of the frozen v keeps growing with t. Unlike BAGUA, this
    by default uses the last gradient of the warm-up, its weight decay is decoupled, and entries
    whose gradient was zero throughout the warm-up get weight decay only.

    The overlap needs ``sync="backward"`` or the DDP wrapper, a backward pass on all ranks, and the
    memory of one more model. If a gradient is missing or changes before the step, the momentum is
    sent again, and the next step does not overlap. So there is no overlap with clipping, a
    ``GradScaler``, or accumulation outside of ``no_sync()``. Nor is there any under
    :class:`PerNode`, in a run that survives failures, or for a model of up to 4 MiB.

    Args:
        warmup: Steps of uncompressed AdamW.
        compressor: C, of fixed size and low error, or its name.
        drop_last: Whether the last step of the warm-up ignores its gradient, as in BAGUA.
        overlap: Whether the momentum is sent during the backward pass, where that gives the same
            result.

    References:
        S. Gan et al., BAGUA: Scaling up distributed learning with system relaxations, PVLDB
        15(4), 2021.
    """

    compressor: Compressor | str = "minmax8"
    drop_last: bool = field(default=False, repr=False)

    kinds: ClassVar[Kinds] = {"m": "shared", "v": "statistic", "steps": "statistic"}

    def __post_init__(self) -> None:
        """Validate the arguments."""
        super().__post_init__()
        compressor = as_compressor(self.name, self.compressor, needed=True)
        object.__setattr__(self, "compressor", compressor)
        check_flag(f"{self.name}: drop_last", self.drop_last)

    @property
    def traits(self) -> Traits:
        """The momentum is compressed after the warm-up."""
        return Traits(COMPRESSED, warmup=self.warmup, shards=shards_under(self.compressor))

    def init(self, r: Replica) -> AdamState:
        """Begin with moments at zero."""
        return AdamState(m=r.zeros(), v=r.zeros(), steps=[0] * len(r.trained))

    def _exact_moments(self, r: Replica, s: AdamState, tensors: list[int]) -> None:
        """Update m and v, except with ``drop_last`` for tensors in their last warm-up step."""
        if used := [i for i in tensors if s.steps[i] + self.drop_last < self.warmup]:
            super()._exact_moments(r, s, used)

    def _bias_corrections(self, betas: tuple[float, float], t: int) -> tuple[float, float]:
        return 1 - float(betas[0]) ** t, 1 - float(betas[1]) ** t

    def _plan_mean(
        self, r: Replica, s: AdamState, tensors: list[int], *, early: bool
    ) -> StepExchange:
        """Return the exchange that replaces m by the compressed mean of β₁ m + (1 - β₁) g."""
        spans = r.spans
        order = range(len(spans))[:: -1 if early else 1]
        how = MeanOptions(compressor=resolved(self.compressor))
        blocking = len(spans) == 1 or not r.concurrent
        comm = r.apart if early else r.comm
        mean = InPlaceMean(r, comm, how, s, None, spans, blocking=blocking, order=order)
        mean.x = r.scratch() if early else s.m
        if early:
            copy_all(mean.x.flats, s.m.flats)
        m = mean.x.views
        beta1 = list_beta1(r)
        # The all-reduce covers the whole buffer, so the m of other tensors is put back after it.
        unchanged = {i: m[i].clone() for i in set(range(len(m))).difference(tensors)}

        def read(indices: Sequence[int]) -> None:
            for b1, group in group_by_beta1(r, beta1, indices):
                momenta = [m[i] for i in group]
                foreach.mul_(momenta, b1)
                foreach.add_(momenta, [r.flat_gradient(i) for i in group], alpha=1 - b1)

        def commit() -> None:
            for i, values in unchanged.items():
                m[i].copy_(values)
            if early:
                copy_all(s.m.flats, mean.x.flats)

        buckets = [[part.parameter for part in spans[k].parts] for k in order]
        return StepExchange(buckets, read, mean.post, mean.wait, commit)
