"""Tests on a GPU, which need nothing but pytest, CuPy, PyTorch and mpi4py.

They are skipped without a GPU; ``DECTOOL_REQUIRE_GPU=1`` makes that a failure.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import pytest

HERE = Path(__file__).parent


def why_no_gpu() -> str:
    """Return what is missing, or nothing."""
    try:
        import cupy
        import torch

        cupy.cuda.runtime.getDeviceCount()
        return "" if torch.cuda.is_available() else "PyTorch has no CUDA device"
    except Exception as error:  # of an import, or of a missing driver
        return f"{type(error).__name__}: {error}"


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    reason = why_no_gpu()
    for item in items:
        if not item.path.is_relative_to(HERE):
            continue
        item.add_marker(pytest.mark.gpu)
        if reason and os.environ.get("DECTOOL_REQUIRE_GPU") != "1":
            item.add_marker(pytest.mark.skip(reason=f"needs a GPU: {reason}"))


@pytest.fixture(scope="session")
def cuda() -> Any:
    """The GPU."""
    from dectool.backends.devices import own_device

    return own_device()
