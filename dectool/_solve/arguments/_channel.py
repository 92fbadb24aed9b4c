"""The argument ``channel`` of a solve: its checks and its name.

Each rank calls the function in the order of its own program, so generators that are seeded per rank
give the same draws on every backend.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, NoReturn, cast, final

import numpy as np

from dectool._batched._graph_breaks import NotVectorized
from dectool._user_code._annotations import read_signature
from dectool.communicator import Communicator, Operations
from dectool.communicator.altered._access import alter
from dectool.communicator.altered._alteration import Alteration
from dectool.errors import ArgumentTypeError
from dectool.sim.stacked._altered import AlteredRows
from dectool.sim.stacked._operations import ByRows

_FORM = "a function (x, source, dest, step) that returns what dest receives when source sends x"


@final
class UsersChannel:
    """A function that alters messages, as the user gave it.

    Attributes:
        function: The function.
        name: Its name, which is the same in every process.

    Raises:
        ArgumentTypeError: It cannot be called with an array, two ranks and a step.
    """

    def __init__(self, function: Any) -> None:
        if not callable(function):
            raise ArgumentTypeError(f"channel is {function!r}; expected {_FORM}")
        self.function = function
        self.name = _name_of(function)
        self._takes_rng = _check_parameters(function, self.name)

    def attach(self, comm: Communicator, step: Callable[[], int]) -> None:
        """Alter the messages of a rank, or of all on "stacked"; ``step`` returns the step."""
        ops, function = comm._operations, self.function

        @functools.cache
        def find_rng(dest: int) -> Any:
            return comm.rng("channel").of(dest)

        def call_with_rng(x: Any, source: int, dest: int, step: int) -> Any:
            rng = find_rng(dest) if ops.lead else comm.rng("channel")
            return function(x, source, dest, step, rng=rng)

        alteration = Alteration(call_with_rng if self._takes_rng else function, self.name, step)
        if isinstance(ops, ByRows):
            comm._operations = cast("Operations", AlteredRows(ops, alteration, refuse))
        else:
            alter(comm, alteration)


def refuse(reason: str) -> NoReturn:
    """End a run of all ranks at once, which then starts again on "sim"."""
    raise NotVectorized(reason, "")


def _check_parameters(function: Any, name: str) -> bool:
    """Return whether the function takes ``rng``; raise if it cannot take the other arguments."""
    try:
        signature = read_signature(function)
    except ValueError:  # a compiled function may have none
        return False
    takes_rng = "rng" in signature.parameters.keys() - getattr(function, "keywords", {}).keys()
    try:
        signature.bind("x", "source", "dest", "step", **({"rng": None} if takes_rng else {}))
    except TypeError:
        raise ArgumentTypeError(
            f"channel={name} has the parameters {signature}; expected {_FORM}, optionally with a "
            "further parameter rng"
        ) from None
    return takes_rng


def _name_of(function: Any) -> str:
    """Return a name with the settings that the object shows, and without a memory address."""
    if isinstance(function, functools.partial):
        plain = [f"{k}={v!r}" for k, v in function.keywords.items() if np.isscalar(v)]
        return f"{_name_of(function.func)}({', '.join(plain)})"
    if hasattr(function, "__name__"):
        return str(function.__name__)
    return type(function).__name__ if " at 0x" in (text := repr(function)) else text
