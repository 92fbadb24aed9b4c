"""Imported by every Python process that the tests or the manual's build start.

Hundreds of them import PyTorch, and the garbage collector would take 40% of such a process's time:
with its default threshold of 700 objects during the import, and with the modules' cycles at exit.
"""

import atexit
import gc
import sys


def _lower_threshold(phase: str, info: dict[str, int]) -> None:
    gc.set_threshold(100_000)


def _release_triton() -> None:
    if "triton" in sys.modules:  # it would list its objects as leaks
        gc.unfreeze()


# Importing PyTorch and a framework creates up to 800,000 objects, so most processes never collect.
gc.set_threshold(1_000_000)
gc.callbacks.append(_lower_threshold)
atexit.register(_release_triton)  # handlers run in reverse order
atexit.register(gc.freeze)
