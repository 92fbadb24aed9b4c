"""Memory of GPUs: one thin device layer, and what moves the arrays of programs over it.

Read `_device.py`, the layer; `_streams.py`, the order of work; `_links.py`, the transports.
"""

from dectool.backends.devices._choice import (
    claim_gpu as claim_gpu,
    has_device as has_device,
    own_device as own_device,
    visible as visible,
)
from dectool.backends.devices._device import Device as Device
from dectool.backends.devices._links import Links as Links
from dectool.backends.devices._session import Session as Session

__all__ = ["Device", "Links", "Session", "claim_gpu", "has_device", "own_device", "visible"]
