"""Ranks run the caller's version of its code, even if files have changed since."""

from __future__ import annotations

import importlib
import os
import sys
from pathlib import Path
from typing import Any

import pytest

import dectool
from tests.mpi.user_modules import Load, both

pytestmark = pytest.mark.slow

pytest.importorskip("mpi4py", reason="needs the extra mpi: pip install '.[mpi]'")

VERSION = "def program(comm):\n    return 'version {}'\n\nLIMIT = {}\n"


def test_a_module_that_was_loaded_again(load: Load, tmp_path: Path) -> None:
    """Between edit and reload, the caller has the old code; after it, the new one."""
    module = load("version_made_here", VERSION.format(1, 1))
    with dectool.Cluster(2) as cluster:
        assert both(module.program, cluster) == ("version 1", "version 1")
        processes = cluster.run(lambda comm: os.getpid()).values
        (tmp_path / "version_made_here.py").write_text(VERSION.format("two", 22))
        assert both(module.program, cluster) == ("version 1", "version 1")
        assert cluster.run(lambda comm: os.getpid()).values == processes
        importlib.reload(module)
        assert both(module.program, cluster) == ("version two", "version two")
        assert set(cluster.run(lambda comm: os.getpid()).values).isdisjoint(processes)


def test_a_file_that_was_edited_meanwhile(load: Load, tmp_path: Path) -> None:
    """New processes read the new file, and get what the caller has."""
    module = load("edited_made_here", VERSION.format(1, 1))
    (tmp_path / "edited_made_here.py").write_text(VERSION.format("two", 22))

    def program(comm: Any) -> Any:
        return module.program(comm), module.LIMIT

    assert list(dectool.run(program, 1, backend="mpi").values) == [("version 1", 1)]


SCRIPT = """
import pickle, dectool

class Point:
    def __init__(self, x):
        self.x = x

def helper():
    return 1

def program(comm):
    assert pickle.loads(pickle.dumps(helper)) is helper
    return pickle.loads(pickle.dumps(Point(comm.rank)))

if __name__ == "__main__":
    values = dectool.run(program, 2, backend="mpi").values
    print([(type(value) is Point, value.x) for value in values])
"""


def test_ranks_pickle_what_the_script_defines(tmp_path: Path) -> None:
    import subprocess

    (tmp_path / "script.py").write_text(SCRIPT)
    done = subprocess.run(
        [sys.executable, str(tmp_path / "script.py")],
        capture_output=True,
        text=True,
        timeout=50,
        check=False,
    )
    assert done.stdout == "[(True, 0), (True, 1)]\n", done
