"""Base class of strategies that run an algorithm on a window, in the memory of one more model.

The adapter of algorithms keeps each value that a step makes, and so holds six more models. Results
and checkpoints are the same.
"""

from __future__ import annotations

import abc
from typing import Any, cast

from dectool.algorithms import State
from dectool.communicator import Window
from dectool.communicator.arrays._buckets import Buckets
from dectool.communicator.arrays._devices import brief_work
from dectool.optim._params import _flat
from dectool.optim._replica import Replica
from dectool.optim.strategies._from_algorithm import OfAlgorithm
from dectool.optim.strategies._replay_state import ReplayState
from dectool.optim.strategies._vectors import (
    _as_in_model,
    _point,
    _without_padding,
    has_moved,
)


class OnWindow(OfAlgorithm):
    """An algorithm whose state ``x`` is the point of the next gradient, and is changed in place."""

    def init(self, r: Replica) -> State:
        """Open the algorithm's window at the model."""
        no_gradient: Any = None
        return self.algorithm.init(r.comm, _point(r).copy(), no_gradient)

    def step(self, r: Replica, s: State) -> State:
        """Take the optimizer's step, and pass it to :meth:`communicate` as the gradient."""
        r.descend()
        # g is the point before the step, rounded as the model held it, minus the stepped model.
        g = _as_in_model(r, s.x)
        g -= _point(r)
        with brief_work():
            s = self.communicate(r, r.comm.windows[self.algorithm.name], s, g)
        r.vector = s.x
        return s

    @abc.abstractmethod
    def communicate(self, r: Replica, window: Window, s: State, g: Any) -> State:
        """Return the next state; may overwrite the gradient ``g``, ``s.x`` and the model."""

    def iterate(self, r: Replica, s: State) -> Buckets:
        """Return x, or the model if that has been changed since."""
        return _point(r) if has_moved(r, s.x) else cast("Buckets", s.x)

    def saved(self, r: Replica, s: State) -> dict[str, Any]:
        """Return the fields of a :class:`ReplayState` as a dict, as the algorithm adapter does."""
        x = s.x.copy()
        # x is saved as the gradient's point if the model cannot supply it: edited, or rounded.
        asked = x if has_moved(r, x) or _flat.is_half(r.x) else None
        return ReplayState(r.k, s.replace(x=x), asked=asked, has_own_pace=False)._asdict()

    def restored(self, r: Replica, saved: dict[str, Any]) -> State:
        """Return the saved state, whose x is the model unless :meth:`saved` has stored a point."""
        past = _without_padding(saved)
        s = State(**past["state"])
        r.in_buckets = isinstance(s.x, Buckets)  # it may have been saved on another kind of device
        return s.replace(x=(_point(r) if past.get("asked") is None else past["asked"]).copy())
