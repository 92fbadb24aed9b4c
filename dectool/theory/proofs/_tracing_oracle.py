"""The oracle of a trace: each call returns a new signal, and is recorded."""

from __future__ import annotations

from collections.abc import Hashable
from numbers import Real
from typing import Any, NoReturn, final

import numpy as np

from dectool.problems import Oracle
from dectool.theory.proofs._operators import Operator
from dectool.theory.proofs._symbols import Refusal, refusing
from dectool.theory.proofs._tracer import (
    DIM,
    Features,
    TracingCommunicator,
    UnknownSize,
    identify,
    refuse_batch_size,
)


@final
class _Batch:
    """All samples, with their number in the step and their noise at each point."""

    def __init__(self) -> None:
        self.index = 0
        self.noise: dict[Hashable, Any] = {}

    indices = size = property(refuse_batch_size)


@final
class TracingOracle:
    """The gradient of a smooth local function, and the operators that it defines.

    Attributes:
        step: The step number.
        has_prox: Whether the algorithm has asked for the proximal step of a regularizer.
        reads_batch_size: Whether it has read ``batch_size``.
    """

    def __init__(self, comm: TracingCommunicator, features: Features) -> None:
        self._comm = comm
        self._features = features
        self.step = comm.clock
        self.has_prox = False
        self.reads_batch_size = False
        self._batch_size = features.batch_size

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_") or not hasattr(Oracle, name):
            raise AttributeError(name)
        raise Refusal("not linear", f"the step uses grad.{name}")

    @property
    def batch_size(self) -> int | UnknownSize | None:
        """The size of the minibatches, or ``None`` for full gradients."""
        self.reads_batch_size = True
        return self._batch_size

    @batch_size.setter
    def batch_size(self, size: int | UnknownSize | None) -> None:
        self._check_size(size)
        self._batch_size = size

    @property
    def has_given_size(self) -> bool:
        """Whether ``batch_size`` is that of the run."""
        return self._batch_size is self._features.batch_size

    def _check_size(self, size: int | UnknownSize | None) -> None:
        if size is not None and size is not self._features.batch_size:
            self.per_sample()

    def __call__(self, x: Any, batch: Any = None) -> Any:
        if batch is not None and type(batch) is not _Batch:
            self.per_sample()
        gradients = self.full(x)
        if not self._features.noisy:
            return gradients
        batch = batch or _Batch()
        recording = self._comm.recording
        if not batch.noise:
            batch.index = recording.batches
            recording.batches += 1
        noise = []
        for point in np.reshape(x, (-1, DIM)):
            given = point if self._features.minibatches else np.zeros(DIM)
            if (key := identify(given)) not in batch.noise:
                batch.noise[key] = recording.apply(Operator("noise", 0.0, 1.0, batch.index), given)
            noise.append(batch.noise[key])
        return gradients + np.reshape(noise, np.shape(x))

    def full(self, x: Any) -> Any:
        """Return the exact gradient."""
        gradients = [
            self._comm.recording.differentiate(point) for point in np.reshape(x, (-1, DIM))
        ]
        return np.reshape(gradients, np.shape(x))

    def conjugate(self, y: Any, start: Any = None) -> Any:
        """Return the point whose gradient is y."""
        self._check_smooth()
        point = self._comm.recording.new_signal()
        self._comm.recording.record(None, point, y)
        return point

    def prox(self, v: Any, weight: Any) -> Any:
        """Return the point x whose gradient is weight (v - x)."""
        if not all(isinstance(value, Real) and float(value) > 0 for value in np.ravel(weight)):
            raise Refusal("not linear", "the weight of grad.prox is no positive number")
        self._check_smooth()
        point = self._comm.recording.new_signal()
        self._comm.recording.record(None, point, weight * (v - point))
        return point

    def prox_regularizer(self, v: Any, step: Any) -> Any:
        """Return a new signal, or v if the problem has no regularizer."""
        self.has_prox = True
        if not self._features.regularized:
            return v
        if not (isinstance(step, Real) and float(step) > 0):
            raise Refusal("not linear", "the step of grad.prox_regularizer is no positive number")
        return self._comm.recording.apply(Operator("prox", 0.5, 0.5, step=float(step)), v)

    def sample(self, size: int | UnknownSize | None = None, *, client: Any = None) -> _Batch | None:
        """Return the batch of all samples."""
        if client is not None:
            raise Refusal("random", "the step samples from a client")
        self._check_size(size)
        return _Batch() if self._features.noisy else None

    def _check_smooth(self) -> None:
        if self._features.regularized:
            raise Refusal("not linear", "the step inverts a gradient, and there is a regularizer")

    def per_sample(self, *args: Any, **options: Any) -> NoReturn:
        """Refuse: the class says nothing about single samples."""
        raise Refusal("random", "the step selects samples")

    @property
    def samples(self) -> NoReturn:
        """Refuse: the class says nothing about samples."""
        raise Refusal("depends on the rank", "the step reads its number of samples")

    layers = refusing("splits x into layers")
    of = refusing("uses a second problem")
    hessian = hvp = refusing("uses a Hessian")
    value = refusing("uses function values")
