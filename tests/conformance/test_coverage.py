"""Coverage of the conformance suite: some check calls each public operation of the Communicator."""

from __future__ import annotations

import inspect
import sys
from typing import Any

import pytest

from dectool import Communicator
from dectool.testing import CHECKS, SIM

pytestmark = pytest.mark.slow

PUBLIC = sorted(
    name for name in dir(Communicator) if not name.startswith("_") and name != "backend"
)


@pytest.fixture
def used(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    names: set[str] = set()

    def spied(self: Any, name: str) -> Any:
        # What a program asks for, not what the operations ask each other for.
        if "dectool.testing" in inspect.currentframe().f_back.f_globals["__name__"]:  # type: ignore[union-attr]
            names.add(name)
        return object.__getattribute__(self, name)

    monkeypatch.setattr(Communicator, "__getattribute__", spied)
    return names


@pytest.mark.usefixtures("small_suite")
def test_every_operation_is_checked_even_without_ml_dtypes(
    used: set[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "ml_dtypes", None)
    for check in CHECKS:
        if "all_ranks" not in check.name:
            check(SIM)
    missing = sorted(set(PUBLIC) - used)
    assert not missing, missing
    assert len(PUBLIC) > 45
    for check in CHECKS:
        if "all_ranks" in check.name:
            check(SIM)
