"""Agreement between ranks on overflows and on the loss scale in mixed-precision training.

Invariant: ranks that apply the same update skip a step together, and never step with a mean of
gradients that had different scales.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, final

import numpy as np
import torch

from dectool._training._torch_compat import foreach
from dectool.communicator import Communicator
from dectool.optim._params._collectives import allreduce_survivors, fetch_from_leader


@final
class LossScale:
    """What an optimizer knows about the ``GradScaler`` that steps it.

    Attributes:
        scaler: The scaler, from its first use on.
        voters: The ranks that voted last on an overflow.
        reduction: The first loss scale over the one at which error feedback is kept. It exceeds 1
            only for float16 messages, which must shrink with the scale to end an overflow.
    """

    def __init__(self) -> None:
        self.scaler: torch.amp.GradScaler | None = None
        self.voters: Communicator | None = None
        self.load_state_dict({})

    @property
    def factor(self) -> float:
        """The first loss scale over the current one.

        Error feedback on scaled gradients is kept at the first scale, so it stays valid when the
        scale changes; but see :attr:`reduction`.
        """
        if self.scaler is None or self._first_scale is None:
            return self._factor
        return self._first_scale / (self.scaler.get_scale() or self._first_scale)

    def state_dict(self) -> dict[str, float]:
        """Return the entries of a checkpoint that tell the scale of its error feedback."""
        entries = {"loss_scale_factor": self.factor}
        if self.reduction != 1.0:
            entries["loss_scale_reduction"] = self.reduction
        return entries

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        """Continue from a checkpoint with the entries of :meth:`state_dict`."""
        self._factor: float = saved.get("loss_scale_factor", 1.0)
        self.reduction: float = saved.get("loss_scale_reduction", 1.0)
        self._first_scale: float | None = None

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
        # One all-reduce of maxima gives the flag, the highest scale and the lowest. A rank without
        # a scaler or a batch sends -inf, which never wins.
        scales = [-math.inf] * 2 if scaler is None else [scaler.get_scale(), -scaler.get_scale()]
        skip, highest, negated_lowest = allreduce_survivors(
            voters, np.array([bool(overflow), *scales]), "max"
        )
        # The first vote fixes the reference of `factor`, so that a restored factor continues.
        if self._first_scale is None and highest > 0:
            self._first_scale = self._factor * float(highest)
        if averaged and scaler is not None and highest != -negated_lowest:
            scaler.load_state_dict({**scaler.state_dict(), "scale": float(-negated_lowest)})
            return True
        return bool(skip)

    def share_scaler_state(self, priority: int) -> None:
        """Give all voters the ``GradScaler`` state of the one with the highest ``priority``.

        It is collective, and ends a ``join()`` block, in which idle ranks have not updated their
        scale. A rank without an enabled scaler takes part with priority -1, which is never chosen.
        """
        if self.voters is None:
            return
        state = {} if self.scaler is None else self.scaler.state_dict()
        values = [state.get("scale", 0.0), state.get("_growth_tracker", 0)]
        leader = fetch_from_leader(self.voters, priority if state else -1, values)
        if self.scaler is not None and leader is not None:
            state.update(scale=leader[0], _growth_tracker=int(leader[1]))
            self.scaler.load_state_dict(state)


def flag_overflow(tensors: list[torch.Tensor], device: torch.device) -> torch.Tensor:
    """Return NaN if an element of some non-empty tensors is not finite, else 0, on the device."""
    if device.type == "cpu" or not tensors:
        is_finite = all(tensor.isfinite().all() for tensor in tensors)
        return torch.full((), 0.0 if is_finite else math.nan, dtype=torch.float32, device=device)
    return (0.0 * torch.stack(foreach.norm(tensors, math.inf))).sum(dtype=torch.float32)
