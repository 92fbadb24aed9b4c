"""Averages of models with neighbors: exact or compressed, between ranks or between nodes."""

from __future__ import annotations

import functools
import hashlib
from collections.abc import Mapping, Sequence
from typing import Any, Literal, final

import numpy as np
import torch

from dectool.algorithms import State
from dectool.communicator import Request
from dectool.communicator.arrays._arrays import open_resident
from dectool.communicator.arrays._buckets import Buckets
from dectool.communicator.arrays._devices import device_arrays, is_on_device, lives_on_device
from dectool.communicator.arrays._packing import join
from dectool.compression import BlockTopK, Cast, Compressor, MinMax8, Payload
from dectool.optim._params._chunks import PIECE
from dectool.optim._params._spans import BucketSpan
from dectool.optim._pipeline import _codecs, _stages
from dectool.optim._pipeline._exchange import Exchange, FlatModel
from dectool.topology import Topology


class ModelExchange(Exchange):
    """An exchange that replaces the model, or another array like it, by an average.

    Args:
        model: The replica of this rank.
        topology: W.
        x: The array; default: the model.
        later: Whether the program computes before it waits for the result.
        spans: The buckets; default: those of the replica.
    """

    def __init__(
        self,
        model: FlatModel,
        topology: Topology,
        x: Buckets | None = None,
        *,
        later: bool = False,
        spans: Sequence[BucketSpan] = (),
    ) -> None:
        """Prepare an exchange of the model, or of ``x``, with the neighbors on a graph."""
        # If the caller waits at once (not `later`), one bucket at a time needs the least memory.
        # Buckets are then in flight together only where that is faster (`concurrent`).
        spans = spans or model.spans
        blocking = not later and (len(spans) == 1 or not model.concurrent)
        super().__init__(spans, blocking=blocking)
        self._model = model
        self._W = topology
        self._x = model.x if x is None else x
        # Messages that stay in flight use a duplicate communicator, separate from other calls.
        self._comm = model.apart if later else model.comm

    def _write(self, k: int, values: torch.Tensor) -> None:
        """Store the average of bucket k; autograd must learn of a write to the parameters."""
        span = self.spans[k]
        span.write(self._x, values)
        if self._x is self._model.x:
            for part in span.parts:
                torch.autograd.graph.increment_version(self._model.trained[part.parameter])


@final
class NeighborAverage(ModelExchange):
    """x = W x."""

    def start(self, k: int) -> Request[Any]:
        """Send bucket k to the neighbors."""
        return _stages.neighbors(self._comm, self.spans[k].read(self._x), self._W)

    def apply(self, k: int, result: Any) -> None:
        """Store the average of bucket k."""
        self._write(k, result)


@final
class NodeAverage(ModelExchange):
    """The exact mean within each node, then an average of the nodes, whose ranks share the work."""

    def __init__(
        self, model: FlatModel, topology: Topology, compressor: Compressor | None, *, later: bool
    ) -> None:
        """Prepare the exchange; ``later`` means that the program computes before it waits."""
        # Unless NCCL connects all ranks, a non-blocking call would go through the host, so
        # the exchange blocks in that case.
        staged = model.on_device and not model.by_nccl
        super().__init__(model, topology, later=later and not staged)
        self.blocking |= staged
        self._compressor = compressor
        # Bucket k uses this number plus k for a random compressor, so no two calls share one.
        self._draws = model.k * len(self.spans)

    def start(self, k: int) -> Request[Any]:
        """Start the average of bucket k."""
        x = self.spans[k].read(self._x)
        C = self._compressor
        return _stages.average_nodes(
            self._comm, x, self._W, C, self._draws + k, blocking=self.blocking
        )

    def apply(self, k: int, result: Any) -> None:
        """Store the average of bucket k."""
        self._write(k, result[0])


def init_replicas(model: FlatModel) -> State:
    """Return the state of :class:`CompressedAverage`, with replicas at zero."""
    return State(
        sent=model.zeros(), pull=model.zeros(), graph=_identify(model.comm.topology).copy()
    )


REPLICAS: Mapping[str, Literal["local", "counter"]] = {
    "sent": "local",
    "pull": "local",
    "graph": "counter",
}
"""Kinds of that state. ``graph`` identifies the W with which ``pull`` was summed."""


