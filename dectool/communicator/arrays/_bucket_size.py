"""Choice of the bucket size by a model of a two-stage pipeline.

While one bucket is sent, the next is computed. One message is under way at a time, as in the
collectives of real libraries; without that limit latency would cost a pipeline nothing, and the
smallest buckets would be best. The closed form assumes equal buckets. Real arrays do not divide
equally (up to 47 % slower where computing is the slower stage), so it is only the start of a
search: the time of the buckets that some 25 limits give is added up, which needs no simulation and
is equal on all ranks. The choice is at most 1.2 % slower than the best of a sweep in the simulator.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

from dectool._utils._checks import check_int
from dectool.errors import ArgumentError

BUCKET_BYTES = 25 * 2**20
"""Default limit of a bucket's size [byte], that of PyTorch."""


def check_limit(bucket_bytes: Any) -> Any:
    """Return a limit in bytes, ``None`` or "auto" after a check.

    Raises:
        ArgumentTypeError: It is something else.
        ArgumentError: It is below 1.
    """
    if bucket_bytes is None or bucket_bytes == "auto":
        return bucket_bytes
    expected = "a number of bytes"
    hint = "or pass 'auto', or None for one bucket of each dtype"
    return check_int("bucket_bytes", bucket_bytes, 1, expected=expected, hint=hint, types=(int,))


class OverlapModel(NamedTuple):
    """Cost model of two stages: while one bucket is sent, the next is computed.

    Attributes:
        fixed: a, time to send a bucket of any size [s].
        each: b, additional time per byte [s/byte].
        overhead: h, processor time per bucket of any size [s].
        making: 1 / r, time to compute a byte [s/byte].
    """

    fixed: float
    each: float
    overhead: float
    making: float

    def seconds(self, sizes: Iterable[float]) -> float:
        """Return the time of buckets of these sizes in sequence [s]."""
        clock = arrived = 0.0
        for size in sizes:
            clock = max(clock + self.making * size + self.overhead, arrived)
            arrived = clock + self.fixed + self.each * size
        return arrived

    def of_equal(self, total: float, size: float) -> float:
        """Return T(B), the time of ``total`` bytes in buckets of ``size`` [s]."""
        making, sending = self.making * size + self.overhead, self.fixed + self.each * size
        return making + sending + (total / size - 1.0) * max(making, sending)

    def best(self, total: float) -> float:
        """Return the B from 1 to ``total`` that minimizes T(B)."""
        fixed, each, overhead, making = self
        found = []
        if making > 0.0:
            found.append(math.sqrt(total * fixed / making))
        if each > 0.0:
            found.append(math.sqrt(total * overhead / each))
        if making > each:
            found.append((fixed - overhead) / (making - each))
        sizes = sorted({min(max(size, 1.0), max(total, 1.0)) for size in [*found, total]})
        return min(reversed(sizes), key=lambda size: self.of_equal(total, size))


def pipeline(network: Any, messages: int, ranks: int, rate: float | None) -> OverlapModel:
    """Return the pipeline of a network model.

    Raises:
        ArgumentError: There is no network model, or a number is not above 0.
    """
    if not hasattr(network, "message_cost"):
        raise ArgumentError(
            f"bucket_bytes='auto' requires a network model, but network is {network!r}; pass "
            "network=dectool.sim.AlphaBeta(latency, bandwidth), or a number of bytes"
        )
    if messages < 1:
        raise ArgumentError(f"messages={messages} must be at least 1")
    if rate is not None and not rate > 0.0:
        raise ArgumentError(f"rate={rate} must be above 0 bytes per second")
    fixed, each, overhead = network.message_cost(messages, ranks)
    return OverlapModel(fixed, each, overhead, each if rate is None else 1.0 / rate)


def best_bucket_bytes(
    total_bytes: int,
    network: Any,
    *,
    messages: int = 1,
    ranks: int = 2,
    rate: float | None = None,
) -> int:
    r"""Return the bucket size that minimizes the time of a two-stage pipeline.

    While one bucket is sent the next is computed, as by a backward pass, and each must arrive
    before the next is sent. By the network model, ``messages`` messages at once take a seconds plus
    b per byte, of which h occupy the processor. A bucket of B bytes is computed in B / r + h and
    sent in a + b B, so all S bytes take

    .. math::
        T(B) = \frac Br + h + (a + b B)
        + \Bigl(\frac SB - 1\Bigr) \max\Bigl(\frac Br + h,\; a + b B\Bigr)

    which is least at one of

    .. math:: \sqrt{S a r}, \qquad \sqrt{S h / b}, \qquad \frac{a - h}{1/r - b}

    the first if sending is the slower stage, the second if computing is, the third if both take
    equally long. Without a rate, computing is as fast as sending, r = 1/b: the time beyond S b is
    then a for each bucket plus one bucket, a S/B + b B, and :math:`B^* = \sqrt{S a / b}`. For
    ``AlphaBeta`` with one message that is :math:`\sqrt{S \alpha \beta}`, β its bandwidth.

    Since arrays are not split, ``bucket_bytes="auto"`` tries sizes around this one with the actual
    arrays, and takes the fastest.

    Args:
        total_bytes: S, size of all arrays together [byte].
        network: A network model of :mod:`dectool.sim`.
        messages: Number of messages that each rank sends per bucket, such as its out-degree.
        ranks: Number of ranks.
        rate: r, speed at which the arrays are computed [byte/s].

    Returns:
        A size from 1 to ``total_bytes`` [byte]; ``total_bytes`` if the network takes no time.

    Raises:
        ArgumentError: There is no network model, or a number is not above 0.

    Example:
        >>> from dectool import fusion, sim
        >>> fusion.best_bucket_bytes(10**8, sim.AlphaBeta(latency=1e-4, bandwidth=1e9))
        3162277
    """
    return int(pipeline(network, messages, ranks, rate).best(float(total_bytes)))


def best_limit(total_bytes: int, chosen: OverlapModel, cut: Callable[[int], Sequence[int]]) -> int:
    """Return the size limit whose buckets take the least time.

    Args:
        total_bytes: Size of all arrays [byte].
        chosen: Cost model of a bucket.
        cut: Returns the sizes of the buckets for a limit.
    """
    about = total_bytes / chosen.best(float(total_bytes))
    counts = {max(1, round(about * math.pow(2.0, step / 6))) for step in range(-12, 13)}
    limits = sorted({max(1, -(-total_bytes // count)) for count in counts}, reverse=True)
    return min(limits, key=lambda limit: chosen.seconds(cut(limit)))
