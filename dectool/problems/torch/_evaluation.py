"""The loss and the accuracy of one model on pairs of tensors, in passes that fit into memory."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any

import torch

from dectool._device_arrays._placement import is_device_array
from dectool._utils._types import T
from dectool.problems._arrays import FloatArray
from dectool.problems.torch._accuracy import count_correct, count_labeled, mask_ignored
from dectool.problems.torch._batches import copy_batch
from dectool.problems.torch._gpu_memory import Footprint, list_output_sizes, run_with_size
from dectool.problems.torch._model_copies import PLAIN_SAMPLES, Copies, limit_threads, to_tensor
from dectool.problems.torch._replica import Typical, uses_batch_statistics

_SAMPLES = 4096
"""Maximum number of samples in one forward pass on the CPU, of a model that ``vmap`` serves."""
_LARGE_OUTPUT = 1 << 27
"""Size of a layer's output from which such a pass is split, into a quarter of that [byte]."""
_LIVE_OUTPUTS = 6
"""Outputs of layers that exist at a time in a pass without gradients, with the loss's copies."""


def evaluate(
    copies: Copies,
    x: Any,
    chunks: Iterable[Sequence[torch.Tensor]],
    count: int,
    typical: Typical,
    weights: FloatArray | None = None,
) -> tuple[float, float]:
    """Return the loss of one model, and its accuracy (NaN if it is not a classifier).

    Args:
        copies: The model and its loss, on the device of x.
        x: Parameters, (dim,).
        chunks: The samples, in one or more parts.
        count: Their number m.
        typical: Returns the passes for running statistics.
        weights: Weight of each sample's loss, (m,); default: 1 / m.
    """
    device = copies.forward.device
    if weights is None:
        factors = torch.full((count,), 1.0 / count, dtype=torch.float64, device=device)
    else:
        factors = to_tensor(weights, x)
    most = PLAIN_SAMPLES if copies.is_plain else _SAMPLES
    sums = torch.zeros(3, dtype=torch.float64, device=device)
    first = 0
    threads = limit_threads(min(count, most) * x.size)
    with torch.no_grad(), threads, copies.open_evaluation(x, typical) as forward:
        for chunk in chunks:
            length = len(chunk[0])
            add = partial(
                _add_scores, copies, forward, sums, chunk, factors[first : first + length]
            )
            if is_device_array(x):
                sums = run_evaluation(copies, x, add, length)
            else:
                most = _limit_samples(copies, chunk[0], most)
                sums = add(most)
            first += length
    loss, right, labeled = sums.tolist()
    return loss, right / max(1.0, labeled)


def run_evaluation(copies: Copies, like: Any, work: Callable[[int], T], count: int) -> T:
    """Return ``work(size)``, which evaluates ``count`` samples in passes on a device."""
    layers: Iterable[Any] = copies.template.modules()
    if any(uses_batch_statistics(layer) and not layer.track_running_stats for layer in layers):
        count = min(count, PLAIN_SAMPLES)  # the results depend on the size, so it is the CPU's
    widest = copies.findings.activations.widest
    sample = Footprint(_LIVE_OUTPUTS * widest, widest)
    safe = 2 * (like.owner.batch_size or PLAIN_SAMPLES)  # no gradients are needed
    return run_with_size(like.owner, "samples per evaluation pass", work, count, sample, safe)


def _add_scores(
    copies: Copies,
    forward: Any,
    sums: torch.Tensor,
    chunk: Sequence[torch.Tensor],
    factors: Any,
    size: int,
) -> torch.Tensor:
    """Return ``sums`` plus the weighted loss, and the numbers of correct and of labeled samples."""
    findings = copies.findings
    for inputs, targets, weights in zip(*(a.split(size) for a in (*chunk, factors)), strict=True):
        inputs, targets = copy_batch((inputs, targets), sums.device)
        outputs = forward(inputs)
        loss = copies.compute_each_loss(outputs, targets).double() @ weights
        labels = mask_ignored(targets, findings.padding)
        right = count_correct(outputs, labels, copies.compute_each_loss, findings.threshold)
        if not isinstance(right, torch.Tensor):
            right = torch.full_like(loss, right)
        sums = sums + torch.stack([loss, right, count_labeled(labels).double()])
    return sums


def _limit_samples(copies: Copies, inputs: torch.Tensor, most: int) -> int:
    """Return the samples of a pass: fewer than ``most`` if that would take hundreds of MB."""
    if min(most, len(inputs)) <= PLAIN_SAMPLES:
        return most
    if (shape := inputs.shape[1:]) not in copies.widest_outputs:
        with list_output_sizes(copies.template, 2) as sizes:
            copies.template(inputs[:2].clone())
        copies.widest_outputs[shape] = max([inputs[0].nbytes, *sizes])
    widest = copies.widest_outputs[shape]
    is_large = min(most, len(inputs)) * widest >= _LARGE_OUTPUT
    return max(8, _LARGE_OUTPUT // (4 * widest)) if is_large else most
