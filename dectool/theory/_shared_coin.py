"""A coin that all ranks share, whose outcome the caller chooses; it is read as in a proof."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, final

from dectool.errors import ArgumentError
from dectool.theory.proofs._draws import Draws, TracingGenerator
from dectool.theory.proofs._operators import Stream
from dectool.theory.proofs._symbols import Counter, CounterUses, Refusal

OVER_SEEDS = (
    "measure it with dectool.solve over several seeds, of the run and of a random schedule, and "
    'average the squares of "distance"; dectool.study(..., seeds=100) makes such runs'
)


class NoSingleMatrixError(ArgumentError):
    """A step draws random numbers or reads its number, which a shared coin may explain."""


def create_draw_error(name: str) -> NoSingleMatrixError:
    """Return the error for an algorithm whose draws are not supported."""
    return NoSingleMatrixError(
        f"{name} draws random numbers, so it changes from step to step and no single matrix "
        "describes it. Only theory.rate and the other mean-square predictions cover a draw: one "
        'coin, comm.rng("coin", shared=True).random() < p, with a constant p; otherwise, '
        f"{OVER_SEEDS}"
    )


def create_step_error(name: str) -> NoSingleMatrixError:
    """Return the error for an algorithm without a period that depends on the step's number."""
    return NoSingleMatrixError(
        f"{name} reads grad.step, so it may change from step to step and no single matrix "
        "describes it; if it is periodic, define its period in steps, as a class attribute "
        f"(period = 4) or a property; otherwise, {OVER_SEEDS}"
    )


@final
class _StepNumber(Counter):
    """The number of a step, which may also be a part of a stream's name."""

    __slots__ = ()

    def __repr__(self) -> str:
        return repr(self.value)

    def __format__(self, spec: str) -> str:
        return format(self.value, spec)


@final
class Coin:
    """Takes the place of the shared generators in the steps of an algorithm.

    Attributes:
        side: The outcome of the next steps, 0 or 1.
        chances: The probability of each side that has occurred.
        is_drawn: Whether a step has drawn, even if the outcome was certain.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._uses = CounterUses()
        self._steps: dict[tuple[str, int], int] = {}  # in which each numbered generator is used
        self.side = 0
        self.chances: dict[int, float] = {}
        self.is_drawn = False

    def watch_step(self, k: int) -> Any:
        """Return the number of a step, in a form that may only name or number a generator."""
        return _StepNumber(k, self._uses)

    @contextmanager
    def intercept(self, comm: Any, k: int) -> Iterator[None]:
        """Replace ``comm.rng`` during step k.

        Raises:
            NoSingleMatrixError: The step draws anything but one independent coin of a constant
                probability, or depends on its number.
        """
        draws = Draws((self.side,))
        vars(comm)["rng"] = partial(self._open, comm.rng, draws, k)
        try:
            yield
        except Refusal:
            raise create_draw_error(self._name) from None
        except Exception as error:
            if draws.tosses and not draws.decisions:  # it has used the draw as a number
                raise create_draw_error(self._name) from error
            raise
        finally:
            del vars(comm)["rng"]
        if self._uses.needed_at >= 0 or self._uses.modulus > 1:
            raise create_step_error(self._name)
        self.is_drawn |= bool(draws.tosses)
        if draws.decisions:
            chance = self.chances.setdefault(self.side, draws.probability)
            if draws.decisions != [2] or chance != draws.probability:
                raise create_draw_error(self._name)

    def _open(
        self,
        rng: Any,
        draws: Draws,
        k: int,
        purpose: str,
        number: Any = None,
        *,
        shared: bool = False,
    ) -> Any:
        if number is None and not shared:  # the caller watches whether the step draws from it
            return rng(purpose)
        if number is not None:
            number = number.value if isinstance(number, Counter) else int(number)
            if not shared or self._steps.setdefault((purpose, number), k) != k:
                raise Refusal("random", "the draw is a rank's own, or that of another step")
        return TracingGenerator(draws, draws.request(Stream(purpose, True), number))
