"""Compute-time models: how long one computation of a rank takes.

A model draws the k-th computation times of all ranks at once, from a generator seeded by (seed, k).
As a result, "sim" and "stacked" draw the same times, whatever the order in which ranks run, without
one generator per rank.
"""

from __future__ import annotations

import abc
import math
import operator
from collections import OrderedDict
from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Any, final

import numpy as np

from dectool._seeds._seed_use import note_seed_use
from dectool._utils._checks import check_scalar
from dectool._utils._origin import is_builtin
from dectool.errors import ArgumentError, ArgumentTypeError

if TYPE_CHECKING:
    from dectool.sim.gpu import GPU

Times = np.ndarray[Any, np.dtype[np.float64]]


class ComputeModel(abc.ABC):
    """Base class of models for the duration of a ``with comm.computing():`` block."""

    def __repr__(self) -> str:
        values = [f"{k}={v!r}" for k, v in vars(self).items() if not k.startswith("_")]
        return f"{type(self).__name__}({', '.join(values)})"

    @abc.abstractmethod
    def draw(self, rng: np.random.Generator, size: int) -> Times:
        """Return the duration [s] of one computation on each of ``size`` ranks, shape (size,)."""

    def seconds(self, drawn: Any, flops: float | None) -> Any:
        """Convert a sampled value to the duration [s] of a computation of ``flops`` operations."""
        return drawn

    @property
    def needs_work(self) -> bool:
        """Whether a time depends on the FLOPs or operators of the computation."""
        return False

    def gpu(self, rank: int) -> GPU | None:
        """Return the GPU of a rank, which also times its compression and sums, or ``None``."""
        return None

    def distribution(self) -> Any:
        """Return the compute-time distribution of all ranks as a frozen ``scipy.stats`` object.

        Raises:
            ArgumentError: Times are constant, or differ between ranks.

        Example:
            >>> float(Pareto(minimum=1.0, shape=3.0).distribution().mean())
            1.5
        """
        raise ArgumentError(
            f"{self!r} has no distribution that all ranks share; use a model such as "
            "Exponential(mean=1.0)"
        )


@final
class Constant(ComputeModel):
    """Every computation takes the same time.

    Args:
        seconds: Time in seconds; must be non-negative.

    Example:
        >>> Constant(0.5).draw(np.random.default_rng(0), 2)
        array([0.5, 0.5])
    """

    def __init__(self, seconds: float) -> None:
        self.time = check_scalar("Constant: seconds", seconds, least=0)

    def __repr__(self) -> str:
        return f"Constant(seconds={self.time})"

    def draw(self, rng: np.random.Generator, size: int) -> Times:
        """Return the constant for each rank."""
        return np.full(size, self.time)


@final
class PerRank(ComputeModel):
    """Heterogeneous ranks (persistent stragglers): scales the times of ``base`` per rank.

    Args:
        factors: One factor per rank (a sequence), or ``{rank: factor}`` where unlisted ranks
            default to 1.
        base: Model of the common time; default one second, so that factors are seconds.

    Example:
        >>> PerRank({1: 4.0}, Constant(0.5)).draw(np.random.default_rng(0), 3)
        array([0.5, 2. , 0.5])
    """

    def __init__(
        self,
        factors: Sequence[float] | Mapping[int, float] | Times,
        base: ComputeModel | None = None,
    ) -> None:
        self.factors = {
            rank: check_scalar(f"PerRank: factors[{rank}]", factor, least=0)
            for rank, factor in _by_rank(factors)
        }
        self._length = None if isinstance(factors, Mapping) else len(self.factors)
        self.base = base if base is not None else Constant(1.0)

    def draw(self, rng: np.random.Generator, size: int) -> Times:
        """Return the base model's times, each multiplied by its rank's factor."""
        return self._list_factors(size) * self.base.draw(rng, size)

    def _list_factors(self, size: int) -> Times:
        if self._length not in (None, size) or any(not 0 <= r < size for r in self.factors):
            raise ArgumentError(
                f"PerRank: factors for ranks {sorted(self.factors)[:8]} do not match {size} "
                "ranks; pass one factor per rank, or a dict of rank: factor"
            )
        scale = np.ones(size)
        scale[list(self.factors)] = list(self.factors.values())
        return scale

    def seconds(self, drawn: Any, flops: float | None) -> Any:
        """Apply the base model's ``seconds`` to the scaled draw."""
        return self.base.seconds(drawn, flops)

    @property
    def needs_work(self) -> bool:
        """Whether the base model does."""
        return self.base.needs_work

    def gpu(self, rank: int) -> GPU | None:
        """Return the GPU of the base model."""
        return self.base.gpu(rank)


