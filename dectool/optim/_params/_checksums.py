"""Checksums that detect modifications of large arrays."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, final

import torch

from dectool._utils._torch_compat import version
from dectool.communicator.arrays._devices import device_arrays, lives_on_device
from dectool.errors import UnsupportedOperation

_KINDS = {1: torch.int8, 2: torch.int16, 4: torch.int32}
_SMALL = 4096
"""Number of elements up to which an array on the CPU is its own checksum."""

_FIRST_CHECKS = 3
_CHECK_INTERVAL = 100
"""On a GPU, the first few checks and then every so many compare values; the others, versions."""


def sum_of_bits(x: torch.Tensor) -> Any:
    """Return a checksum that differs after nearly any change of the values; on a GPU, a tensor.

    It takes half the time of a comparison with a copy. Arrays without data have 0.

    Example:
        >>> x = torch.ones(3)
        >>> before = sum_of_bits(x)
        >>> x[1] = float("nan")
        >>> sum_of_bits(x) == before
        False
    """
    if x.is_meta or x.layout != torch.strided:
        return 0
    if x.is_cpu and x.dtype is torch.float32 and type(x) is torch.Tensor and x.numel() <= _SMALL:
        return x.numpy(force=True).tobytes()  # faster than the two operators below
    if x.is_complex():
        x = torch.view_as_real(x)
    if (
        x.dtype.itemsize == 2
        and x.is_contiguous()
        and not (x.numel() % 2 or x.storage_offset() % 2)
    ):
        x = x.view(-1).view(torch.int32)  # a GPU would first widen the elements
    # Add the bit patterns as integers, which is exact in any order and also works for NaN.
    integer_dtype = _KINDS.get(x.dtype.itemsize, torch.int64)
    sum_dtype = torch.int64 if x.dtype.itemsize == 8 else torch.int32
    total = x.view(integer_dtype).sum(dtype=sum_dtype)
    return total if lives_on_device(x) else int(total)


class _PendingCheck(NamedTuple):
    """A comparison whose result may still be on its way from a GPU."""

    poll: Callable[[], Any]  # returns for each array whether it differs, or None until then
    why: Callable[[int], str]


@final
class ChangeGuard:
    """Raises if arrays were modified; on a GPU with a delay, to avoid synchronization."""

    def __init__(self) -> None:
        self._checks = 0
        self._has_device = False
        self._pending: deque[_PendingCheck] = deque()

    def mark(self, x: torch.Tensor) -> Any:
        """Return a signature of an array, with which the next :meth:`check` detects a change.

        It is a checksum, but on a GPU that costs a kernel launch. So except in the first checks and
        at intervals, it is the address and the version counter there. Those miss changes through
        ``.data``, but a training loop that makes them also does so in its first steps.
        """
        if self._checks >= _FIRST_CHECKS and self._checks % _CHECK_INTERVAL and lives_on_device(x):
            return x.data_ptr(), version(x)
        return sum_of_bits(x)

    def check(
        self, sums: Sequence[Any], arrays: Sequence[torch.Tensor], why: Callable[[int], str]
    ) -> None:
        """Compare arrays with their :meth:`mark` or :func:`sum_of_bits`; not in a CUDA graph.

        Args:
            sums: The earlier sums.
            arrays: The arrays.
            why: Returns the error message, given the index of an array.

        Raises:
            UnsupportedOperation: An array has changed; on a GPU, one of this call or an earlier.
        """
        self._has_device = self._has_device or any(map(lives_on_device, arrays[:1]))
        # While a CUDA graph is being captured, no result can be fetched, nor an earlier one polled.
        if self._has_device and device_arrays().is_capturing("torch"):
            return
        # A tuple is an address and a version counter; compute the same kind of signature again.
        by_version = any(type(mark) is tuple for mark in sums)
        current = [*map(self.mark if by_version else sum_of_bits, arrays)]
        self._checks += 1
        if current and all(isinstance(mark, torch.Tensor) for mark in (*sums, *current)):
            # The checksums are on a GPU: compare them there, and fetch the result without waiting.
            device = device_arrays()
            # One flag per array, as a flat device buffer with 0 leading axes.
            differ = device.opened(torch.stack([*sums]) != torch.stack(current), 0)
            self._pending.append(_PendingCheck(device.start_fetch(differ), why))
        else:
            self._pending.append(
                _PendingCheck(lambda: [a != b for a, b in zip(sums, current, strict=True)], why)
            )
        # A GPU's result is not ready at once; it is then read in a later call.
        while self._pending and (differences := self._pending[0].poll()) is not None:
            why = self._pending.popleft().why
            for index, differs in enumerate(differences):
                if differs:
                    raise UnsupportedOperation(why(index))
