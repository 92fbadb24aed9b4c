"""Per-rank isolation of process-wide state, since all simulated ranks share one process.

This covers standard output, warning filters, working directory, environment variables, the modes of
PyTorch, Accelerate's gradient accumulation state and the global random generators. A rank starts
with the caller's state. Its changes are saved when it blocks and restored when it resumes; in
between and after the run, the caller's state applies. Checking for changes costs 0.2 us per switch,
and PyTorch's modes are checked only once PyTorch is imported.

Threads that a rank starts and imported modules are not isolated.
"""

from __future__ import annotations

import os
import sys
import threading
import warnings
from contextlib import ExitStack
from dataclasses import dataclass
from types import ModuleType
from typing import Any, Self

from dectool._utils._patches import PROCESS_STATE
from dectool.communicator import when_imported
from dectool.sim._global_rng import RNGState, current_rng_state, own_generators
from dectool.sim._torch import SavedTorchState, TorchModes

_WARNING = [
    name for name in ("filters", "showwarning", "_showwarnmsg_impl") if hasattr(warnings, name)
]
"""Attributes that ``warnings.catch_warnings`` replaces."""
_MOVES = [name for name in ("chdir", "fchdir", "putenv", "unsetenv") if hasattr(os, name)]
"""Functions that change the working directory or environment variables."""

_Variables = dict[bytes | str, bytes | str]
"""The environment as Python stores it, which is faster to copy: text on Windows, else bytes."""


@dataclass(eq=False, repr=False, slots=True)
class _SavedState:
    """Saved state of a suspended rank; ``None`` where it equals the caller's."""

    output: tuple[Any, Any] | None = None
    warnings: list[Any] | None = None
    folder: str | None = None
    accumulation: dict[str, Any] | None = None
    variables: _Variables | None = None
    torch: SavedTorchState | None = None


class ProcessState:
    """Context manager that keeps process-wide state separate for each rank during a run.

    Attributes:
        torch: The modes of PyTorch; ``None`` until it is imported.
    """

    def __init__(self) -> None:
        self.torch: TorchModes | None = None
        self._open = ExitStack()
        self._over = False
        self._accumulation: dict[str, Any] = {}
        self._callers_accumulation: dict[str, Any] = {}

    def __enter__(self) -> Self:
        self._output = sys.stdout, sys.stderr
        self._stdout, self._stderr = self._output
        self._warnings = [getattr(warnings, name) for name in _WARNING]
        self._filters = warnings.filters
        self._kept = list(self._filters)
        self._first = self._kept[0] if self._kept else None
        self._count = len(self._kept)
        self._folder = _folder()
        self._variables = _variables()
        self._open.enter_context(own_generators())
        self._open.enter_context(_WATCH)
        self._moves = _WATCH.moves
        self._open.callback(when_imported("torch", self._meet).cancel)
        self._open.callback(when_imported("accelerate", self._meet_accelerate).cancel)
        return self

    def __exit__(self, *error: object) -> None:
        self._over = True
        self._open.close()
        if self.torch is not None:
            self.torch.end()
        if _folder() != self._folder:  # changed by a function imported from os before the run
            _go(self._folder)

    def _meet(self, torch: ModuleType) -> None:
        self.torch = TorchModes(torch)
        self.use_rng_state(current_rng_state())

    def ignore_torch(self) -> None:
        """Stop keeping PyTorch's state apart, for ranks that run no code of a program here."""
        if self.torch is not None:
            self.torch.end()
            self.torch = None

    def _meet_accelerate(self, accelerate: ModuleType) -> None:
        self._accumulation = accelerate.state.GradientState._shared_state
        self._callers_accumulation = dict(self._accumulation)

    def use_rng_state(self, rng_state: RNGState | None) -> None:
        """Load a rank's PyTorch RNG state; the other generators detect the rank at each draw."""
        if self.torch is not None and rng_state is not None:
            self.torch.use_rng_state(rng_state)

    def save(self) -> _SavedState | None:
        """Restore the caller's state; return the rank's if it differs."""
        filters = warnings.filters
        if (
            sys.stdout is self._stdout
            and sys.stderr is self._stderr
            and filters is self._filters
            and len(filters) == self._count
            and (not filters or filters[0] is self._first)
            and _WATCH.moves == self._moves
            and not self._accumulation
        ):
            modes = None if self.torch is None else self.torch.save()
            return None if modes is None else _SavedState(torch=modes)
        return self._save_and_reset()

    def _save_and_reset(self) -> _SavedState:
        saved = _SavedState()
        if self.torch is not None:
            saved.torch = self.torch.save()
        if self._accumulation:
            saved.accumulation = dict(self._accumulation)
            self._accumulation.clear()
            self._accumulation.update(self._callers_accumulation)
        output = sys.stdout, sys.stderr
        if output != self._output:
            saved.output = output
            sys.stdout, sys.stderr = self._output
        if warnings.filters is not self._filters or warnings.filters != self._kept:
            saved.warnings = [getattr(warnings, name) for name in _WARNING]
            if warnings.filters is self._filters:
                saved.warnings[0] = list(self._filters)
                self._filters[:] = self._kept  # type: ignore[index]
            _put_warnings(self._warnings)
        if _WATCH.moves != self._moves:
            folder = _folder()
            if folder != self._folder:
                saved.folder = folder
                _go(self._folder)
            variables = _variables()
            if variables != self._variables:
                saved.variables = variables
                _put_variables(self._variables)
            self._moves = _WATCH.moves
        return saved

    def restore(self, saved: _SavedState) -> None:
        """Restore a rank's saved state; after the run, discard it."""
        if self._over:
            if saved.torch is not None and self.torch is not None:
                self.torch.drop(saved.torch)
            return
        if saved.output is not None:
            sys.stdout, sys.stderr = saved.output
        if saved.warnings is not None:
            _put_warnings(saved.warnings)
        if saved.accumulation is not None:
            self._accumulation.update(saved.accumulation)
        if saved.folder is not None:
            _go(saved.folder)
        if saved.variables is not None:
            _put_variables(saved.variables)
        if saved.torch is not None and self.torch is not None:
            self.torch.restore(saved.torch)

    def leave(self) -> None:
        """Restore the caller's state after a rank has ended."""
        saved = self.save()
        if saved is not None and saved.torch is not None and self.torch is not None:
            self.torch.drop(saved.torch)


