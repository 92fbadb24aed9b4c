"""What a rank's program trains, and where it is."""

from __future__ import annotations

import itertools
import weakref
from collections.abc import Callable
from typing import Any, cast, final

from dectool._training.replay._frames import StepCounters, read_outer_loop
from dectool.communicator import Communicator
from dectool.communicator.operations._survivors import Fallible
from dectool.optim._engine._iterations import Iterations
from dectool.optim._engine._registry import get_registry
from dectool.optim._recovery._run_state import RunState, Trainable

_LONGEST_ITERATION = 16
"""Steps of other optimizers after which one does not count as part of every iteration."""


@final
class Progress:
    """The steppers and the registered objects of one rank.

    A stepper's *position* is how often the program has ended its step, skipped ones included.

    Attributes:
        rank: This rank in the whole run.
        steppers: Those that exist, by numbers that are the same on all ranks.
        positions: Their positions, also of those that are gone.
        describe_framework: Returns the number of a framework's loop and its counters, if any.
    """

    def __init__(self, comm: Communicator) -> None:
        """Track how far a rank has trained, so that a restarted rank can get to the same point.

        A stepper is a model with its optimizers and its strategy. Each has a number that is the
        same on all ranks.
        """
        self._ops = cast(Fallible, comm._operations)
        self.rank = self._ops.me
        self.steppers = weakref.WeakValueDictionary[int, Trainable]()
        self.positions: dict[int, int] = {}  # the steps that each stepper has ended
        self.registry = get_registry(comm)  # further objects that the user has registered
        self.counters = StepCounters()  # the script's own variables that count steps
        self.iterations = Iterations(comm, self.registry.generators)  # those of comm.steps
        # Returns the number of a framework's training loop and its counters, if there is one.
        self.describe_framework: Callable[[], tuple[int, object] | None] = lambda: None
        self._numbers = itertools.count()  # for new steppers
        self._steps_counted = 0  # of all steppers in this process, without skipped-over ones
        self._last_steps: dict[int, int] = {}  # that count at each stepper's last step

    def add(self, stepper: Trainable) -> int:
        """Follow a new stepper, and return its number."""
        number = next(self._numbers)
        self.steppers[number] = stepper
        self.positions.setdefault(number, 0)
        return number

    @property
    def total(self) -> int:
        """The position of the run, which is the sum of all steppers' positions."""
        return sum(self.positions.values())

    @property
    def has_taken_every_step(self) -> bool:
        """Whether this process has run all steps up to its position, and skipped none."""
        return self._steps_counted == self.total

    def count_step(self, number: int) -> None:
        """Note that a stepper has ended a step, dry or real."""
        self.positions[number] += 1
        self._steps_counted += 1
        self._last_steps[number] = self._steps_counted

    def is_mid_iteration(self, number: int) -> bool:
        """Return whether another optimizer is expected to step after this one, in this iteration.

        Its gradients may depend on weights from before this step, which a dry step does not have.
        The order of an iteration is taken to be that of the optimizers' first steps.
        """
        order = [*self._last_steps]
        later = (self._last_steps[other] for other in order[order.index(number) + 1 :])
        # An optimizer that has not stepped for long is taken to be no part of the iteration.
        is_followed = any(self._steps_counted - step < _LONGEST_ITERATION for step in later)
        return is_followed or any(stepper.awaits_step for stepper in self.steppers.values())

    @property
    def can_capture(self) -> bool:
        """Whether another process could reach this place in the program by dry steps."""
        # A dry step cannot reproduce an average that awaits its step, or a place inside join().
        return not any(s.awaits_step or s.is_in_join for s in self.steppers.values())

    @property
    def leads_site(self) -> bool:
        """Whether this is the lowest live rank of a site, which logs for it."""
        site = self._ops.site
        return site is not None and self.rank == min({*site.ranks} & {*site.members}, default=-1)

    def describe(self, number: int) -> RunState:
        """Return where the program is, at the end of a step of the stepper ``number``.

        A restarted rank replays its loop up to this point. "mark" is the start of the iteration of
        ``comm.steps`` to which it may skip: the current one, or with several optimizers the one
        before.
        """
        # A wrapper registers an optimizer at its first step, so several need a whole dry iteration.
        has_several = sum(stepper.count_optimizers() for stepper in self.steppers.values()) > 1
        marks = self.iterations.marks
        return {
            "rank": self.rank,
            "after": (number, self.positions[number]),
            "positions": dict(self.positions),
            "progress": self.describe_framework(),
            "counters": self.counters.offsets,
            "outer_loop": read_outer_loop(),
            "mark": marks[0 if has_several else -1] if marks else None,
        }

    def assemble(
        self, place: RunState, entries: dict[int, dict[str, Any]], *, whole: bool
    ) -> RunState:
        """Return a state from a result of :meth:`describe`, and the steppers' entries.

        Only a ``whole`` one has the registered objects.
        """
        mark = place["mark"]
        if whole:
            self.find_model_copies()
        return {
            **place,
            "mark": mark and mark.to_plain(),
            "setups": {number: stepper.describe() for number, stepper in self.steppers.items()},
            "steppers": entries,
            "objects": self.registry.capture() if whole else None,
        }

    def capture(self, number: int, *, whole: bool) -> RunState:
        """Return the run's state for a rejoining rank, after a step of the stepper ``number``.

        Unless ``whole``, it has only what that rank needs to replay its loop before it is admitted.
        """
        place = self.describe(number)
        entries = {
            n: entry
            for n, stepper in dict(self.steppers).items()
            if (entry := stepper.capture() if whole else stepper.capture_shown()) is not None
        }
        return self.assemble(place, entries, whole=whole)

    def find_model_copies(self) -> None:
        """Add the copies of the model among the program's variables to the registry."""
        tensors = [stepper.list_tensors() for stepper in self.steppers.values()]
        restored = [x for _, own in tensors for x in own]
        self.registry.find_model_copies([trained for trained, _ in tensors], restored)
