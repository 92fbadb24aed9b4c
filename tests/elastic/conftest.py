"""Elastic backends that share one fork server, so that PyTorch is imported once."""

from __future__ import annotations

import socket

import pytest

import dectool
from dectool.backends._jobs._forkserver import ForkServer


@pytest.fixture(scope="session")
def servers():
    kept: list[ForkServer] = []
    yield kept
    for server in kept:
        server.close()


@pytest.fixture
def elastic(servers, tmp_path, monkeypatch):
    """Return a function like ``dectool.Elastic``; by default, no busy machine trips a timeout."""
    monkeypatch.chdir(tmp_path)  # a run that fails leaves a checkpoint, which the next resumes from

    def create(*args, **options):
        options = {"gossip_timeout": 60.0, "collective_timeout": 60.0, **options}
        backend = dectool.Elastic(*args, **options)
        backend._server = next((one for one in servers if one.fits({})), None)
        if backend._server is None:
            servers.append(ForkServer({}))
            backend._server = servers[-1]
        return backend

    return create


@pytest.fixture
def port():
    with socket.create_server(("127.0.0.1", 0)) as free:
        return free.getsockname()[1]
