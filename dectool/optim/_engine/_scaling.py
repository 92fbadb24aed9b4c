"""Agreement between ranks on overflows and on the loss scale in mixed-precision training.

Invariant: ranks that apply the same update skip a step together, and never step with a mean of
gradients that had different scales.
"""

from __future__ import annotations

import math
from typing import final

import numpy as np
import torch

from dectool.communicator import Communicator
from dectool.optim._params._collectives import allreduce_survivors, fetch_from_leader


@final
class LossScale:
    """What an optimizer knows about the ``GradScaler`` that steps it.

    Attributes:
        scaler: The scaler, from its first use on.
        voters: The ranks that voted last on an overflow.
    """

    def __init__(self) -> None:
        self.scaler: torch.amp.GradScaler | None = None
        self.voters: Communicator | None = None
        self.restore(1.0)

    @property
    def factor(self) -> float:
        """The first loss scale over the current one.

        Error feedback on scaled gradients is kept at the first scale, so it stays valid when the
        scale changes.
        """
        if self.scaler is None or self._first is None:
            return self._factor
        return self._first / (self.scaler.get_scale() or self._first)

    def restore(self, factor: float) -> None:
        """Set :attr:`factor` to a saved value."""
        self._factor = factor
        self._first: float | None = None

    def vote(self, voters: Communicator, overflow: bool | None, *, averaged: bool) -> bool:
        """Return whether the voters skip this step; collective.

        Args:
            voters: The ranks that skip together.
            overflow: Whether this rank's gradients overflowed; ``None`` if it has no batch.
            averaged: Whether the gradients were averaged while scaled. That is valid only with
                equal scales; otherwise the step is skipped and all ranks take the lowest.
        """
        self.voters = voters
        scaler = None if overflow is None else self.scaler
        # One all-reduce of maxima gives the flag, the highest scale and the lowest.
        scales = [-math.inf] * 2 if scaler is None else [scaler.get_scale(), -scaler.get_scale()]
        skip, highest, negated = allreduce_survivors(
            voters, np.array([bool(overflow), *scales]), "max"
        )
        if self._first is None and highest > 0:
            self._first = self._factor * float(highest)
        if averaged and scaler is not None and highest != -negated:
            scaler.load_state_dict({**scaler.state_dict(), "scale": float(-negated)})
            return True
        return bool(skip)

    def share_scaler_state(self, priority: int) -> None:
        """Copy the state of the scaler from the voter with the highest priority; collective."""
        if self.voters is None:
            return
        own = {} if self.scaler is None else self.scaler.state_dict()
        values = [own.get("scale", 0.0), own.get("_growth_tracker", 0)]
        leader = fetch_from_leader(self.voters, priority if own else -1, values)
        if self.scaler is not None and leader is not None:
            own.update(scale=leader[0], _growth_tracker=int(leader[1]))
            self.scaler.load_state_dict(own)
