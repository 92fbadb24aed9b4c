"""SPARTA: exact means of a few entries."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, ClassVar, final

import numpy as np
import torch

from dectool._utils._checks import check_real
from dectool.algorithms import State
from dectool.communicator.arrays._bucket import Bucket
from dectool.optim._params import _flat
from dectool.optim._replica import Replica
from dectool.optim._strategy import NEEDS_ALL_RANKS, Kinds, Strategy
from dectool.optim._traits import RARE, Traits


@final
@dataclass(frozen=True)
class SPARTA(Strategy):
    r"""Sparse parameter averaging: after each step, all-reduce a random fraction of the entries.

    .. math:: x_i^{k+1/2} = \mathrm{step}(x_i^k, \nabla f_i(x_i^k)), \qquad
       x_{i,a}^{k+1} = \begin{cases} \frac1n \sum_j x_{j,a}^{k+1/2} & a \in S_k \\
       x_{i,a}^{k+1/2} & \text{else} \end{cases}

    All ranks draw the same :math:`S_k`, so indices are not sent: each rank sends 2(n-1)/n times
    that fraction of the model per step. The topology is not used.

    Args:
        share: Fraction of the entries in :math:`S_k`.
        seed: Seed of the random selection.
        places: Function that maps the step k and the number of entries of a dtype to the indices in
            :math:`S_k`; default: a random selection.

    References:
        M. Beton et al., Improving the efficiency of distributed training using sparse parameter
        averaging, 2025.
    """

    share: float = 0.005
    seed: int = 0
    places: Callable[[int, int], Any] | None = field(default=None, repr=False)

    kinds: ClassVar[Kinds] = {}
    traits = Traits(RARE, shards="blocks")
    tolerance = NEEDS_ALL_RANKS
    """It needs every rank."""

    def __post_init__(self) -> None:
        """Check the share."""
        check_real(f"{self.name}: share", self.share, above=0, most=1)

    def step(self, r: Replica, s: State) -> State:
        """Take the optimizer's step, then all-reduce the entries that all ranks draw for it."""
        r.descend()
        chosen = [self._draw_indices(r.k, bucket) for bucket in r.x]
        means = r.comm.allreduce(
            [flat[indices] for flat, indices in zip(r.x.flats, chosen, strict=True)]
        )
        for flat, indices, mean in zip(r.x.flats, chosen, means, strict=True):
            flat[indices] = mean
        r.changed()
        return s

    def _draw_indices(self, k: int, bucket: Bucket) -> torch.Tensor:
        """Return the indices into ``bucket.flat`` of the entries that step k averages."""
        count = _flat.numel(bucket)
        if not count:  # FSDP has left this rank only empty shards
            return torch.zeros(0, dtype=torch.int64, device=bucket.flat.device)
        if self.places is not None:
            places = np.asarray(self.places(k, count))
        else:
            # Stratified sampling from equally long runs, so that no index is drawn twice.
            sample_size = max(1, round(self.share * count))
            edges = np.arange(sample_size + 1) * count // sample_size
            places = np.random.default_rng([self.seed, k]).integers(edges[:-1], edges[1:])
        return _flat.offsets(bucket, torch.from_numpy(places)).to(bucket.flat.device)