@final
class Exponential(ComputeModel):
    """Exponentially distributed times.

    Args:
        mean: Mean in seconds; must be non-negative.

    Example:
        >>> bool(abs(Exponential(2.0).draw(np.random.default_rng(0), 100_000).mean() - 2) < 0.02)
        True
    """

    def __init__(self, mean: float) -> None:
        self.mean = check_scalar("Exponential: mean", mean, least=0)

    def draw(self, rng: np.random.Generator, size: int) -> Times:
        """Return independent exponential times."""
        return rng.exponential(self.mean, size)

    def distribution(self) -> Any:
        """Return the frozen ``scipy.stats`` distribution."""
        from scipy import stats

        return stats.expon(scale=self.mean)


@final
class ShiftedExponential(ComputeModel):
    """A constant time plus an exponentially distributed delay.

    Args:
        shift: Fixed part in seconds; must be non-negative.
        mean: Mean of the exponential part in seconds; must be non-negative.

    Example:
        >>> bool(ShiftedExponential(1.0, 0.5).draw(np.random.default_rng(0), 9).min() >= 1.0)
        True
    """

    def __init__(self, shift: float, mean: float) -> None:
        self.shift = check_scalar("ShiftedExponential: shift", shift, least=0)
        self.mean = check_scalar("ShiftedExponential: mean", mean, least=0)

    def draw(self, rng: np.random.Generator, size: int) -> Times:
        """Return independent shifted exponential times."""
        return self.shift + rng.exponential(self.mean, size)

    def distribution(self) -> Any:
        """Return the frozen ``scipy.stats`` distribution."""
        from scipy import stats

        return stats.expon(loc=self.shift, scale=self.mean)


@final
class LogNormal(ComputeModel):
    """Log-normal times: the logarithm of the time is normal.

    Args:
        median: Median in seconds; must be positive.
        sigma: Standard deviation of the logarithm; must be non-negative.

    Example:
        >>> LogNormal(2.0, 0.0).draw(np.random.default_rng(0), 2)
        array([2., 2.])
    """

    def __init__(self, median: float, sigma: float) -> None:
        self.median = check_scalar("LogNormal: median", median, above=0, unit="seconds")
        self.sigma = check_scalar("LogNormal: sigma", sigma, least=0)

    def draw(self, rng: np.random.Generator, size: int) -> Times:
        """Return independent log-normal times."""
        return self.median * np.exp(self.sigma * rng.standard_normal(size))

    def distribution(self) -> Any:
        """Return the frozen ``scipy.stats`` distribution."""
        from scipy import stats

        return stats.lognorm(s=self.sigma, scale=self.median)


@final
class Pareto(ComputeModel):
    """Pareto times: heavy tails, never below a minimum.

    Args:
        minimum: Smallest time in seconds; must be positive.
        shape: Tail exponent; must be greater than 1 for the mean to be finite.

    Example:
        >>> bool(Pareto(1.0, 3.0).draw(np.random.default_rng(0), 100).min() >= 1.0)
        True
    """

    def __init__(self, minimum: float, shape: float) -> None:
        check_scalar("Pareto: minimum", minimum, above=0, unit="seconds")
        check_scalar("Pareto: shape", shape, above=1, hint="otherwise the mean is infinite")
        self.minimum, self.shape = float(minimum), float(shape)

    def draw(self, rng: np.random.Generator, size: int) -> Times:
        """Return independent Pareto times."""
        return self.minimum * (1.0 + rng.pareto(self.shape, size))

    def distribution(self) -> Any:
        """Return the frozen ``scipy.stats`` distribution."""
        from scipy import stats

        return stats.pareto(b=self.shape, scale=self.minimum)


