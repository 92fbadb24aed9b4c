"""Tells whether a backward pass goes through a forward pass of the wrapper.

Invariant: the answer depends only on the calls that the program has made, so ranks that run the
same code agree.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from typing import final

from dectool._training._torch_compat import next_node_number
from dectool._utils._torch_compat import graph_task_id

_MAX_PASSES = 4096
"""Number of forward passes that are remembered, if no optimizer's step ends them."""


@final
class ForwardPasses:
    """The autograd nodes that the wrapper's recent forward passes have created.

    PyTorch numbers nodes consecutively, so a pass is a range of numbers. Unlike hooks on the
    outputs, that costs nothing in training, and covers outputs of any type and auxiliary losses
    that a layer keeps as attributes.

    Args:
        is_synchronized: Returns whether the wrapper exists and is outside of ``no_sync()``.
    """

    def __init__(self, is_synchronized: Callable[[], bool | None]) -> None:
        self.is_synchronized = is_synchronized
        self._ranges: deque[tuple[range, bool]] = deque(maxlen=_MAX_PASSES)
        self._begun: tuple[int, bool] | None = None

    def begin(self) -> None:
        """Note that a forward pass begins."""
        synchronized = bool(self.is_synchronized())
        # A recomputation may run on a thread of the autograd engine, which has its own numbers.
        self._begun = (next_node_number(), synchronized) if graph_task_id() == -1 else None

    def end(self) -> None:
        """Record the range of autograd node numbers that the ending forward pass has created.

        It does nothing if :meth:`begin` has noted no pass, as in an evaluation or a recomputation.
        """
        if self._begun is not None:
            first, synchronized = self._begun
            self._begun = None
            self._ranges.append((range(first, next_node_number()), synchronized))

    def clear(self) -> None:
        """Forget the passes so far."""
        self._ranges.clear()

    def should_communicate(self, nodes: Iterable[int]) -> bool:
        """Return whether a backward pass should communicate, given its autograd nodes' numbers.

        The program must be outside of ``no_sync()`` now, and one of the nodes must come from a
        forward pass of the wrapper. Either that forward pass or the latest must have run outside of
        ``no_sync()`` too.
        """
        if not (self._ranges and self.is_synchronized()):
            return False
        latest_is_synchronized = self._ranges[-1][1]
        ranges = [
            numbers
            for numbers, synchronized in self._ranges
            if synchronized or latest_is_synchronized
        ]
        return any(node in numbers for node in nodes for numbers in ranges)
