"""What the loops of both frameworks share.

A peer gets the counters from the start of a step and the state from its end, so it runs exactly
that step dry. Every replaced method is restored when the loop ends.
"""

from __future__ import annotations

import functools
import json
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

import torch

from dectool._training._script_patches import LOOP_METHODS
from dectool.communicator import Communicator

if TYPE_CHECKING:
    from dectool.optim._recovery._recovery import Recovery

Method = Callable[..., Any]
State = dict[str, Any]


class FrameworkLoop(ABC):
    """One call of a framework's training loop, and its state for the registry.

    Args:
        trainer: The framework's trainer.
        comm: The ranks that train.
        stack: It is closed when the loop has ended.
    """

    _recovery: Recovery
    _is_saved_by_framework = True  # so optim.save and optim.load leave it out

    def __init__(self, trainer: Any, comm: Communicator, stack: ExitStack) -> None:
        """Prepare to follow one training loop; the subclass's ``attach`` installs the hooks."""
        self._trainer = trainer  # None once the loop has ended
        self._comm = comm
        self._stack = stack
        # A snapshot from the end of the last step, which state_dict() returns in place of the live
        # state. It is taken before logging or evaluation changes that state.
        self._frozen: State | None = None
        # Whether this rank has jumped to the step of a peer or a checkpoint.
        self._has_skipped = False

    @abstractmethod
    def _read_counters(self) -> State | None:
        """Return where the current step has begun, or ``None`` if nobody may skip to it."""

    @abstractmethod
    def _read_state(self) -> State:
        """Return the rest of the framework's state."""

    @abstractmethod
    def _write_state(self, state: State) -> None:
        """Load a result of :meth:`_read_state`."""

    @abstractmethod
    def _list_optimizers(self) -> list[torch.optim.Optimizer]:
        """Return the trainer's optimizers."""

    def _wrap(self, owner: object, name: str, wrapper: Method) -> None:
        """Until the loop ends, call ``wrapper(method, ...)`` in place of an object's method."""
        # Undo it exactly: restore an instance attribute, or uncover the method of the class.
        if name in vars(owner):
            self._stack.callback(setattr, owner, name, vars(owner)[name])
        else:
            self._stack.callback(delattr, owner, name)
        LOOP_METHODS.set(owner, name, functools.partial(wrapper, getattr(owner, name)))

    def _follow(self) -> State | None:
        """Register this loop for recovery, and return the counters from which it must continue.

        They are a peer's if this rank has restarted, or those of the run's checkpoint. ``None``
        means that the loop starts as usual. Call it after the model has been wrapped, which sets up
        recovery.
        """
        from dectool.optim._recovery._recovery import find_recovery

        if (recovery := find_recovery(self._comm)) is None:
            return None
        self._recovery = recovery
        # The number of parameter groups at the start; skipping is only safe while it stays.
        self._groups = self._count_groups()
        # From now on, state_dict() is part of the state that a restarted peer receives.
        recovery.progress.registry.add({"trainer": self})
        self._stack.callback(self._release)
        counters: State | None = recovery.follow_framework(self._describe_step)
        self._has_skipped = counters is not None
        return counters

    def _count_groups(self) -> int:
        return sum(len(optimizer.param_groups) for optimizer in self._list_optimizers())

    def _describe_step(self) -> State | None:
        """Return the counters from which a restarted peer can start at this step, or ``None``.

        Recovery calls it within an optimizer step. Without counters, the peer replays the whole
        loop.
        """
        # The loop has ended.
        if self._trainer is None:
            return None
        # A new step has begun, so the snapshot of the previous one is out of date.
        self._frozen = None
        # A peer that skipped ahead would miss the code that has added a parameter group.
        return self._read_counters() if self._count_groups() == self._groups else None

    def _freeze_state(self) -> None:
        """Keep the state of the last step, since a run that resumes repeats what follows it."""
        self._frozen = self._frozen or self._read_state()

    def _release(self) -> None:
        self._freeze_state()
        self._trainer = None

    def state_dict(self) -> State:
        """Return the state at the end of the last optimizer step."""
        state = self._frozen or self._read_state()
        # As text, a long log is much faster to encode.
        return {**state, "log": json.dumps(state.get("log"), default=str)}

    def load_state_dict(self, state: State) -> None:
        """Load a peer's state, at the end of the same step."""
        state = {**state, "log": json.loads(state["log"])}
        # After the loop there is no trainer to update, so state_dict() returns this unchanged.
        self._frozen = state if self._trainer is None else None
        if self._trainer is not None:
            self._write_state(state)


def pack(value: Any) -> Any:
    """Copy nested containers, storing each dict as a list of its items.

    Loading a peer's state adds the receiving rank's own keys to a dict. A list is taken as it is.
    """
    if type(value) is dict:
        return {"items": [(key, pack(item)) for key, item in value.items()]}
    return type(value)(map(pack, value)) if type(value) in (list, tuple) else value


def unpack(value: Any) -> Any:
    """Undo :func:`pack`."""
    if type(value) is dict:
        return {key: unpack(item) for key, item in value["items"]}
    return type(value)(map(unpack, value)) if type(value) in (list, tuple) else value


def has_attributes(owner: object, *names: str) -> bool:
    """Return whether an object has all of these attributes."""
    return all(hasattr(owner, name) for name in names)
