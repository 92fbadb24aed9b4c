"""Gradient buckets for native NCCL collectives, whose memory, views and calls are made once.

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
        replica: The replica.
        comm: The ranks to average over.
        groups: The span of each group of adjacent buckets that share an all-reduce.
        options: The options of the reduction, for which :meth:`fits` must be true.
        fused: Whether the flags are in front of the first bucket instead.
    """

    def __init__(
        self,
        replica: FlatModel,
        comm: Communicator,
        groups: Mapping[range, BucketSpan],
        options: MeanOptions,
        *,
        fused: bool,
    ) -> None:
        """Allocate gradient buckets that NCCL all-reduces in place in every step."""
        trained = replica.trained
        cast_dtype = (
            getattr(torch, options.compressor.dtype)
            if isinstance(options.compressor, Cast)
            else None
        )
        # One flag per parameter tells whether it has a gradient. The flags use this separate
        # bucket, unless they are `fused` into the front of the first bucket.
        flags = trained[0].new_empty(len(trained), dtype=torch.float32)
        self.flags = PersistentBucket(comm, flags, [flags])
        self.buckets = {}
        for members, span in groups.items():
            num_flags = len(trained) if fused and 0 in members else 0
            flat = replica.x[span.buffer].flat.new_empty(num_flags + span.numel, dtype=cast_dtype)
            self.buckets[members] = PersistentBucket(
                comm, flat, _split(replica, span, flat[num_flags:])
            )

    @staticmethod
    def fits(replica: FlatModel, comm: Communicator, options: MeanOptions) -> bool:
        """Return whether each bucket's mean is one all-reduce of NCCL; collective."""
        dtypes = {p.dtype for p in replica.trained}
        C = options.compressor
        # NCCL can sum real floats, also after a cast, but no other compressed form.
        if C is None:
            is_plain_sum = all(dtype.is_floating_point for dtype in dtypes)
        else:
            is_plain_sum = type(C) is Cast and dtypes <= {torch.float32, getattr(torch, C.dtype)}
        is_one_call = is_plain_sum and options.algorithm == "auto" and not options.error_feedback
        return is_one_call and _supports_groups(replica, comm)


@final
class CompressedGroup:
    """Adjacent buckets whose compressed means share their launches and transfers.

    Args:
        replica: The replica.
        comm: The ranks to average over.
        span: The elements of all the buckets.
        sizes: The number of elements of each.
        options: The options of the reduction, for which :meth:`fits` must be true.

    Attributes:
        span: The argument.
        flat: Holds the gradients, and then their means.
        views: A view of it for each parameter, in the parameter's shape unless it is partial.
        start: See :func:`._stages.prepare_compressed_mean`.
    """

    def __init__(
        self,
        replica: FlatModel,
        comm: Communicator,
        span: BucketSpan,
        sizes: Sequence[int],
        options: MeanOptions,
    ) -> None:
        """Allocate the memory of the gradients, and prepare their mean."""
        assert options.compressor is not None
        self.span = span
        model = replica.x[span.buffer].flat
        self.flat = model.new_empty(span.numel, dtype=_input_dtype(model.dtype, options))
        self.views = _split(replica, span, self.flat)
        self.start = _stages.prepare_compressed_mean(
            comm, self.flat, sizes, options.compressor, feedback=options.error_feedback
        )

    @staticmethod
    def serves(replica: FlatModel, comm: Communicator, options: MeanOptions) -> bool:
        """Return whether the mean is flat and has kernels, as far as the options tell."""
        C = options.compressor
        # NCCL itself can sum a cast without error feedback.
        if C is None or (isinstance(C, Cast) and not options.error_feedback):
            return False
        is_flat = comm._operations.placement is None or options.algorithm == "flat"
        return is_flat and _list_dtypes(replica, options) <= {*C.device_dtypes}

    @staticmethod
    def fits(replica: FlatModel, comm: Communicator, options: MeanOptions) -> bool:
        """Return whether it :meth:`serves`, and these GPUs can run it; collective."""
        return (
            CompressedGroup.serves(replica, comm, options)
            and _supports_groups(replica, comm)
            and bool(resident_with(options.compressor))
        )


def _supports_groups(replica: FlatModel, comm: Communicator) -> bool:
    """Return whether the model is on a GPU, and NCCL's collectives reach any other ranks."""
    if comm.size == 1:
        return replica.on_device and comm._operations.all_have_devices()
    return has_native_collectives(replica, comm)


def _split(replica: FlatModel, span: BucketSpan, flat: torch.Tensor) -> list[torch.Tensor]:
    """Return a view of a span's elements for each parameter, in its shape unless partial."""
    parts = flat.split_with_sizes([stop - start for _, start, stop in span.parts])
    parameters = [replica.trained[part.parameter] for part in span.parts]
    return [
        view_like(part, p) if part.numel() == p.numel() else part
        for part, p in zip(parts, parameters, strict=True)
    ]


def _input_dtype(dtype: torch.dtype, options: MeanOptions) -> torch.dtype:
    """Return the dtype that the compressor gets: errors are kept in at least float32."""
    return torch.promote_types(dtype, torch.float32) if options.error_feedback else dtype


def _list_dtypes(replica: FlatModel, options: MeanOptions) -> set[str]:
    return {str(_input_dtype(x.dtype, options)).removeprefix("torch.") for x in replica.x.flats}