@final
class FlopRate(ComputeModel):
    """Compute time as the FLOP count divided by a constant throughput.

    Args:
        rate: Throughput [FLOP/s]; must be positive.

    Example:
        >>> model = FlopRate(1e9)
        >>> model.seconds(model.draw(np.random.default_rng(0), 1), flops=5e8)
        array([0.5])
    """

    def __init__(self, rate: float) -> None:
        self.rate = check_scalar("FlopRate: rate", rate, above=0, unit="per second")

    def draw(self, rng: np.random.Generator, size: int) -> Times:
        """Return the duration [s] of one floating-point operation."""
        return np.full(size, 1.0 / self.rate)

    def seconds(self, drawn: Any, flops: float | None) -> Any:
        """Return ``flops`` times the duration [s] of one operation."""
        if flops is None:
            raise ArgumentError("FlopRate requires a FLOP count: use comm.computing(flops=...)")
        if not np.all((np.asarray(flops) >= 0.0) & (np.asarray(flops) < math.inf)):
            raise ArgumentError(f"computing: flops={flops!r} must be finite and at least 0")
        return drawn * flops

    @property
    def needs_work(self) -> bool:
        """True, since the time is that of the FLOPs."""
        return True


def _by_rank(factors: Any) -> list[tuple[int, Any]]:
    """Return (rank, factor) pairs of a mapping or a sequence."""
    try:
        if not isinstance(factors, Mapping):
            return list(enumerate(factors))
        return [(operator.index(rank), factor) for rank, factor in factors.items()]
    except TypeError:
        raise ArgumentTypeError(
            f"PerRank: factors is {factors!r}; expected one factor per rank, or a dict of rank: "
            "factor"
        ) from None


class _ComputeTimes:
    """Compute times of a run: the k-th times of all ranks are drawn together and kept until used.

    Args:
        model: The compute model; ``None`` for computations that take no time.
        size: Number of ranks.
        seed: Seed of the run.
    """

    def __init__(self, model: ComputeModel | None, size: int, seed: int) -> None:
        self.model = model
        self._size = size
        self._seed = seed
        self._drawn: OrderedDict[int, tuple[Times, list[int]]] = OrderedDict()
        self._factors: Times | None = None
        while type(model) is PerRank:
            model = model.base
        self._is_constant = type(model) is Constant
        # A server or a straggler never uses its times. A built-in model can draw them again.
        self._most_kept = max(1, _KEPT_TIMES // size) if is_builtin(type(model)) else math.inf

    def all_ranks(self, k: int, flops: float | None) -> Any:
        """Return the k-th times of all ranks [s], shape (n,)."""
        if self.model is None:
            return 0.0
        if self._is_constant:
            return self._constants.copy()
        return self.model.seconds(self.drawn(k), flops)

    def one_rank(self, rank: int, k: int, flops: float | None) -> float:
        """Return the k-th time of one rank [s]; may be called once for each."""
        if self.model is None:
            return 0.0
        if self._is_constant:
            return self._constants.item(rank)
        if k not in self._drawn:
            self._drawn[k] = (self.drawn(k), [self._size])
            if len(self._drawn) > self._most_kept:
                self._drawn.popitem(last=False)
        self._drawn.move_to_end(k)
        times, left = self._drawn[k]
        left[0] -= 1
        if not left[0]:
            del self._drawn[k]
        return float(self.model.seconds(float(times[rank]), flops))

    @cached_property
    def _constants(self) -> Times:
        return self.drawn(0)

    def drawn(self, k: int) -> Times:
        """Return the k-th values of all ranks, before the model converts them to times."""
        assert self.model is not None
        stream = np.random.SeedSequence(self._seed, spawn_key=(_COMPUTE_STREAM, k))
        rng = np.random.default_rng(stream)
        note_seed_use(rng)
        times = np.asarray(self._draw(self.model, rng), np.float64)
        if np.shape(times) != (self._size,):
            raise ArgumentError(
                f"{self.model!r} drew times of shape {np.shape(times)}; draw must return one for "
                f"each of the {self._size} ranks"
            )
        if not (times.min() >= 0.0 and times.max() < math.inf):
            raise ArgumentError(
                f"{self.model!r} drew times from {times.min()} to {times.max()} s; each must be "
                "finite and at least 0"
            )
        return times

    def _draw(self, model: ComputeModel, rng: np.random.Generator) -> Times:
        if type(model) is not PerRank:
            return model.draw(rng, self._size)
        if self._factors is None:  # listing them takes far longer than a draw
            self._factors = model._list_factors(self._size)
        return self._factors * model.base.draw(rng, self._size)


_KEPT_TIMES = 1 << 20
"""Number of drawn times that wait for slower ranks."""
_COMPUTE_STREAM = 0x636F6D70
