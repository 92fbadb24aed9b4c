"""A run without ``DECTOOL_TOKEN`` signs its store with a token that only its user can read."""

from __future__ import annotations

import os
import tempfile
from concurrent.futures import ThreadPoolExecutor

import pytest

from dectool.backends.elastic._options import derive_key, parse_join
from dectool.backends.elastic._store import Keys
from dectool.backends.elastic._token import read_private_token
from dectool.errors import BackendError

NAME = f"dectool-token-{os.geteuid()}"


@pytest.fixture(autouse=True)
def _folders(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))


def test_all_sites_of_a_user_get_one_private_token(tmp_path):
    with ThreadPoolExecutor(8) as pool:
        (token,) = set(pool.map(lambda _: read_private_token(), range(8)))
    (file,) = (tmp_path / "cache/dectool").iterdir()
    assert (file.name, file.read_text(), file.stat().st_mode & 0o777) == (NAME, token, 0o600)
    assert len(token) == 64


def test_the_store_is_signed_with_it(tmp_path, monkeypatch):
    def find_secret():
        return Keys(parse_join("etcd://127.0.0.1:1/run"), None, 1.0, 0.0)._secret  # no request

    secret = find_secret()
    assert secret == find_secret() != derive_key(None, "store")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "of another user"))
    assert find_secret() != secret


def test_a_file_that_others_can_read_is_not_used(tmp_path):
    exposed = read_private_token()
    (tmp_path / "cache/dectool" / NAME).chmod(0o644)
    assert exposed != read_private_token() == (tmp_path / NAME).read_text()
    (tmp_path / NAME).chmod(0o644)
    with pytest.raises(BackendError, match="set XDG_CACHE_HOME"):
        read_private_token()


def test_a_cache_that_cannot_be_written_is_no_obstacle(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", os.devnull)
    assert read_private_token() == (tmp_path / NAME).read_text()
