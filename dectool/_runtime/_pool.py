"""The interface through which :func:`dectool.run` uses persistent processes."""

from __future__ import annotations

import abc
from collections.abc import Callable, Sequence
from typing import Any

from dectool.communicator import Outcome, Settings

TIMEOUT = 300.0
"""Default of ``timeout=`` [s]."""
STALL_TIMEOUT = 30.0
"""Default of ``stall_timeout=`` [s]."""


class BaseCluster(abc.ABC):
    """A backend with state or options: :class:`dectool.Cluster` and :class:`dectool.Elastic`.

    Attributes:
        n: Number of processes, if it is fixed.
        backend: Name of their backend.
    """

    n: int | None = None
    backend: str

    @abc.abstractmethod
    def execute(
        self, program: Callable[..., Any], args: Sequence[Any], settings: Settings
    ) -> Outcome:
        """Run a program with validated settings."""
