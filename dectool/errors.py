"""The exceptions and warnings of dectool.

Each exception derives from :class:`DectoolError` and, where Python has a matching built-in, from
that too, so ``except ValueError`` keeps working. Every message is one positional argument that
names the caller or argument, the value it got, and a remedy.
"""

from __future__ import annotations

__all__ = [
    "AdviceWarning",
    "ArgumentError",
    "ArgumentTypeError",
    "BackendError",
    "ContractError",
    "DataError",
    "DeadlockError",
    "DectoolError",
    "LivelockError",
    "MessageLostError",
    "MissingDependencyError",
    "PeerLostError",
    "TopologyError",
    "UnsupportedOperation",
    "WindowError",
]


class DectoolError(Exception):
    """Base class of all dectool exceptions."""


class ArgumentError(DectoolError, ValueError):
    """An argument has an invalid value; the message names it, the constraint and the fix."""


class ArgumentTypeError(DectoolError, TypeError):
    """An argument has an unsupported type, or an array has an unsupported dtype."""


class TopologyError(ArgumentError):
    """A graph or mixing matrix violates a condition, or two ranks have no edge between them."""


class ContractError(DectoolError, ValueError):
    """Ranks disagree about an operation: shapes, dtypes, weights or partners do not match."""


class DataError(DectoolError, ValueError):
    """A data file or dataset is malformed; the message names the file and the line."""


class DeadlockError(DectoolError, RuntimeError):
    """Ranks wait for messages that can never arrive; lists each rank and its source line."""


class LivelockError(DectoolError, RuntimeError):
    """A rank keeps polling a request without advancing virtual time."""


class MessageLostError(DectoolError, ConnectionError):
    """A message was lost; reports the sender, operation, cause and time."""


class PeerLostError(MessageLostError):
    """A message will never arrive because its sender crashed or joined too late."""


class UnsupportedOperation(DectoolError, NotImplementedError):
    """The backend does not support the operation; the message lists the backends that do."""


class WindowError(DectoolError, RuntimeError):
    """A one-sided window is used after it was freed, or in a way that would lose mass."""


class BackendError(DectoolError, RuntimeError):
    """A backend was used incorrectly or failed to start."""


class MissingDependencyError(DectoolError, ImportError):
    """An optional dependency is missing; the message includes the ``pip install`` command."""


class AdviceWarning(RuntimeWarning):
    """Advice for a program that may well be right.

    An argument is slow, wasteful or has no effect, or dectool has done something that you may not
    intend, such as emptying a cache. Hide these with
    ``warnings.simplefilter("ignore", dectool.errors.AdviceWarning)``. A program that passes with
    that filter and all other warnings as errors keeps passing after an upgrade. A warning that a
    result is probably wrong is a plain ``RuntimeWarning``.
    """
