"""A directory whose file system fails at a chosen call."""

import builtins
import contextlib
import functools
import io
import os
import sys

import pytest

_CALLS = "chmod listdir lstat mkdir open readlink rename replace rmdir scandir stat unlink"


class FailingDisk:
    """Fails the call number ``index`` under ``root``; in an outage, also all later ones."""

    def __init__(self, root, index, code, *, is_outage):
        self._root = str(root)
        self._index = index
        self._code = code
        self._is_outage = is_outage
        self._count = 0
        self.failed_call = None

    def _count_call(self, name):
        self._count += 1
        if self._count == self._index + 1:
            self.failed_call = name
        elif not (self.failed_call and self._is_outage):
            return
        raise OSError(self._code, os.strerror(self._code))

    def _contains(self, path):
        return isinstance(path, (str, os.PathLike)) and str(path).startswith(self._root)

    def _wrap(self, name, function, *, always=False):
        def call(*args, **options):
            if always or options.get("dir_fd") or any(map(self._contains, args)):
                self._count_call(name)
            return function(*args, **options)

        return call

    def _open(self, real_open, path, mode="r", buffering=-1, *args, **options):
        if not self._contains(path):
            return real_open(path, mode, buffering, *args, **options)
        self._count_call("open")
        methods = {
            name: self._wrap(name, getattr(io.FileIO, name), always=True)
            for name in ("readinto", "readall", "write")
        }
        raw = type("File", (io.FileIO,), methods)(path, mode.replace("t", ""))
        stream = io.BufferedReader(raw) if "r" in mode else io.BufferedWriter(raw)
        return stream if "b" in mode else io.TextIOWrapper(stream, *args, **options)

    @contextlib.contextmanager
    def mounted(self):
        functions = [(os, name) for name in _CALLS.split()]
        if safetensors := sys.modules.get("safetensors"):
            functions += [(safetensors, "safe_open")]
        if safetensors_torch := sys.modules.get("safetensors.torch"):
            functions += [(safetensors_torch, "save_file")]
        with pytest.MonkeyPatch.context() as patch:
            for module, name in functions:
                patch.setattr(module, name, self._wrap(name, getattr(module, name)))
            for module in (io, builtins):
                patch.setattr(module, "open", functools.partial(self._open, module.open))
            patch.setattr(os, "fsync", lambda descriptor: self._count_call("fsync"))
            if fcntl := sys.modules.get("fcntl"):
                for name in ("flock", "lockf"):
                    patch.setattr(fcntl, name, self._wrap(name, getattr(fcntl, name), always=True))
            yield
