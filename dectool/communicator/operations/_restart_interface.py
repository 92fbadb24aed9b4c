"""What a training loop and a backend that can restart it need from each other."""

from __future__ import annotations

import weakref
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, Protocol

if TYPE_CHECKING:
    from dectool._io._run_directory import Command, RunDirectory
    from dectool._user_code._run_inputs import RunInputs
    from dectool.communicator.operations._operations import Operations


class Loop(Protocol):
    """What takes over :meth:`Communicator.steps` in a program that trains."""

    @property
    def can_skip_computing(self) -> bool:
        """Whether a real process has so many dry steps left that it need not load or compute."""

    def steps(self, stop: int, start: int) -> Iterator[int]:
        """Yield the steps of a loop."""

    def close(self, *, finished: bool) -> None:
        """Save the last step if that is of use, and mark a run that has finished; never raises."""


@dataclass
class Training:
    """The training of one incarnation of a rank, shared by all its groups.

    Attributes:
        loop: Set once the program has wrapped a model or an optimizer.
        position: Steps that a joiner would have to run dry; ``None`` if it could skip them.
        is_restoring: Whether the rank is a member, but runs dry up to the run's checkpoint.
        holds_dry_values: Whether it has rejoined, but is still in the iteration of its last dry
            step. That ends with its next training pass, iteration of ``comm.steps``, or step.
        restarted_at: If the program has been restarted, the wall-clock time before which files
            are not its own [s].
        has_left: Whether it has stopped while others go on, and is alone in collectives.
        is_unwinding: Whether the loop has raised ``StopRequested``.
        loaders: The rank's data loaders by the order of creation, whose positions follow a rejoin.
    """

    loop: Loop | None = None
    position: int | None = None
    is_restoring: bool = False
    holds_dry_values: bool = False
    restarted_at: float | None = None
    has_left: bool = False
    is_unwinding: bool = False
    loaders: list[weakref.ref[Any]] = field(default_factory=list)


def find_loop(ops: Operations) -> Loop | None:
    """Return a rank's loop, if it can rejoin or resume, and has wrapped a model or an optimizer."""
    return None if ops.training is None else ops.training.loop


class CheckpointOptions(NamedTuple):
    """How a site keeps the run's checkpoint.

    Attributes:
        parent: The directory that has those of the runs.
        name: The name that the user has given the run, if any.
        every: Time between checkpoints [s].
        resume: Whether the run continues from a checkpoint if the command is the same ("auto"),
            whatever the command ("force"), or not at all ("never").
    """

    parent: str
    name: str | None
    every: float
    resume: Literal["auto", "force", "never"]


class Site(Protocol):
    """The processes that share a directory for the run's checkpoint, as one of them sees it.

    A *position* is the number of steps that the run has ended.

    Attributes:
        size: The number of ranks at all sites.
        options: The user's choices.
        command: What the site runs.
        script_hash: That of :attr:`Command.script` when this process began.
        inputs: The files and environment variables that this process's program reads.
        directory: The run's directory.
    """

    size: int
    options: CheckpointOptions
    command: Command
    script_hash: str
    inputs: RunInputs
    directory: RunDirectory

    @property
    def ranks(self) -> Sequence[int]:
        """The site's ranks in the whole run."""

    @property
    def members(self) -> Sequence[int]:
        """The ranks of all sites that train now."""

    @property
    def is_stranded(self) -> bool:
        """Whether this rank has ended a step alone, so that its state fits no other's."""

    @property
    def is_stop_requested(self) -> bool:
        """Whether a signal has asked this rank to stop."""

    @property
    def save_at(self) -> int:
        """The latest position at which the members have agreed to save; 0 before any."""

    def propose_save(self) -> None:
        """Let all members save at one position soon; it does not block."""

    def pass_step(self, position: int) -> None:
        """Go on after a step at which the rank cannot stop."""

    def should_stop(self, position: int, *, is_paused: bool) -> bool:
        """Return whether to stop after this step; the ranks that were asked to choose the same."""

    def detach(self) -> None:
        """After :meth:`should_stop`, wait for the ranks that stop too, and leave the others."""

    def announce_checkpoint(self, run: str, position: int) -> None:
        """Record in the store that a site holds a checkpoint of the run with this id, if it can."""

    def find_announced(self) -> tuple[str, int] | None:
        """Return the arguments of any site's latest :meth:`announce_checkpoint`."""
