"""Runs an exchange bucket by bucket, on the flat model of a rank."""

from __future__ import annotations

import abc
from collections import deque
from collections.abc import Sequence
from typing import Any, NamedTuple, Protocol, Self

import torch

from dectool.communicator import Communicator, Request
from dectool.communicator.arrays._buckets import Buckets
from dectool.optim._params._parameters import Parameters
from dectool.optim._params._passes import BackwardPasses
from dectool.optim._params._spans import BucketSpan


class FlatModel(Protocol):
    """The members of :class:`dectool.optim.Replica` that the pipeline uses; see there."""

    comm: Communicator
    k: int
    auto_bytes: int
    parameters: Parameters
    passes: BackwardPasses
    spans: list[BucketSpan]
    _large_spans: list[BucketSpan]

    @property
    def x(self) -> Buckets: ...
    @property
    def trained(self) -> list[torch.nn.Parameter]: ...
    @property
    def apart(self) -> Communicator: ...
    @property
    def concurrent(self) -> bool: ...
    @property
    def overlaps(self) -> bool: ...
    @property
    def by_nccl(self) -> bool: ...
    @property
    def on_device(self) -> bool: ...
    @property
    def deferred(self) -> object | None: ...
    def zeros(self) -> Buckets: ...
    def scratch(self) -> Buckets: ...
    def compute(self, until: float = 1.0) -> None: ...
    def flat_gradient(self, index: int) -> torch.Tensor: ...
    def expect_gradients(self, order: Sequence[int]) -> None: ...


def has_native_collectives(replica: FlatModel, comm: Communicator) -> bool:
    """Return whether native NCCL collectives can be used for the model; collective."""
    ops = comm._operations
    # A run that survives the loss of ranks needs dectool's own collectives.
    return (
        replica.on_device
        and not ops.survives
        and ops.has_native_collectives([replica.x[0].opened(0)])
    )


class BucketInFlight(NamedTuple):
    """The index of a bucket that has started, and its request."""

    bucket: int
    request: Request[Any]


class Exchange(abc.ABC):
    """One pass of all buckets through the pipeline; subclasses define what happens to a bucket.

    All ranks start the buckets in the same order, at whatever time. Results are applied in that
    order, on the program's thread, and only when it asks: never because a message has arrived.

    Args:
        spans: The buckets.
        blocking: Whether a bucket is applied before the next starts. That needs the least memory,
            and loses nothing where communication and computation take the same cores.
        order: Indices of the buckets in the order in which they start; default: ascending.
    """

    def __init__(
        self, spans: Sequence[BucketSpan], *, blocking: bool, order: Sequence[int] | None = None
    ) -> None:
        """Queue all buckets; with ``blocking``, each is applied before the next starts."""
        self.spans = spans
        self.blocking = blocking
        # The indices of the buckets that have not started, and the buckets that have started but
        # are not applied yet, both in the order of sending.
        self.waiting = deque(range(len(spans)) if order is None else order)
        self.in_flight: deque[BucketInFlight] = deque()

    @abc.abstractmethod
    def start(self, k: int) -> Request[Any]:
        """Read bucket k and start its communication."""

    @abc.abstractmethod
    def apply(self, k: int, result: Any) -> None:
        """Write the result of bucket k."""

    def post(self) -> None:
        """Start the next bucket, without waiting unless the exchange is blocking."""
        k = self.waiting.popleft()
        self.in_flight.append(BucketInFlight(k, self.start(k)))
        if self.blocking:
            self.complete()

    def post_all(self) -> Self:
        """Start all buckets, unless the exchange is blocking."""
        while self.waiting and not self.blocking:
            self.post()
        return self

    def complete(self) -> None:
        """Wait for the oldest bucket in flight, and apply it."""
        k, request = self.in_flight.popleft()
        self.apply(k, request.wait())

    def wait(self) -> None:
        """Start and apply all remaining buckets."""
        while self.waiting:
            self.post()
        while self.in_flight:
            self.complete()
