"""Models of the interconnect: a message's arrival time from its size and send time."""

from __future__ import annotations

import abc
import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, final

import numpy as np

from dectool._utils._checks import check_scalar
from dectool._utils._warnings import advise
from dectool.errors import ArgumentError, ArgumentTypeError, UnsupportedOperation
from dectool.sim.compute import Constant, Exponential, LogNormal, Pareto, ShiftedExponential

Parameter = float | np.ndarray[Any, np.dtype[np.float64]]
Transfer = Callable[[Any, Any, Any, Any], tuple[Any, Any]]

_RANDOM = (Exponential, ShiftedExponential, LogNormal, Pareto)


@final
class _Latencies:
    """The random latencies of one run, given a function that returns a sender's generator."""

    def __init__(self, get_stream: Callable[[int], np.random.Generator]) -> None:
        self.get_stream = get_stream
        self._arrivals: dict[tuple[int, int], float] = {}
        self._drawn = self._waited = 0.0

    def draw_arrival(self, law: Any, source: int, dest: int, released: float) -> float:
        """Return when a message arrives, which is not before an earlier one of its link [s]."""
        latency: float = law.draw(self.get_stream(int(source)), 1).item()
        arrival = max(released + latency, self._arrivals.get((source, dest), 0.0))
        self._arrivals[source, dest] = arrival
        self._drawn += latency
        self._waited += arrival - (released + latency)
        return arrival

    def advise_if_queued(self) -> None:
        """Advise if the mean delay of the messages exceeds 1.5 times their mean latency."""
        if self._waited > self._drawn / 2:
            advise(
                f"the mean delay of this run's messages was {1 + self._waited / self._drawn:.1f} "
                "times their mean latency, because under a random latency each message waits for "
                "the earlier ones on its link; for independent delays, use topology.imperfect, "
                "and see the guide 'Delays and packet loss'"
            )


@final
@dataclass(frozen=True)
class Codec:
    """Compression and decompression throughput of a rank.

    Args:
        compress: Compression throughput in uncompressed bytes [byte/s]. Must be positive; ``inf``
            means instantaneous.
        decompress: Decompression throughput, in the same unit and range.

    Raises:
        ArgumentError: A throughput is not positive.
        ArgumentTypeError: A throughput is not a number.

    Example:
        >>> AlphaBeta(bandwidth=1e8, codec=Codec(compress=2e9, decompress=4e9)).codec.compress
        2000000000.0
    """

    compress: float = math.inf
    decompress: float = math.inf

    def __post_init__(self) -> None:
        """Check the speeds."""
        for name in ("compress", "decompress"):
            value = getattr(self, name)
            check_scalar(f"Codec: {name}", value, above=0, finite=False, unit="bytes per second")


