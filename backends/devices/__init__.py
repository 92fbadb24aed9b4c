"""GPU support: a thin device abstraction, and the transports built on it.

Start with `_device.py` (interface), `_streams.py` (ordering) and `_links.py` (transports).
`_visibility.py` lists the GPUs of a process, and `_choice.py` selects its device.
"""

from dectool.backends.devices._choice import own_device
from dectool.backends.devices._device import Device
from dectool.backends.devices._links import Links
from dectool.backends.devices._session import Session
from dectool.backends.devices._visibility import claim_gpu, has_device, visible

__all__ = ["Device", "Links", "Session", "claim_gpu", "has_device", "own_device", "visible"]
