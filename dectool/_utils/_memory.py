"""Memory of this machine and of its processes."""

from __future__ import annotations

import mmap
import os
import subprocess
from contextlib import suppress
from pathlib import Path


def available_bytes() -> float:
    """Return the memory that new processes can use; without ``/proc``, all physical memory."""
    limits = [os.sysconf("SC_PHYS_PAGES") * mmap.PAGESIZE]
    with suppress(OSError, IndexError):
        limits.append(
            1024 * int(Path("/proc/meminfo").read_text().split("MemAvailable:")[1].split()[0])
        )
    with suppress(OSError, ValueError):  # a container's limit, or "max"
        limits.append(int(Path("/sys/fs/cgroup/memory.max").read_text()))
        # Its other memory is mostly the page cache, which the kernel can reclaim.
        used = dict(map(str.split, Path("/sys/fs/cgroup/memory.stat").read_text().splitlines()))
        limits[-1] -= int(used.get("anon", 0)) + int(used.get("shmem", 0))
    return min(limits)


def resident_bytes(pid: int) -> int:
    """Return the resident memory of a process; 0 if unknown.

    Without ``/proc`` it includes mapped files, and the call takes milliseconds.
    """
    with suppress(OSError):
        _, resident, shared, *_ = map(int, Path(f"/proc/{pid}/statm").read_text().split())
        return (resident - shared) * mmap.PAGESIZE
    with suppress(OSError, ValueError):
        command = ["ps", "-o", "rss=", "-p", str(pid)]
        return 1024 * int(subprocess.run(command, capture_output=True, check=False).stdout)
    return 0
