"""The generator that ``comm.rng`` returns to a step on a device."""

from __future__ import annotations

import copy
from functools import partial
from typing import Any, final

import numpy as np

from dectool._device_arrays._placement import is_device_array


@final
class DeviceGenerator(np.random.Generator):
    """Gives its methods NumPy views of device arrays, since compiled methods do not dispatch."""

    def __getattribute__(self, name: str) -> Any:
        member = super().__getattribute__(name)
        return member if name.startswith("_") or not callable(member) else partial(_draw, member)

    def __deepcopy__(self, memo: dict[int, Any]) -> DeviceGenerator:
        return DeviceGenerator(copy.deepcopy(self.bit_generator, memo))


def _draw(method: Any, *args: Any, **named: Any) -> Any:
    array = next(filter(is_device_array, (*args, *named.values())), None)
    if array is None:
        return method(*args, **named)
    return array.call_on_host(f"Generator.{method.__name__}", method, *args, **named)
