"""Imported by every Python process that the tests or the manual's build start.

Hundreds of them import PyTorch, and the garbage collector would take 40% of such a process's time:
with its default threshold of 700 objects during the import, and with the modules' cycles at exit.

While ``tests/measurement.py`` measures the tests, each process also flags the functions it enters.
"""

import atexit
import gc
import os
import sys


def _lower_threshold(phase: str, info: dict[str, int]) -> None:
    gc.set_threshold(100_000)


def _release_triton() -> None:
    if "triton" in sys.modules:  # it would list its objects as leaks
        gc.unfreeze()


def flag_functions(folder: str) -> None:
    """Set a byte of the file ``flags`` in a folder for each function that this process enters.

    The file has a byte for each line of the source, and ``offsets`` has each module's position in
    it. It is mapped into memory, so a killed process loses no flag, and dectool sees no open file.
    """
    import mmap

    with open(f"{folder}/offsets", encoding="utf-8") as file:
        rows = (line.rstrip("\n").split(" ", 1) for line in file)
        offsets = {path: int(offset) for offset, path in rows}
    with open(f"{folder}/flags", "r+b") as file:
        flags = mmap.mmap(file.fileno(), 0, trackfd=False)
    monitoring = sys.monitoring
    epoch = flags[0]

    def enter(code, _):
        nonlocal epoch
        offset = offsets.get(code.co_filename)
        if offset is None or code.co_name.startswith(("<", "__annotate__")):
            return monitoring.DISABLE
        flags[offset + code.co_firstlineno] = 1
        if not code.co_filename.endswith("_unpickling.py"):
            return monitoring.DISABLE
        # A rank or worker that outlives a test unpickles its next job, and then starts over.
        if epoch != flags[0]:
            epoch = flags[0]
            monitoring.restart_events()
        return None

    tool = 4  # the lower ones are reserved for debuggers, coverage and profilers
    monitoring.use_tool_id(tool, "tiers")
    monitoring.register_callback(tool, monitoring.events.PY_START, enter)
    monitoring.set_events(tool, monitoring.events.PY_START)


# Importing PyTorch and a framework creates up to 800,000 objects, so most processes never collect.
gc.set_threshold(1_000_000)
gc.callbacks.append(_lower_threshold)
atexit.register(_release_triton)  # handlers run in reverse order
atexit.register(gc.freeze)

if os.path.isdir(os.environ.get("TIERS_FLAGS", "")):
    flag_functions(os.environ["TIERS_FLAGS"])
