"""Global random generators of ``random`` and NumPy, separate for every simulated rank.

Each rank's generators are seeded from (seed, rank), as on processes. Switching ranks costs nothing:
a generator detects at each draw which rank is running. Python's does so in its methods, NumPy's in
the lock that it acquires for every draw. So functions that a program imported from these modules
(``from random import random``) draw from the right generator too. Threads that a rank starts draw
from the caller's generators.
"""

from __future__ import annotations

import random
import threading
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from functools import cache
from typing import Any

import greenlet
import numpy as np

from dectool._utils._patches import GLOBAL_GENERATORS
from dectool._utils._scopes import set_attribute
from dectool.communicator import process_seed

PYTHON: Any = random._inst
"""The generator whose bound methods are the functions of ``random``."""
_COMPILED = ("getrandbits", "getstate", "random", "seed", "setstate")
_NO_GAUSS = {"bit_generator": "MT19937", "state": None, "has_gauss": 0, "gauss": 0.0}


@dataclass(eq=False, repr=False, slots=True)
class RNGState:
    """The global generators of one rank, created at its first draw.

    Args:
        seed: Seed of the run.
        rank: The rank.

    Attributes:
        numpy: State of NumPy's generator; ``None`` before the first draw.
        torch: State of PyTorch's default generator while other ranks use it.
    """

    seed: int
    rank: int
    numpy: _GlobalRngState | None = None
    torch: Any = None
    _python: random.Random | None = None

    @property
    def python(self) -> random.Random:
        """The rank's generator behind the module ``random``."""
        if self._python is None:
            self._python = random.Random(process_seed(self.seed, self.rank, "random"))
        return self._python

    def list_created(self) -> list[str]:
        """Return which of ``"random"`` and ``"numpy"`` the rank has used."""
        generators = {"random": self._python, "numpy": self.numpy}
        return [name for name, generator in generators.items() if generator is not None]


def current_rng_state() -> RNGState | None:
    """Return the generators of the running rank, even from a greenlet its program created."""
    line = greenlet.getcurrent()
    while line is not None:
        rng_state: RNGState | None = line.__dict__.get("rng_state")
        if rng_state is not None:
            return rng_state
        line = line.parent
    return None


class _Random(random.Random):
    """Python's global generator during a run; methods act on the calling rank's generator."""

    def random(self) -> float:
        rng_state = current_rng_state()
        return super().random() if rng_state is None else rng_state.python.random()

    def getrandbits(self, k: int, /) -> int:
        rng_state = current_rng_state()
        return super().getrandbits(k) if rng_state is None else rng_state.python.getrandbits(k)

    def seed(self, *args: Any, **options: Any) -> None:
        rng_state = current_rng_state()
        if rng_state is None:
            super().seed(*args, **options)
        else:
            rng_state.python.seed(*args, **options)

    def getstate(self) -> Any:
        rng_state = current_rng_state()
        return super().getstate() if rng_state is None else rng_state.python.getstate()

    def setstate(self, state: Any) -> None:
        rng_state = current_rng_state()
        if rng_state is None:
            super().setstate(state)
        else:
            rng_state.python.setstate(state)

    @property
    def gauss_next(self) -> Any:
        """Cached second sample of the normal pair that ``gauss`` generates."""
        rng_state = current_rng_state()
        return (self if rng_state is None else rng_state.python).__dict__["gauss_next"]

    @gauss_next.setter
    def gauss_next(self, value: Any) -> None:
        rng_state = current_rng_state()
        (self if rng_state is None else rng_state.python).__dict__["gauss_next"] = value


@dataclass(eq=False, repr=False, slots=True)
class _GlobalRngState:
    """State of NumPy's global generator, for one rank or for the caller.

    Args:
        bits: The bit generator.
        gauss: Legacy state dict that caches the second sample of a normal pair.
    """

    bits: Any
    gauss: dict[str, Any]