class NetworkModel(abc.ABC):
    """Base class of network models, which map a send time to an arrival time.

    Every formula works on floats and elementwise on arrays, so that the backends "sim" and
    "stacked" share it.

    Attributes:
        serial_send: Whether messages from one rank are sent sequentially.
        serial_receive: Whether messages to one rank are received sequentially.
        send_overhead: CPU time to send a message [s].
        receive_overhead: CPU time to receive a message [s].
        codec: Compression and decompression throughput.
        node_sizes: Number of ranks on each node, if the model places the ranks.
    """

    serial_send: bool
    serial_receive: bool
    send_overhead: float = 0.0
    receive_overhead: float = 0.0
    codec: Codec = Codec()
    node_sizes: tuple[int, ...] | None = None

    @property
    @abc.abstractmethod
    def is_ideal(self) -> bool:
        """Whether messages take no time."""

    @abc.abstractmethod
    def transfer(self, source: Any, dest: Any, nbytes: Any, start: Any) -> tuple[Any, Any]:
        """Return when the sender's port is free again and when the message arrives.

        Args:
            source: Sending rank, or an array of them.
            dest: Receiving rank, or an array of them.
            nbytes: Payload [byte].
            start: Time at which the port starts to send [s].

        Returns:
            The time at which the port is free, and the time of arrival [s]; with
            ``serial_receive``, the arrival of the first byte.
        """

    @property
    def _is_random(self) -> bool:
        return False

    def _seed_transfer(self, latencies: _Latencies) -> Transfer:
        """Return :meth:`transfer` for the single messages of one run."""
        return self.transfer

    def intake(self, nbytes: float) -> tuple[float, float]:
        """Return how long a message occupies the receiving port, and the gap after it [s]."""
        return 0.0, 0.0

    def check_size(self, size: int) -> None:  # noqa: B027
        """Raise if the model's parameters do not match this number of ranks."""

    def link_seconds(self, nbytes: int, ranks: int) -> np.ndarray[Any, np.dtype[np.float64]]:
        """Return the transfer time of a single message between each pair of ranks.

        These are the ``edge_seconds`` of :func:`dectool.topology.fastest_consensus`, together with
        the model's ``port``.

        Args:
            nbytes: Payload [byte], at least 0.
            ranks: Number of ranks n, at least 1.

        Returns:
            Array (n, n) [s]; entry [i, j] is the time from rank i to rank j, 0 on the diagonal.

        Raises:
            ArgumentError: The model's parameters do not match this number of ranks, or an argument
                is too small.

        Example:
            >>> AlphaBeta(latency=1e-5, bandwidth=1e9).link_seconds(1000, ranks=2)
            array([[0.0e+00, 1.1e-05],
                   [1.1e-05, 0.0e+00]])
        """
        if nbytes < 0 or ranks < 1:
            raise ArgumentError(
                f"link_seconds: nbytes={nbytes} must be at least 0, and ranks={ranks} at least 1"
            )
        self.check_size(ranks)
        source, dest = np.indices((ranks, ranks))
        _, arrival = self.transfer(source, dest, nbytes, self.send_overhead)
        occupied = self.intake(nbytes)[0] if self.serial_receive else 0.0
        seconds = np.broadcast_to(arrival + occupied + self.receive_overhead, (ranks, ranks))
        return np.where(source == dest, 0.0, seconds)

    def scaled(self, factor: float) -> NetworkModel:
        """Return this network with every message counted as ``factor`` times its size.

        This gives a small problem the communication time of a large model without its memory
        footprint. On "stacked" and "sim", a collective sends the messages of the large model, and
        returns the same bits as without the scale. Its bytes are counted divided by ``factor``.

        Args:
            factor: Multiplier of message sizes; must be positive and finite.

        Raises:
            ArgumentError: ``factor`` is not positive and finite.

        Example:
            >>> AlphaBeta(latency=1e-5, bandwidth=1e9).scaled(1000.0).transfer(0, 1, 8, start=0.0)
            (8e-06, 1.8e-05)
        """
        return _Scaled(self, factor)

    def message_cost(self, messages: int = 1, ranks: int = 2) -> tuple[float, float, float]:
        """Return the cost of a round in which every rank sends and receives some messages.

        Args:
            messages: Number of messages that each rank sends, and receives, at once.
            ranks: Number of ranks.

        Returns:
            a [s], b [s/byte] and h [s]: with messages of m bytes the round takes a + b m seconds on
            the slowest link (:meth:`slowest`), of which the processor is busy for h.

        Example:
            >>> a, b, h = AlphaBeta(latency=1e-5, bandwidth=1e9).message_cost(messages=2)
            >>> round(a, 12), round(b, 15), h
            (1e-05, 2e-09, 0.0)
        """
        if ranks < 2:
            return 0.0, 0.0, 0.0
        source, dest = self.slowest(ranks)
        low, high = 1, 2**20 + 1
        short = self._exchange(messages, source, dest, low)
        each = (self._exchange(messages, source, dest, high) - short) / (high - low)
        busy = messages * (self.send_overhead + self.receive_overhead)
        return max(0.0, short - each * low), each, busy

    def slowest(self, ranks: int) -> tuple[Any, Any]:
        """Return source and destination of the slowest link, or arrays of candidates.

        By default the first and the last rank, which are farthest apart where ranks are placed on
        nodes in blocks.
        """
        return 0, ranks - 1

    def _exchange(self, messages: int, source: Any, dest: Any, nbytes: int) -> float:
        """Return the seconds until a rank has sent and received this many messages.

        Ranks send to their neighbors in ascending order, so the highest rank receives all of its
        messages last: if messages queue at the receiver, all at the same time.
        """
        clock, port = 0.0, 0.0
        arrivals = []
        for _ in range(messages):
            clock += self.send_overhead
            start = np.maximum(clock, port) if self.serial_send else clock
            port, arrival = self.transfer(source, dest, nbytes, start)
            arrivals.append(arrival)
        free: Any = 0.0
        end: Any = clock
        for arrival in arrivals:
            complete = arrival
            if self.serial_receive:
                occupied, gap = self.intake(nbytes)
                complete = np.maximum(free, arrivals[-1]) + occupied
                free = complete + gap
            end = np.maximum(end, complete) + self.receive_overhead
        return float(np.max(end))


