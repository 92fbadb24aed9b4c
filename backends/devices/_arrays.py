"""Copies, sums and compression of device buffers, enqueued on the current stream."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any, NamedTuple, final

import numpy as np

from dectool._kernels._buffer_pool import empty_message
from dectool._kernels._casts import is_half
from dectool._utils._types import Array
from dectool.backends.devices._device import (
    MOST_TERMS,
    Convert,
    Decode,
    Device,
    Encode,
    Kernel,
    MemoryRegion,
    WeightedSum,
)
from dectool.backends.devices._generators import reserve_floats
from dectool.backends.devices._streams import Streams
from dectool.communicator.arrays._devices import (
    BlockExchange,
    DeviceArrays,
    Finish,
    MeanSpec,
    OnDevice,
    stored_as,
)

if TYPE_CHECKING:
    from dectool.backends.devices._mean_plan import MeanPlan
    from dectool.compression import Compressor


_MOST_PLANS = 4096

SLOTS = 4
SLOT = 2 << 20
"""The ring of pinned memory through which larger arrays are copied; a slot's size is in bytes.

Pools never return pinned memory, so a copy of a whole model would lock that much for good.
"""


class _UploadedPlan(NamedTuple):
    """A mean's plan, its tables, the event of their upload, and the streams that wait for that."""

    plan: MeanPlan
    tables: list[OnDevice]
    upload: Any
    readers: list[Any]


