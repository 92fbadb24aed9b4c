"""Seeding all that a dataset or a model draws from, so that a batch is a function of its seed."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, final

import torch

from dectool._user_code._generators import OwnGenerators
from dectool._user_code._global_generators import changed_since, global_states, seed_globals
from dectool._user_code._walk import find_reachable
from dectool._utils._types import T


@final
class Seeder:
    """Seeds the global generators and those that some code holds, and restores them.

    Args:
        code: A dataset with its transforms, or a model with its loss.
    """

    def __init__(self, code: Any) -> None:
        kinds = dict.fromkeys(map(type, find_reachable(code)))
        readers = [getattr(kind, "__getitem__", None) for kind in kinds]
        self._own = OwnGenerators((code, *filter(None, readers)), 0, reseeds=True)

    @contextmanager
    def seed(self, seed: int, device: torch.device | None = None) -> Iterator[None]:
        """Seed the generators for a block, including that of a GPU."""
        with ExitStack() as stack:
            stack.enter_context(seed_globals(seed, "batch"))
            if device is not None and device.type == "cuda":
                generator = torch.cuda.default_generators[device.index]
                stack.callback(generator.set_state, generator.get_state())
                generator.manual_seed(seed)
            stack.callback(self._own.forget)
            self._own.turn(seed)
            yield

    def watch(self, function: Callable[[], T]) -> tuple[T, bool]:
        """Return the result of a function, and whether it has drawn random numbers."""
        with self.seed(0):
            return self.observe(function)

    def observe(self, function: Callable[[], T]) -> tuple[T, bool]:
        """Do :meth:`watch` without seeding; draws from a GPU's default generator do not count."""
        shared, private = global_states(), self._own.read()
        result = function()
        return result, bool(changed_since(shared)) or self._own.read() != private

    @property
    def creates_generators(self) -> bool:
        """Whether the code may create generators, whose draws cannot be observed."""
        return bool(self._own.unseeded)
