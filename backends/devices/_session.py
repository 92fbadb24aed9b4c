"""What a rank has on its device during a run, and in which order that ends."""

from __future__ import annotations

from typing import final

from dectool.backends.devices._arrays import Arrays
from dectool.backends.devices._choice import is_staged
from dectool.backends.devices._device import Connection, Device
from dectool.backends.devices._ipc import Sharing


@final
class Session:
    """A run on the device of a rank; costs nothing until an array of the device is passed.

    Args:
        device: The device.
        everywhere: Whether all ranks of the run have one.

    Attributes:
        arrays: The buffers of the device.
        sharing: Its shared memory.
        connections: Those of all communicators.
        transports: By rank in the whole run, how the devices were first connected.
    """

    def __init__(self, device: Device, *, everywhere: bool) -> None:
        self._everywhere = everywhere
        self.arrays = Arrays(device)
        self.sharing = Sharing(self.arrays)
        self.connections: list[Connection] = []
        self.transports: dict[int, str] = {}

    @property
    def direct(self) -> bool:
        """Whether data may go from device to device."""
        return self._everywhere and not is_staged()

    def finish(self) -> None:
        """Wait for the work of a program that has returned.

        Raises:
            BackendError: A transfer has failed.
        """
        for library in self.arrays.libraries:
            self.arrays.streams.synchronize(library)
        for connection in self.connections:
            connection.check()
        self.sharing.leave_all()

    def disconnect(self) -> None:
        """End all transfers, and with them every wait for one."""
        while self.connections:
            self.connections.pop().close()

    def free(self) -> None:
        """Free shared memory, after all ranks have ended."""
        self.sharing.leave_all()
        self.sharing.free_all()
