"""The communicator of a script, which has no function to receive it as an argument."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from contextvars import ContextVar
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

from dectool.communicator import _stop

if TYPE_CHECKING:
    from dectool.communicator._communicator import Communicator


class CountsSteps(Protocol):
    """What backends ask of ``RankSteps``, in `integrations/script/findings/`."""

    final_count: int | None

    def count(self) -> int | None:
        """Return the steps that the rank has begun; ``None`` if counts need not be equal."""

    def explain_missed_round(self, final_counts: Mapping[int, int]) -> str | None:
        """Return an error's text if a rank has ended before a round that this one has begun."""


@dataclass
class ScriptRank:
    """The rank of a job that this process is.

    Attributes:
        comm: Its communicator.
        optimizers: The distributed optimizers that it has created, if a report needs them.
        strategy: The value of ``dectool run --strategy``.
        begin_pass: Called where the rank may have entered or left its dry steps, with whether a
            training iteration begins there.
        steps: Counts its optimizer steps under ``dectool run``, for reports of deadlocks.
        timeout: The ``timeout=`` of its process group, if it has given one [s].
    """

    comm: Communicator
    optimizers: list[Any] | None = None
    strategy: Any = None
    begin_pass: Callable[[bool], None] | None = None
    steps: CountsSteps | None = None
    timeout: float | None = None

    def add(self, optimizer: Any) -> None:
        """Note a new distributed optimizer."""
        if self.optimizers is not None:
            self.optimizers.append(optimizer)


script: ScriptRank | None = None
"""Set by ``dectool.init`` and by ``dectool run``."""

after_update: list[Callable[[Any], None]] = []
"""Called with a replica when a step, or an average that was in flight, has changed its weights."""

program: ContextVar[Communicator | None] = ContextVar("program", default=None)
"""The communicator of the running program; simulated ranks that share a process each have one."""

at_end: ContextVar[ExitStack | None] = ContextVar("at_end", default=None)
"""Takes callbacks for the end of the running program; ``None`` in a script."""


def get_timeout(default: float) -> float:
    """Return how long a rank may wait [s]: :attr:`ScriptRank.timeout`, or else ``default``."""
    return default if script is None or script.timeout is None else script.timeout


def begin_pass(*, trains: bool) -> None:
    """Note that a script's rank may have entered or left its dry steps, or begins to train."""
    if script is None:
        return
    if trains and (training := script.comm._operations.training) is not None:
        training.holds_dry_values = False
    if script.begin_pass is not None:
        script.begin_pass(trains)


def call(function: Callable[..., Any], comm: Communicator, args: Sequence[Any]) -> Any:
    """Return ``function(comm, *args)``, within which ``dectool.init`` returns ``comm``."""
    with ExitStack() as stack:
        if program.get() is None:  # else this run is part of another program
            stack.enter_context(_stop.running_program())
        stack.callback(program.reset, program.set(comm))
        stack.callback(at_end.reset, at_end.set(stack))
        return function(comm, *args)
