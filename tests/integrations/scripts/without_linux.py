"""As ``sitecustomize``, hides the calls and files that Linux has and macOS lacks."""

import builtins
import ctypes
import fcntl
import io
import mmap
import os
import select
import signal
import socket
import sys
import time
from traceback import walk_stack

ABSENT = {
    os: """
        copy_file_range eventfd fdatasync getrandom getresuid getxattr listxattr memfd_create
        pidfd_open pipe2 posix_fadvise posix_fallocate sched_getaffinity sched_setaffinity
        sched_setscheduler setxattr splice O_DIRECT O_PATH O_TMPFILE""",
    signal: "pidfd_send_signal sigtimedwait sigwaitinfo SIGPWR SIGRTMIN",
    select: "epoll",
    fcntl: "F_GETPIPE_SZ F_SETPIPE_SZ",
    mmap: "MADV_DONTFORK MADV_HUGEPAGE MAP_POPULATE",
    socket: "SO_PEERCRED SOCK_CLOEXEC TCP_CORK TCP_KEEPIDLE TCP_QUICKACK TCP_USER_TIMEOUT",
    time: "pthread_getcpuclockid CLOCK_BOOTTIME",
}
for module, names in ABSENT.items():
    for name in names.split():
        vars(module).pop(name, None)


def hiding(function):
    def call(path, *args, **named):
        # psutil has other sources on macOS. In a study, its calls pass through dectool's open.
        callers = (frame.f_globals.get("__package__") for frame, _ in walk_stack(sys._getframe()))
        if str(path).startswith(("/proc/", "/sys/", "/dev/shm")) and "psutil" not in callers:
            raise FileNotFoundError(2, "No such file or directory", str(path))
        return function(path, *args, **named)

    return call


def find_symbol(library, name, find=ctypes.CDLL.__getitem__):
    if name in ("prctl", "memfd_create", "mremap"):
        raise AttributeError(name)
    return find(library, name)


builtins.open = io.open = hiding(io.open)
os.open, os.readlink, os.listdir = map(hiding, (os.open, os.readlink, os.listdir))
ctypes.CDLL.__getitem__ = find_symbol
del os.fork  # not safe there; subprocess does not use it
os.environ["DECTOOL_START_METHOD"] = "spawn"
