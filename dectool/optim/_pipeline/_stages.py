"""The operations that the training pipeline applies to one bucket, a flat tensor.

Unlike the methods of a communicator they do not copy the bucket, but may overwrite it until they
are complete. Each returns a request for a list of tensors. With ``blocking`` it is complete on
return, which is faster where nothing can overlap; all ranks must make the same choice.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, cast

import torch

from dectool.communicator import _survivor_requests
from dectool.communicator._request import Request
from dectool.communicator.arrays._arrays import close_array
from dectool.communicator.arrays._buckets import Buckets
from dectool.communicator.arrays._devices import (
    MOVED,
    SUMMED,
    MeanSpec,
    OnDevice,
    are_on_device,
    device_arrays,
    resident_with,
)
from dectool.communicator.arrays._joined import Joined
from dectool.communicator.arrays._packing import (
    Borrowed,
    Layout,
    Message,
    Scratch,
    row,
    stack,
    unpack,
)
from dectool.communicator.operations import ByMessages, _hierarchical
from dectool.communicator.operations._block_exchange import RankExchange
from dectool.communicator.operations._coded_collectives import ALLREDUCE, compressed_allreduce
from dectool.communicator.operations._rounds import blocks
from dectool.optim._pipeline import _error_feedback

if TYPE_CHECKING:
    from dectool.communicator._communicator import Communicator
    from dectool.compression import Compressor
    from dectool.topology import Topology


def mean(
    comm: Communicator,
    x: Any,
    algorithm: str = "auto",
    compressor: Compressor | None = None,
    draws: int = 0,
    *,
    blocking: bool,
    parts: Sequence[Any] | None = None,
) -> Request[list[Any]]:
    """Start :meth:`Communicator.allreduce`, with ``draws`` for its ``number``.

    If the backend ``has_streams``, the values may instead be the concatenation of ``parts``, which
    are only read and must not change meanwhile. ``x`` is then memory for the result.
    """
    buffers, layout = comm._allreduce_argument(x, "mean", algorithm, compressor)
    if parts is not None:
        joined: Any = Joined([part.numpy() for part in parts], cast("Any", buffers[0]))
        buffers = Borrowed((joined,))
    calls = (0, 0) if compressor is None else comm._calls(draws)

    def work(ops: ByMessages, data: Sequence[Any], ranks: Any = None) -> Sequence[Any]:
        if compressor is None:
            return ops.allreduce(data, layout, "mean", algorithm)
        return compressed_allreduce(ops, data, layout, "mean", algorithm, compressor, calls)

    return _start_mean(comm, work, buffers, layout, blocking)


def prepare_sum(comm: Communicator, x: Any) -> Callable[[], Request[list[Any]]]:
    """Return a function that starts to replace ``x`` by its sum, like ``MPI_Allreduce_init``.

    Several ranks must have native collectives for ``x``, which is also the request's result.
    """
    if comm.size == 1:
        return lambda: Request(comm, (), lambda _: [x])
    buffers, layout = comm._allreduce_argument(x, "sum", "auto", None)
    start = comm._operations.prepare_native_sum(buffers, layout)
    return lambda: Request(comm, [start()], lambda _: [x])


def prepare_compressed_mean(
    comm: Communicator, x: Any, sizes: Sequence[int], C: Compressor, *, feedback: bool
) -> Callable[[Any, Sequence[Any], Sequence[int]], Request[list[Any]]]:
    """Return a function that starts the flat, compressed means of several buckets over NCCL.

    The buckets have these ``sizes``, and follow each other in ``x``, which receives the means. The
    function takes their values ``z``, and each one's ``mean_error`` and ``draws``. Its results are
    those of :func:`mean`, or of :func:`mean_with_feedback` with a list of the means' errors.
    """
    ops = comm._operations
    n = comm.size
    out: Any
    (out,), layout = ops.pack_resident(x, resident_with(C))
    cuts = [tuple(blocks(size + feedback * (-size % n), n).tolist()) for size in sizes]
    specs = tuple(
        MeanSpec(C, out.dtype, size, cut, comm.rank, n, feedback)
        for size, cut in zip(sizes, cuts, strict=True)
    )
    widths = [cut[1] for cut in cuts]  # with error feedback, a bucket's blocks are equal
    native = ops.prepare_native_mean(specs, out, layout) if n > 1 else None

    def enqueue(inputs: Sequence[OnDevice], generators: Sequence[Any]) -> list[Any]:
        if native is not None:
            return [native(inputs, generators)]
        # A single rank has no connection, but launches the same kernels.
        z, y, previous = inputs
        exchange = RankExchange(cast(ByMessages, ops), [0], C.name, layout, 0)
        device_arrays().compressed_mean(specs, z, out, previous, generators, exchange, y)
        return []

    def start(z: Any, mean_errors: Sequence[Any], draws: Sequence[int]) -> Request[list[Any]]:
        generators = []
        for first in draws:
            comm._exchanges.add_operation()
            if not feedback:
                _, number = comm._calls(first)
                generators += [ops.clock.rng(ALLREDUCE, number)] * (n + 1) if C.uses_rng else []
            elif C.uses_rng:
                generators += [ops.clock.rng("compression", first + k) for k in range(n + 1)]
        if not feedback:
            return Request(comm, enqueue([out] * 3, generators), lambda _: [x])
        errors = [
            error if error is not None and error.shape == (width,) else x.new_zeros(width)
            for error, width in zip(mean_errors, widths, strict=True)
        ]
        previous = torch.cat(errors).to(x.dtype)
        y = torch.empty_like(previous)
        parts = y.split_with_sizes(widths)
        inputs = [OnDevice(tensor, out.dtype, out.package) for tensor in (z, y, previous)]
        return Request(comm, enqueue(inputs, generators), lambda _: [x, z, parts])

    return start


def mean_with_feedback(
    comm: Communicator,
    z: Any,
    mean_error: Any,
    compressor: Compressor,
    draws: int,
    *,
    hierarchical: bool,
    blocking: bool,
    owners: Sequence[int] | None = None,
) -> Request[list[Any]]:
    """Start the mean of :mod:`._error_feedback`; return it and both errors.

    ``mean_error`` is one of the blocks of the ``owners``, so other members start without it.
    """
    comm._exchanges.add_operation()
    buffers, layout = comm._operations.pack_resident(z, resident_with(compressor))
    if mean_error is not None:
        buffers += comm._operations.pack_resident(mean_error, resident_with(compressor))[0]

    def work(ops: ByMessages, data: Sequence[Any], ranks: Any = None) -> Sequence[Any]:
        fits = len(data) > 1 and (owners is None or ranks is None or tuple(ranks) == owners)
        feedback = _error_feedback.Feedback(compressor, draws, data[1] if fits else None)
        result, next_mean_error = _error_feedback.mean(
            ops, data[0], layout, feedback, hierarchical=hierarchical
        )
        return result, data[0], next_mean_error

    return _start_mean(comm, work, buffers, layout, blocking)


def exchange_with_all(comm: Communicator, x: Any, *, scatters: bool) -> Request[Any]:
    """Start :meth:`Communicator.alltoall`, or else ``allgather``; the result is not in a list.

    All messages are sent at once, since a round per rank would cost every bucket n latencies.
    """
    comm._exchanges.add_operation()
    buffers, layout = comm._operations.pack_resident(x, MOVED, int(scatters))

    def work(ops: ByMessages, data: Sequence[Any]) -> Sequence[Any]:
        if ops.has_native_collectives(data) or (ops.placement is not None and not scatters):
            return ops.alltoall(data, layout) if scatters else ops.allgather(data, layout)
        messages = [
            Message([row(buffer, k) if scatters else buffer for buffer in data], layout)
            for k in range(ops.size)
        ]
        local_message = messages[ops.rank]
        sends = [pair for pair in enumerate(messages) if pair[0] != ops.rank]
        received = ops.wait(
            ops.exchange(sends, sends, (*ops.context, "alltoall(direct)"), local_message)
        )
        received.insert(ops.rank, local_message)
        columns = zip(*(message.buffers for message in received), strict=True)
        return [
            stack(column, like) for column, like in zip(columns, local_message.buffers, strict=True)
        ]

    pending = cast(ByMessages, comm._operations).start_collective(work, Scratch(buffers))
    return Request(comm, [pending], lambda results: unpack(results[0], layout))


def neighbors(comm: Communicator, x: Any, topology: Topology) -> Request[Any]:
    """Start :meth:`Communicator.neighbor_allreduce`, whose result is not in a list.

    It does not overwrite ``x``, which may also be buckets. A GPU reads it until completion.
    """
    if type(x) is Buckets:
        return x.start(partial(neighbors, comm), topology)
    plan = comm._plan(topology, None, None, None, None)
    buffers, layout = comm._operations.pack_resident(x, SUMMED)
    layout.require_averageable("neighbor_allreduce")
    lends = plan.sources and are_on_device(buffers)
    started = comm._operations.start_average(Scratch(buffers) if lends else buffers, layout, plan)
    return comm._request(started, layout)


def average_nodes(
    comm: Communicator,
    x: Any,
    topology: Topology,
    compressor: Compressor | None,
    draws: int,
    *,
    blocking: bool,
) -> Request[list[Any]]:
    """Start :meth:`Communicator.hierarchical_neighbor_allreduce`, with a mean-preserving C.

    It does not overwrite ``x``.
    """
    resident = SUMMED if compressor is None else resident_with(compressor)
    buffers, layout = comm._hierarchical_argument(x, topology, compressor, resident)
    coding = None if compressor is None else (compressor, draws)

    def work(ops: ByMessages, data: Sequence[Any]) -> Sequence[Any]:
        return _hierarchical.average_nodes(ops, data, layout, topology, coding, keep_mean=True)

    return _start(comm, work, buffers, layout, blocking)


def _start_mean(
    comm: Communicator,
    work: Callable[..., Sequence[Any]],
    buffers: Sequence[Any],
    layout: Layout,
    blocking: bool,
) -> Request[list[Any]]:
    if not comm._operations.survives:
        return _start(comm, work, buffers, layout, blocking)
    finish = partial(_tensors, layout)
    borrows = type(buffers) is Borrowed
    buffers = buffers if borrows else Scratch(buffers)
    return _survivor_requests.start(
        comm, work, buffers, finish, blocking=blocking, only_reads=borrows
    )


def _start(
    comm: Communicator,
    work: Callable[[Any, Sequence[Any]], Sequence[Any]],
    buffers: Sequence[Any],
    layout: Layout,
    blocking: bool,
) -> Request[list[Any]]:
    ops = cast(ByMessages, comm._operations)
    buffers = buffers if type(buffers) is Borrowed else Scratch(buffers)
    if blocking:
        results = work(ops, buffers)
        return Request(comm, (), lambda _: _tensors(layout, results))
    pending = ops.start_collective(work, buffers)
    return Request(comm, [pending], lambda results: _tensors(layout, results[0]))


def _tensors(layout: Layout, results: Sequence[Any]) -> list[Any]:
    leaf = layout.leaves[0]
    return [
        None if result is None else close_array(result, leaf._replace(shape=result.shape), ())
        for result in results
    ]
