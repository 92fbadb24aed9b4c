"""Plans stay in the test's process, however busy the machine is."""

import pytest


@pytest.fixture(autouse=True)
def one_core(monkeypatch):
    monkeypatch.setenv("DECTOOL_CORES", "1")
