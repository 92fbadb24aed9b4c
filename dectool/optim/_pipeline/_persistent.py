"""Gradient buckets for NCCL's own collectives, whose memory, views and calls are made once.

A GPU can finish a step sooner than Python derives them, and would then wait for the host.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import final

import torch

from dectool._training._torch_compat import copy_all
from dectool.communicator import Communicator, Request
from dectool.communicator.arrays._devices import resident_with
from dectool.compression import Cast
from dectool.optim._params._parameters import view_like
from dectool.optim._params._spans import BucketSpan
from dectool.optim._pipeline import _stages
from dectool.optim._pipeline._exchange import FlatModel, has_native_collectives
from dectool.optim._pipeline._mean import MeanOptions


@final
class PersistentBucket:
    """A flat tensor, and the all-reduce that replaces it by its mean.

    Args:
        comm: The ranks.
        flat: The tensor.
        parameters: The parameters whose gradients it holds; none for a part of one.
        flags: Number of elements in front of the gradients.

    Attributes:
        parameters: The argument.
        flags: The elements in front.
        views: The others, in the shapes of the parameters.
    """

    def __init__(
        self,
        comm: Communicator,
        flat: torch.Tensor,
        parameters: Sequence[torch.Tensor] = (),
        flags: int = 0,
    ) -> None:
        """Prepare a reusable all-reduce of ``flat``, and views of its parts."""
        self._flat = flat
        self.parameters = parameters
        # The leading elements tell which gradients exist. The rest holds the gradients: one view
        # per parameter, or a single flat view if the bucket is only a part of a parameter.
        self.flags = flat[:flags]
        self.views = [flat[flags:]]
        if parameters:
            parts = flat[flags:].split_with_sizes([p.numel() for p in parameters])
            self.views = [view_like(*pair) for pair in zip(parts, parameters, strict=True)]
        # A divisor of shape (1,), unlike a scalar, makes half precision divide in float32, as all
        # other means do.
        self._size = torch.full((1,), comm.size, dtype=torch.float32, device=flat.device)
        self._start_sum = _stages.prepare_sum(comm, flat)

    def start(self, values: list[torch.Tensor]) -> Request[list[torch.Tensor]]:
        """Copy tensors to the views, and start the mean; dividing first avoids an overflow."""
        copy_all(self.views, values)
        self._flat.div_(self._size)
        return self._start_sum()


@final
class PersistentBuckets:
    """The buckets of a model's gradients, and one for the flags that tell which exist.

    Args:
        r: The replica.
        comm: The ranks to average over.
        spans: The buckets.
        how: The reduction, which must be one that :meth:`fits`.
        fused: Whether the flags are in the first bucket instead.
    """

    def __init__(
        self,
        r: FlatModel,
        comm: Communicator,
        spans: Sequence[BucketSpan],
        how: MeanOptions,
        *,
        fused: bool,
    ) -> None:
        """Allocate gradient buckets that NCCL all-reduces in place in every step."""
        trained = r.trained
        cast_dtype = (
            getattr(torch, how.compressor.dtype) if isinstance(how.compressor, Cast) else None
        )
        # One flag per parameter tells whether it has a gradient. The flags have this bucket of
        # their own, unless they are `fused` into the front of the first bucket.
        self.flags = PersistentBucket(comm, trained[0].new_empty(len(trained), dtype=torch.float32))
        self.buckets = []
        for k, span in enumerate(spans):
            parameters = [trained[part.parameter] for part in span.parts]
            num_flags = len(trained) if fused and k == 0 else 0
            flat = parameters[0].new_empty(num_flags + span.numel, dtype=cast_dtype)
            # A bucket that holds only a part of a parameter has one flat view.
            has_whole_parameters = span.numel == sum(p.numel() for p in parameters)
            self.buckets.append(
                PersistentBucket(comm, flat, parameters if has_whole_parameters else (), num_flags)
            )

    @staticmethod
    def fits(r: FlatModel, comm: Communicator, how: MeanOptions) -> bool:
        """Return whether each bucket's mean is one all-reduce of NCCL; all ranks ask together."""
        dtypes = {p.dtype for p in r.trained}
        C = how.compressor
        # NCCL can sum real floats, also after a cast, but no other compressed form.
        if C is None:
            is_plain_sum = all(dtype.is_floating_point for dtype in dtypes)
        else:
            is_plain_sum = type(C) is Cast and dtypes <= {torch.float32, getattr(torch, C.dtype)}
        is_one_call = is_plain_sum and how.algorithm == "auto" and not how.error_feedback
        return is_one_call and has_native_collectives(r, comm)


@final
class CompressedGroup:
    """Adjacent buckets whose compressed means share their launches and transfers.

    Args:
        r: The replica.
        comm: The ranks to average over.
        span: The elements of all the buckets.
        sizes: The number of elements of each.
        how: The reduction, which must be one that :meth:`fits`.

    Attributes:
        span: The argument.
        flat: Holds the gradients, and then their means.
        views: Its part for each parameter, in that one's shape if it is all of it.
        start: See :func:`._stages.prepare_compressed_mean`.
    """

    def __init__(
        self,
        r: FlatModel,
        comm: Communicator,
        span: BucketSpan,
        sizes: Sequence[int],
        how: MeanOptions,
    ) -> None:
        """Allocate the memory of the gradients, and prepare their mean."""
        assert how.compressor is not None
        self.span = span
        parameters = [r.trained[part.parameter] for part in span.parts]
        self.flat = parameters[0].new_empty(span.numel, dtype=_sent_as(parameters[0].dtype, how))
        parts = self.flat.split_with_sizes([stop - start for _, start, stop in span.parts])
        self.views = [
            view_like(part, p) if part.numel() == p.numel() else part
            for part, p in zip(parts, parameters, strict=True)
        ]
        self.start = _stages.prepare_compressed_mean(
            comm, self.flat, sizes, how.compressor, feedback=how.error_feedback
        )

    @staticmethod
    def serves(r: FlatModel, comm: Communicator, how: MeanOptions) -> bool:
        """Return whether the mean is flat and has kernels, as far as the options tell."""
        C = how.compressor
        # NCCL itself can sum a cast without error feedback.
        if C is None or (isinstance(C, Cast) and not how.error_feedback):
            return False
        is_flat = comm._operations.placement is None or how.algorithm == "flat"
        return is_flat and _list_dtypes(r, how) <= {*C.device_dtypes}

    @staticmethod
    def fits(r: FlatModel, comm: Communicator, how: MeanOptions) -> bool:
        """Return whether it :meth:`serves`, and these GPUs can run it; all ranks ask together."""
        return (
            CompressedGroup.serves(r, comm, how)
            and has_native_collectives(r, comm)
            and bool(resident_with(how.compressor))
        )


def _sent_as(dtype: torch.dtype, how: MeanOptions) -> torch.dtype:
    """Return the dtype that the compressor gets: errors are kept in at least float32."""
    return torch.promote_types(dtype, torch.float32) if how.error_feedback else dtype


def _list_dtypes(r: FlatModel, how: MeanOptions) -> set[str]:
    return {str(_sent_as(x.dtype, how)).removeprefix("torch.") for x in r.x.flats}
