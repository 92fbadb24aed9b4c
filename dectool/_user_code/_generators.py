"""Which random generators a user's code holds, such as a module-level ``rng``, or creates.

Simulated ranks share such an object, and each process has an equal copy of it. So that it means the
same on every backend, its state is replaced by one for each rank, and put back after the run.
"""

from __future__ import annotations

import dis
import hashlib
import random
import sys
from collections.abc import Hashable, Iterable
from itertools import pairwise
from types import CodeType
from typing import Any, final

import numpy as np

from dectool._user_code._code import list_instructions
from dectool._user_code._walk import find_reachable, import_ahead, list_names
from dectool._utils._origin import is_dectool
from dectool.errors import ArgumentError

_CREATING = {
    "default_rng",
    "RandomState",
    "Generator",
    "Random",
    "SystemRandom",
    "urandom",
    "spawn",
}
"""Names by which code creates a generator, which no seed of a run can reach."""

USE_RNG = "draw random numbers from comm.rng(name), which is seeded per rank and resumes"


@final
class OwnGenerators:
    """The own generators of some code, with a state for each *holder*, such as a rank.

    A holder's state derives from the seed, the holder, and the state before the run. Generators in
    a list, or in a dict by rank or edge, are the user's own division into streams: every holder
    starts those from the state before the run.

    Args:
        root: The code: an algorithm, a function, or a tuple of such.
        seed: Seed of the run.
        setup: A function of the code that is called only before the run.
        reseeds: Whether to seed all generators, whatever their states before the run.
        check: Whether :meth:`restore` refuses the states of other generators, or ignores them.

    Attributes:
        unseeded: Says where the code has generators that do not follow the seed; else empty.
    """

    def __init__(
        self, root: Any, seed: int, setup: Any = None, *, reseeds: bool = False, check: bool = True
    ) -> None:
        self._check = check
        self._root, self._seed, self._reseeds = root, seed, reseeds
        reached = find_reachable(root)
        found = _select(reached)
        listed = {id(one) for value in reached if found for one in _select(_list_items(value))}
        self._initial = [(_get_state(one), reseeds or id(one) not in listed) for one in found]
        has_listed = not all(is_seeded for _, is_seeded in self._initial)
        self.unseeded = "has a list of random generators" if has_listed else ""
        if not has_listed:
            self.unseeded = _name_creator(reached, setup)
        self._found: list[Any] | None = found
        self._states: dict[Hashable, list[Any]] = {}
        self._holder: Hashable = None

    def __bool__(self) -> bool:
        return bool(self._initial)

    def __getstate__(self) -> dict[str, Any]:
        """Leave out the objects: a process that imports the user's module has its own."""
        return {**vars(self), "_found": None, "_states": {}, "_holder": None}

    @property
    def _generators(self) -> list[Any]:
        if self._found is None:
            import_ahead(self._root if self else None)
            self._found = _select(find_reachable(self._root)) if self else []
            if len(self._found) != len(self._initial):  # they were created in the caller's process
                self._initial = [(_get_state(one), True) for one in self._found]
        return self._found

    def turn(self, holder: Hashable) -> None:
        """Give the generators the states of a holder; ``None`` is the caller."""
        if holder == self._holder:
            return
        self._states[self._holder] = self.save()
        self._holder = holder
        if holder in self._states:
            self.restore(self._states[holder])
        else:
            self.start()

    def start(self, restarts: int = 0) -> None:
        """Give the present holder its first states, or new ones for each restart."""
        holder = (self._holder, restarts) if restarts else self._holder
        for index, generator in enumerate(self._generators):
            initial, is_seeded = self._initial[index]
            _set_state(generator, initial)
            if is_seeded or restarts:
                origin = index if self._reseeds else _freeze(initial)
                key = repr((self._seed, holder, origin)).encode()
                _seed(generator, int.from_bytes(hashlib.sha256(key).digest()[:8], "little"))

    def forget(self) -> None:
        """Return the generators to the caller, and let all holders start over."""
        self.turn(None)
        self._states.clear()

    def save(self) -> list[Any]:
        """Return the present states."""
        return [*map(_get_state, self._generators)]

    def read(self) -> Any:
        """Return the present states in a form that can be compared."""
        return _freeze(self.save())

    def restore(self, states: list[Any] | None) -> None:
        """Set the present states to a result of :meth:`save`.

        A later release may find more generators, which then follow those that have states.

        Raises:
            ArgumentError: They are the states of other generators.
        """
        states = states or []
        kinds = [_name_kind(one) for one, _ in self._initial[: len(states)]]
        if [*map(_name_kind, states)] == kinds:
            for generator, state in zip(self._generators, states, strict=False):
                _set_state(generator, state)
        elif self._check:
            raise ArgumentError(
                f"resume has the states of {len(states)} random generators that do not match the "
                f"{len(self._initial)} of this code, so their draws cannot continue; resume with "
                "the same generators, or pass check=False to start them anew"
            )


