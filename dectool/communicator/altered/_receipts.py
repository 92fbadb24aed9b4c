"""Results that are altered when the program takes them.

The function that alters messages thus runs in the program's own thread and order, whenever a
message arrives or a background operation ends. Its random draws are the same on every backend.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, final

from dectool.communicator.arrays._packing import Buffer
from dectool.communicator.operations import Missing, Pending


@final
@dataclass(eq=False, slots=True)
class AlteredReceipt(Pending):
    """A backend's receipt, and the function that alters its content."""

    receipt: Pending
    alter: Callable[[Any], Any]


def of_backend(pending: Pending) -> Pending:
    """Return the receipt that the backend knows."""
    return pending.receipt if isinstance(pending, AlteredReceipt) else pending


def take(pending: Pending, content: Any) -> Any:
    """Return the content of a complete receipt as the program gets it."""
    if isinstance(pending, AlteredReceipt) and not isinstance(content, Missing):
        return pending.alter(content)
    return content


@final
class LazyBuffers(Sequence[Buffer]):
    """The result of a collective, computed when it is first read."""

    def __init__(self, compute: Callable[[], Sequence[Buffer]]) -> None:
        self._compute = compute

    @cached_property
    def _buffers(self) -> Sequence[Buffer]:
        return self._compute()

    def __len__(self) -> int:
        return len(self._buffers)

    def __getitem__(self, index: Any) -> Any:
        return self._buffers[index]