@final
class AlphaBeta(NetworkModel):
    r"""Hockney's model: latency plus size over bandwidth.

    .. math:: T(m) = \alpha + m / B

    Args:
        latency: α in seconds, non-negative; a scalar, or an array of shape (n, n) whose entry [i,
            j] applies to messages from rank i to rank j. It may also be a :class:`Constant`,
            :class:`Exponential`, :class:`ShiftedExponential`, :class:`LogNormal` or
            :class:`Pareto`, which the backend "sim" draws for each message from the run's seed. A
            message never overtakes an earlier one between the same ranks; a run gives advice if
            that makes the mean delay exceed 1.5 times the mean latency.
        bandwidth: B in bytes per second, positive (``inf`` allowed); a scalar or an (n, n) array.
        port: "serial" (default): messages from one rank share its network interface and are sent
            sequentially; "parallel": each has the full bandwidth.
        codec: Compression throughput; default: instantaneous.

    Raises:
        ArgumentError: ``latency`` is negative or NaN, ``bandwidth`` is not positive, or ``port`` is
            unknown.
        ArgumentTypeError: ``latency`` or ``bandwidth`` is not numeric.

    Example:
        >>> net = AlphaBeta(latency=1e-5, bandwidth=1e9)
        >>> net.transfer(0, 1, 1000, start=0.0)
        (1e-06, 1.1000000000000001e-05)

    References:
        R. W. Hockney, Parallel Computing 20(3), 1994.
    """

    serial_receive = False

    def __init__(
        self,
        latency: Any = 0.0,
        bandwidth: Any = math.inf,
        port: str = "serial",
        *,
        codec: Codec | None = None,
    ) -> None:
        self.codec = codec or Codec()
        self.latency: Any = latency.time if isinstance(latency, Constant) else latency
        if not self._is_random:
            self.latency = _parameter("latency", self.latency, zero=True)
        self.bandwidth = _parameter("bandwidth", bandwidth, zero=False)
        if port not in ("serial", "parallel"):
            raise ArgumentError(f"port={port!r}: it must be 'serial' or 'parallel'")
        self.port = port
        self.serial_send = port == "serial"
        self._ideal = bool(np.all(self.latency == 0.0) and np.all(np.isinf(self.bandwidth)))
        self._uniform = isinstance(self.latency, float) and isinstance(self.bandwidth, float)

    def __repr__(self) -> str:
        return (
            f"AlphaBeta(latency={_format(self.latency)}, bandwidth={_format(self.bandwidth)}, "
            f"port={self.port!r}{_format_codec(self.codec)})"
        )

    @property
    def is_ideal(self) -> bool:
        """Whether latency is 0 and bandwidth infinite between all ranks."""
        return self._ideal

    def transfer(self, source: Any, dest: Any, nbytes: Any, start: Any) -> tuple[Any, Any]:
        """Return the end of sending and the arrival, in seconds."""
        if self._uniform:
            released = start + nbytes / self.bandwidth
            return released, released + self.latency
        self._require_constant()
        released = start + nbytes / _between(self.bandwidth, source, dest)
        return released, released + _between(self.latency, source, dest)

    @property
    def _is_random(self) -> bool:
        return isinstance(self.latency, _RANDOM)

    def _require_constant(self) -> None:
        if self._is_random:
            raise UnsupportedOperation(
                f"latency={self.latency!r} is random, which only a run with backend='sim' "
                "supports; use that, or pass the mean latency as a number"
            )

    def _seed_transfer(self, latencies: _Latencies) -> Transfer:
        def transfer(source: int, dest: int, nbytes: float, start: float) -> tuple[float, float]:
            released = start + nbytes / _between(self.bandwidth, source, dest)
            return released, latencies.draw_arrival(self.latency, source, dest, released)

        return transfer if self._is_random else self.transfer

    def slowest(self, ranks: int) -> tuple[Any, Any]:
        """Return all links if latency or bandwidth is an array."""
        self._require_constant()
        given = next((v for v in (self.latency, self.bandwidth) if not isinstance(v, float)), None)
        if given is None:
            return super().slowest(ranks)
        return np.nonzero(~np.eye(len(given), dtype=bool))

    def check_size(self, size: int) -> None:
        """Raise if an array is not of shape (size, size)."""
        for name in ("latency", "bandwidth"):
            value = getattr(self, name)
            if isinstance(value, np.ndarray) and value.shape != (size, size):
                raise ArgumentError(
                    f"{name} is an array of shape {value.shape}, but there are {size} ranks: "
                    f"its shape must be ({size}, {size})"
                )


