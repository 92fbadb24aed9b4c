"""Seeds of the global generators of ``random``, NumPy and PyTorch on each rank.

They derive from the run's seed and the rank, like ``comm.rng``, so that a program that uses the
global generators repeats its draws, and draws the same in the simulator and on processes.
"""

from __future__ import annotations

import hashlib
import importlib.util
import random
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

import numpy as np

from dectool._seeds._seed_use import note_seed_use
from dectool._utils._scopes import set_attribute


def process_seed(seed: int, rank: int, library: str) -> int:
    """Return the 32-bit seed of a library's global generator on a rank."""
    if library != "torch":  # the simulator seeds it for every rank, and reports the draws itself
        note_seed_use()
    digest = hashlib.sha256(f"{library} {seed} {rank}".encode()).digest()
    return int.from_bytes(digest[:4], "little")


@contextmanager
def seeded_process(seed: int, rank: int) -> Iterator[None]:
    """Seed this process's global generators for a rank; restore them after the block."""
    python, numpy = random.getstate(), np.random.get_state()  # noqa: NPY002 (what programs use)
    random.seed(process_seed(seed, rank, "random"))
    np.random.seed(process_seed(seed, rank, "numpy"))  # noqa: NPY002
    # The module is kept, since it leaves sys.modules if a later hook fails its import.
    before: list[tuple[Any, Any]] = []

    def seed_torch(torch: Any) -> None:
        before.append((torch, torch.random.get_rng_state()))
        torch.manual_seed(process_seed(seed, rank, "torch"))

    hook = when_imported("torch", seed_torch)
    try:
        yield
    finally:
        hook.cancel()
        random.setstate(python)
        np.random.set_state(numpy)  # noqa: NPY002
        for torch, state in before:
            torch.random.set_rng_state(state)


class when_imported:  # noqa: N801 (it is called as a function is)
    """Call a function with a module: now, or as soon as the module has been imported.

    Args:
        name: Name of the module.
        call: The function.
    """

    def __init__(self, name: str, call: Callable[[ModuleType], None]) -> None:
        self._name = name
        self._call = call
        self._searching = False
        module = sys.modules.get(name)
        if module is not None:
            call(module)
        else:
            sys.meta_path.insert(0, self)

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Find the module through the other finders, and call the function after its execution."""
        if name != self._name or self._searching:
            return None
        # It stays installed, as the caller may only look for the module.
        with set_attribute(self, "_searching", True):
            spec = importlib.util.find_spec(name)
        if spec is None or spec.loader is None:
            return spec
        execute = spec.loader.exec_module

        def execute_and_call(module: ModuleType) -> None:
            self.cancel()
            execute(module)
            self._call(module)

        spec.loader.exec_module = execute_and_call  # type: ignore[method-assign]
        return spec

    def cancel(self) -> None:
        """Stop waiting for the import."""
        if self in sys.meta_path:
            sys.meta_path.remove(self)
