"""Preloaded by a rank's ``multiprocessing`` fork server, so that it outlives a request to stop.

The workers of a ``DataLoader`` exit when their parent does, and that is the server.
"""

from __future__ import annotations

import sys

from dectool.communicator import _stop

if any("from multiprocessing.forkserver import main" in part for part in sys.orig_argv):
    _stop.install_handlers()
