"""Copies the output of child processes to this one's streams, which a notebook may replace."""

from __future__ import annotations

import codecs
import os
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TextIO

from dectool._utils._system import wait_readable
from dectool._utils._text import make_printable

_QUIET = 200
"""Silence after which a pipe that a daemon keeps open is abandoned [ms]."""
_GRACE = 5.0
"""Longest wait for the rest of the output [s]."""


@contextmanager
def forward_output() -> Iterator[list[int]]:
    """Yield descriptors for the standard output and the standard error of children.

    Threads copy what is written to them to ``sys.stdout`` and ``sys.stderr``, which in a notebook
    are not the process's descriptors. On exit it waits briefly for remaining output.
    """
    is_over = threading.Event()
    pipes = [os.pipe(), os.pipe()]
    threads = [
        threading.Thread(target=_copy, args=(source, stream, is_over), daemon=True)
        for (source, _), stream in zip(pipes, (sys.stdout, sys.stderr), strict=True)
    ]
    for thread in threads:
        thread.start()
    try:
        yield [descriptor for _, descriptor in pipes]
    finally:
        is_over.set()
        for (_, descriptor), thread in zip(pipes, threads, strict=True):
            os.close(descriptor)
            thread.join(_GRACE)


def _copy(source: int, stream: TextIO, is_over: threading.Event) -> None:
    """Copy a pipe to a stream until it is closed, or falls silent after ``is_over`` is set."""
    decoder = codecs.getincrementaldecoder("utf-8")("replace")
    while True:
        # The flag is read before the poll. Otherwise output that arrives between the poll's timeout
        # and the setting of the flag would be lost.
        was_over = is_over.is_set()
        if wait_readable(source, _QUIET):
            if not (data := os.read(source, 1 << 16)):
                break
            with suppress(OSError, ValueError):  # children must not block on a closed stream
                stream.write(make_printable(decoder.decode(data), stream))
                stream.flush()
        elif was_over:
            break
    os.close(source)
