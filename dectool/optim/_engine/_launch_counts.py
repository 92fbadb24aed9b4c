"""The launches and waits of a step on GPUs, which plans and simulated GPUs charge.

A simulation runs a strategy's code for CPUs, whose operators differ where GPUs take a bucket at
once. These counts are for a float32 model; `tests/cuda/test_step_costs.py` compares them with the
CUDA stub's.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np

from dectool._gpu_work import StepLaunches
from dectool.compression import Cast, Compressor
from dectool.compression._compressor import find_kernel_info
from dectool.optim._params._chunks import group_tensors
from dectool.optim._replica import Replica
from dectool.optim.strategies import _coordinatewise
from dectool.optim.strategies._stacks import TensorStack
from dectool.optim.strategies.all_reduce import AllReduce
from dectool.optim.strategies.diloco import DiLoCo
from dectool.optim.strategies.local_sgd import LocalSGD
from dectool.optim.strategies.one_bit_adam import OneBitAdam
from dectool.optim.strategies.qadam import QAdam
from dectool.optim.strategies.sgp import SGP
from dectool.optim.strategies.sparse_loco import SparseLoCo


def count_launches(strategy: Any, r: Replica, k: int) -> StepLaunches:
    """Return the counts of step k; outside of :data:`COUNTERS`, only the wait of windows."""
    if r.comm.size == 1 or strategy._is_local_step(k):
        return StepLaunches()
    if type(strategy) in COUNTERS:
        return COUNTERS[type(strategy)](strategy, r)
    if not r.windows:
        return StepLaunches()
    every = np.max(getattr(strategy, "every", 1))  # ranks may have their own
    return StepLaunches(waits=int((k + 1) % every == 0))


def _count_means(r: Replica, C: Compressor | None, buckets: int, *, feedback: bool) -> StepLaunches:
    """Count the means of some buckets; see `backends/devices/_mean_plan.py`."""
    if C is None:
        return StepLaunches(buckets)  # a division
    info = find_kernel_info(C.name)
    if info is None or not C.device_dtypes:
        return StepLaunches(4 * buckets, waits=(1 + feedback) * buckets)  # through the host
    kernels = info.count_mean_launches(feedback=feedback)
    # The copy of the result, the upload of generators, and the steps within a node.
    copies = feedback + C.uses_rng + (r.comm._operations.placement is not None) * (1 + 4 * feedback)
    return StepLaunches(buckets * copies, buckets * kernels)


def _add(launches: StepLaunches, operators: int) -> StepLaunches:
    return launches._replace(operators=launches.operators + operators)


def _count_all_reduce(strategy: Any, r: Replica) -> StepLaunches:
    C = strategy.compressor
    feedback = strategy._has_errors
    buckets = strategy._buckets(r)
    spans = buckets.spans
    is_cast = isinstance(C, Cast | None)
    if is_cast and not feedback:  # two copies and a division, also for the flags
        launches = StepLaunches(3 * (len(buckets.merged) + 1))
    elif groups := len(buckets.groups):
        # Copy the gradients in and out, add their errors, look for an overflow, and join the errors
        # of the means. The flags, and the checks of the whole model, take a fixed number.
        operators = groups * (2 + 2 * feedback + 2 * (not is_cast)) + (3 if is_cast else 10)
        launches = _add(_count_means(r, C, groups, feedback=feedback), operators)
    else:
        # Gather the gradients, add their errors, look for an overflow, and copy the mean back.
        gathers = sum(len(span.parts) > 1 or not feedback for span in spans)
        operators = (
            gathers + len(spans) * (feedback + 2 * (not is_cast) + 1) + (2 if is_cast else 9)
        )
        launches = _add(_count_means(r, C, len(spans), feedback=feedback), operators)
    return launches._replace(in_backward=r.sync == "backward")


def _count_round(strategy: Any, r: Replica) -> StepLaunches:
    is_compressed = strategy.compressor is not None
    means = _count_means(r, strategy.compressor, len(r.spans), feedback=is_compressed)
    outer_step = 7 if isinstance(strategy, DiLoCo) else 3 * is_compressed
    return _add(means, len(r.spans) * 2 * is_compressed + outer_step * len(r.x))


def _count_groups(r: Replica, buckets: int) -> int:
    keys = {i: p.dtype for i, p in enumerate(r.trained)}
    return len(group_tensors(r.trained, keys, buckets * r.auto_bytes))


def _count_adam(r: Replica) -> int:
    """Count the update, and the check for an overflow."""
    return 6 * _count_groups(r, 2) + 8


def _count_qadam(strategy: Any, r: Replica) -> StepLaunches:
    means = _count_means(r, strategy.compressor, len(r.spans), feedback=False)
    return _add(means, 2 * len(r.spans) + _count_adam(r))


def _count_one_bit_adam(strategy: Any, r: Replica) -> StepLaunches:
    return StepLaunches(52 * _count_groups(r, strategy._spans_per_bucket) + _count_adam(r))


def _count_sparse_loco(strategy: Any, r: Replica) -> StepLaunches:
    stacks = len(TensorStack.of(r, fused=True))
    per_round = stacks * (98 + 3 * r.comm.size) + 3 * len(r.trained)
    return StepLaunches(per_round // (2 if strategy.delay else 1))


def _count_sgp(strategy: Any, r: Replica) -> StepLaunches:
    """The host reads the push-sum weight of each bucket."""
    buckets = len(_coordinatewise._spans(r))
    return StepLaunches(12 * buckets + 1, waits=buckets)


COUNTERS: dict[type, Callable[[Any, Replica], StepLaunches]] = {
    AllReduce: _count_all_reduce,
    LocalSGD: _count_round,
    DiLoCo: _count_round,
    QAdam: _count_qadam,
    OneBitAdam: _count_one_bit_adam,
    SGP: _count_sgp,
    SparseLoCo: _count_sparse_loco,
}
"""The strategies with known counts. A plan records the operators of any other on a small model."""
