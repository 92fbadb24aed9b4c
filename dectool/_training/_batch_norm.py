"""``SyncBatchNorm`` on CPUs, where PyTorch has none. It imports PyTorch: import it lazily."""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist


def sync_batch_norm(layer: Any, x: torch.Tensor) -> Any:
    """Normalize a batch of shape (N, C, ...) with the statistics of all ranks' batches."""
    alone = not dist.is_initialized() or dist.get_world_size(layer.process_group) == 1
    if alone or not layer.training:
        return torch.nn.BatchNorm1d.forward(layer, x)
    dims, shape = [0, *range(2, x.dim())], (1, -1) + (1,) * (x.dim() - 2)
    y = x if x.dtype == torch.float64 else x.float()
    # Sums of squares cancel unless they are added in double precision.
    count = y.numel() // y.shape[1]
    variance, mean = torch.var_mean(y, dims, correction=0) if count else (y.sum(dims),) * 2
    variance, mean = variance.double(), mean.double()
    sums = count * torch.cat([mean, variance + mean * mean, mean.new_ones(1)])
    sums = SyncBatchNormSum.apply(sums, dist.ReduceOp.SUM, layer.process_group)
    total = sums[-1].item()
    mean, square = (sums[:-1] / total).chunk(2)
    mean, variance = mean.to(y.dtype), (square - mean * mean).clamp_min(0).to(y.dtype)
    if layer.track_running_stats and layer.running_mean is not None:
        with torch.no_grad():
            batches = layer.num_batches_tracked.add_(1).item()
            rate = 1 / batches if layer.momentum is None else layer.momentum
            unbiased = variance * total / max(1.0, total - 1)
            layer.running_mean.lerp_(mean.to(layer.running_mean.dtype), rate)
            layer.running_var.lerp_(unbiased.to(layer.running_var.dtype), rate)
    scale = (variance + layer.eps).rsqrt()
    scale = scale if layer.weight is None else scale * layer.weight
    y = (y - mean.view(shape)) * scale.view(shape)
    return (y if layer.bias is None else y + layer.bias.view(shape)).to(x.dtype)


class DifferentiableAllReduce(torch.autograd.Function):
    """A differentiable reduction over the ranks of a group."""

    @staticmethod
    def forward(ctx: Any, x: torch.Tensor, op: Any, group: Any) -> torch.Tensor:
        """Return the reduction."""
        ctx.op, ctx.group = op, group
        dist.all_reduce(total := x.clone(), op, group)
        return total

    @staticmethod
    def backward(ctx: Any, *gradients: torch.Tensor) -> Any:
        """Reduce the gradients in the same way."""
        return DifferentiableAllReduce.apply(gradients[0], ctx.op, ctx.group), None, None


class SyncBatchNormSum(torch.autograd.Function):
    """The sum of a layer's statistics, whose name on the stack tells a report what it is for."""

    @staticmethod
    def forward(ctx: Any, x: torch.Tensor, op: Any, group: Any) -> torch.Tensor:
        """Return the reduction."""
        return DifferentiableAllReduce.forward(ctx, x, op, group)

    @staticmethod
    def backward(ctx: Any, *gradients: torch.Tensor) -> Any:
        """Reduce the gradients in the same way."""
        return DifferentiableAllReduce.backward(ctx, *gradients)
