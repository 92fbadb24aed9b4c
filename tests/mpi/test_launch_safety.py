"""Scripts beside a cluster's libfabric, and under a launcher that does not end failed jobs."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import sys
import threading
from contextlib import suppress

import pytest

from dectool.backends.mpi.job import _libfabric

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(_libfabric.find_wheel() is None, reason="needs the mpich wheel"),
]


def python(code, **env):
    env = {**os.environ, "UCX_NET_DEVICES": "lo", **env}
    command = [sys.executable, "-c", code]
    return subprocess.run(command, env=env, capture_output=True, text=True, timeout=100)


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """A folder with an old libfabric, whose ``fi_version`` is 7, and a plugin that calls that."""
    if shutil.which("cc") is None:
        pytest.skip("needs a C compiler")
    folder = tmp_path_factory.mktemp("site")
    (folder / "versions").write_text("FABRIC_1.0 { global: fi_version; };")
    for source, *options in (
        (
            "int fi_version(void) { return 7; }",
            "-olibfabric.so.1",
            "-Wl,-soname,libfabric.so.1,--version-script=versions",
        ),
        (
            "int fi_version(void); int ask(void) { return fi_version(); }",
            "-oplugin.so",
            f"-Wl,-rpath,{folder},libfabric.so.1",
        ),
    ):
        command = ["cc", "-shared", "-fPIC", "-xc", "-", *options]
        subprocess.run(command, input=source, text=True, cwd=folder, check=True)
    return folder


@pytest.mark.parametrize("on_path", [False, True])
def test_mpi_and_a_plugin_each_get_their_own_libfabric(site, tmp_path, on_path):
    ask = f"__import__('ctypes').CDLL('{site}/plugin.so').ask()"
    code = f"import dectool; dectool.init(); print({ask})"
    env = {"XDG_CACHE_HOME": "/dev/null"}  # cannot be written
    if on_path:
        code = f"import dectool; print(dectool.run(lambda c: {ask}, 2, backend='mpi').values[1])"
        env = {"XDG_CACHE_HOME": str(tmp_path), "LD_LIBRARY_PATH": str(site)}
    done = python(code, **env)
    assert done.stdout == "7\n", done.stderr


def test_an_mpi_that_cannot_be_isolated_names_the_fix(site):
    wheel = str(_libfabric.find_wheel())
    done = python("import dectool; dectool.init()", LD_LIBRARY_PATH=str(site), MPI4PY_LIBMPI=wheel)
    assert f"{site}/libfabric.so.1 is older" in done.stderr
    assert "pip install --no-binary mpi4py" in done.stderr


def test_an_mpi_that_was_imported_first_is_warned_of(site):
    code = f"import os, mpi4py.MPI, dectool; os.environ['LD_LIBRARY_PATH'] = '{site}'; "
    done = python(code + "dectool.init()", DECTOOL_DEVICE="checking")
    assert f"hides {site}/libfabric.so.1 from NCCL's network plugin" in done.stderr


def test_init_leaves_the_global_generators_alone():
    done = python("""
import random, numpy, dectool
calls = []
random.seed = numpy.random.seed = calls.append
import sys, types
sys.modules["torch"] = types.SimpleNamespace(manual_seed=calls.append)  # which seeds CUDA too
dectool.init()
del sys.modules["torch"]
print(calls)
""")
    assert done.stdout == "[]\n", done.stderr


class LenientLauncher:
    """Answers MPICH as ``srun --mpi=pmi2`` does, and ends the job only if a rank aborts it."""

    def __init__(self):
        self.aborted = threading.Event()
        self._store = {"PMI_process_mapping": "(vector,(0,2,1))"}
        self._barrier = threading.Barrier(2)

    def start(self, rank, code):
        ours, theirs = socket.socketpair()
        pmi = {"PMI_FD": str(theirs.fileno()), "PMI_RANK": str(rank), "PMI_SIZE": "2"}
        env = {**os.environ, "UCX_NET_DEVICES": "lo", **pmi}
        threading.Thread(target=self._serve, args=(ours,), daemon=True).start()
        with theirs:
            return subprocess.Popen(
                [sys.executable, "-c", code], env=env, pass_fds=[theirs.fileno()]
            )

    def _serve(self, end):
        with end, end.makefile() as lines, suppress(OSError):
            for line in lines:
                fields = dict(word.partition("=")[::2] for word in line.split())
                end.sendall(f"cmd={self._answer(fields)}\n".encode())

    def _answer(self, fields):
        match fields["cmd"]:
            case "init":
                return "response_to_init pmi_version=1 pmi_subversion=1 rc=0"
            case "put":
                self._store[fields["key"]] = fields["value"]
                return "put_result rc=0"
            case "get":
                value = self._store.get(fields["key"])
                return f"get_result rc=0 value={value}" if value else "get_result rc=-1"
            case "barrier_in":
                self._barrier.wait()
                return "barrier_out rc=0"
            case "abort":
                self.aborted.set()
                raise OSError
        name = fields["cmd"].removeprefix("get_")
        return f"{name} rc=0 kvsname_max=64 keylen_max=64 vallen_max=1024 appnum=0 kvsname=a size=2"


@pytest.mark.parametrize("failure", ["1 / 0", "os.kill(os.getpid(), 9)"])
def test_a_failed_rank_aborts_the_job(failure):
    code = f"import os, dectool; c = dectool.init(); c.barrier(); c.rank and {failure}; c.barrier()"
    launcher = LenientLauncher()
    ranks = [launcher.start(rank, code) for rank in range(2)]
    try:
        assert launcher.aborted.wait(60)
        assert ranks[0].poll() is None
    finally:
        for rank in ranks:
            rank.kill()
            rank.wait()
