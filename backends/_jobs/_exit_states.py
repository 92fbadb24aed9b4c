"""The exit states of a rank, and the exceptions that interrupt a wait."""

from __future__ import annotations

from dectool.errors import DeadlockError

RETURNED = 0
FAILED = 1
STOPPED = 2
UNWOUND = 3
"""How a rank ended: it returned, failed, stopped for another's failure, or was asked to stop."""

GRACE = 2.0
"""Seconds that the other ranks have to end after one has failed."""


class PeerFailed(BaseException):
    """Interrupts a wait because another rank has failed; programs never see it."""


class StalledError(DeadlockError):
    """A wait that timed out or can never end; the message is this rank's line of the report."""


class GraceExpired(BaseException):
    """A rank failed, and others did not end within :data:`GRACE`."""
