"""Counts a rank's optimizer steps, and compares the counts when the script has ended.

A rank that has skipped a step and reached the end must not enter the collectives of the report,
which would be matched with another rank's round. So all ranks first meet in a group of their own.
If one never comes, the backend's report of the deadlock names the counts.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, final

import numpy as np

from dectool.communicator._step_counts import FIX, describe_counts
from dectool.errors import DeadlockError
from dectool.integrations.script._state import RankContext

if TYPE_CHECKING:
    from dectool.optim import Strategy


@final
class RankSteps:
    """The steps of one rank of a script.

    Attributes:
        final_count: The steps of its last optimizer, once the script has ended.
    """

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self.final_count: int | None = None

    def count(self) -> int | None:
        """Return the steps that it has begun, summed over the models that all ranks train in step.

        Returns:
            ``None`` if it has no such model, or is catching up after a restart.
        """
        rank = self._rank
        steppers = {
            optimizer._stepper
            for optimizer in rank.optimizers
            if optimizer._comm.size == rank.comm.size and _keeps_in_step(optimizer._strategy)
        }
        if not steppers or any(stepper.is_dry for stepper in steppers):
            return None
        return sum(stepper.steps_begun for stepper in steppers)

    def explain_missed_round(self, final_counts: Mapping[int, int]) -> str | None:
        """Return an error's text if a rank has ended before a round that another has begun.

        That round can never complete. A round is one exchange with the local steps before it; for
        gossip on a GPU without a round length, it is one step. The result is ``None`` if all counts
        lie within the same round, or if any other strategy has no fixed rounds.

        Args:
            final_counts: The :attr:`final_count` of the ranks that have ended the script.
        """
        from dectool.optim._traits import GOSSIP

        if not final_counts or self.count() is None:
            return None
        stepper = self._rank.optimizers[-1]._stepper
        strategy = stepper.strategy
        length = strategy.round_length
        # On the host, gossip that lacks a message waits for it, and that deadlock is reported.
        if length is None and stepper.r.on_device and strategy.traits.changes == GOSSIP:
            length = 1
        counts = {**final_counts, self._rank.comm.rank: stepper.steps_begun}
        laggard = min(final_counts, key=final_counts.__getitem__)
        if length is None or counts[laggard] // length >= max(counts.values()) // length:
            return None
        return (
            f"rank {laggard} has ended the script before a round of {strategy.name} that another "
            f"rank has begun: {describe_counts(counts)}. {FIX}"
        )

    def compare_at_end(self) -> None:
        """Wait until all ranks have ended the script; collective.

        Raises:
            DeadlockError: Some have begun a round that others never will. No rank has waited for
                that round, since it is still in flight, or queued on a GPU.
        """
        comm = self._rank.comm
        # Where ranks may be lost, one that ends early is no error.
        if self.count() is None or comm.size == 1 or comm._operations.survives:
            return
        optimizer = self._rank.optimizers[-1]
        if optimizer._comm.size != comm.size:
            return
        __waits_at__ = "the end of the script"  # noqa: F841 (read by the deadlock report)
        self.final_count = optimizer._stepper.steps_begun
        counts = comm.subgroup("end of the script").allgather(np.array([self.final_count]))
        if text := self.explain_missed_round(dict(enumerate(counts.ravel().tolist()))):
            raise DeadlockError(text)


def _keeps_in_step(strategy: Strategy) -> bool:
    """Return whether a strategy expects all ranks to take the same number of steps."""
    from dectool.optim._traits import ASYNCHRONY, RARE

    traits = strategy.traits
    # A strategy that communicates rarely but has no common round length has a period per rank.
    has_own_periods = traits.changes == RARE and strategy.round_length is None
    return not (traits.changes == ASYNCHRONY or traits.own_pace or has_own_periods)
