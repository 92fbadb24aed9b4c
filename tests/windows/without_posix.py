"""Runs pytest, while dectool's own code sees the standard library as it is on Windows.

Other packages are built for this system, so they see it unchanged. Paths, files and processes still
behave as they do here; ``make test-windows`` covers those.
"""

import builtins
import fnmatch
import importlib
import sys
from types import ModuleType, SimpleNamespace

import pytest

MODULES = {"fcntl", "grp", "posix", "pty", "pwd", "readline", "resource", "termios", "tty"}
ATTRIBUTES = {
    "ctypes": "CDLL",  # it exists, but there is no C library to load with it
    "mmap": "MADV_* MAP_* PROT_*",
    "os": """
        *chown environb eventfd fchmod fdatasync fork* get*[gsu]id getloadavg getpgrp killpg lockf
        memfd_create mkfifo nice pathconf pipe2 posix_* pread* pwrite* readv register_at_fork
        sched_* set*id set_blocking *statvfs sysconf uname wait wait[34] waitid writev O_CLOEXEC
        O_DIRECT* O_NOFOLLOW O_NONBLOCK RTLD_* WNOHANG""",
    "select": "*poll POLL*",
    "signal": """
        alarm pause pthread_* setitimer sig*wait* SIGALRM SIGBUS SIGCHLD SIGCONT SIGHUP SIGKILL
        SIGPIPE SIGQUIT SIGSTOP SIGUSR?""",
    "socket": "AF_UNIX *_fds",
    "time": "clock_* pthread_* CLOCK_*",
}
NATIVE = ("share_connection", "adopt_connection")
"""The functions that start real processes, and so must know the real system."""


def is_called_by_dectool():
    frame = sys._getframe(2)
    package = frame.f_globals.get("__name__", "").partition(".")[0]
    return package == "dectool" and frame.f_code.co_name not in NATIVE


def disguise(module, name, substitute=None):
    """Give dectool another value of a module's attribute, or none."""

    def get(module):
        if not is_called_by_dectool():
            return vars(module)[name]
        if substitute is None:
            raise AttributeError(name)
        return substitute

    attribute = property(get, lambda module, value: vars(module).update({name: value}))
    if type(module) is ModuleType:
        methods = {"__reduce__": lambda module: (importlib.import_module, (module.__name__,))}
        # Without this hook, Python 3.14 reads a module's variable directly after the first time.
        methods["__getattr__"] = ModuleType.__getattribute__
        module.__class__ = type("Disguised", (ModuleType,), methods)
    setattr(type(module), name, attribute)


def lock(descriptor, mode, size):
    import fcntl

    fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)


def import_module(name, *args, original=builtins.__import__, **options):
    if name in MODULES and is_called_by_dectool():
        raise ModuleNotFoundError(f"Windows has no module {name!r}")
    if name == "msvcrt" and is_called_by_dectool():
        return SimpleNamespace(locking=lock, LK_NBLCK=None)
    return original(name, *args, **options)


def main():
    builtins.__import__ = import_module
    disguise(sys, "platform", "win32")
    for module in map(importlib.import_module, ATTRIBUTES):
        for pattern in ATTRIBUTES[module.__name__].split():
            for name in fnmatch.filter(dir(module), pattern):
                disguise(module, name)
    return pytest.main()


if __name__ == "__main__":
    sys.exit(main())
