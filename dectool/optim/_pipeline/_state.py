"""What the pipeline keeps for one model from step to step."""

from __future__ import annotations

import dataclasses
from typing import Any, final

from dectool.communicator import Communicator
from dectool.optim._pipeline._deferred import DeferredAverage
from dectool.optim._pipeline._exchange import FlatModel
from dectool.optim._pipeline._gradients import GradientBuckets
from dectool.optim._pipeline._mean import MeanOptions
from dectool.optim._pipeline._speculation import Speculation


@final
class Pipeline:
    """The buckets of a model's gradients, and the exchange that its last step left in flight.

    Args:
        comm: All ranks that train the model.
    """

    def __init__(self, comm: Communicator) -> None:
        """Hold a model's communication state between steps; all of it is created on demand."""
        self.comm = comm
        # The gradient buckets that the backward pass fills.
        self.buckets: GradientBuckets | None = None
        # Completes an average of the models during the next forward pass.
        self.deferred: DeferredAverage | None = None
        # Starts the exchange of the next step during its backward pass.
        self.speculation: Speculation | None = None
        # Tensors that a strategy has uploaded to the GPU once, and that no checkpoint needs.
        self.constants: dict[Any, Any] = {}
        # Buckets that are sent after the backward pass, by communicator, size and options.
        self._after_backward: dict[Any, GradientBuckets] = {}

    def get_buckets(
        self, r: FlatModel, comm: Communicator, most: int | str | None, how: MeanOptions
    ) -> GradientBuckets:
        """Return the buckets for some arguments of :class:`GradientBuckets`.

        Only buckets of limited size among all ranks are filled during the backward pass.
        """
        if most is not None and comm is self.comm:
            self.buckets = self.buckets or GradientBuckets(r, comm, most, how)
            return self.buckets
        # All others are sent after the backward pass, and cached by their arguments.
        key = comm, most, dataclasses.replace(how, overlap=False)
        if key not in self._after_backward:
            self._after_backward[key] = GradientBuckets(r, *key)
        buckets = self._after_backward[key]
        buckets.replica = r  # Replica.among() returns a new replica in each step
        return buckets

    def discard(self) -> None:
        """Forget the gradients that backward passes have reported."""
        if self.buckets is not None:
            self.buckets.discard()

    def lay_out(self) -> None:
        """Follow a change of the trained parameters."""
        self._after_backward.clear()
        self.speculation = None
        if self.buckets is not None:
            self.buckets.lay_out()
