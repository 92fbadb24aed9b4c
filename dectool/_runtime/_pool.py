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
    """Running processes that execute programs; :class:`dectool.Cluster` implements it.

    Attributes:
        n: Number of processes.
        backend: Name of their backend.
    """

    n: int
    backend: str

    @abc.abstractmethod
    def execute(
        self, program: Callable[..., Any], args: Sequence[Any], settings: Settings
    ) -> Outcome:
        """Run a program with validated settings."""
