"""Arrays on a GPU that behave as NumPy arrays, for the steps of algorithms and for objectives.

Invariant: an operation gives NumPy's values, shape and dtype, up to rounding. It runs on the device
if it has an implementation there, and otherwise NumPy runs it on a host mirror of the memory.

- ``_placement``: what other packages call. It does not import PyTorch.
- ``_device``: uploads, cached data, and the notes of CPU fallbacks, for one rank in one run.
- ``_array``: the array, which receives NumPy's calls through its dispatch protocols.
- ``_ufuncs``, ``_functions``, ``_indexing``: the implementations on the device.
- ``_mirrors``: NumPy views of device memory.
- ``_generator``: ``comm.rng`` for arguments on the device.
"""

from __future__ import annotations

__all__: list[str] = []
