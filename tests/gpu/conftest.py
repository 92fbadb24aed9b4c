"""Tests on a GPU, which need nothing but pytest, CuPy, PyTorch and mpi4py.

Without a GPU, ``make test`` deselects them, and ``make gpu``, which has its own settings, fails.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

HERE = Path(__file__).parent


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if item.path.is_relative_to(HERE):
            item.add_marker(pytest.mark.gpu)


@pytest.fixture(scope="session")
def cuda() -> Any:
    """The GPU."""
    from dectool.backends.devices._choice import own_device

    return own_device()
