"""Imported by every Python process that the tests or the manual's build start.

With the default threshold of 700 objects, garbage collection takes a quarter of the time of
importing PyTorch, which hundreds of these processes do.
"""

import gc

gc.set_threshold(100_000)
