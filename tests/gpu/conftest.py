"""Tests on a GPU, which need nothing but pytest, CuPy, PyTorch and mpi4py.

Without a GPU, ``make test`` deselects them, and ``make gpu``, which has its own settings, fails.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

HERE = Path(__file__).parent


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if item.path.is_relative_to(HERE):
            item.add_marker(pytest.mark.gpu)


def pytest_terminal_summary(terminalreporter: Any) -> None:
    """Show how many tests have passed on each transport."""
    passed = terminalreporter.stats.get("passed", [])
    used = Counter(
        name for report in passed for key, name in {*report.user_properties} if key == "transport"
    )
    if used:
        counts = (f'"{name}" in {count} tests' for name, count in sorted(used.items()))
        terminalreporter.write_line(f"transports: {', '.join(counts)}")


@pytest.fixture(scope="session")
def gpu_cluster() -> Iterator[Any]:
    """Four MPI processes, which all tests of a worker share."""
    import dectool

    with dectool.Cluster(4) as cluster:
        yield cluster


@pytest.fixture
def ranks(request: pytest.FixtureRequest, gpu_cluster: Any) -> Any:
    """The processes, connected by the transport that a parameter names."""
    from tests.gpu.transports import ConnectedRanks

    return ConnectedRanks(gpu_cluster, request.param, request.node.user_properties)


@pytest.fixture(scope="session")
def cuda() -> Any:
    """The GPU."""
    from dectool.backends.devices._selection import own_device

    return own_device()
