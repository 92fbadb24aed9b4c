"""Types in the contract of a backend: channels, receipts, shards and the clock."""

from __future__ import annotations

import abc
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple

from dectool._gpu_work import StepLaunches
from dectool.communicator._random import NO_RANK, generator
from dectool.communicator._timeline import Stamp, Timeline
from dectool.communicator.arrays._packing import Buffer

if TYPE_CHECKING:
    from dectool.compression import Compressor

Channel = tuple[Any, ...]
"""Key of a message besides its source: (context, operation, tag or number)."""

SHARED = "(shared) "
"""Prefix of the names of the random streams that all ranks share."""


class Pending:
    """A receipt for a message or background operation, which a rank can wait for.

    A backend defines a subclass with whatever it needs; dectool only passes the objects back to it.
    """

    __slots__ = ()


Started = tuple[Sequence[Pending], Callable[[Sequence[Any]], Sequence[Buffer]]]
"""The receipts that an operation waits for, and the function that turns them into its result."""


class Shard(NamedTuple):
    """A range of each buffer that a group of ranks all-reduces in compressed form.

    Attributes:
        ranks: The ranks; the k-th reduces the k-th block.
        cuts: For each buffer, the ``len(ranks) + 1`` boundaries of the blocks.
    """

    ranks: Sequence[int]
    cuts: Sequence[Any]


class Clock(abc.ABC):
    """Time, counters and random generators of a rank, or of all ranks at once.

    Args:
        seed: Seed of the run.
        rank: Rank in the whole run.

    Attributes:
        attachments: What higher layers keep for one start of the rank's program, by its class.
        work: Has "computation" once an oracle or ``comm.computing`` has asked for the compute
            model's time, and "elapsed" once the program has called ``comm.elapse``.
    """

    virtual: ClassVar[bool] = False
    """Whether time is modeled, so that computations take none unless a model adds it."""

    timeline: Timeline | None = None
    """What supplies the values of :meth:`stamp` later, on a clock that defers them."""

    on_read: Callable[[str], None] | None = None
    """Is told what a program reads that depends on the network, if the run is logged."""

    on_shared: Callable[[str], None] | None = None
    """Is told the purpose of each shared stream that is used without a number."""

    def __init__(self, seed: int, rank: int) -> None:
        self.seed = seed
        self.own_seed = seed  # of the rank's minibatches and streams; solve changes it at a restart
        self._me = rank
        self._generators: dict[str, Any] = {}
        self.attachments: dict[type, Any] = {}
        self.work: set[str] = set()
        self.warnings: tuple[str, ...] = ()  # for the caller of solve, in another process

    @abc.abstractmethod
    def now(self) -> Any:
        """Return the time since the start [s]; for all ranks at once, shape (n,)."""

    def stamp(self) -> Stamp:
        """Return the time and the bytes sent, for bookkeeping on which no result depends."""
        return Stamp(self.now(), self.bytes_sent)

    @abc.abstractmethod
    def elapse(self, seconds: Any) -> None:
        """Advance by validated ``seconds`` of work."""

    @abc.abstractmethod
    def compute(self, flops: float | None) -> None:
        """Advance by one computation, according to the run's compute model."""

    def elapse_share(self, drawn: Any, share: float) -> None:
        """Advance by a share of the seconds that :meth:`draw` has returned."""
        self.elapse(drawn * share)

    def draw(self, flops: float | None) -> Any:
        """Return the seconds of one modeled computation, whose time passes by :meth:`elapse`.

        For all ranks at once, the result may have shape (n,). It is 0 without a compute model.
        """
        return 0.0

    def begin_forward(self, flops: float | None) -> None:  # noqa: B027 (a hint)
        """Note that the forward part of the next computation begins."""

    def spend(self, what: str, nbytes: Any) -> None:  # noqa: B027 (real backends do nothing)
        """Advance by the modeled time of compressing or decompressing.

        Args:
            what: "compress" or "decompress"; also "sum" if ``times_sums`` is set. With
                "shared launch", ``nbytes`` counts coming kernels that need no launch of their own.
            nbytes: Uncompressed size [byte]; for all ranks at once, shape (n,).
        """

    times_sums = False
    """Whether adding received values takes modeled time."""

    def _charge_launches(self, count: Callable[[], StepLaunches]) -> None:  # noqa: B027 (as above)
        """Advance by the time of a strategy's launches and waits, if a GPU is modeled."""

    def spend_on(self, compressor: Compressor, what: str, nbytes: Any) -> None:
        """Do :meth:`spend` for a compressor, which may have its own modeled speed."""
        self.spend(what, nbytes)

    def rng(self, purpose: str, number: int | None = None) -> Any:
        """Return the generator of (seed, rank, ``purpose``), or with ``number`` a fresh one."""
        if number is not None:
            return generator(self.seed, self._me, purpose, number)
        if purpose not in self._generators:
            self._generators[purpose] = generator(self.own_seed, self._me, purpose)
        return self._generators[purpose]

    def shared_rng(self, purpose: str, number: int | None = None) -> Any:
        """Return the generator of (seed, ``purpose``), or with ``number`` a fresh one."""
        name = SHARED + purpose  # checkpoints save it by this name, like a rank's own
        if number is not None:
            return generator(self.seed, NO_RANK, purpose, number)
        if self.on_shared is not None:
            self.on_shared(purpose)
        if name not in self._generators:
            self._generators[name] = generator(self.seed, NO_RANK, purpose)
        return self._generators[name]

    @property
    @abc.abstractmethod
    def bytes_sent(self) -> Any:
        """Payload bytes sent so far; for all ranks at once, shape (n,)."""

    def _discount(self, nbytes: Any, messages: Any = 1) -> None:  # noqa: B027 (they then count)
        """Take what the rank has just sent out of the run's counts; for all ranks, shape (n,)."""

    @abc.abstractmethod
    def observe(self, step: int, value: Any) -> None:
        """Pass ``value`` of a step to the run's observer, without affecting time.

        Clocks and counters do not change, and a simulated rank waits for no other.

        Raises:
            StopRun: The observer ends the run.
        """
