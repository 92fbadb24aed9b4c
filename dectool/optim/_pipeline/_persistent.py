"""Gradient buckets for NCCL's own all-reduce, whose memory, views and calls are made once.

A GPU can finish a step sooner than Python derives them, and would then wait for the host.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import final

import torch

from dectool._utils._torch_compat import copy_all
from dectool.communicator import Communicator, Request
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
