"""Algorithms that treat all coordinates alike, run on one bucket of the model at a time."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch

from dectool.algorithms import State
from dectool.communicator import Communicator
from dectool.communicator.arrays._buckets import Buckets
from dectool.optim._params import _flat
from dectool.optim._params._spans import BucketSpan, split_evenly
from dectool.optim._replica import Replica
from dectool.optim._traits import GOSSIP, Traits
from dectool.optim.strategies._from_algorithm import OfAlgorithm

_SMALLEST = 2 << 20
_COUNT = 16
"""Buckets follow each other, so each costs a latency: there are about 16, of at least 2 MiB."""


class Coordinatewise(OfAlgorithm):
    """Applies an algorithm's own ``step`` to each bucket, so its temporaries are that small.

    The state is the algorithm's: vectors are laid out like the model, and any other field is a list
    with one value per bucket. ``x`` is the point of the next gradient, in at least float32.
    """

    traits = Traits(GOSSIP, shards="elements")

    def advance(self, comm: Communicator, s: State, d: Any) -> State:
        """Return the next state of a bucket, from the optimizer's step d at ``s.x``."""
        return self.algorithm.step(comm, s, lambda x: d)  # type: ignore[arg-type]

    def init(self, r: Replica) -> State:
        """Return the algorithm's initial state for the whole model, starting at x.

        The algorithm's ``init`` runs on a single element, only to show its fields. A field that is
        the starting point becomes a copy of the model, and any other is repeated for each bucket.
        """
        x = r.snapshot()
        probe_state = self.algorithm.init(r.comm, point := _open(x[0].flat[:1]), None)  # type: ignore[arg-type]
        fields = {
            name: x.copy() if value is point else [value] * len(_spans(r))
            for name, value in probe_state.items()
            if name != "x"
        }
        return State(x=x, **fields)

    def step(self, r: Replica, s: State) -> State:
        """Take the optimizer's step, and pass it to the algorithm as the gradient d, by buckets."""
        r.descend()
        for k, span in enumerate(_spans(r)):
            x = span.read(s.x)
            model = span.read(r.x)
            # d is the old point minus the stepped model. The model began at x rounded to its dtype,
            # so x is rounded too, or that rounding would count as a part of the step.
            d = _open(x.to(model.dtype).to(x.dtype) - model)
            self._advance_bucket(r, s, k, span, d)
            span.write(r.x, span.read(s.x))
        r.changed()
        return s

    def _advance_bucket(self, r: Replica, s: State, k: int, span: BucketSpan, d: Any) -> None:
        """Take the algorithm's step on bucket k, and write its part of the state in place."""
        # A field is either a list with one value per bucket, or a vector laid out like the model.
        part = {n: v[k] if isinstance(v, list) else _open(span.read(v)) for n, v in s.items()}
        new = self.advance(r.comm, State(**part), d)
        for name, field in s.items():
            if isinstance(field, list):
                field[k] = new[name]
            else:
                # The algorithm returns a vector as Buckets with one buffer, or as a NumPy array.
                value = new[name]
                span.write(
                    field, value[0].flat if type(value) is Buckets else torch.as_tensor(value)
                )

    def iterate(self, r: Replica, s: State) -> Buckets:
        """Return the model."""
        return r.x

    def saved(self, r: Replica, s: State) -> dict[str, Any]:
        """Return the state."""
        return dict(s)

    def restored(self, r: Replica, saved: dict[str, Any]) -> State:
        """Return the saved state; format 1 has the algorithm's state of the whole model."""
        # Only format 1, a saved ReplayState, has this key.
        if "answers" not in saved:
            return State(**saved)
        # It was saved before the algorithm had a state.
        if saved["state"] is None:
            return self.init(r)
        sizes = [_flat.numel(bucket) for bucket in r.x]

        def converted(name: str, value: Any) -> Any:
            # The push-sum weight is a scalar, of which each bucket now has its own.
            if name == "w":
                return [value] * len(_spans(r))
            if isinstance(value, Buckets):
                return value.copy()
            # A flat vector: split it into the model's buffers, padded and in at least float32.
            return _flat.widen(_flat.pad(torch.tensor(value).split_with_sizes(sizes), r.x))

        return State(**{name: converted(name, value) for name, value in saved["state"].items()})


def _spans(r: Replica) -> list[BucketSpan]:
    return split_evenly(r.x, max(_SMALLEST, r.x.nbytes // _COUNT))


def _open(flat: torch.Tensor) -> np.ndarray[Any, Any] | Buckets:
    """Return a tensor, without a copy, as an array that algorithms compute with."""
    return flat.numpy() if flat.is_cpu else _flat.as_buckets([flat])