def _put_warnings(kept: list[Any]) -> None:
    # Leaving the block resets Python's record of warnings already shown under other filters.
    with warnings.catch_warnings():
        pass
    for name, value in zip(_WARNING, kept, strict=True):
        setattr(warnings, name, value)


def _folder() -> str | None:
    try:
        return os.getcwd()
    except FileNotFoundError:  # the directory has been removed
        return None


def _go(folder: str | None) -> None:
    if folder is not None:
        os.chdir(folder)


def _variables() -> _Variables:
    return dict(os.environ._data)  # type: ignore[attr-defined]


def _put_variables(variables: _Variables) -> None:
    now = _variables()
    for name in now.keys() - variables.keys():
        del os.environ[os.fsdecode(name)]
    for name, value in variables.items():
        if now.get(name) != value:
            os.environ[os.fsdecode(name)] = os.fsdecode(value)


class _ProcessWatch:
    """Counts calls that change the working directory or the environment during a run.

    Attributes:
        moves: Number of such calls.
    """

    def __init__(self) -> None:
        self.moves = 0
        self._runs = 0
        self._guard = threading.Lock()
        self._functions = {name: getattr(os, name) for name in _MOVES}

    def __enter__(self) -> None:
        with self._guard:
            if not self._runs:
                self._functions = {name: getattr(os, name) for name in _MOVES}
                for name, function in self._functions.items():
                    PROCESS_STATE.set(os, name, self._count_calls(function))
            self._runs += 1

    def __exit__(self, *error: object) -> None:
        with self._guard:
            self._runs -= 1
            if not self._runs:
                vars(os).update(self._functions)

    def _count_calls(self, function: Any) -> Any:
        def move(*args: Any, **options: Any) -> Any:
            self.moves += 1
            return function(*args, **options)

        return move


_WATCH = _ProcessWatch()
