"""Divides a model's parameters among the distributed optimizers that were given the model."""

from __future__ import annotations

from collections.abc import Collection, MutableMapping
from typing import final

import torch
from torch.utils.weak import WeakIdKeyDictionary


@final
class Claims:
    """Which optimizer communicates each parameter; a parameter has one place in a flat buffer.

    A parameter belongs to the optimizer that trains it, or else to the newest that covers its
    model. Optimizers are known by number, since ranks may collect a dropped one at different times.

    Attributes:
        count: Number of optimizers so far.
    """

    def __init__(self) -> None:
        self.count = 0
        self._trained: MutableMapping[torch.Tensor, int] = WeakIdKeyDictionary()
        self._covered: MutableMapping[torch.Tensor, int] = WeakIdKeyDictionary()

    def add(self, trained: Collection[torch.Tensor], covered: Collection[torch.Tensor]) -> int:
        """Return the number of a new optimizer, which replaces those of the same parameters."""
        self.count += 1
        replaced = {self._trained.get(p) for p in trained}
        for parameter in [p for p in self._trained if self._trained[p] in replaced]:
            del self._trained[parameter]
        self._trained.update(dict.fromkeys(trained, self.count))
        self._covered.update(dict.fromkeys(covered, self.count))
        return self.count

    def is_left_to(self, number: int, parameter: torch.Tensor) -> bool:
        """Return whether an optimizer communicates a parameter that it does not train."""
        return parameter not in self._trained and self._covered.get(parameter, number) == number
