"""Launches in the form that the CUDA driver takes; see `cuda_batches.h` for the batched ones."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import Any, NamedTuple, final
from weakref import WeakKeyDictionary

import numpy as np

from dectool.backends.devices._device import Decode, Encode, Kernel, KernelSequence, MemoryRegion
from dectool.backends.devices._launches import NULL, Launch, launches

_TABLE = -1
"""Index of the operand that holds the table of a sequence."""

_CODECS = 4096
"""Compressions and decompressions whose launches are kept; a step may have some for each layer."""


class PackedLaunch(NamedTuple):
    """A kernel name, its grid, and the index of its first argument among the ``pointers``."""

    name: str
    blocks: int
    calls: int
    threads: int
    first: int


class PackedClear(NamedTuple):
    """The index of an address among the ``words``, and the bytes to zero there."""

    word: int
    nbytes: int


@final
class PackedLaunches:
    """Steps whose arguments lie in one array, so that they can move to other operands at once.

    Args:
        batches: For each step, its form in each of the calls that are launched together.

    Attributes:
        steps: The steps.
        words: Their arguments, each padded to a multiple of 64 bits.
        pointers: The address of each argument of a launch.
        table: The bytes of the tables of all batched launches.
    """

    def __init__(self, batches: Iterable[Sequence[Any]]) -> None:
        self.steps: list[PackedLaunch | PackedClear] = []
        self._words: list[int] = []
        self._starts: list[int] = []
        self._table: list[int] = []
        # For each word that is an offset into an operand: its index, the operand's, and the offset.
        self._relative: list[tuple[int, int, int]] = []
        for batch in batches:
            if isinstance(batch[0], Launch):
                self._add_launch(batch)
            else:
                self._add_clear(batch)
        self.words = np.array(self._words, np.int64)
        self.pointers = self.words.ctypes.data + 8 * np.array(self._starts, np.uint64)
        self.table = np.array(self._table, np.int64).view(np.uint8)

    def relocate(self, operands: Sequence[MemoryRegion]) -> None:
        """Point the arguments that are offsets into operands at these operands."""
        for word, operand, offset in self._relative:
            self.words[word] = operands[operand].address + offset

    def _add_launch(self, batch: Sequence[Launch]) -> None:
        first = batch[0]
        table = NULL
        if len(batch) > 1:
            table = MemoryRegion(8 * len(self._table), 0, _TABLE)
            for launch in batch:
                self._table.append(launch.blocks)
                self._table.extend(_list_integers(launch) - _list_integers(first))
        blocks = int(max(launch.blocks for launch in batch))
        threads = max(launch.threads for launch in batch)
        self.steps.append(PackedLaunch(first.name, blocks, len(batch), threads, len(self._starts)))
        for argument in (*first.arguments, table):
            self._starts.append(len(self._words))
            self._add_argument(argument)

    def _add_clear(self, regions: Sequence[MemoryRegion]) -> None:
        end = regions[-1].address + regions[-1].nbytes
        self.steps.append(PackedClear(len(self._words), end - regions[0].address))
        self._add_argument(regions[0])

    def _add_argument(self, value: Any) -> None:
        if isinstance(value, MemoryRegion):
            if isinstance(value.allocation, int):
                self._relative.append((len(self._words), value.allocation, value.address))
            self._words.append(value.address)
        elif isinstance(value, int | np.integer):
            self._words.append(int(value))
        else:
            self._words += memoryview(value.tobytes().ljust(8, b"\0")).cast("q")


def _list_integers(launch: Launch) -> np.ndarray[Any, Any]:
    """Return the addresses and integers among the arguments."""
    values = (x.address if isinstance(x, MemoryRegion) else x for x in launch.arguments)
    return np.array([x for x in values if isinstance(x, int | np.integer)], np.int64)


def pack_kernel(
    kernel: Kernel, out: MemoryRegion, inputs: Sequence[MemoryRegion]
) -> PackedLaunches:
    """Return the launches of a kernel, which are valid until its next call."""
    match kernel:
        case KernelSequence():
            packed = pack_sequence(kernel)
        # As keys, the weights 0.0 and -0.0 are equal.
        case Encode(random=None) | Decode() if getattr(kernel, "weight", None) != 0:
            packed = _pack_codec(kernel, out.nbytes, *(x.nbytes for x in inputs))
        case _:
            return PackedLaunches([step] for step in launches(kernel, out, inputs))
    packed.relocate((out, *inputs))
    return packed


@lru_cache(_CODECS, typed=True)  # as tuples, an `Encode` and a `Decode` may be equal
def _pack_codec(kernel: Encode | Decode, *sizes: int) -> PackedLaunches:
    """Return the launches for any operands of these sizes [byte]."""
    out, *inputs = (MemoryRegion(0, nbytes, k) for k, nbytes in enumerate(sizes))
    return PackedLaunches([step] for step in launches(kernel, out, inputs))


_sequences: WeakKeyDictionary[KernelSequence, PackedLaunches] = WeakKeyDictionary()


def pack_sequence(sequence: KernelSequence) -> PackedLaunches:
    """Return the launches of a sequence, which are derived only once."""
    if sequence not in _sequences:
        steps: list[Sequence[Any]] = []
        for batch in sequence.batches:
            calls = [
                launches(kernel, out, inputs, batched=True) for kernel, (out, *inputs) in batch
            ]
            # The regions of all calls are zeroed as one, with the workspace between them. So that
            # comes before the batch's first kernel.
            steps += sorted(zip(*calls, strict=True), key=lambda step: isinstance(step[0], Launch))
        _sequences[sequence] = PackedLaunches(steps)
    return _sequences[sequence]
