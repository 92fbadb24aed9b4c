"""Recognizes arrays on a GPU without an import of PyTorch."""

from __future__ import annotations


class DeviceArrayBase:
    """The base class of ``DeviceArray``, which ``isinstance`` also takes for a NumPy array."""

    __slots__ = ()


def is_device_array(x: object) -> bool:
    """Return whether ``x`` is an array or a scalar on a device."""
    return issubclass(type(x), DeviceArrayBase)
