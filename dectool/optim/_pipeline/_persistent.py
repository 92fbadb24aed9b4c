"""Gradient buckets for NCCL's own collectives, whose memory, views and calls are made once.

A GPU can finish a step sooner than Python derives them, and would then wait for the host.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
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
        views: Its parts that hold the values.
    """

    def __init__(self, comm: Communicator, flat: torch.Tensor, views: list[torch.Tensor]) -> None:
        self.flat = flat
        self.views = views
        # A divisor of shape (1,), unlike a scalar, makes half precision divide in float32, as all
        # other means do.
        self._size = torch.full((1,), comm.size, dtype=torch.float32, device=flat.device)
        self._start_sum = _stages.prepare_sum(comm, flat)

    def start(self, values: list[torch.Tensor]) -> Request[list[torch.Tensor]]:
        """Copy tensors to the views, and start the mean; dividing first avoids an overflow."""
        copy_all(self.views, values)
        self.flat.div_(self._size)
        return self._start_sum()


@final
class PersistentBuckets:
    """A bucket for each group of a model's gradients, and one for the flags that tell which exist.

    Args:
        r: The replica.
        comm: The ranks to average over.
        groups: The span of each run of buckets that share an all-reduce.
        how: The reduction, which must be one that :meth:`fits`.
        fused: Whether the flags are in front of the first bucket instead.
    """

    def __init__(
        self,
        r: FlatModel,
        comm: Communicator,
        groups: Mapping[range, BucketSpan],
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
        flags = trained[0].new_empty(len(trained), dtype=torch.float32)
        self.flags = PersistentBucket(comm, flags, [flags])
        self.buckets = {}
        for members, span in groups.items():
            num_flags = len(trained) if fused and 0 in members else 0
            flat = r.x[span.buffer].flat.new_empty(num_flags + span.numel, dtype=cast_dtype)
            self.buckets[members] = PersistentBucket(comm, flat, _split(r, span, flat[num_flags:]))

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
        return is_one_call and _takes_groups(r, comm)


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
        model = r.x[span.buffer].flat
        self.flat = model.new_empty(span.numel, dtype=_sent_as(model.dtype, how))
        self.views = _split(r, span, self.flat)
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
            and _takes_groups(r, comm)
            and bool(resident_with(how.compressor))
        )


def _takes_groups(r: FlatModel, comm: Communicator) -> bool:
    """Return whether the model is on a GPU, and NCCL's own collectives reach any other ranks."""
    if comm.size == 1:
        return r.on_device and comm._operations.all_have_devices()
    return has_native_collectives(r, comm)


def _split(r: FlatModel, span: BucketSpan, flat: torch.Tensor) -> list[torch.Tensor]:
    """Return a view of a span's elements for each parameter, in its shape if it is all of it."""
    parts = flat.split_with_sizes([stop - start for _, start, stop in span.parts])
    parameters = [r.trained[part.parameter] for part in span.parts]
    return [
        view_like(part, p) if part.numel() == p.numel() else part
        for part, p in zip(parts, parameters, strict=True)
    ]


def _sent_as(dtype: torch.dtype, how: MeanOptions) -> torch.dtype:
    """Return the dtype that the compressor gets: errors are kept in at least float32."""
    return torch.promote_types(dtype, torch.float32) if how.error_feedback else dtype


def _list_dtypes(r: FlatModel, how: MeanOptions) -> set[str]:
    return {str(_sent_as(x.dtype, how)).removeprefix("torch.") for x in r.x.flats}
