"""Hides a run that the user has not asked for: its output, and what it changes."""

from __future__ import annotations

import io
import logging
import sys
import warnings
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, redirect_stdout
from typing import Any

import numpy as np

from dectool._solve.execution._execute import _EXPLAINED
from dectool._user_code._global_generators import seed_globals
from dectool._user_code._undo import prepare_undo
from dectool._user_code._walk import find_reachable
from dectool.errors import UnsupportedOperation

_LARGEST = 1 << 24
"""Size [byte] above which an array counts as constant data."""


@contextmanager
def hide_effects(code: Any) -> Iterator[None]:
    """Silence a block, and afterwards restore the generators and the data that ``code`` reaches.

    Raises:
        UnsupportedOperation: It reaches an iterator or a file, which cannot be restored.
    """
    with ExitStack() as stack:
        # A logger leads to all other loggers and their files; it is silenced instead.
        logs = {id(one) for one in find_reachable(logging.root.manager)}
        stack.callback(logging.disable, logging.root.manager.disable)
        logging.disable()
        held = [
            one for one in find_reachable(code) if id(one) not in logs and one is not sys.stdout
        ]
        for value in held:
            if isinstance(value, Iterator):
                raise UnsupportedOperation(f"a {type(value).__name__} cannot be restored")
        stack.callback(prepare_undo(held, _LARGEST))
        # The user's own run must still get the warnings that are given only once.
        explained = {kind: set(messages) for kind, messages in _EXPLAINED.items()}
        stack.callback(_EXPLAINED.update, explained)
        stack.callback(_EXPLAINED.clear)
        with (
            seed_globals(0, "pilot"),
            warnings.catch_warnings(action="ignore"),
            np.errstate(all="ignore"),
            redirect_stdout(io.StringIO()),
        ):
            yield
