"""Imported by every Python process that the tests or the manual's build start.

Hundreds of them import PyTorch, and the garbage collector would take 40% of such a process's time:
with its default threshold of 700 objects during the import, and with the modules' cycles at exit.
"""

import atexit
import gc

gc.set_threshold(100_000)
atexit.register(gc.freeze)
