"""1-bit Adam: momentum in signs, scaled by a frozen variance."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import chain, groupby
from typing import Any, ClassVar, final

import torch

from dectool._training._torch_compat import copy_all, foreach
from dectool.optim._params._chunks import group_tensors
from dectool.optim._pipeline._exchange import has_native_collectives
from dectool.optim._pipeline._speculation import StepExchange
from dectool.optim._replica import Replica
from dectool.optim._strategy import Kinds
from dectool.optim._traits import COMPRESSED, Traits
from dectool.optim.strategies._frozen_adam import AdamState, FrozenAdam, group_by_beta1, list_beta1
from dectool.optim.strategies._sign_codecs import FusedSigns, SignCodec, TensorSigns
from dectool.optim.strategies._sign_mean import SignMean, server_error


@final
@dataclass(frozen=True)
class OneBitAdam(FrozenAdam):
    r"""1-bit Adam: Adam for some steps, then momentum in signs with a frozen variance.

    For the first ``warmup`` steps, with g the exact mean gradient,

    .. math:: m \leftarrow \beta_1 m + (1 - \beta_1) g, \qquad
       v \leftarrow \beta_2 v + (1 - \beta_2) g^2, \qquad
       x \leftarrow x - \eta \Big(\frac m{\sqrt v + \epsilon} + \lambda x\Big)

    Then v is frozen, and m becomes the mean of :math:`\beta_1 m + (1 - \beta_1) \nabla f_i(x)` over
    the ranks, compressed in both directions by C(z) = sign(z) mean|z|, with error feedback. Each
    tensor has its own scale and its own warm-up, which counts the steps in which it had a gradient.

    The strategy applies the update itself: wrap ``AdamW``, which supplies the learning rate η,
    betas, ε and weight decay λ. As in the paper there is no bias correction. The topology is not
    used. After the warm-up each rank sends 2(n-1)/n bits per parameter and step.

    Differences from the authors' code (DeepSpeed):

    - Its scale is the root mean square, and on the way back it has one per block of a tensor.
    - Here v is floored at 1% of its tensor's mean, since entries with a tiny v would diverge.
    - Entries whose gradient was zero throughout the warm-up get weight decay only. DeepSpeed needs
      an ``exp_avg_mask`` for them.

    The overlap needs ``sync="backward"`` or the DDP wrapper, a backward pass on all ranks, and the
    memory of one more model. If a gradient is missing or changes before the step, the momentum is
    sent again, and the next step does not overlap. So there is no overlap with clipping, a
    ``GradScaler``, or accumulation outside of ``no_sync()``. Nor is there any under
    :class:`PerNode`, in a run that survives failures, or for a model of up to 16 MiB.

    Args:
        warmup: Steps of uncompressed Adam; the paper uses 15 to 25% of all steps.
        overlap: Whether the momentum is sent during the backward pass, where that gives the same
            result.

    References:
        H. Tang et al., 1-bit Adam: Communication efficient large-scale training with Adam's
        convergence speed, ICML 2021.
    """

    _spans_per_bucket: ClassVar[int] = 4  # messages are small, and each bucket costs many launches
    kinds: ClassVar[Kinds] = {
        "m": "shared",
        "v": "statistic",
        "steps": "statistic",
        "error": "local",
        "server_error": "local",
    }

    @property
    def traits(self) -> Traits:
        """The momentum is compressed after the warm-up."""
        return Traits(COMPRESSED, own_codec=True, warmup=self.warmup, shards="blocks")

    def init(self, r: Replica) -> AdamState:
        """Begin with moments and errors at zero."""
        m, v, error = (r.zeros() for _ in range(3))
        blocks = [server_error(r.comm, z) for z in error.views]
        return AdamState(m=m, v=v, error=error, server_error=blocks, steps=[0] * len(blocks))

    def _bias_corrections(self, betas: tuple[float, float], t: int) -> tuple[float, float]:
        return 1.0, 1.0

    def _plan_mean(
        self, r: Replica, s: AdamState, tensors: list[int], *, early: bool
    ) -> StepExchange:
        """Return the exchange that replaces m by the 1-bit mean of β₁ m + (1 - β₁) g.

        The local momentum is added to the error feedback z. :class:`SignMean` then writes the mean
        to m, and leaves the new compression error in z.
        """
        error = r.scratch() if early else s.error
        if early:
            copy_all(error.flats, s.error.flats)
        m = s.m.views
        v = s.v.views
        z = error.views
        beta1 = list_beta1(r)
        # Buckets are runs of tensors of one dtype. Their size does not affect the result.
        runs = groupby(tensors, lambda i: z[i].dtype)
        keys = {i: k for k, (_, run) in enumerate(runs) for i in run}
        buckets = group_tensors(r.trained, keys, self._spans_per_bucket * r.auto_bytes)
        codecs = [_create_codecs(r, bucket, z, s.server_error, m) for bucket in buckets]
        mean = SignMean(r.apart, codecs) if early else SignMean(r.comm, [[*chain(*codecs)]])

        def read(indices: Sequence[int]) -> None:
            for b1, group in group_by_beta1(r, beta1, indices):
                values = [z[i] for i in group]
                foreach.add_(values, [m[i] for i in group], alpha=b1)
                foreach.add_(values, [r.flat_gradient(i) for i in group], alpha=1 - b1)

        def commit() -> None:
            mean.commit()
            if early:
                copy_all(s.error.flats, error.flats)
            # When v is frozen, raise its nonzero entries to 1% of its mean, or they would diverge.
            for i in tensors:
                if s.steps[i] == self.warmup and not v[i].is_meta:
                    v[i].clamp_(min=v[i].sign().mul_(0.01 * v[i].mean()))

        return StepExchange(buckets[::-1], read, mean.post, mean.wait, commit)

    def restored(self, r: Replica, saved: dict[str, Any]) -> AdamState:
        """Return the saved state; convert that of checkpoint format 1."""
        # Only format 1 has this key. Otherwise just move the errors to the device of the model.
        if "mean_error" not in saved:
            device = r.trained[0].device
            return AdamState(**saved).replace(
                server_error=[e.to(device) for e in saved["server_error"]]
            )
        s = self.init(r).replace(**{name: saved[name] for name in ("m", "v", "error")})
        # Format 1 has one block of server error per dtype. Adding n times as much to this rank's
        # local error has the same effect on the mean.
        dtypes = dict.fromkeys(p.dtype for p in r.trained)
        for dtype, block in zip(dtypes, saved["mean_error"], strict=True):
            # The position of each parameter relative to this rank's block; their overlap is added.
            offset = -r.comm.rank * len(block)
            for p, z in zip(r.trained, s.error.views, strict=True):
                if p.dtype == dtype:
                    part = z.new_tensor(block[max(0, offset) : max(0, offset + len(z))])
                    z[max(0, -offset) :][: len(part)].add_(part, alpha=r.comm.size)
                    offset += len(z)
        return s.replace(steps=[r.k] * len(r.trained))


def _create_codecs(
    r: Replica, bucket: list[int], *fields: Sequence[torch.Tensor]
) -> list[SignCodec]:
    """Return the codecs of some tensors, given z, the server error and m of all."""
    n = r.comm.size
    z, e, m = ([field[i] for i in bucket] for field in fields)
    if z[0].is_cpu or z[0].is_meta:
        return [TensorSigns(n, *tensors) for tensors in zip(z, e, m, strict=True)]
    in_order = not has_native_collectives(r, r.comm)
    return [FusedSigns(n, z, e, m, r.pipeline.constants, in_order=in_order)]