@functools.lru_cache(maxsize=64)
def _identify(topology: Topology) -> np.ndarray[Any, Any]:
    """Return a hash of W, shape (1,)."""
    W = topology.W
    parts = (W.indptr.astype(np.int64), W.indices.astype(np.int64), W.data)
    return np.frombuffer(hashlib.sha256(b"".join(map(bytes, parts))).digest()[:8], np.int64)


def restore_replicas(model: FlatModel, saved: dict[str, Any]) -> State:
    """Return a saved state of :class:`CompressedAverage`; ``graph`` defaults to the present W."""
    return State(**{"graph": _identify(model.comm.topology).copy(), **saved}) if saved else State()


@final
class CompressedAverage(ModelExchange):
    r"""An average with the neighbors that sends compressed differences from their estimates of x.

    .. math:: \hat x_i \leftarrow \hat x_i + C(x_i - \hat x_i), \qquad
       x_i \leftarrow x_i + \gamma \sum_j W_{ij} (\hat x_j - \hat x_i)

    As in :mod:`dectool.algorithms`, a rank keeps the sum in place of its neighbors' replicas, so
    the estimates restart from zero when W changes. Without a state, they do so each time. Either
    way, the mean over ranks is preserved. C compresses cache-sized pieces separately.

    Args:
        model: The replica of this rank.
        topology: W.
        compressor: C.
        s: The local estimate and sum from :func:`init_replicas`, or an empty state. They are
            changed when results are applied, so an abandoned exchange has no effect.
        gamma: γ.
        **options: Of :class:`ModelExchange`.
    """

    def __init__(
        self,
        model: FlatModel,
        topology: Topology,
        compressor: Compressor,
        s: State,
        gamma: float = 1.0,
        **options: Any,
    ) -> None:
        """Prepare one exchange of compressed differences, which updates ``s`` in place."""
        # Buckets consist of whole pieces, so their size does not affect the result. A deferred
        # average keeps the small ones, for which each layer waits less.
        merges = _compress_at_once(compressor) is not None and model.deferred is None
        spans = model._large_spans if merges else ()
        super().__init__(model, topology, spans=spans, **options)
        # The neighbors' estimates were summed with another W, so all estimates restart from zero.
        if s and s.graph != (graph := _identify(topology)):
            for flat in (*s.sent.flats, *s.pull.flats):
                flat.zero_()
            s.graph[:] = graph
        self._compressor = compressor
        # `sent` is the neighbors' estimate of this rank's x, `pull` the weighted sum of their
        # estimates minus this one, and `graph` a hash of W. An empty state keeps no estimates.
        self._s = s
        # The step size of the move toward the neighbors.
        self._gamma = gamma
        self._rng = model.comm.rng("compression", model.k) if compressor._may_draw else None
        # This rank's compressed pieces of each bucket in flight, which apply() needs too.
        self._local_payloads: dict[int, list[Payload]] = {}

    def start(self, k: int) -> Request[Any]:
        """Compress x - x̂ of bucket k, piece by piece, and start sending it to the neighbors.

        The estimate x̂ that the neighbors have of this rank's x is ``sent`` in the state; without a
        state it is zero.
        """
        span = self.spans[k]
        x = span.read(self._x)
        # Pieces bound the temporary memory; a GPU may take the bucket as one piece.
        C, piece_size = _plan_compression(x, self._compressor)
        pieces: Any = torch.split(x, piece_size)
        # A dry run has no values, and only sends a message of the right size.
        if x.is_meta:
            dtype = self._x[span.buffer].dtype
            nbytes = sum(C.wire_bytes(len(piece), dtype) for piece in pieces)
            wire: Any = torch.empty(nbytes, dtype=torch.uint8, device="meta")
        else:
            if self._s:
                sent = torch.split(span.read(self._s.sent), piece_size)
                pieces = ((a - b).to(x.dtype) for a, b in zip(pieces, sent, strict=True))
            payloads = [_compress(C, piece, self._rng) for piece in pieces]
            # The message is the bytes of all pieces, one after the other, in a plain array.
            wire = join([payload.stored[0] for payload in payloads])
            wire = wire.flat if is_on_device(wire) else wire
            self._local_payloads[k] = payloads
        # Charge a simulated clock with the time of the compression.
        self._comm._clock.spend_on(self._compressor, "compress", x.nbytes)
        # No substitute for a lost difference keeps the replicas, or the mean, right.
        return self._comm.ineighbor_allgather(wire, self._W, missing="error")

    def apply(self, k: int, result: Any) -> None:
        """Update the estimates x̂ with the messages of bucket k, and move x toward the neighbors.

        ``result`` has one row of bytes per in-neighbor. In the state, ``sent`` is this rank's x̂ᵢ,
        and ``pull`` is the running sum Σⱼ Wᵢⱼ (x̂ⱼ - x̂ᵢ), of which γ times is added to x.
        """
        span = self.spans[k]
        s = self._s
        i = self._comm.rank
        W = self._W
        x = span.read(self._x)
        weights = [W.weight(i, j) for j in W.in_neighbors(i)]
        self._comm._clock.spend_on(self._compressor, "decompress", (len(weights) + 1) * x.nbytes)
        # Meta tensors have no values; only the simulated time above counts.
        if x.is_meta:
            return
        _, piece_size = _plan_compression(x, self._compressor)
        # Without a state, the estimates are zero before each exchange and are not kept.
        sent, pull = (span.read(s.sent), span.read(s.pull)) if s else (None, None)
        begin = 0
        for index, payload in enumerate(self._local_payloads.pop(k)):
            piece = slice(index * piece_size, (index + 1) * piece_size)
            # A neighbor's payload for this piece has the same size as this rank's.
            end = begin + payload.nbytes
            q = _decompress(payload, x[piece])
            # Each row of W sums to 1, so this rank's own difference q has the weight Wᵢᵢ - 1.
            if sent is None or pull is None:
                total = q.to(torch.promote_types(q.dtype, torch.float32)).mul_(W.self_weight(i) - 1)
            else:
                sent[piece].add_(q)
                total = pull[piece].add_(q, alpha=W.self_weight(i) - 1.0)
            for weight, row in zip(weights, result, strict=True):
                total.add_(_decompress(_as_payload(row[begin:end], payload, q), q), alpha=weight)
            x[piece].add_(total, alpha=self._gamma)
            begin = end
        # span.read may have returned copies.
        if sent is not None and pull is not None:
            span.write(s.sent, sent)
            span.write(s.pull, pull)
        self._write(k, x)


