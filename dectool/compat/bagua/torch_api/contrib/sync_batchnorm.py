"""Batch normalization over all ranks."""

from __future__ import annotations

from typing import Any

import torch

from dectool._training._batch_norm import sync_batch_norm


class SyncBatchNorm(torch.nn.SyncBatchNorm):
    """PyTorch's class of this name, which here also works on CPUs."""

    def forward(self, input: torch.Tensor) -> torch.Tensor:
        """Normalize a batch of shape (N, C, ...)."""
        return super().forward(input) if input.is_cuda else sync_batch_norm(self, input)

    @classmethod
    def convert_sync_batchnorm(cls, module: Any, process_group: Any = None) -> Any:
        """Return a model with this class in place of its batch normalization layers."""
        converted = super().convert_sync_batchnorm(module, process_group)  # type: ignore[no-untyped-call]
        for layer in converted.modules():
            if type(layer) is torch.nn.SyncBatchNorm:
                layer.__class__ = cls
        return converted
