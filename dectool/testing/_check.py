"""A check of the suite: a function of a runner that raises if the backend does not conform."""

from __future__ import annotations

import re
import traceback
import unittest
from collections.abc import Callable
from typing import final

import numpy as np

from dectool.errors import UnsupportedOperation
from dectool.testing._runner import Runner

SIZES = (1, 2, 3, 5, 8)
"""Numbers of ranks that the checks use."""

_OPTIONAL = frozenset({"recv_any"})
"""Operations that a backend may refuse although its runner does not list them as unsupported."""


@final
class Check:
    """A check of the conformance suite; call it with a runner.

    Args:
        name: The required behavior, in words joined by underscores.
        needs: Operations that the check uses; it is skipped if the runner lists one as unsupported.
        body: Raises an error unless the backend conforms.
    """

    def __init__(self, name: str, needs: frozenset[str], body: Callable[[Runner], None]) -> None:
        self.name = name
        self.needs = needs
        self._body = body
        self.__doc__ = body.__doc__

    def __repr__(self) -> str:
        return f"<Check: {self.name}>"

    def __call__(self, runner: Runner) -> None:
        """Run the check.

        Raises:
            AssertionError: The backend does not conform.
            unittest.SkipTest: The runner lists a needed operation as unsupported, and the backend
                refuses it as required; pytest counts that as skipped. ``recv_any`` need not be
                listed.
        """
        missing = self.needs.intersection(runner.unsupported)
        # Infinities are part of the data; their warnings would hide others.
        with np.errstate(all="ignore"):
            try:
                self._run(runner, missing)
            except NotImplementedError as error:
                if isinstance(error, UnsupportedOperation):
                    raise
                raise AssertionError(
                    f"the backend does not implement {_find_raiser(error)}"
                ) from error

    def _run(self, runner: Runner, missing: frozenset[str]) -> None:
        excused = missing or self.needs & _OPTIONAL
        try:
            self._body(runner)
        except UnsupportedOperation as refusal:
            if not excused:
                raise
            raise unittest.SkipTest(f"{', '.join(sorted(excused))}: {refusal}") from None
        if not missing:
            return
        raise AssertionError(
            f"the runner lists {', '.join(sorted(missing))} as unsupported, but {self.name} "
            "passes: take the names off the list"
        )


def _find_raiser(error: Exception) -> str:
    """Return the name of the function that has raised an error, in whichever process."""
    text = getattr(error, "full_traceback", None) or "".join(traceback.format_exception(error))
    return str(re.findall(r", line \d+, in (\S+)", text)[-1])


ALL: list[Check] = []


def check(*needs: str) -> Callable[[Callable[[Runner], None]], Check]:
    """Register a function as a check of the suite.

    Args:
        needs: Operations that it uses and backends may lack.
    """

    def register(body: Callable[[Runner], None]) -> Check:
        made = Check(body.__name__, frozenset(needs), body)
        ALL.append(made)
        return made

    return register
