"""1-bit Adam: momentum in signs, scaled by a frozen variance."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, final

import numpy as np
import torch

from dectool.algorithms import State
from dectool.algorithms._checks import check_whole
from dectool.optim._options import check_options
from dectool.optim._replica import Replica
from dectool.optim._strategy import Strategy


@final
@dataclass(frozen=True)
class OneBitAdam(Strategy):
    r"""1-bit Adam: Adam for some steps, then momentum in signs with a frozen variance.

    For the first ``warmup`` steps, with g the exact mean gradient,

    .. math:: m \leftarrow \beta_1 m + (1 - \beta_1) g, \qquad
       v \leftarrow \beta_2 v + (1 - \beta_2) g^2, \qquad
       x \leftarrow x - \eta \Big(\frac m{\sqrt v + \epsilon} + \lambda x\Big)

    Then v stays, and m is the mean of the ranks' :math:`\beta_1 m + (1 - \beta_1) \nabla f_i(x)` in
    one bit, with error feedback there and back: C(z) = sign(z) mean|z|, whose scale is that of the
    whole model, where :class:`dectool.algorithms.OneBitAdam` has one for each rank's block. So an
    entry with a small v would jump: v is at least a hundredth of its mean, and entries that had no
    gradient during the warm-up stay where they are.

    It takes the step itself: wrap ``AdamW``, whose step size η, betas, ε and weight decay λ it
    uses; the paper's Adam has no bias correction. The topology is not used. After the warm-up each
    rank sends 2(n-1)/n bits a number and step.

    Args:
        warmup: Steps of Adam; the paper takes some 15 to 25 % of all.

    References:
        H. Tang et al., 1-bit Adam: Communication efficient large-scale training with Adam's
        convergence speed, ICML 2021.
    """

    warmup: int = 100

    def __post_init__(self) -> None:
        """Check the warm-up."""
        check_whole(self.name, "warmup", self.warmup, 1)

    def check(self, optimizer: torch.optim.Optimizer) -> None:
        """Raise unless the optimizer is AdamW without further options."""
        used = ("lr", "betas", "eps", "weight_decay")
        check_options(self.name, optimizer, torch.optim.AdamW, used)

    def init(self, r: Replica) -> State:
        """Begin with moments and errors at zero."""
        zero = 0.0 * r.x
        blocks = [np.zeros(8 * _width(len(flat), r.comm.size)) for flat in r.x.flats]
        return State(m=zero, v=zero, error=zero, mean_error=blocks)

    def step(self, r: Replica, s: State) -> State:
        """Take a step of Adam in the warm-up, and of momentum in signs after it."""
        r.compute()
        b1, b2 = r.option("betas", 0), r.option("betas", 1)
        g = r.gradient
        if r.k < self.warmup:
            g = r.comm.allreduce(g)
            m, v = b1 * s.m + (1 - b1) * g, b2 * s.v + (1 - b2) * (g * g)
            s = s.replace(m=m, v=v)
        else:
            if r.k == self.warmup:
                s = s.replace(v=s.v.map(_floored))
            z = b1 * s.m + (1 - b1) * g + s.error
            means, sent, errors = zip(
                *(
                    mean_of_signs(r.comm, flat, error)
                    for flat, error in zip(z.flats, s.mean_error, strict=True)
                ),
                strict=True,
            )
            s = s.replace(m=z.of(means), error=z - z.of(sent), mean_error=list(errors))
        move = s.m / (s.v.map(torch.sqrt) + r.option("eps"))
        move = move.map(lambda each, v: torch.where(v > 0, each, 0.0), s.v)
        r.x = r.x - r.option("lr") * (move + r.option("weight_decay") * r.x)
        return s


def _floored(v: torch.Tensor) -> torch.Tensor:
    return torch.where(v > 0, torch.maximum(v, 0.01 * v.mean()), 0.0)


def mean_of_signs(comm: Any, z: torch.Tensor, error: Any) -> tuple[Any, Any, Any]:
    r"""Return the mean of the ranks' signs, in signs itself; this rank's part; and the next error.

    .. math:: q_i = C(z_i), \qquad r = C\Big(\frac1n \sum_i q_i + e\Big), \qquad
       e \leftarrow \frac1n \sum_i q_i + e - r

    Each rank averages one of n blocks and keeps that block of e.

    Args:
        comm: The communicator.
        z: This rank's numbers, shape (d,).
        error: This rank's block of e.
    """
    n, count = comm.size, len(z)
    width = _width(count, n)
    if z.is_meta:
        comm.alltoall(torch.empty(n, width + 8, dtype=torch.uint8, device="meta"))
        comm.allgather(torch.empty(width + 8, dtype=torch.uint8, device="meta"))
        return z, z, error
    numbers = z.cpu().double().numpy()
    scale = np.abs(numbers).mean()
    bits = np.zeros((n, 8 * width), bool)
    bits.reshape(-1)[:count] = numbers < 0
    blocks, scales = _read(comm.alltoall(_written(bits, np.full(n, scale))))
    mean = (blocks * scales[:, None]).mean(0) + error
    # Numbers behind the last are not of the model.
    mean *= np.arange(comm.rank * 8 * width, (comm.rank + 1) * 8 * width) < count
    signs, sums = _read(comm.allgather(_written(mean[None] < 0, np.abs(mean).sum()[None])[0]))
    common = sums.sum() / count
    inside = mean != 0
    own = np.where(numbers < 0, -scale, scale)
    all_ = (signs * common).reshape(-1)[:count]
    after = np.where(inside, mean - common * np.where(mean < 0, -1.0, 1.0), 0.0)
    return z.new_tensor(all_), z.new_tensor(own), after


def _width(count: int, n: int) -> int:
    """Return the size of a rank's block of signs [byte]."""
    return -(-count // (8 * n))


def _written(negative: Any, scales: Any) -> Any:
    """Return rows of signs, and of one number each, as bytes."""
    tails = np.ascontiguousarray(scales, np.float64)[:, None].view(np.uint8)
    return np.concatenate([np.packbits(negative, axis=1), tails], axis=1)


def _read(rows: Any) -> tuple[Any, Any]:
    """Return signs, 1 or -1, and the numbers behind them."""
    signs = 1.0 - 2.0 * np.unpackbits(rows[:, :-8], axis=1)
    return signs, np.ascontiguousarray(rows[:, -8:]).view(np.float64)[:, 0]
