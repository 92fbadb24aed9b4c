"""Symbolic random draws: a step is traced once for each of their outcomes."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from numbers import Integral, Real
from typing import Any, NoReturn, final

from dectool.theory.proofs._operators import Source, Stream, Toss
from dectool.theory.proofs._symbols import Counter, Refusal

MOST_OUTCOMES = 16


@final
class Draws:
    """The draws of one pass through a step.

    Args:
        script: The alternative to take at each of the first decisions; later ones take the first.

    Attributes:
        sources: The generators that were requested.
        tosses: What is known about each value that was drawn.
        constants: The place and value of each plain number that was averaged.
        decisions: The number of alternatives of each decision so far.
        probability: That of the decisions so far.
        untried: The scripts of the alternatives that this pass has found.
    """

    def __init__(self, script: tuple[int, ...] = ()) -> None:
        self._script = script
        self._taken: list[int] = []
        self.sources: list[Source] = []
        self.tosses: list[Toss] = []
        self.constants: list[tuple[int, Any]] = []
        self.decisions: list[int] = []
        self.probability = 1.0
        self.untried: list[tuple[int, ...]] = []

    def request(self, stream: Stream, number: Any) -> Source:
        """Record a request for a generator."""
        if type(number) is Counter:
            number = number.value if number.is_affine else int(number)
        is_repeated = any(source[:2] == (stream, number) for source in self.sources)
        # Problems draw their noise from the streams "noise 1", "noise 2" and so on.
        if (number is not None and is_repeated) or stream.purpose.startswith("noise "):
            raise _refuse_repetition(stream)
        self.sources.append(Source(stream, number, len(self.sources)))
        return self.sources[-1]

    def decide(self, chances: Sequence[float]) -> int:
        """Return the alternative of this pass."""
        choice = 0
        if len(self._taken) < len(self._script):
            choice = self._script[len(self._taken)]
        else:
            self.untried += [(*self._taken, other) for other in range(1, len(chances))]
        check_outcomes(1 + len(self.untried))
        self._taken.append(choice)
        self.decisions.append(len(chances))
        self.probability *= chances[choice]
        return choice


def check_outcomes(count: int) -> None:
    """Refuse a step with too many outcomes."""
    if count > MOST_OUTCOMES:
        raise Refusal("random", f"the draws of a step have more than {MOST_OUTCOMES} outcomes")


def _refuse_draw(*args: Any) -> NoReturn:
    raise Refusal(
        "random",
        "the step draws from comm.rng; a proof covers a coin, rng.random() < p, "
        "and a choice or a delay, rng.integers(count)",
    )


@final
class TracingGenerator:
    """The result of ``comm.rng``, which offers the draws with few outcomes."""

    def __init__(self, draws: Draws, source: Source) -> None:
        self._draws = draws
        self._source = source

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):
            raise AttributeError(name)
        _refuse_draw()

    def random(self, *args: Any, **options: Any) -> _Uniform:
        """Return a number in [0, 1) that can only be compared."""
        return self.uniform(0.0, 1.0, *args, **options)

    def uniform(self, low: float = 0.0, high: float = 1.0, *args: Any, **options: Any) -> _Uniform:
        """Return a number in [low, high) that can only be compared."""
        if args or options:
            _refuse_draw()
        self._draws.tosses.append(Toss(self._source, "uniform", (low, high), low, high))
        return _Uniform(self._draws)

    def integers(self, low: int, high: int | None = None, *args: Any, **options: Any) -> int:
        """Return the integer of this pass."""
        if args or options:
            _refuse_draw()
        values = range(low) if high is None else range(low, high)
        check_outcomes(len(values))
        value = values[self._draws.decide([1 / len(values)] * len(values))]
        return self._record("integers", (values.start, values.stop), value)

    def choice(self, a: Any, *args: Any, **options: Any) -> Any:
        """Return the element of this pass."""
        values = range(int(a)) if isinstance(a, Integral) else a
        return values[self.integers(0, len(values), *args, **options)]

    def binomial(self, n: int, p: float, *args: Any, **options: Any) -> int:
        """Return the result of one coin in this pass."""
        if args or options or n != 1:
            _refuse_draw()
        value = self._draws.decide([1.0 - p, p]) if 0 < p < 1 else int(p)
        return self._record("binomial", (1, p), value)

    def _record(self, method: str, arguments: tuple[Any, ...], value: int) -> int:
        self._draws.tosses.append(Toss(self._source, method, arguments, value, value + 1))
        return value


@final
class _Uniform:
    """A uniform number. Each comparison narrows the interval in which it lies."""

    __array_ufunc__ = None

    def __init__(self, draws: Draws) -> None:
        self._draws = draws
        self._position = len(draws.tosses) - 1

    def __lt__(self, other: Any) -> bool:
        if not isinstance(other, Real):
            _refuse_draw()
        bound = float(other)
        toss = self._draws.tosses[self._position]
        if not toss.low < bound < toss.high:
            return bound >= toss.high
        chance = (bound - toss.low) / (toss.high - toss.low)
        is_below = self._draws.decide([chance, 1.0 - chance]) == 0
        narrowed = toss._replace(high=bound) if is_below else toss._replace(low=bound)
        self._draws.tosses[self._position] = narrowed
        return is_below

    def __ge__(self, other: Any) -> bool:
        return not self < other

    __le__ = __lt__
    __gt__ = __ge__
    __add__ = __radd__ = __sub__ = __rsub__ = __mul__ = __rmul__ = __truediv__ = _refuse_draw
    __float__ = __bool__ = __eq__ = __ne__ = __hash__ = __repr__ = _refuse_draw


def find_strides(sources: list[set[Source]], first: int, period: int) -> dict[Stream, int]:
    """Return by how much the numbers of each stream grow in a period.

    Args:
        sources: The requests of ``init``, of the special first steps, and of three periods.
        first: Position of the first period among them.
        period: Steps of a period.

    Raises:
        Refusal: A generator may be used twice, so that its draws are not independent.
    """
    by_stream: dict[Stream, list[list[Any]]] = defaultdict(lambda: [[], [], [], []])
    for position, requests in enumerate(sources):
        part = max(0, 1 + (position - first) // period)
        for stream, number in {source[:2] for source in requests}:
            by_stream[stream][part].append(number)
    strides = {}
    for stream, parts in by_stream.items():
        numbers = {number for part in parts for number in part}
        if numbers == {None} or not any(parts[1:]):
            continue
        if None in numbers:
            raise _refuse_repetition(stream)
        early, now, later, last = map(sorted, parts)
        stride = later[0] - now[0]
        if stride <= 0 or [number + stride for number in now + later] != later + last:
            raise _refuse_repetition(stream)
        firsts = {number % stride: number for number in now}
        returns = any(number >= firsts.get(number % stride, number + 1) for number in early)
        if len(firsts) < len(now) or returns:
            raise _refuse_repetition(stream)
        strides[stream] = stride
    return strides


def check_distinct(sources: list[set[Source]]) -> None:
    """Refuse steps of which two request the same generator, given the requests of each."""
    seen: set[tuple[Stream, int]] = set()
    for requests in sources:
        numbered = {(stream, number) for stream, number, _ in requests if number is not None}
        if repeated := seen & numbered:
            raise _refuse_repetition(min(repeated)[0])
        seen |= numbered


def _refuse_repetition(stream: Stream) -> Refusal:
    return Refusal(
        "random",
        f"the draws for {stream.purpose!r} may repeat, so they are not independent; give each call "
        "a purpose of its own, and number=grad.step",
    )
