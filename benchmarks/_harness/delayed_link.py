"""A cable with latency between two TAP devices, for kernels without ``tc netem``."""

from __future__ import annotations

import fcntl
import os
import select
import struct
import sys
import time
from collections import deque
from contextlib import suppress


def open_tap(name: str) -> int:
    """Create a device that lasts as long as the returned descriptor; its packets have 64 KiB."""
    tap = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    # From linux/if_tun.h: TUNSETIFF with TAP, NO_PI and VNET_HDR; TUNSETOFFLOAD with CSUM and TSO4.
    fcntl.ioctl(tap, 0x400454CA, struct.pack("16sH22x", name.encode(), 0x5002))
    fcntl.ioctl(tap, 0x400454D0, 0x3)
    return tap


def main(first: int, second: int, delay: float) -> None:
    """Pass each packet to the other device after ``delay`` seconds."""
    other, flying = {first: second, second: first}, deque[tuple[float, int, bytes]]()
    while True:
        wait = max(0.0, flying[0][0] - time.monotonic()) if flying else None
        for tap in select.select(other, [], [], wait)[0]:
            flying.append((time.monotonic() + delay, other[tap], os.read(tap, 66 << 10)))
        while flying and flying[0][0] <= time.monotonic():
            with suppress(OSError):  # the device is not up yet
                os.write(*flying.popleft()[1:])


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3]))
