"""The model that a record of a ``TorchAlgorithm`` evaluates: x, and what the ranks hold besides.

A rank's *extras* are the fields "buffers", "layers" and "kinds" of its state. The evaluated model
has each buffer and attribute on which the evaluated ranks agree. If they agree on the parameters
and on all buffers, as a ``measured_rank`` does with itself, "accuracy" also uses their running
statistics.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, final

import numpy as np
import torch

from dectool._device_arrays._placement import is_device_array, to_host
from dectool._user_code._global_generators import seed_globals
from dectool.algorithms._states import select
from dectool.problems.torch._batches import are_equal
from dectool.problems.torch._model_copies import Copies
from dectool.problems.torch._replica import STATISTICS, Replica
from dectool.problems.torch.rounds._attributes import find_objects
from dectool.problems.torch.rounds._codec import Decoder
from dectool.problems.torch.rounds._runner import EXTRAS, MODEL, list_buffers, write_buffers

Extras = Mapping[str, Any] | None
"""It is ``None`` or lacks the fields for a rank that is still in ``init``."""
_Name = tuple[str, str]
"""The object that has an attribute, or "" for a buffer, and the name of either."""

_ROUNDING = 1e-5
"""Relative distance up to which two ranks have the same array."""


@final
@dataclass(frozen=True)
class ModelJudge:
    """Lets the built-in metrics evaluate the ranks' own model instead of the problem's.

    Args:
        algorithm: The ``TorchAlgorithm``.
        copies: The problem's model.
    """

    algorithm: Any
    copies: Copies

    @staticmethod
    def select(state: Mapping[str, Any]) -> dict[str, Any]:
        """Return the extras in a state."""
        return {name: state[name] for name in EXTRAS if name in state}

    def compare(self, first: Extras, rank_extras: Extras, point: Any, x: Any) -> list[bool]:
        """Return whether a rank shares each entry of the first rank's extras, and lastly a point.

        The point matters only if there are entries, and the rank shares all buffers.
        """
        entries = _list_entries(rank_extras)
        shared = {
            name: _are_close(value, entries.get(name))
            for name, value in _list_entries(first).items()
        }
        has_buffers = bool(shared) and all(shared[name] for name in shared if not name[0])
        return [*shared.values(), has_buffers and _are_close(to_host(point), to_host(x))]

    def choose(self, extras: Sequence[Extras], X: Any) -> JudgedModel | None:
        """Return the model of some ranks, given their extras and their iterates."""
        if is_device_array(X):
            flags = np.all([self.compare(extras[0], other, None, None) for other in extras], axis=0)
            return self.create(extras[0], [*flags[:-1], flags[-1] and _are_rows_close(X)])
        point = next(iter(X))
        rows = [
            self.compare(extras[0], other, point, x) for other, x in zip(extras, X, strict=True)
        ]
        return self.create(extras[0], np.all(rows, axis=0))

    def choose_last(self, state: Mapping[str, Any], ranks: Sequence[int]) -> JudgedModel | None:
        """Return the model of some ranks in a history's state."""
        extras = [select(self.select(state), rank) for rank in ranks]
        return self.choose(extras, [state["x"][rank] for rank in ranks])

    def create(self, first: Extras, are_shared: Any) -> JudgedModel | None:
        """Return the model, given the :meth:`compare` results that all evaluated ranks share."""
        names = [*_list_entries(first)]
        if first is None or not names:
            return None
        *flags, is_one = map(bool, are_shared)
        differing = {name for name, is_shared in zip(names, flags, strict=True) if not is_shared}
        return JudgedModel(self, first, set() if is_one else differing, is_one=is_one)


@final
class JudgedModel:
    """The buffers and attributes of the model that one record evaluates.

    Args:
        judge: That of the run.
        extras: Those of the first evaluated rank.
        differing: The entries that other ranks do not share.
        is_one: Whether all evaluated ranks have this model.

    Attributes:
        differing: As given.
        has_statistics: Whether "accuracy" uses its running statistics.
        has_changes: Whether anything else differs from the original model.
    """

    def __init__(
        self, judge: ModelJudge, extras: Mapping[str, Any], differing: set[_Name], *, is_one: bool
    ) -> None:
        self._algorithm = judge.algorithm
        self._extras = extras
        self.differing = differing
        self.has_statistics = is_one and any(map(is_statistic, _list_entries(extras)))
        original = list_buffers(judge.copies.template)
        self.has_changes = any(
            owner or key not in original or not are_equal(value, original[key])
            for (owner, key), value in self._decode(torch.device("cpu")).items()
            if (owner, key) not in differing
            and not (is_statistic((owner, key)) and key in original)
        )

    def create_replica(self, copies: Copies, *, with_statistics: bool) -> Replica:
        """Return a working copy of the model, on the device of ``copies``."""
        replica = Replica(copies.template, copies.losses, shares_buffers=not self.has_changes)
        if self.has_changes:  # its hooks may apply them
            with seed_globals(0, "evaluation"):
                self._algorithm.at(0).configure_optimizer(replica.model)
        objects: dict[int, tuple[str, Any]] = {}
        find_objects(MODEL, replica.model, objects)
        owners = dict(objects.values())
        for name, value in self._decode(copies.forward.device).items():
            owner, key = name
            is_shared = name not in self.differing
            is_wanted = with_statistics if is_statistic(name) else self.has_changes
            # A hook may need an attribute that the original model lacks.
            if owner in owners and (is_shared or not hasattr(owners[owner], key)):
                vars(owners[owner])[key] = value
            elif not owner and is_shared and is_wanted:
                write_buffers(replica.model, {key: value})
        return replica

    def _decode(self, device: torch.device) -> dict[_Name, Any]:
        decoder = Decoder(self._extras["kinds"], device)
        return _list_entries({name: decoder.decode(self._extras[name]) for name in EXTRAS[:2]})


def is_statistic(name: _Name) -> bool:
    """Return whether an entry is a running statistic of a normalization layer."""
    return not name[0] and name[1].endswith(STATISTICS)


def _list_entries(extras: Extras) -> dict[_Name, Any]:
    """Return the buffers and attributes that can affect a pass in evaluation mode."""
    if extras is None or extras.get("buffers") is None:
        return {}
    return {
        (owner, key): value
        for owner, values in {"": extras["buffers"], **extras["layers"]}.items()
        for key, value in values.items()
        if key != "training" and not key.endswith("num_batches_tracked")
    }


def _are_rows_close(X: Any) -> bool:
    """Return whether all rows of a device array are close to the first, with one download."""
    return bool(np.linalg.norm(X - X[0], axis=1).max() <= _ROUNDING * np.linalg.norm(X[0]))


@np.errstate(all="ignore")
def _are_close(first: Any, second: Any) -> bool:
    """Return whether two values of a state are equal, up to the rounding of an average."""
    if isinstance(first, dict) and isinstance(second, dict):
        return _are_close([*first.items()], [*second.items()])
    if isinstance(first, list | tuple) and isinstance(second, list | tuple):
        return len(first) == len(second) and all(map(_are_close, first, second, strict=True))
    if not all(isinstance(one, np.ndarray | np.generic) for one in (first, second)):
        return type(first) is type(second) and bool(first == second)
    if first.dtype.kind != "f" or first.shape != second.shape:
        return bool(np.array_equal(first, second))
    # An additive mask has infinite entries.
    is_near = np.linalg.norm(first - second) <= _ROUNDING * np.linalg.norm(first) < np.inf
    return bool(is_near or np.array_equal(first, second, equal_nan=True))