@final
class LogGP(NetworkModel):
    r"""LogGP: latency, overhead, gap per message and gap per byte, with serial ports.

    A message of k bytes occupies the sender's CPU for o, then its port for (k-1)G plus the gap g.
    After the latency L, the first byte reaches the receiver's port, which serves messages in
    arrival order and is also occupied for (k-1)G plus g. Receiving occupies the receiver's CPU for
    o. Without contention:

    .. math:: T(k) = L + 2o + (k - 1) G

    Args:
        L: Latency in seconds.
        o: Overhead of a send or a receive in seconds.
        g: Gap between messages at a port in seconds.
        G: Gap per byte in seconds: 1 / bandwidth.
        codec: Compression throughput; default: instantaneous.

    Raises:
        ArgumentError: A parameter is negative, infinite or NaN.
        ArgumentTypeError: A parameter is not a number.

    Example:
        >>> LogGP(L=1e-5, o=1e-6, g=0.0, G=1e-9).intake(1001)
        (1e-06, 0.0)

    References:
        A. Alexandrov, M. Ionescu, K. Schauser & C. Scheiman, SPAA 1995.
    """

    serial_send = True
    serial_receive = True

    def __init__(
        self,
        L: float,
        o: float = 0.0,
        g: float = 0.0,
        G: float = 0.0,
        *,
        codec: Codec | None = None,
    ) -> None:
        self.codec = codec or Codec()
        for name, value in (("L", L), ("o", o), ("g", g), ("G", G)):
            check_scalar(f"LogGP: {name}", value, least=0, unit="seconds")
        self.L, self.o, self.g, self.G = float(L), float(o), float(g), float(G)
        self.send_overhead = self.receive_overhead = self.o

    def __repr__(self) -> str:
        return f"LogGP(L={self.L}, o={self.o}, g={self.g}, G={self.G}{_format_codec(self.codec)})"

    @property
    def is_ideal(self) -> bool:
        """Whether all four parameters are 0."""
        return self.L == self.o == self.g == self.G == 0.0

    def transfer(self, source: Any, dest: Any, nbytes: Any, start: Any) -> tuple[Any, Any]:
        """Return when the port may send again and when the first byte arrives."""
        return start + max(nbytes - 1, 0) * self.G + self.g, start + self.L

    def intake(self, nbytes: float) -> tuple[float, float]:
        """Return the time to receive all bytes, and the gap after them [s]."""
        return max(nbytes - 1, 0) * self.G, self.g


