"""Buckets of parameters of one shape, which a GPU processes as one tensor with a leading axis."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from dectool._training._torch_compat import copy_all
from dectool.optim._params._chunks import group_tensors
from dectool.optim._params._spans import COUNT
from dectool.optim._pipeline._gather import Parts
from dectool.optim._replica import Replica


class TensorStack(NamedTuple):
    """Some trained parameters of equal shape, strides and dtype.

    Attributes:
        parameter: The first.
        indices: Their indices among the trained parameters.
        message_indices: Their indices in a message, which omits empty parameters.
    """

    parameter: Tensor
    indices: list[int]
    message_indices: list[int]

    @staticmethod
    def of(r: Replica, *, fused: bool) -> list[TensorStack]:
        """Return the stacks of a model; unless ``fused``, each is one parameter."""
        keys = {i: (p.shape, p.stride(), p.dtype) for i, p in enumerate(r.trained) if p.numel()}
        message_indices = {i: position for position, i in enumerate(keys)}
        nbytes = min(r.auto_bytes, r.x.nbytes // COUNT) if fused else 0
        return [
            TensorStack(r.trained[group[0]], group, [message_indices[i] for i in group])
            for group in group_tensors(r.trained, keys, nbytes)
        ]

    def read(self, x: Sequence[Tensor]) -> Tensor:
        """Return these of an array's views as one flat tensor on the model's device."""
        views = [x[i] for i in self.indices]
        return (torch.cat(views) if len(views) > 1 else views[0]).to(self.parameter.device)

    def write(self, x: Sequence[Tensor], flat: Tensor) -> None:
        """Copy a result of :meth:`read` back, unless it is a view."""
        views = [x[i] for i in self.indices]
        if flat.data_ptr() != views[0].data_ptr():
            copy_all(views, flat.to(views[0].device).chunk(len(views)))

    def view(self, flat: Tensor) -> Tensor:
        """Return a result of :meth:`read` with shape (tensors, *parameter.shape)."""
        p = self.parameter
        return flat.as_strided((len(self.indices), *p.shape), (p.numel(), *p.stride()))

    def collect(self, message: Parts) -> list[Tensor]:
        """Stack the arrays that a message has for these parameters, before their last axis."""
        fields = zip(*(message[i] for i in self.message_indices), strict=True)
        return [torch.stack(arrays, -2).to(self.parameter.device) for arrays in fields]
