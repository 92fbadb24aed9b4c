"""Logs the errors of dectool's own code that a fallback hides from the user.

A fast path that fails is repeated on a slower one, which raises any mistake of the user's. The
tests fail on these log records, since such a fault would otherwise show only as lost speed.
"""

from __future__ import annotations

import logging
import traceback

from dectool._batched._graph_breaks import NotVectorized
from dectool._utils._origin import is_dectool
from dectool.errors import DectoolError

LOG = logging.getLogger("dectool.fallbacks")

_FAULTS = (AssertionError, AttributeError, KeyError, NameError, ZeroDivisionError)
"""Errors that no wrong shape or type of a user's value explains, if dectool's code raises them."""


def note_hidden(error: BaseException) -> None:
    """Log an error that is about to be swallowed, if it is a fault of dectool."""
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    is_ours = [is_dectool(frame.f_globals.get("__name__")) for frame in frames]
    if isinstance(error, DectoolError | NotVectorized) or not frames or not is_ours[-1]:
        return
    # A batched value refuses what it lacks with the errors of an array.
    is_refusal = frames[-1].f_globals["__name__"].startswith("dectool._batched.")
    if all(is_ours) or (isinstance(error, _FAULTS) and not is_refusal):
        LOG.debug("a fallback hides %r", error, exc_info=error)