@final
class _Scaled(NetworkModel):
    """A network that scales message sizes; see :meth:`NetworkModel.scaled`."""

    def __init__(self, network: NetworkModel, factor: float) -> None:
        check_scalar("scaled: factor", factor, above=0)
        self._network, self._factor = network, float(factor)
        self.serial_send = network.serial_send
        self.serial_receive = network.serial_receive
        self.send_overhead = network.send_overhead
        self.receive_overhead = network.receive_overhead
        codec = network.codec
        self.codec = Codec(codec.compress / factor, codec.decompress / factor)

    def __repr__(self) -> str:
        return f"{self._network!r}.scaled({self._factor:g})"

    @property
    def is_ideal(self) -> bool:
        """Whether the underlying network takes no time."""
        return self._network.is_ideal

    def transfer(self, source: Any, dest: Any, nbytes: Any, start: Any) -> tuple[Any, Any]:
        """Return when the port is free again and when the larger message arrives."""
        return self._network.transfer(source, dest, nbytes * self._factor, start)

    @property
    def _is_random(self) -> bool:
        return self._network._is_random

    def _seed_transfer(self, latencies: _Latencies) -> Transfer:
        transfer = self._network._seed_transfer(latencies)
        return lambda source, dest, size, start: transfer(source, dest, size * self._factor, start)

    def intake(self, nbytes: float) -> tuple[float, float]:
        """Return the time to receive the scaled message, and the gap after it [s]."""
        return self._network.intake(nbytes * self._factor)

    def check_size(self, size: int) -> None:
        """Raise if the underlying network does not fit this number of ranks."""
        self._network.check_size(size)

    def slowest(self, ranks: int) -> tuple[Any, Any]:
        """Return the slowest links of the underlying network."""
        return self._network.slowest(ranks)


def _get_scale(network: NetworkModel | None) -> float:
    """Return the factor by which a network multiplies the size of each message."""
    if isinstance(network, _Scaled):
        return network._factor * _get_scale(network._network)
    return getattr(network, "message_scale", 1.0)


def _parameter(name: str, value: Any, *, zero: bool) -> Parameter:
    try:
        array = np.asarray(value, dtype=np.float64)
    except TypeError, ValueError:
        unit = "seconds" if zero else "bytes per second"
        raise ArgumentTypeError(
            f"{name}={value!r} must be a number of {unit}, or an array of them of shape (n, n)"
        ) from None
    if array.ndim not in (0, 2):
        raise ArgumentError(
            f"{name} has shape {array.shape}; it must be a number or an array of shape (n, n)"
        )
    broken = ~(array >= 0.0) if zero else ~(array > 0.0)
    if zero:
        broken |= np.isinf(array)
    if broken.any():
        where = "" if array.ndim == 0 else f"[{', '.join(map(str, np.argwhere(broken)[0]))}]"
        rule = "finite and at least 0 seconds" if zero else "above 0 bytes per second (inf allowed)"
        raise ArgumentError(f"{name}{where}={array[broken][0]} must be {rule}")
    return float(array) if array.ndim == 0 else array


def _between(value: Parameter, source: Any, dest: Any) -> Any:
    if isinstance(value, float):
        return value
    entry = value[source, dest]
    return float(entry) if entry.ndim == 0 else entry


def _format_codec(codec: Codec) -> str:
    return "" if codec == Codec() else f", codec={codec!r}"


def _format(value: Parameter) -> str:
    return (
        f"<{len(value)}x{value.shape[1]} array>" if isinstance(value, np.ndarray) else repr(value)
    )
