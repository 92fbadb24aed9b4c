"""The mean over all ranks: exact or compressed, flat or hierarchical, with error feedback."""

from __future__ import annotations

import abc
import warnings
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal, cast, final

import torch

from dectool.algorithms import State
from dectool.communicator import Communicator, Request
from dectool.communicator.arrays._buckets import Buckets
from dectool.compression import Compressor
from dectool.compression._relative_error import measure_error
from dectool.optim._params import _flat
from dectool.optim._params._spans import BucketSpan, split_by_tensors
from dectool.optim._pipeline import _stages
from dectool.optim._pipeline._exchange import Exchange, FlatModel

ERRORS: Mapping[str, Literal["local", "counter"]] = {"error": "local", "draws": "counter"}
"""Kinds of the state of error feedback; ``mean_error`` is reset by every event."""


@final
@dataclass(frozen=True)
class MeanOptions:
    """How a mean is computed; see :class:`dectool.optim.AllReduce`."""

    algorithm: str = "auto"
    compressor: Compressor | None = None
    error_feedback: bool = False
    overlap: bool = True
    reorder: bool = True


def init_errors(r: FlatModel) -> State:
    """Return the state of error feedback, at zero."""
    return State(error=r.zeros(), mean_error=[], draws=0)


def check_feedback(
    who: str, r: FlatModel, C: Compressor | None, spans: Sequence[BucketSpan], remedy: str = "use"
) -> None:
    """Warn on rank 0 if a compressor is too coarse for error feedback in these buckets."""
    block = max((span.numel for span in spans), default=0) // r.comm.size
    # Only unbiased compressors scale their values up. A dry run has no values to diverge.
    if C is None or not (C.unbiased and block) or r.trained[0].is_meta:
        return
    if r.comm.rank == 0 and (error := measure_error(C, block)) >= 1:
        warnings.warn(
            f"{who}: compressor={C.name!r} has a relative error of {error:.0%} on this model, so "
            f"error feedback will diverge; {remedy} a more accurate compressor, such as "
            "'qsgd:7,norm=max,block=64'",
            RuntimeWarning,
            stacklevel=1,
        )


def restore_errors(r: FlatModel, saved: dict[str, Any]) -> State:
    """Return a saved state, with the errors of error feedback on the model's device.

    ``error`` is this rank's compression error, and ``mean_error`` that of its block of each
    bucket's mean. Checkpoints of format 1 hold both under "errors", as pairs of NumPy arrays.
    """
    if "errors" in saved:
        own_errors, mean_errors = zip(*saved["errors"], strict=True)
        error = _flat.pad([torch.from_numpy(array) for array in own_errors], r.x)
        saved = {"error": error, "mean_error": mean_errors, "draws": saved["draws"]}
    # The state has no error feedback.
    if "mean_error" not in saved:
        return State(**saved)
    device = r.trained[0].device
    errors = [None if e is None else torch.as_tensor(e).to(device) for e in saved["mean_error"]]
    return State(**{**saved, "mean_error": errors})


