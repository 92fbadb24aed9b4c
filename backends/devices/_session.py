"""The device state of a rank during a run, and the order of its teardown."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any, final

from dectool.backends.devices._arrays import Arrays
from dectool.backends.devices._device import Device
from dectool.backends.devices._ipc import IpcMemory
from dectool.backends.devices._nccl_settings import orders_launches
from dectool.backends.devices._selection import is_set, transport
from dectool.backends.devices._watchdog import Watchdog

if TYPE_CHECKING:
    from dectool.backends.devices._links import Links


@final
class Session:
    """The device state of one rank in one run; has no cost until a device array is passed.

    Args:
        device: The device.
        everywhere: Whether all ranks of the run have a device.
        timeout: Maximum time that the oldest transfer may remain incomplete [s].

    Attributes:
        arrays: The buffers of the device.
        sharing: Its shared memory.
        watchdog: Monitors its connections.
        links: The links of each set of ranks, shared by all communicators over that set.
        transports: The transport first used with each peer, by world rank.
        deterministic: Whether collectives must be bitwise identical to the simulator's.
    """

    deterministic = False

    def __init__(self, device: Device, *, everywhere: bool, timeout: float = math.inf) -> None:
        """Create a rank's device state; ``everywhere`` means that all ranks have a device."""
        self._everywhere = everywhere
        # The stream that `new_stream` has last returned.
        self._stream: Any = None
        self.arrays = Arrays(device)
        self.sharing = IpcMemory(self.arrays)
        self.watchdog = Watchdog(device, timeout)
        # Every wait of the host then raises if the watchdog has found a fault.
        self.arrays.streams.check = self.watchdog.check
        # The connections of each set of ranks, which all communicators over that set share.
        self.links: dict[tuple[int, ...], Links] = {}
        # The transport that was first used with each peer, by world rank.
        self.transports: dict[int, str] = {}

    @property
    def direct(self) -> bool:
        """Whether direct device-to-device transfers are allowed."""
        return self._everywhere and transport() != "staged"

    @property
    def native(self) -> bool:
        """Whether to use NCCL's native collectives when it connects all ranks."""
        return not (self.deterministic or is_set("DECTOOL_DETERMINISTIC"))

    @property
    def stream(self) -> Any:
        """The stream last returned by :meth:`new_stream`; created on first use."""
        return self.new_stream(None) if self._stream is None else self._stream

    def new_stream(self, nccl: int | None) -> Any:
        """Return a stream for a set of ranks, so that a slow link does not hold up a fast one.

        If NCCL does not order launches across communicators, all sets share one stream.
        """
        if self._stream is None or orders_launches(nccl or 0):
            self._stream = self.arrays.device.stream()
        return self._stream

    def synchronize(self) -> None:
        """Wait for the program's work on the device.

        Raises:
            BackendError: A transfer has failed.
            DeadlockError: A transfer has timed out.
        """
        for library in self.arrays.libraries:
            self.arrays.streams.synchronize(library)

    def finish(self) -> None:
        """Wait for the device and unmap other ranks' memory, after the program has returned."""
        self.synchronize()
        self.sharing.leave_all()

    def free(self) -> None:
        """Free shared memory, after all ranks have ended."""
        self.sharing.leave_all()
        self.sharing.free_all()