def find_creators(reached: list[Any], setup: Any = None) -> list[Any]:
    """Return the functions that create generators, except in compressors that draw their seeds.

    Args:
        reached: A result of :func:`find_reachable`.
        setup: A function to leave out, with all that only it reaches.
    """
    if not any(_CREATING & list_names(one) for one in reached):
        return []
    running = find_reachable(reached[0], setup, *filter(_draws_seeds, reached))
    return [one for one in running if one is not setup and _CREATING & list_names(one)]


def _draws_seeds(value: Any) -> bool:
    """Return whether a value is a compressor, or its class, whose ``_encode`` uses ``draw``."""
    bases = (value if isinstance(value, type) else type(value)).__mro__
    if not any("_encodes_with_draw" in vars(base) for base in bases):
        return False
    parts = find_reachable(value)
    if any(_omits_seed(part.__code__) for part in parts if _CREATING & list_names(part)):
        return False
    if any("seeds" in list_names(part) for part in parts):
        return True
    code = getattr(value._encode, "__code__", None)
    if code is None or code.co_argcount < 4 or is_dectool(value._encode.__module__):
        return False
    draw = code.co_varnames[3]
    loads = (step for step in dis.get_instructions(code) if "LOAD_FAST" in step.opname)
    return draw in code.co_cellvars or any(draw in step.argrepr.split(", ") for step in loads)


def _omits_seed(code: CodeType) -> bool:
    """Return whether code creates a generator without arguments, which seeds it from entropy."""
    steps = (step for step in list_instructions(code) if step.opname != "PUSH_NULL")
    called = (name for name, call in pairwise(steps) if call.opname == "CALL" and call.arg == 0)
    return any(name.argval in _CREATING for name in called)


def _name_creator(reached: list[Any], setup: Any) -> str:
    """Say which function creates generators, if any; class methods do so before a run."""
    constructors = {id(one.__func__) for one in reached if isinstance(one, classmethod)}
    creators = [one for one in find_creators(reached, setup) if id(one) not in constructors]
    return f"creates a random generator in {creators[0].__name__}" if creators else ""


def _list_items(value: Any) -> list[Any]:
    """Return the items of a container whose keys are no names."""
    if isinstance(value, dict):
        return [item for key, item in value.items() if not isinstance(key, str)]
    return list(value) if isinstance(value, list | tuple) and _are_generators(value) else []


def _are_generators(values: list[Any] | tuple[Any, ...]) -> bool:
    """Return whether a sequence is no mere tuple of a function's defaults or arguments."""
    return len(values) > 1 and all(one is None or _select([one]) for one in values[:2])


def _select(values: Iterable[Any]) -> list[Any]:
    """Return the objects among some that hold a generator's state, except the global ones."""
    kinds: tuple[type, ...] = (np.random.BitGenerator, np.random.RandomState, random.Random)
    shared: list[Any] = [random._inst, np.random.mtrand._rand]
    if (torch := sys.modules.get("torch")) is not None:
        kinds, shared = (*kinds, torch.Generator), [*shared, torch.default_generator]
    found = {}
    for value in values:
        holder = value.bit_generator if type(value) is np.random.Generator else value
        is_generator = isinstance(holder, kinds) and not isinstance(holder, random.SystemRandom)
        if is_generator and not any(holder is one for one in shared):
            found[id(holder)] = holder
    return [*found.values()]


def _get_state(generator: Any) -> Any:
    if isinstance(generator, np.random.BitGenerator):
        return generator.state
    if isinstance(generator, np.random.RandomState):
        return generator.get_state(legacy=False)
    if isinstance(generator, random.Random):
        return generator.getstate()
    return generator.get_state().numpy()


def _set_state(generator: Any, state: Any) -> None:
    if isinstance(generator, np.random.BitGenerator):
        generator.state = state
    elif isinstance(generator, np.random.RandomState):
        generator.set_state(state)
    elif isinstance(generator, random.Random):
        generator.setstate(state)
    else:
        generator.set_state(sys.modules["torch"].tensor(state))


def _seed(generator: Any, seed: int) -> None:
    if isinstance(generator, np.random.BitGenerator):
        kind: Any = type(generator)
        generator.state = kind(seed).state
    elif isinstance(generator, np.random.RandomState):
        kind = type(generator._bit_generator)
        generator.set_state({**kind(seed).state, "has_gauss": 0, "gauss": 0.0})
    elif isinstance(generator, random.Random):
        generator.seed(seed)
    else:
        generator.manual_seed(seed)


def _name_kind(state: Any) -> Any:
    return state["bit_generator"] if isinstance(state, dict) else type(state)


def _freeze(state: Any) -> Any:
    if isinstance(state, dict):
        return [(name, _freeze(value)) for name, value in state.items()]
    if isinstance(state, list):
        return [*map(_freeze, state)]
    return state.tobytes() if isinstance(state, np.ndarray) else state
