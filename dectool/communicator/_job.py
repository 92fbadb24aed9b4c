"""Interface between :func:`dectool.run` and the backends: settings in, outcome out."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass
from typing import Any, NamedTuple, Protocol

from dectool.fault_report import FaultReport


@dataclass(eq=False, slots=True)
class Observation:
    """Values of all ranks at a step, with time and traffic up to then.

    Attributes:
        step: Number of the step.
        values: One per rank; with ``"stacked"``, one stacked array.
        stacked: Whether ``values`` is one object with a leading rank axis.
        time: Latest clock of all ranks [s].
        bytes: Payload bytes sent by all ranks so far.
        messages: Messages sent by all ranks so far.
        ended: The rank, steps, gradients and rounds of each process that has ended since the
            previous observation.
    """

    step: int
    values: Any
    _: KW_ONLY
    stacked: bool
    time: float
    messages: int
    bytes: int
    ended: tuple[tuple[int, ...], ...] = ()


class Observer(Protocol):
    """Receives the observations of a run, in one process.

    It may have a function ``monitor`` of one value that returns a bool, and that must run in the
    process that started the run. A backend that moves the observer may relay its calls.
    """

    @property
    def live(self) -> bool:
        """Whether an observation may end the run, so that it must be delivered without delay."""
        ...

    @property
    def asynchronous(self) -> bool:
        """Whether ranks step at their own pace, so that none may wait for another's observation."""
        ...

    @property
    def waits(self) -> bool:
        """Whether a step may wait for another rank, so that all must end at the same step."""
        ...

    def collect(self, observation: Observation) -> bool:
        """Receive one observation; return whether the run is to end."""
        ...

    def advance(self, step: int, /) -> None:
        """Hear of a step that is reached, in the process that started the run."""
        ...

    def conclude(self) -> Any:
        """Return what the caller needs after the run, to send it in place of the observer."""
        ...


WindowReader = Callable[[int, tuple[Any, ...], float], Any]
"""Returns a rank's flat value in the window with a channel at a time [s], if ranks add to it."""


class Sampler(Protocol):
    """Reads a simulated run at given times; an observer may have one as its ``sampler``.

    It then gets each observed value by itself. Times [s] may be ahead of the event loop, but never
    decrease for a task.

    Attributes:
        deadline: The latest time that belongs to the next sample.
        end: That of the last sample; no task goes beyond it.
    """

    deadline: float
    end: float

    def note_start(self, rank: int, time: float) -> None:
        """Note that a rank's program starts."""
        ...

    def note_crash(self, rank: int, time: float) -> None:
        """Note that a rank which has started is lost."""
        ...

    def note_sent(self, rank: int, time: float, messages: int, nbytes: int) -> None:
        """Note a change of a rank's counters."""
        ...

    def note_value(self, rank: int, time: float, value: Any) -> None:
        """Note a value of :meth:`Clock.observe`."""
        ...

    def sample(self, read_window: WindowReader) -> bool:
        """Take a sample, after all events up to its deadline; return whether the run is to end."""
        ...


class StopRun(BaseException):
    """Ends a rank when an observer ends the run; programs never see it."""


class Settings(NamedTuple):
    """Settings of a run.

    Attributes:
        size: Number of ranks.
        topology: Default topology, or ``None``.
        schedule: Default schedule, or ``None``.
        network: Network model, or ``None``.
        compute: Compute-time model, or ``None``.
        seed: Seed of all random generators.
        local_size: Ranks per node; ``None`` for what the backend detects.
        trace: Whether to record spans and messages.
        observer: Receives the observations, or ``None``.
        stall_timeout: Real seconds of waiting after which a rank reports what it waits for.
        timeout: Real seconds of waiting after which a rank raises.
        env: Additional environment variables of the processes.
        faults: Faults of a simulation.
        detection: Seconds after which a simulated rank notices that a message is missing.
        missing: Policy of averages for lost messages.
        hosts: Hosts that processes run on; empty for this one.
        launcher: Command, split into words, that starts processes on hosts; empty for ssh.
        node_sizes: Number of consecutive ranks on each node, if the network model places them.
        deterministic: Whether collectives on GPUs must be bitwise identical to the simulator's.
        min_workers: Number of ranks below which the others pause between steps.
        study_seeds: The seed of the study's run that this run is part of, if any.
    """

    size: int
    topology: Any = None
    schedule: Any = None
    network: Any = None
    compute: Any = None
    seed: int = 0
    local_size: int | None = None
    trace: bool = False
    observer: Observer | None = None
    stall_timeout: float = 30.0
    timeout: float = 300.0
    env: Mapping[str, str] = {}
    faults: Sequence[Any] = ()
    detection: float = 0.01
    missing: str = "error"
    hosts: Sequence[Any] = ()
    launcher: Sequence[str] = ()
    node_sizes: tuple[int, ...] | None = None
    deterministic: bool = False
    min_workers: int = 1
    study_seeds: tuple[int, ...] = ()

    @property
    def _end(self) -> float:
        """The time at which the observer ends the run [s]; ``inf`` if that is unknown."""
        return getattr(self.observer, "end", float("inf"))


class Outcome(NamedTuple):
    """Result of a run.

    Attributes:
        values: Return value of the program on each rank.
        times: Time at which each rank finished [s].
        messages: Messages sent by all ranks.
        bytes: Payload bytes sent by all ranks.
        trace: Spans and messages, or ``None``.
        unreceived: (source, destination, channel) of each message that was never received.
        observer: The observer, with what it has collected, or the result of its ``conclude``.
        faults: Fault report, or ``None`` for a run without faults.
        transports: How arrays of GPUs go, by (source, destination).
    """

    values: Sequence[Any]
    times: Sequence[float]
    messages: int = 0
    bytes: int = 0
    trace: Any = None
    unreceived: Sequence[tuple[int, int, Any]] = ()
    observer: Any = None
    faults: FaultReport | None = None
    transports: Mapping[tuple[int, int], str] = {}
