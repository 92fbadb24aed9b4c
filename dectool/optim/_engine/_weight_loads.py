"""Tells loaded weights from small edits, by a fixed sample of each parameter.

Invariant: all ranks reach the same verdict from their own, slightly different models, since a load
resets the strategy collectively. The tests below therefore leave a wide gap between what clamping,
pruning, weight decay or noise do and what a load does.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from typing import final

import numpy as np
import torch
from torch.utils.hooks import RemovableHandle

from dectool._training import _torch_compat
from dectool._training._tensors import hash_sample
from dectool._utils._torch_compat import version
from dectool.optim._engine._fsdp import local
from dectool.optim._params._hooks import ModuleHook, bind_weakly
from dectool.optim._replica import Replica

SAMPLES = 64
"""Number of elements sampled from each parameter."""

_Sample = list[torch.Tensor]


class WeightLoad(enum.Enum):
    """What has happened to this rank's weights since the last step."""

    NONE = enum.auto()
    SAME_VALUES = enum.auto()  # such as rank 0's own checkpoint, which is new to the other ranks
    NEW_VALUES = enum.auto()


@final
class LoadDetector:
    """Detects ``load_state_dict`` by hooks, and other ways to replace weights by their values.

    Args:
        r: The replica.
        model: The model, if known.
        by_value: Whether a change without a hook can be a load.
    """

    def __init__(self, r: Replica, model: torch.nn.Module | None, *, by_value: bool) -> None:
        """Start watching for loads of weights, after which a strategy must reset its state."""
        # Whether a large change of the values counts as a load, even if no hook has run.
        self._by_value = by_value
        self._r = r
        self._model = model
        # The load_state_dict hooks. restart() registers them, and creates the other attributes.
        self._handles: list[RemovableHandle] = []
        self.restart()

    def restart(self) -> None:
        """Choose the elements to sample, hook ``load_state_dict``, and forget earlier samples.

        It is called at the start, and whenever the parameters or the strategy's state are replaced.
        """
        # A fixed seed makes all ranks sample the same elements.
        rng = np.random.default_rng(0)
        self._indices = []
        for bucket in self._r.x:
            # A flat buffer has one dtype, and so one group, which locates its parameters.
            group = bucket.layout.groups[0]
            # One row of SAMPLES indices per parameter; a smaller parameter repeats its elements.
            rows = [
                start + np.resize(rng.choice(count, min(count, SAMPLES), replace=False), SAMPLES)
                for start, count in zip(group.starts, group.counts, strict=True)
                if count
            ]
            if rows and not bucket.flat.is_meta:
                indices = torch.from_numpy(np.concatenate(rows)).to(bucket.flat.device)
                self._indices.append((bucket.flat, indices))
        # The trained parameters may have changed, so hook the modules that own them now.
        for handle in self._handles:
            handle.remove()
        trained = set(self._r.trained)
        hook = ModuleHook(bind_weakly(self._before_load))
        self._handles = [
            _torch_compat.before_load_state_dict(module, hook)
            for module in ([] if self._model is None else self._model.modules())
            if not trained.isdisjoint(module.parameters(recurse=False))
        ]
        # Samples (before, after) of the last step, and of the program's edits before that step.
        self._last_step: tuple[_Sample, _Sample] | None = None
        self._last_edit: tuple[_Sample, _Sample] | None = None
        self._set_reference(self.sample())

    def sample(self) -> _Sample:
        """Return the sampled elements of each flat buffer."""
        return [flat.index_select(0, indices) for flat, indices in self._indices]

    def record_step(self) -> None:
        """Sample the weights after a step, as the reference for the next :meth:`poll`.

        It also keeps the samples before and after this step, and before and after the program's own
        edits between the last two steps. A load must be a larger change than either.
        """
        # Edits lie between the end of the previous step and `_reference`, the latest poll's sample.
        if self._last_step is not None:
            self._last_edit = self._last_step[1], self._reference
        self._last_step = self._reference, self.sample()
        self._set_reference(self._last_step[1])

    def poll(self, *, consume: bool = True) -> WeightLoad:
        """Return whether weights were loaded since the last step or the last consuming call.

        With ``consume``, the present weights become the reference, so a load is reported once.
        """
        # No load_state_dict hook has run, and values alone do not count.
        if self._before_first_load is None and not self._by_value:
            return WeightLoad.NONE
        # Comparing values makes the host wait for a GPU. After the first step, that is done only if
        # a hook has run or a version counter has changed, which misses writes through `.data`.
        on_gpu = self._r.on_device and not all(flat.is_cpu for flat, _ in self._indices)
        would_wait = on_gpu and self._last_step is not None
        if would_wait and self._before_first_load is None and self._version == self._versions():
            return WeightLoad.NONE
        now = self.sample()
        verdict = self._classify(now)
        if consume:
            self._set_reference(now)
        return verdict

    def _set_reference(self, sample: _Sample) -> None:
        """Make a sample the one that later polls compare with, and forget earlier loads."""
        self._reference = sample
        # On a GPU, the sum of the version counters shows a change without waiting for the device.
        self._version = self._versions() if self._r.on_device else 0
        # The sample before the first load_state_dict since, and whether a further one has found
        # other weights in place, as when an EMA is swapped in and out.
        self._before_first_load: _Sample | None = None
        self._was_swapped = False

    def _versions(self) -> int:
        return sum(map(version, self._r.trained))

    def _before_load(self, *arguments: object) -> None:
        """Sample the weights before a load, and note if an earlier load has changed them."""
        if self._before_first_load is None:
            self._before_first_load = self.sample()
        elif not self._was_swapped:
            self._was_swapped = not _equal(self._before_first_load, self.sample())

    def _classify(self, now: _Sample) -> WeightLoad:
        """Return whether the weights were loaded, and with new values, given their sample.

        ``_reference`` is the sample after the last step, and ``before_load`` the one before the
        first ``load_state_dict`` since, if there was any.
        """
        # Weights that were swapped out and restored, as to evaluate an EMA, are no load.
        unchanged = _equal(now, self._reference)
        before_load = self._before_first_load
        if before_load is not None and not _equal(now, before_load):
            return WeightLoad.NONE if unchanged else WeightLoad.NEW_VALUES
        # No hook has seen a change, but the program may have copied weights in directly.
        if not unchanged and self._was_replaced(now):
            return WeightLoad.NEW_VALUES
        # The values are those of before. A load of equal values is still reported, since it may be
        # new to other ranks, unless it only ended a swap.
        return (
            WeightLoad.NONE if before_load is None or self._was_swapped else WeightLoad.SAME_VALUES
        )

    def _was_replaced(self, now: _Sample) -> bool:
        """Return whether any parameter has values that are unrelated to its previous ones.

        This heuristic tells a load without ``load_state_dict`` from an edit such as clamping. Each
        row below holds the sampled elements of one parameter.
        """
        old = _to_rows(self._reference)
        new = _to_rows(now)
        # After a divergence, only a load can make the weights finite again.
        if not old.isfinite().all():
            return bool(new.isfinite().all())
        size = old.norm(dim=1)
        jump = (new - old).norm(dim=1)
        # A load moves a parameter by over 10% of its norm, or of the mean norm if that is larger.
        replaced = jump > 0.1 * size.clamp(min=float(size.mean()))
        # The filters below excuse edits that a training loop makes between its steps. With no step
        # recorded yet, any large jump counts as a load.
        if self._last_step is None:
            return bool(replaced.any())
        # Weight decay, clamping and pruning only move values toward zero.
        shrunk = ((new * old >= 0) & (new.abs() <= old.abs())).all(1) & (new != 0).any(1)
        # A load also changes most of the sampled elements, unlike a sparse edit.
        replaced &= ~shrunk & ((new != old).sum(1) > SAMPLES // 2)
        # A projection moves no farther than the step before it; a load is not repeated every step.
        for pair, factor in ((self._last_step, 1.5), (self._last_edit, 3.0)):
            if pair is not None:
                replaced &= jump > factor * (_to_rows(pair[1]) - _to_rows(pair[0])).norm(dim=1)
        return bool(replaced.any())


def fingerprint(parameters: Sequence[torch.Tensor]) -> str:
    """Return a hash of a sample of some parameters."""
    return hash_sample(map(local, parameters), SAMPLES, aligned=True)


def _equal(a: _Sample, b: _Sample) -> bool:
    pairs = zip(a, b, strict=True)
    return all(torch.equal(x.view(torch.uint8), y.view(torch.uint8)) for x, y in pairs)


def _to_rows(sample: _Sample) -> torch.Tensor:
    """Return a sample as float64 on the host, shape (parameters, SAMPLES)."""
    return torch.cat([values.real.cpu().double() for values in sample]).view(-1, SAMPLES)
