"""How long a rank that has read its clock will send nothing.

Such a rank continues only when the simulator has reached its time. The simulator can reach that of
the next rank, and let it compute too, only if it knows that the first sends nothing in between.
"""

from __future__ import annotations

import math
from typing import final

_MARGIN = 0.25
"""Share of the shortest silence so far that is promised."""


@final
class Lookahead:
    """Learns how long a program works from the start of a forward pass until it communicates.

    The promise is an inference. If a pass communicates much earlier than all before it, those
    messages leave up to the promised time late, and later promises are that much shorter.
    """

    def __init__(self) -> None:
        self._shortest = math.inf  # relative to the pace
        self._pace = 0.0  # that of the pass that is being observed, if any
        self._worked = 0.0

    def begin_forward(self, pace: float, *, longest: float = math.inf) -> float:
        """Note the start of a forward pass, and return the time [s] that can be promised.

        Args:
            pace: A number to which the duration of this pass is proportional.
            longest: The longest promise [s].
        """
        if self._pace and not self._worked:  # an earlier pass of this step is yet to be charged
            return 0.0
        self.end_silence()
        self._pace = pace
        self._worked = 0.0
        if self._shortest == math.inf:
            return 0.0
        return _MARGIN * min(self._shortest * pace, longest)

    def note_work(self, seconds: float) -> None:
        """Note that the clock has advanced."""
        self._worked += seconds

    def end_silence(self) -> None:
        """Note a send or a wait."""
        if self._pace:
            self._shortest = min(self._shortest, self._worked / self._pace)
            self._pace = 0.0
