"""1-bit Adam: momentum in signs, scaled by a frozen variance."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar, final

import numpy as np
import torch

from dectool.optim._params._pieces import pieces
from dectool.optim._replica import Replica
from dectool.optim._strategy import Kinds
from dectool.optim._traits import COMPRESSED, Traits
from dectool.optim.strategies._base import AdamState, FrozenAdam
from dectool.optim.strategies._sign_mean import server_error, sign_mean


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

    Args:
        warmup: Steps of uncompressed Adam; the paper uses 15 to 25% of all steps.

    References:
        H. Tang et al., 1-bit Adam: Communication efficient large-scale training with Adam's
        convergence speed, ICML 2021.
    """

    warmup: int = 100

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

    def _average_momentum(self, r: Replica, s: AdamState, tensors: list[int]) -> None:
        """Replace m by the 1-bit mean of β₁ m + (1 - β₁) g, at the indices ``tensors``.

        The local momentum is added to the error feedback z. :func:`sign_mean` then writes the mean
        to m, and leaves the new compression error in z.
        """
        m = s.m.views
        v = s.v.views
        z = s.error.views
        groups = r.groups
        for i in () if r.trained[0].is_meta else tensors:
            # When v is frozen, raise its nonzero entries to 1% of its mean, or they would diverge.
            if s.steps[i] == self.warmup:
                v[i].clamp_(min=v[i].sign().mul_(0.01 * v[i].mean()))
            b1 = float(groups[i]["betas"][0])
            for error, momentum, g in pieces(z[i], m[i], r.flat_gradient(i)):
                error.add_(momentum, alpha=b1).add_(g, alpha=1 - b1)
        sign_mean(r.comm, *([field[i] for i in tensors] for field in (z, s.server_error, m)))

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
        # own error has the same effect on the mean.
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


def mean_of_signs(comm: Any, z: torch.Tensor, error: Any) -> tuple[Any, Any, Any]:
    """Return the 1-bit mean of one tensor, this rank's compressed term, and the next error.

    Args:
        comm: The communicator.
        z: This rank's values, shape (d,).
        error: This rank's block of the error of the mean, as a NumPy array; initially 0.
    """
    residual = z.clone()
    mean = torch.empty_like(z)
    block = server_error(comm, z)
    # The error has the full length of a block, even where the tensor ends before that. A block
    # has ⌈d / n⌉ elements, rounded up to a multiple of 8, so that its signs fill whole bytes.
    next_error = np.zeros(8 * -(-len(z) // (8 * comm.size))) + error
    block.copy_(torch.from_numpy(next_error[: len(block)]))
    sign_mean(comm, [residual], [block], [mean])
    if not z.is_meta:
        next_error[: len(block)] = block.cpu().double().numpy()
    # sign_mean has left the compression error in `residual`, so the difference is C(z).
    return mean, z - residual, next_error
