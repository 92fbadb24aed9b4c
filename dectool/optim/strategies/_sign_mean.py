"""All-reduce in one bit per element, with error feedback in both directions."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import reduce
from typing import Any, final

import torch
from torch import Tensor

from dectool.communicator import Communicator
from dectool.optim._pipeline import _stages
from dectool.optim.strategies._sign_codecs import SignCodec, count_block_bytes


def server_error(comm: Communicator, z: Tensor) -> Tensor:
    """Return zeros for the block of a flat tensor that this rank averages."""
    size = 8 * count_block_bytes(z, comm.size)
    return torch.zeros_like(z[comm.rank * size : (comm.rank + 1) * size])


@final
class SignMean:
    r"""Averages flat tensors over all ranks, in an all-to-all and an all-gather for each bucket.

    .. math:: y = e + \frac1n \sum_j C(z_j), \qquad \mathrm{out} = C(y), \qquad
       z_i \leftarrow z_i - C(z_i), \qquad e \leftarrow y - C(y)

    where C(z) = sign(z) mean|z| for each tensor. Each rank computes one of n blocks of y.

    Args:
        comm: The communicator.
        buckets: The codecs of each bucket; the last bucket is sent first.
    """

    def __init__(self, comm: Communicator, buckets: Sequence[Sequence[SignCodec]]) -> None:
        self._comm = comm
        self._buckets = buckets
        self._waiting = list(buckets)
        # Collectives that have started, as functions that wait for their results.
        self._scatters: deque[tuple[Sequence[SignCodec], Callable[[], Any]]] = deque()
        self._gathers: deque[Callable[[], Any]] = deque()
        self._gathered: list[tuple[Tensor, Tensor]] = []
        values = [codec.values[0] for bucket in buckets for codec in bucket]
        self._dtype = reduce(torch.promote_types, {z.dtype for z in values})
        # Only the messages of meta tensors matter, and their arithmetic is slow.
        self._is_meta = values[0].is_meta

    def post(self) -> None:
        """Send block j of the next bucket's signs, with their scales, to rank j."""
        n = self._comm.size
        bucket = self._waiting.pop()
        if self._is_meta:
            signs, scales = self._describe(bucket, n)
        else:
            signs, scales = self._join([codec.compress() for codec in bucket])
        self._scatters.append((bucket, self._start((signs, scales.repeat(n, 1)), scatters=True)))
        # The second phase waits for the first. With this lag, it seldom stalls the backward pass.
        if len(self._scatters) > -(-len(self._buckets) // 2):
            self._reduce()

    def _reduce(self) -> None:
        """Add a bucket's blocks to e, which gives this rank's block of y, and share its signs."""
        bucket, wait = self._scatters.popleft()
        signs, scales = wait()
        if self._is_meta:
            message = self._describe(bucket)
        else:
            parts = _split(bucket, signs, scales / self._comm.size)
            message = self._join([codec.reduce(*terms) for codec, *terms in parts])
        self._gathers.append(self._start(message, scatters=False))

    def wait(self) -> None:
        """Start and complete all remaining communication."""
        while self._waiting:
            self.post()
        while self._scatters:
            self._reduce()
        while self._gathers:
            self._gathered.insert(0, self._gathers.popleft()())

    def commit(self) -> None:
        """Write the means and the next e; the scale of C(y) comes from the norms of all blocks."""
        if not self._is_meta:
            signs, norms = self._join(self._gathered)
            codecs = [codec for bucket in self._buckets for codec in bucket]
            for codec, *message in _split(codecs, signs, norms.sum(0)):
                codec.decompress(*message)

    def _start(self, message: tuple[Tensor, Tensor], *, scatters: bool) -> Callable[[], Any]:
        comm = self._comm
        if len(self._buckets) > 1:
            return _stages.exchange_with_all(comm, message, scatters=scatters).wait
        result = comm.alltoall(message) if scatters else comm.allgather(message)
        return lambda: result

    def _join(self, messages: Sequence[tuple[Tensor, Tensor]]) -> tuple[Tensor, Tensor]:
        signs, numbers = (
            torch.cat(parts, -1) if len(parts) > 1 else parts[0]
            for parts in zip(*messages, strict=True)
        )
        return signs, numbers.to(self._dtype)

    def _describe(self, bucket: Sequence[SignCodec], *rows: int) -> tuple[Tensor, Tensor]:
        """Return a message without values."""
        nbytes = sum(codec.block_bytes for codec in bucket)
        signs = torch.empty(*rows, nbytes, dtype=torch.uint8, device="meta")
        return signs, signs.new_empty(len(bucket), dtype=self._dtype)


def _split(codecs: Sequence[SignCodec], signs: Tensor, numbers: Tensor) -> Any:
    """Return each codec with its columns of a message."""
    return zip(
        codecs,
        signs.split_with_sizes([codec.block_bytes for codec in codecs], -1),
        numbers.split_with_sizes([len(codec.values) for codec in codecs], -1),
        strict=True,
    )
