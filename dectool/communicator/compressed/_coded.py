"""Compressed arrays as they are sent: bytes in place of buffers.

A compressor works on vectors. Here every buffer of a message is one vector (a container's arrays of
one dtype are fused), or every array if the compressor's ``per_tensor`` is set. Only the payloads'
bytes are sent: receivers know shapes and dtypes from their own arrays, and agreement is checked as
for any message.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Any

import numpy as np

from dectool.communicator.arrays._arrays import Leaf, columns
from dectool.communicator.arrays._devices import is_on_device
from dectool.communicator.arrays._packing import Buffer, Layout, Phantom, join, row, unpack

if TYPE_CHECKING:
    from dectool.compression import Compressor, Payload

_LAYOUTS: dict[tuple[Any, ...], Layout] = {}


class Coded:
    """An array or container in compressed form.

    Args:
        compressor: The compressor.
        layout: Layout of the original.
        payloads: One for each vector.
        lead: Leading axes of each array: ``()``, or ``(n,)`` with ``"stacked"``.

    Attributes:
        wire: The bytes sent, one array for each vector.
        sizes: Bytes that each rank sends, shape (1,) or (n,).
    """

    def __init__(
        self,
        compressor: Compressor,
        layout: Layout,
        payloads: Sequence[Payload],
        lead: tuple[int, ...],
    ) -> None:
        self.compressor = compressor
        self.layout = layout
        self.payloads = tuple(payloads)
        self.lead = lead

    @property
    def nbytes(self) -> int:
        """Bytes sent, exactly."""
        return sum(payload.nbytes for payload in self.payloads)

    @property
    def sizes(self) -> Any:
        """Bytes that each rank sends."""
        return sum(payload.sizes for payload in self.payloads)

    @property
    def wire(self) -> tuple[Buffer, ...]:
        """The bytes of each vector of a single rank."""
        return tuple(
            Phantom((payload.nbytes,), 1)
            if isinstance(payload.stored, Phantom)
            else payload.stored[0, : payload.nbytes]
            for payload in self.payloads
        )

    @cached_property
    def wire_layout(self) -> Layout:
        """Layout of the bytes; equal between ranks if compressor and arrays are."""
        meta = isinstance(self.payloads[0].stored, Phantom) if self.payloads else False
        sizes = tuple(payload.nbytes for payload in self.payloads)
        key = (self.compressor.name, self.layout.signature, sizes, meta)
        layout = _LAYOUTS.get(key)
        if layout is None:
            if len(_LAYOUTS) > 4096:
                _LAYOUTS.clear()
            leaves = tuple(Leaf("meta" if meta else "numpy", "uint8", (s,)) for s in sizes)
            code = (f"{self.compressor.name} of {self.layout}", self.layout.signature)
            layout = _LAYOUTS[key] = Layout(leaves, None, code)
        return layout

    def decompress_buffers(self, reference: Sequence[Buffer] | None = None) -> tuple[Buffer, ...]:
        """Return the decompressed values as buffers of ``layout``.

        Args:
            reference: Similar buffers, for compressors that need them.
        """
        near = [None] * len(self.payloads) if reference is None else self._parts(reference)
        dense = []
        for payload, part in zip(self.payloads, near, strict=True):
            buffer = payload._decompress(self.compressor, _as_reference(payload, part))
            dense.append(buffer if self.lead else row(buffer, 0))
        return self._fuse(dense)

    def received(self, wire: Sequence[Buffer], reference: Sequence[Buffer]) -> tuple[Buffer, ...]:
        """Decompress the bytes of another rank's value of the same layout.

        Raises:
            ContractError: The bytes are not valid payloads.
        """
        from dectool.compression import Payload

        payloads = []
        for mine, data in zip(self.payloads, wire, strict=True):
            rows = Phantom((1, data.size), 1) if isinstance(data, Phantom) else data[None]
            payload = Payload(self.compressor, rows, mine.leaf)
            if not is_on_device(rows):
                self.compressor.check(payload)
            if is_on_device(mine.stored):
                payload.stored = mine.stored.here(rows)
            payloads.append(payload)
        other = Coded(self.compressor, self.layout, payloads, ())
        return other.decompress_buffers(reference if self.compressor.needs_reference else None)

    def rows(self, ranks: Any) -> Coded:
        """Return the payloads of the given ranks ("stacked")."""
        from dectool.compression import Payload

        payloads = [
            Payload(
                self.compressor,
                Phantom((len(ranks), p.data.shape[1]), 1)
                if isinstance(p.data, Phantom)
                else p.data[ranks],
                p.leaf,
                (len(ranks),),
                p.sizes[ranks],
            )
            for p in self.payloads
        ]
        return Coded(self.compressor, self.layout, payloads, (len(ranks),))

    def row(self, index: int) -> Coded:
        """Return the payloads of one row."""
        return Coded(self.compressor, self.layout, [p.row(index) for p in self.payloads], ())

    def unpacked(self) -> Any:
        """Return the decompressed array or container."""
        return unpack(self.decompress_buffers(), self.layout)

    def _parts(self, buffers: Sequence[Buffer]) -> list[Buffer]:
        return [part for part, _ in vectors(buffers, self.layout, self.compressor)]

    def _fuse(self, parts: Sequence[Buffer]) -> tuple[Buffer, ...]:
        if not self.compressor.per_tensor:
            return tuple(parts)
        rest = iter(parts)
        return tuple(join([next(rest) for _ in group.members]) for group in self.layout.groups)


def is_payload(x: Any) -> bool:
    """Tell whether ``x`` is a payload."""
    if type(x) is np.ndarray:
        return False
    if isinstance(x, Coded):
        return True
    # If the module was never imported, there are no payloads.
    module = sys.modules.get("dectool.compression")
    return module is not None and isinstance(x, module.Payload)


def _as_reference(payload: Payload, part: Buffer | None) -> Any:
    if part is None or isinstance(part, Phantom):
        return None
    from dectool.compression._formats import widen

    return widen(part.reshape(len(payload.sizes), payload.count), payload.dtype)


def vectors(
    buffers: Sequence[Buffer], layout: Layout, compressor: Compressor
) -> list[tuple[Buffer, Leaf]]:
    """Return the vectors to compress: single arrays, or all of one dtype together."""
    found: list[tuple[Buffer, Leaf]] = []
    for group, buffer in zip(layout.groups, buffers, strict=True):
        leaves = [layout.leaves[member] for member in group.members]
        if len(leaves) == 1:
            found.append((buffer, leaves[0]))
        elif compressor.per_tensor:
            found += [
                (columns(buffer, start, start + count), leaf)
                for leaf, start, count in zip(leaves, group.starts, group.counts, strict=True)
            ]
        else:
            found.append((buffer, Leaf("numpy", group.dtype, (buffer.shape[-1],))))
    return found