class _Turns:
    """Lock of NumPy's global generator; acquiring it installs the calling rank's bit generator.

    The bit generator is exchanged as an object; no state is copied.
    """

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._now: _GlobalRngState | None = None
        self._original: Any = None
        self._state: Any = None
        self._caller: _GlobalRngState | None = None
        self.exchanging = False

    def __enter__(self) -> None:
        self._lock.acquire()
        if self._now is not None and not self.exchanging:
            self.take()

    def __exit__(self, *error: object) -> None:
        self._lock.release()

    def take(self) -> Any:
        """Install the bit generator of the running rank and return it."""
        with self._lock:
            rng_state = current_rng_state()
            drawn = self._caller if rng_state is None else rng_state.numpy
            if drawn is None:
                drawn = self._make(rng_state)
            if drawn is not self._now:
                with self._exchange():
                    assert self._now is not None
                    self._now.gauss = _numpy().get_state(legacy=False)
                    self._put(drawn)
            return drawn.bits

    def _make(self, rng_state: RNGState | None) -> _GlobalRngState:
        if rng_state is None:
            kind: Any = type(self._original)
            bits = _taking_turns(kind)(0)
            kind.state.__set__(bits, self._state)
            self._caller = _GlobalRngState(bits, self._state)
            return self._caller
        bits = _taking_turns(np.random.MT19937)(0)
        seed = process_seed(rng_state.seed, rng_state.rank, "numpy")
        np.random.MT19937._legacy_seeding(bits, seed)
        rng_state.numpy = _GlobalRngState(bits, _NO_GAUSS)
        return rng_state.numpy

    def begin(self) -> None:
        """Take over NumPy's global generator from the caller."""
        with self._lock:
            self._original = np.random.mtrand.get_bit_generator()
            self._state = _numpy().get_state(legacy=False)
            with self._exchange():
                self._put(_GlobalRngState(_idle(), _NO_GAUSS))

    def end(self) -> None:
        """Return the generator to the caller, advanced only by the caller's own draws."""
        with self._lock:
            drawn = self._caller is not None
            if drawn:
                self.take()
                self._state = _numpy().get_state(legacy=False)
            self._now = self._caller = None
            np.random.mtrand.set_bit_generator(self._original)
            if drawn or self._state["has_gauss"]:
                _numpy().set_state(self._state)
            self._original = self._state = None

    def _put(self, drawn: _GlobalRngState) -> None:
        np.random.mtrand.set_bit_generator(drawn.bits)
        if drawn.gauss["has_gauss"]:
            _numpy().set_state(drawn.gauss)
        self._now = drawn

    def _exchange(self) -> AbstractContextManager[None]:
        return set_attribute(self, "exchanging", True)


_TURNS = _Turns()


def _numpy() -> Any:
    return np.random.mtrand._rand


@cache
def _taking_turns(kind: Any) -> Any:
    """Return a subclass of a bit generator whose draws take the lock of :class:`_Turns`."""

    class Taking(kind):  # type: ignore[misc]
        lock = _TURNS

        @property
        def state(self) -> Any:
            """The state; during an exchange only the bit generator's name, which NumPy asks for."""
            if _TURNS.exchanging:
                return {"bit_generator": kind.__name__, "state": None}
            return kind.state.__get__(_TURNS.take())

        @state.setter
        def state(self, value: Any) -> None:
            if not _TURNS.exchanging:
                kind.state.__set__(_TURNS.take(), value)

        def _legacy_seeding(self, seed: Any) -> None:
            kind._legacy_seeding(_TURNS.take(), seed)

        def __reduce__(self) -> Any:
            plain = kind(0)
            plain.state = self.state
            return plain.__reduce__()

    # A state names its bit generator, and others refuse it.
    Taking.__name__ = kind.__name__
    return Taking


@cache
def _idle() -> Any:
    """Return a bit generator that is only a placeholder."""
    return _taking_turns(np.random.MT19937)(0)


def _set_state(state: Any) -> None:
    """Set the state of the running rank's generator; NumPy's function starts before the lock."""
    _TURNS.take()
    _numpy().set_state(state)


_RUNS = 0
_GUARD = threading.Lock()
_FUNCTIONS: dict[str, Any] = {}


@contextmanager
def own_generators() -> Iterator[None]:
    """Give each rank its own global generators within the block; runs may be nested."""
    global _RUNS
    with _GUARD:
        if not _RUNS:
            _TURNS.begin()
            _FUNCTIONS.update((name, getattr(random, name)) for name in _COMPILED)
            GLOBAL_GENERATORS.set(PYTHON, "__class__", _Random)
            for name in _COMPILED:
                GLOBAL_GENERATORS.set(random, name, getattr(PYTHON, name))
            GLOBAL_GENERATORS.set(np.random, "set_state", _set_state)
        _RUNS += 1
    try:
        yield
    finally:
        with _GUARD:
            _RUNS -= 1
            if not _RUNS:
                vars(random).update(_FUNCTIONS)
                PYTHON.__class__ = random.Random
                np.random.set_state = _numpy().set_state
                _TURNS.end()
