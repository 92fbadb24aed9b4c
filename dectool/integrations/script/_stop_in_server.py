"""Preloaded by a script's ``multiprocessing`` fork server, so that it outlives a request to stop.

The workers of a ``DataLoader`` exit when their parent does, and that is the server.
"""

from __future__ import annotations

import sys

from dectool.communicator import _stop

if sys.orig_argv[-1].startswith("from multiprocessing.forkserver import main"):
    _stop.install_handlers()
