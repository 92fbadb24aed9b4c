"""Runs Python commands in forks of one interpreter that has imported PyTorch and dectool.

The import takes three of the four CPU-seconds of a small job. A fork gets the command's arguments,
environment and directory, and exits as an interpreter does.
"""

import atexit
import functools
import importlib
import json
import os
import runpy
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

_MODULES = ("torch._dynamo", "numpy.random", "scipy.linalg", "dectool.cli", "dectool.optim")


def run(command, env, timeout):
    """Run ``python -m ...`` like ``subprocess.run``, capturing its text."""
    server = _start_server(env["PYTHONPATH"], env["OMP_NUM_THREADS"])
    with tempfile.TemporaryDirectory() as folder:
        request = [command[1:], env, os.getcwd(), folder, timeout]
        print(json.dumps(request), file=server.stdin, flush=True)
        pid = int(server.stdout.readline())
        try:
            status = int(server.stdout.readline())
        except BaseException:  # the test was interrupted, and the next must not read its status
            os.kill(pid, signal.SIGKILL)
            server.stdout.readline()
            raise
        output = [Path(folder, name).read_text() for name in ("stdout", "stderr")]
    return subprocess.CompletedProcess(command, status, *output)


@functools.cache
def _start_server(path, threads):
    """Return the server for the variables that are read before it forks."""
    env = {**os.environ, "PYTHONPATH": path, "OMP_NUM_THREADS": threads}
    command, pipe = [sys.executable, "-P", __file__], subprocess.PIPE
    server = subprocess.Popen(command, env=env, stdin=pipe, stdout=pipe, text=True)
    atexit.register(_stop_server, server, os.getpid())
    return server


def _stop_server(server, owner):
    if os.getpid() == owner:  # not in a simulated rank that was forked from the test
        with server:
            server.terminate()


def _serve():
    """Fork for each request, and return it in the fork; exit at the end of the input."""
    for name in _MODULES:
        importlib.import_module(name)
    for line in sys.stdin:
        if not (pid := os.fork()):
            return json.loads(line)
        print(pid, flush=True)
        print(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]), flush=True)
    os._exit(0)


def _execute(arguments, env, directory, folder, timeout):
    signal.alarm(timeout)
    for descriptor, path in enumerate([os.devnull, f"{folder}/stdout", f"{folder}/stderr"]):
        opened = os.open(path, os.O_RDWR | os.O_CREAT | os.O_APPEND)
        os.dup2(opened, descriptor)
        os.close(opened)
    os.environ.clear()
    os.environ.update(env)
    os.chdir(directory)
    # Separate interpreters would not draw the same numbers.
    sys.modules["numpy.random"].seed()
    sys.modules["torch"].default_generator.seed()
    flag, target, *rest = arguments
    sys.argv = [flag, *rest]
    sys.path.insert(0, directory)
    assert flag == "-m", arguments
    runpy.run_module(target, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    _execute(*_serve())