@final
class Arrays(DeviceArrays):
    """The buffers of a rank's device; :class:`DeviceArrays` describes the methods.

    Attributes:
        device: The device.
        streams: Its streams.
        libraries: The array libraries whose arrays the program has passed.
        fetched: Bytes copied from device to host.
        uploaded: Bytes copied from host to device.
    """

    def __init__(self, device: Device) -> None:
        """Create the object that allocates, copies and computes on the buffers of a device."""
        self.device = device
        self.streams = Streams(device)
        # The array libraries ("torch" or "array") whose arrays the program has passed.
        self.libraries: set[str] = set()
        # Total bytes copied from the device to the host, and from the host to the device.
        self.fetched = 0
        self.uploaded = 0
        # The plan of each compressed mean, with its tables on the device.
        self._plans: dict[tuple[tuple[MeanSpec, ...], str], _UploadedPlan] = {}

    def takes(self, x: Any) -> bool:
        return self.device.owns(x)

    def opened(self, x: Any, lead: int) -> OnDevice:
        """Return a device array as a buffer, flattened after its first ``lead`` axes.

        The buffer records its library, "torch" or "array" for others such as CuPy. That is also
        added to ``libraries``, whose streams are synchronized at the end of the run.
        """
        shape = (*x.shape[:lead], math.prod(x.shape[lead:]))
        library = "torch" if hasattr(x, "data_ptr") else "array"
        flat = self.device.contiguous(x).reshape(shape)
        self.libraries.add(library)
        return OnDevice(flat, str(flat.dtype).removeprefix("torch."), library)

    def empty(self, shape: tuple[int, ...], dtype: str, library: str) -> OnDevice:
        flat = self.device.empty(shape, dtype, library)
        self.streams.record_allocation()
        return OnDevice(flat, dtype, library)

    def address(self, x: OnDevice) -> int:
        return self.memory(x).address

    def memory(self, x: OnDevice) -> MemoryRegion:
        """Return the memory region of a contiguous buffer."""
        return self.device.memory(x.flat)

    def is_capturing(self, library: str) -> bool:
        return self.streams.is_capturing(library)

    def finish_on_any_stream(self, finish: Finish) -> Finish:
        """Return ``finish``, made safe for a stream other than the current one.

        The operation's memory returns to the pool of the current stream, which reuses it at once.
        So another stream gets the result in a copy of its own, and this one waits for that copy.
        """
        device = self.device
        first_streams = {library: device.program(library) for library in self.libraries}

        def finish_here(received: Sequence[Any]) -> Sequence[Any]:
            pairs = [(first, device.program(library)) for library, first in first_streams.items()]
            changes = [(first, current) for first, current in pairs if first != current]
            if not changes:
                return finish(received)
            for first, current in changes:
                device.wait(current, device.record(first))
            results = [x.copy() if isinstance(x, OnDevice) else x for x in finish(received)]
            for first, current in changes:
                device.wait(first, device.record(current))
            return results

        return finish_here

    # -- copies ------------------------------------------------------------------------------------

    def brief_work(self) -> AbstractContextManager[None]:
        return self.streams.brief_work()

    def fetch(self, x: OnDevice) -> Array:
        """Copy a buffer to the host, and block until it is there."""
        with self.streams.on_side_stream(x.package):
            # Pools never free pinned memory, so a large array passes through a few small slots.
            if x.nbytes > SLOTS * SLOT:
                # False selects the direction from the device to the host.
                self._copy_by_ring(x, values := empty_message(x.shape, stored_as(x.dtype)), False)
                self.fetched += x.nbytes
            else:
                values = self._enqueue_fetch(x)
            self.streams.synchronize(x.package)
        return values

    def _copy_by_ring(self, x: OnDevice, values: Array, uploads: bool) -> None:
        """Do :meth:`copy_in_pieces` on the current stream, and block until it is done."""
        self.streams.refuse_capture(x.package)
        for event in self.copy_in_pieces(x, values, uploads, self._stream(x)):
            self.device.synchronize(event)

    def copy_in_pieces(
        self, x: OnDevice, values: Array, uploads: bool, stream: Any
    ) -> Iterator[Any]:
        """Copy between a device buffer and contiguous host ``values``.

        ``uploads`` means from host to device. The data pass in pieces through a ring of pinned
        slots, which bounds the pinned memory. The host fills or empties one slot while the device
        copies another.

        Yields:
            Events, each of which must be complete before the iteration continues.
        """
        device = self.device
        # `SLOT` is the size of a slot in bytes, and `SLOTS` their number.
        flat = x.reshape(x.size)
        host = values.reshape(-1).view(np.uint8)
        starts = range(0, x.nbytes, SLOT)
        ring = [device.pinned(min(SLOT, x.nbytes)) for _ in range(min(SLOTS, len(starts)))]
        # Each entry is (event that marks the copy's end, pinned slot, part of `host`).
        copies_in_flight: deque[tuple[Any, Array, Array]] = deque()

        def complete_oldest() -> Iterator[Any]:
            """Wait for the oldest copy of the ring, so that its slot can be reused."""
            event, slot, part = copies_in_flight.popleft()
            yield event
            if not uploads:
                part[:] = slot

        for k, start in enumerate(starts):
            if len(copies_in_flight) == SLOTS:
                yield from complete_oldest()
            part = host[start : start + SLOT]
            slot = ring[k % SLOTS][: len(part)]
            on_device = self.memory(flat[start // x.itemsize : (start + SLOT) // x.itemsize])
            if uploads:
                slot[:] = part
                device.copy(on_device, device.memory(slot), stream)
            else:
                device.copy(device.memory(slot), on_device, stream)
            copies_in_flight.append((device.record(stream), slot, part))
        while copies_in_flight:
            yield from complete_oldest()

    def start_fetch(self, x: OnDevice) -> Callable[[], Array | None]:
        """Start a copy to the host; the function returns it, or ``None`` until it is done."""
        with self.streams.on_side_stream(x.package) as branch:
            values = self._enqueue_fetch(x)
            # The branch (the work on the side stream) keeps the memory alive until it is done.
            branch.pinned.append(values)
        # The program's stream waits for the copy, so that it cannot overwrite `x` too early.
        branch.join()
        return lambda: values if self.device.is_done(branch.end) else None

    def _enqueue_fetch(self, x: OnDevice) -> Array:
        """Enqueue a copy to pinned memory; the result is valid once the stream has done it."""
        self.streams.refuse_capture(x.package)
        host = self.device.pinned(x.nbytes)
        self.device.copy(self.device.memory(host), self.memory(x), self._stream(x))
        self.fetched += x.nbytes
        return host.view(stored_as(x.dtype)).reshape(x.shape)

    def copy(self, into: OnDevice, values: OnDevice | Array) -> None:
        """Copy a device or host array into a buffer; host arrays pass through pinned memory."""
        if isinstance(values, OnDevice):
            to = self.memory(into)
            source = self.memory(values)
            if to.address != source.address:
                self.device.copy(to, source, self._stream(into, values))
            return
        # Raise during the capture of a CUDA graph, whose replays would skip the host's work.
        self.streams.refuse_capture(into.package)
        self.uploaded += into.nbytes
        # Pools never free pinned memory, so a large array passes through a few small slots. That
        # blocks the host, which is not allowed within work on a side stream, since that may wait
        # for other ranks.
        if into.nbytes > SLOTS * SLOT and not self.streams.is_on_side_stream:
            with self.streams.on_side_stream(into.package) as branch:
                self._copy_by_ring(into, np.ascontiguousarray(values), True)
            branch.join()
            return
        # Otherwise the copy is asynchronous: the branch keeps the pinned memory alive, and `join`
        # makes the program's stream wait for it.
        host = self.device.pinned(into.nbytes)
        host[:] = np.ascontiguousarray(values).reshape(-1).view(np.uint8)
        with self.streams.on_side_stream(into.package) as branch:
            branch.pinned.append(host)
            self.device.copy(self.memory(into), self.device.memory(host), self._stream(into))
        branch.join()

    def clear(self, x: OnDevice) -> None:
        self.device.clear(self.memory(x), self._stream(x))

    # -- kernels -----------------------------------------------------------------------------------

    def sum(
        self,
        out: OnDevice,
        weights: Sequence[float],
        terms: Sequence[Any],
        zero: float = 0.0,
        divisor: int = 1,
    ) -> OnDevice:
        """Write (zero + Σ weight · term) / divisor to ``out``, and return that.

        Terms on the host are uploaded first. ``zero`` is 0.0 or -0.0; adding the latter changes no
        bit, not even the sign of a zero.
        """
        terms = [out.here(term) for term in terms]
        if len(terms) > MOST_TERMS and is_half(out.dtype):  # partial sums must not be rounded
            float32_terms = [term.astype("float32") for term in terms]
            self.convert(out, self.sum(float32_terms[0], weights, float32_terms, zero, divisor))
            return out
        # The kernel takes a limited number of terms, so a partial sum is the next call's first.
        while len(terms) > MOST_TERMS:
            partial_sum = self.sum(out.empty(), weights[:MOST_TERMS], terms[:MOST_TERMS], zero)
            weights = [1.0, *weights[MOST_TERMS:]]
            terms = [partial_sum, *terms[MOST_TERMS:]]
        self._launch(WeightedSum(weights, out.dtype, zero, divisor), out, *terms)
        return out

    def convert(self, out: OnDevice, x: OnDevice) -> None:
        self._launch(Convert(x.dtype, out.dtype), out, x)

    def can_compress(self, compressor: Compressor) -> bool:
        return self.device.can_compress(compressor)

    def encode(self, compressor: Compressor, x: OnDevice, rng: Any = None) -> OnDevice:
        """Return the compressed bytes of a buffer; ``rng`` advances as it would on the host."""
        from dectool.backends.devices._launches import room_to_encode

        rng_state = None
        if compressor.uses_rng:
            self.streams.refuse_capture(x.package)  # each replay would draw the same numbers
            rng_state = reserve_floats(rng, x.size)
        codes = x.empty((compressor.wire_bytes(x.size, x.dtype),), "uint8")
        workspace = x.empty((room_to_encode(compressor, x.size, x.dtype),), "uint8")
        self._launch(Encode(compressor, x.size, x.dtype, rng_state), codes, x, workspace)
        return codes

    def decode(
        self, compressor: Compressor, codes: OnDevice, out: OnDevice, weight: float | None = None
    ) -> OnDevice:
        """Decompress into ``out``; with a weight, add the scaled values to it instead."""
        from dectool.compression import MinMax8

        if is_half(out.dtype):
            assert weight is None  # the sum would be rounded after each term
            # Half precision is decoded into a float32 workspace, and then rounded.
            workspace = out.empty(dtype="float32")
            self._launch(Decode(compressor, out.size, out.dtype), out, codes, workspace)
        elif weight is None or isinstance(compressor, MinMax8):
            self._launch(Decode(compressor, out.size, out.dtype, weight), out, codes)
        else:
            # Only the min-max kernel can add to its output, so others need a temporary buffer.
            out.add(self.decode(compressor, codes, out.empty()), weight)
        return out

    def compressed_mean(
        self,
        specs: tuple[MeanSpec, ...],
        z: OnDevice,
        out: OnDevice,
        mean_error: OnDevice | None,
        generators: Sequence[np.random.Generator],
        exchange: BlockExchange,
        y: OnDevice | None = None,
    ) -> OnDevice:
        """Launch the three phases of the mean's plan, with the transfers between them."""
        from dectool.backends.devices._mean_plan import MeanOperands

        plan, tables = self.plan_mean(specs, z.package)
        spec = specs[0]
        sent, received = (z.empty((len(spec.cuts) - 1, plan.slot_bytes), "uint8") for _ in range(2))
        y = y or (z.empty((plan.width,)) if spec.error_feedback else out)
        states = sent.here(plan.pack_generators(generators)) if generators else sent
        workspace = self.allocate_workspace(plan.workspace_bytes, z)
        operands = MeanOperands(z, out, sent, received, y, mean_error or y, states, workspace)
        first, *others = map(self.memory, operands)
        stream = self._stream(*operands[:-1], *tables)

        def launch(phase: int) -> None:
            inputs = [*others, self.memory(tables[phase])]
            self.device.launch(plan.phases[phase], first, inputs, stream)

        sizes = plan.payload_bytes if len(specs) == 1 else [plan.slot_bytes] * sent.shape[0]
        launch(0)
        exchange.scatter(sent, received, sizes)
        launch(1)
        exchange.gather(sent, sizes)
        launch(2)
        return y

    def plan_mean(
        self, specs: tuple[MeanSpec, ...], library: str
    ) -> tuple[MeanPlan, list[OnDevice]]:
        """Return the plan of a mean, and its tables, which the current stream may then read."""
        key = specs, library
        if key not in self._plans:
            self._plans[key] = self._upload_plan(specs, library)
        plan, tables, upload, readers = self._plans[key]
        stream = self.streams.current(library)
        # A CUDA graph cannot wait for an outside event; it follows a warm-up call that has.
        if stream not in readers and not self.is_capturing(library):
            self.device.wait(stream, upload)
            readers.append(stream)
        return plan, tables

    def allocate_workspace(self, nbytes: int, like: OnDevice) -> OnDevice:
        """Return memory that the caller may release as soon as it has enqueued its work.

        From the pool of a side stream, all buckets that are in flight on it get the same memory.
        """
        device = self.device
        if device._has_stream_pools and self.streams.is_on_side_stream:
            with device.as_program(like.package, self._stream(like)):
                return OnDevice(
                    device.empty((nbytes,), "uint8", like.package), "uint8", like.package
                )
        workspace = like.empty((nbytes,), "uint8")
        self._stream(workspace)  # a side stream keeps it alive
        return workspace

    def _upload_plan(self, specs: tuple[MeanSpec, ...], library: str) -> _UploadedPlan:
        """Plan a mean, and start the upload of its tables."""
        from dectool.backends.devices._mean_plan import MeanPlan  # lazy: imports the compressors

        self.streams.refuse_capture(library)
        if len(self._plans) >= _MOST_PLANS:
            # Side streams keep the tables of their work alive, but the program's does not.
            for used in self.libraries:
                self.device.synchronize(self.device.record(self.device.program(used)))
            self._plans.clear()
        plan = MeanPlan(*specs)
        with self.streams.apart(library):
            tables = [self.empty(table.shape, "uint8", library) for table in plan.tables]
            for into, table in zip(tables, plan.tables, strict=True):
                self.copy(into, table)
            upload = self.device.record(self.streams.current(library))
        return _UploadedPlan(plan, tables, upload, [])

    def _launch(self, kernel: Kernel, out: OnDevice, *inputs: OnDevice) -> None:
        if out.size:
            given = [self.memory(x) for x in inputs]
            self.device.launch(kernel, self.memory(out), given, self._stream(out, *inputs))

    def _stream(self, *used: OnDevice) -> Any:
        return self.streams.current(used[0].package, *used)