def _plan_compression(x: torch.Tensor, compressor: Compressor) -> tuple[Compressor, int]:
    """Return the compressor for an array, and the number of elements per call.

    A GPU compresses all pieces in one kernel launch, if that produces the same bytes.
    """
    if lives_on_device(x) and len(x) > PIECE and (at_once := _compress_at_once(compressor)):
        return at_once, len(x)
    return compressor, PIECE


def _compress_at_once(compressor: Compressor) -> Compressor | None:
    """Return a compressor that turns many pieces into the bytes that each has, if there is one."""
    if isinstance(compressor, MinMax8) and not PIECE % (compressor.block or PIECE):
        return MinMax8(compressor.block or PIECE)
    return compressor if isinstance(compressor, Cast) else None


def _compress(C: Compressor, x: torch.Tensor, rng: Any) -> Payload:
    """Compress a piece; :class:`BlockTopK` on a GPU uses PyTorch operations."""
    if type(C) is not BlockTopK or not lives_on_device(x):
        return C.compress(x, rng)
    # A payload holds the bytes as one row of a device buffer, and a description of x.
    codes: Any = device_arrays().opened(_codecs.encode_topk(C, x), 0)
    return Payload(C, codes[None], open_resident(x, 0)[1])


def _decompress(payload: Payload, like: torch.Tensor) -> Any:
    """Decompress a piece; a :class:`BlockTopK` payload on a GPU gets the form of ``like``."""
    C = payload.compressor
    if type(C) is BlockTopK and is_on_device(payload.stored):
        # The bytes are the only row of the stored buffer.
        return _codecs.decode_topk(C, payload.stored.flat[0], like)
    return C.decompress(payload)


def _as_payload(data: Any, local: Payload, like: torch.Tensor) -> Payload:
    """Return a neighbor's bytes for the same piece as a payload, without a copy.

    ``local`` is this rank's payload of that piece. It supplies what the bytes lack: the compressor,
    and the description (``leaf``) of the uncompressed array.
    """
    if not is_on_device(local.stored):
        return Payload.from_bytes(data, local.compressor, like)
    # On a device, a payload holds its bytes as one row of a buffer.
    codes: Any = device_arrays().opened(data, 0)
    return Payload(local.compressor, codes[None], local.leaf)
