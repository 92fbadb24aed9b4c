"""Counts the memory of operators' results for as long as they are alive.

This module imports PyTorch: import it lazily from modules that work without.
"""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, final

import torch

from dectool._utils._torch_compat import graph_task_id


@dataclass
class _Result:
    """A storage; ``kernel`` made it in a pass, and keeps it in registers unless ``is_stored``."""

    nbytes: int
    graph_task: int
    kernel: int
    source: Any
    operator: int
    is_stored: bool = False


class Mark(NamedTuple):
    """A moment of a :class:`LiveMemory`: the operators that it has seen, and its peak [byte]."""

    operators: int
    peak: int


@final
class LiveMemory:
    """The memory of the tensors that :meth:`track` has seen.

    With ``fuses``, consecutive elementwise operators are one kernel, as under ``torch.compile``. An
    intermediate result then takes memory only if a later kernel of the same pass reads it. The
    backward pass recomputes the others, for which a chain of unary operators keeps its input.

    Attributes:
        allocated: Memory of the results that are still alive [byte].
        peak: Its largest value since this attribute was last set [byte].
    """

    def __init__(self, *, fuses: bool = False) -> None:
        self.allocated = self.peak = self._kernel = self._operators = 0
        self._fuses = fuses
        self._results: dict[int, _Result] = {}

    def track(
        self, inputs: Sequence[torch.Tensor], outputs: Sequence[torch.Tensor], *, fusible: bool
    ) -> None:
        """Count the new results of an operator."""
        fusible, task = fusible and self._fuses, graph_task_id()
        read = _list_storages(inputs) if self._fuses else []
        self._kernel += not fusible
        self._operators += 1
        for result in (self._results.get(id(one)) for one in read):
            if result and not (
                fusible and (result.kernel == self._kernel or result.graph_task != task)
            ):
                self._store(result)
        for storage in _list_storages(outputs):
            if id(storage) not in self._results:
                source = read[0] if fusible and len(read) == 1 else None
                result = _Result(storage.nbytes(), task, self._kernel, source, self._operators)
                self._results[id(storage)] = result
                weakref.finalize(storage, self._free, id(storage))
                if not fusible:
                    self._store(result)

    def _store(self, result: _Result) -> None:
        if not result.is_stored:
            self.allocated += result.nbytes
            self.peak = max(self.peak, self.allocated)
            result.is_stored, result.source = True, None

    def _free(self, key: int) -> None:
        if (result := self._results.pop(key, None)) and result.is_stored:
            self.allocated -= result.nbytes

    def forget(self, tensor: torch.Tensor) -> None:
        """Stop counting the memory of a tensor, such as a gradient that is accounted elsewhere."""
        for storage in _list_storages([tensor]):
            self._free(id(storage))

    def mark(self) -> Mark:
        """Return the present moment, for :meth:`rewind`."""
        return Mark(self._operators, self.peak)

    def rewind(self, mark: Mark) -> None:
        """Stop counting the results since a moment, also in the peak."""
        for key, result in [*self._results.items()]:
            if result.operator > mark.operators:
                self._free(key)
        self.peak = max(mark.peak, self.allocated)


def _list_storages(tensors: Sequence[torch.Tensor]) -> list[Any]:
    return [one.untyped_storage() for one in tensors if one.layout == torch.strided]