class Mean(Exchange):
    """Averages buckets that subclasses read and write.

    Args:
        r: The replica.
        comm: The ranks to average over.
        how: The reduction.
        s: State, with the fields of :func:`init_errors` for error feedback.
        error: Receives the next errors; may be ``s.error``.
        spans: See :class:`Exchange`, as for ``blocking`` and ``order``.
    """

    def __init__(
        self,
        r: FlatModel,
        comm: Communicator,
        how: MeanOptions,
        s: State,
        error: Buckets | None,
        spans: Sequence[BucketSpan],
        *,
        blocking: bool,
        order: Sequence[int] | None = None,
    ) -> None:
        """Prepare one average over all ranks, bucket by bucket."""
        super().__init__(spans, blocking=blocking, order=order)
        # The step number, from which a random compressor gets new random numbers in each step.
        self._k = r.k
        self._comm = comm
        self._how = how
        self._s = s
        # Receives this rank's next compression errors; None without error feedback.
        self._error = error
        # The error of compressing each bucket's mean; dropped if the number of buckets has changed.
        self._mean_error: list[Any] = [None] * len(spans)
        if error is not None and len(s.mean_error) == len(spans):
            self._mean_error[:] = s.mean_error

    @abc.abstractmethod
    def read(self, k: int) -> torch.Tensor:
        """Return the values of bucket k, in memory that may be overwritten."""

    @abc.abstractmethod
    def add(self, k: int, error: torch.Tensor, out: torch.Tensor) -> None:
        """Write the values of bucket k plus their error to ``out``, which may be ``error``."""

    @abc.abstractmethod
    def write(self, k: int, mean: torch.Tensor) -> None:
        """Store the mean of bucket k."""

    def borrow(self, k: int) -> tuple[torch.Tensor, list[torch.Tensor] | None]:
        """Return ``x`` and ``parts`` of bucket k for ``_stages.mean``."""
        return self.read(k), None

    def _first_draw(self, k: int) -> int:
        """Return the number of bucket k's first call of a random compressor, new in each step.

        With error feedback a bucket takes n + 1 numbers, for n ranks.
        """
        if self._error is None:
            return self._k * len(self.spans) + k
        return int(self._s.draws) + k * (self._comm.size + 1)

    def start(self, k: int) -> Request[Any]:
        """Start the mean of bucket k; with error feedback, that of its values plus their errors."""
        comm = self._comm
        how = self._how
        span = self.spans[k]
        draws = self._first_draw(k)
        if self._error is None:
            # With `parts`, the values are sent from those tensors, and x only receives the mean.
            x, parts = self.borrow(k)
            return _stages.mean(
                comm, x, how.algorithm, how.compressor, draws, blocking=self.blocking, parts=parts
            )
        assert how.compressor is not None
        z = span.read(self._error)
        self.add(k, span.read(self._s.error), z)
        return _stages.mean_with_feedback(
            comm,
            z,
            self._mean_error[k],
            how.compressor,
            draws,
            hierarchical=how.algorithm in ("auto", "hierarchical"),
            blocking=self.blocking,
            # The ranks that were alive when this error arose; apply() notes them on the tensor.
            owners=getattr(self._mean_error[k], "owners", None),
        )

    def apply(self, k: int, result: Any) -> None:
        """Store the mean of bucket k, and its errors.

        ``result`` holds the mean and, with error feedback, this rank's compression error and the
        error of its block of the mean.
        """
        self.write(k, result[0])
        if self._error is not None:
            self.spans[k].write(self._error, result[1])
            self._mean_error[k] = result[2]
            # The blocks depend on which ranks are alive. Note those on the tensor, so that the next
            # mean drops this error if they have changed.
            if result[2] is not None and self._comm._operations.survives:
                result[2].owners = self._comm.members

    def state(self) -> State:
        """Finish the exchange, and return the next state."""
        self.wait()
        if self._error is None:
            return self._s
        # Advance the count of compressor calls past those that start() has used.
        draws = self._s.draws + len(self.spans) * (self._comm.size + 1)
        return self._s.replace(error=self._error, mean_error=self._mean_error, draws=draws)


@final
class InPlaceMean(Mean):
    """Replaces each bucket of ``x`` by its mean."""

    x: Buckets

    def read(self, k: int) -> torch.Tensor:
        return self.spans[k].read(self.x)

    def add(self, k: int, error: torch.Tensor, out: torch.Tensor) -> None:
        torch.add(error, self.read(k), out=out)

    def write(self, k: int, mean: torch.Tensor) -> None:
        self.spans[k].write(self.x, mean)


@final
class _WholeBufferMean(Mean):
    """One all-reduce for each dtype, in place and with the padding."""

    x: Buckets

    def read(self, k: int) -> torch.Tensor:
        flat: torch.Tensor = self.x[self.spans[k].buffer].flat
        return flat

    def add(self, k: int, error: torch.Tensor, out: torch.Tensor) -> None:
        raise AssertionError("an exact mean has no error")

    def write(self, k: int, mean: torch.Tensor) -> None:
        if mean.data_ptr() != self.read(k).data_ptr():
            self.read(k).copy_(mean)


def start_average(
    r: FlatModel,
    x: Buckets,
    compressor: Compressor | None = None,
    s: State | None = None,
    *,
    later: bool = True,
) -> Mean:
    """Start an :func:`average` of ``x`` in place, and return the exchange to wait for.

    ``later`` tells whether the program computes before it waits.
    """
    # An exact mean that overlaps on GPUs is sent as one message per dtype. NCCL starts the kernels
    # of all communicators in order, so later ones, within the node or of the script, would wait
    # until the last bucket of a slow exchange has started.
    on_gpus = later and r.on_device and r.comm._operations.has_native_collectives([x[0].opened(0)])
    # Without data, one message has the same time and bytes, and is faster to simulate.
    is_unbucketed = compressor is None and (on_gpus or x[0].flat.is_meta)
    spans = split_by_tensors(x, None) if is_unbucketed else r.spans
    s = State() if s is None else s
    how = MeanOptions(compressor=compressor)
    # Error feedback applies only if the state has an "error" field.
    error = None if compressor is None else s.get("error")
    # If the caller waits at once, one bucket at a time needs the least memory. Buckets are then in
    # flight together only where that is faster (`concurrent`).
    blocking = not later and (len(spans) == 1 or not r.concurrent)
    mean_class = _WholeBufferMean if is_unbucketed and on_gpus else InPlaceMean
    mean = mean_class(r, r.comm, how, s, error, spans, blocking=blocking)
    mean.x = x
    return mean.post_all()


def average[S: State](
    r: FlatModel, x: Buckets, compressor: Compressor | None = None, s: S | None = None
) -> S:
    """Average a model-shaped buffer over all ranks, in place.

    Args:
        r: The replica.
        x: The array.
        compressor: Compressor of the messages between nodes.
        s: A state with the fields of :func:`init_errors`, for error feedback in place.

    Returns:
        The next state.
    """
    return cast(S, start_average(r, x, compressor, s, later=False).state())
