"""One average of the gradients: how they get into their buckets, and the means back."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, cast, final

import torch

from dectool._training._torch_compat import copy_all, foreach, has_own_storage
from dectool.algorithms import State
from dectool.communicator import Request
from dectool.compression import Cast
from dectool.optim._pipeline import _stages
from dectool.optim._pipeline._mean import Mean

if TYPE_CHECKING:
    from dectool.optim._pipeline._gradients import GradientBuckets
    from dectool.optim._pipeline._persistent import CompressedGroup, PersistentBuckets


class GradientMean(Mean):
    """One average of the gradients, and of flags that tell which gradients exist.

    Args:
        buckets: The buckets.
        s: The strategy's state, which is not modified.
        factor: Error feedback sees the gradients multiplied by this.
        blocking: See :class:`Exchange`.
        early: Whether buckets start inside the backward pass, which may still write to a gradient.
    """

    def __init__(
        self, buckets: GradientBuckets, s: State, factor: float, *, blocking: bool, early: bool
    ) -> None:
        """Prepare one average of the gradients; no bucket is sent yet."""
        replica = buckets.replica
        options = buckets.options
        # Buckets that stay in flight use a duplicate communicator, apart from other calls.
        comm = buckets.comm if blocking else replica.apart
        error = replica.scratch() if options.error_feedback else None
        super().__init__(
            replica, comm, options, s, error, buckets.spans, blocking=blocking, order=buckets.order
        )
        self._replica = replica
        self._scratch = buckets.scratch
        # Whether buckets start inside the backward pass, which may still add to a gradient.
        self._early = early
        # Converts the gradients to the loss scale at which the error feedback is kept.
        self._factor = factor if options.error_feedback else 1.0
        # Indices of the parameters that had no gradient, and were given zeros to receive the mean.
        self._missing: set[int] = set()
        # The mean of the flags that tell which gradients exist, if they are sent in the first
        # bucket (`_fused`).
        self._flags: torch.Tensor | None = None
        self._fused = buckets.fused
        # If set, gradients are sent without a copy, and `_means` from it receives their means.
        self._memory = buckets.memory
        # By parameter index, whether its gradient shares its storage with no other tensor.
        self._owns_storage: dict[int, bool] = {}
        self._means = {} if self._memory is None else self._memory.allocate()
        # A compressor other than a cast may hide an overflow from a GradScaler, so the sums of the
        # uncompressed buckets are kept for finish() to check.
        self._sums: list[torch.Tensor] | None = None
        if not (options.compressor is None or isinstance(options.compressor, Cast)):
            self._sums = []

    def _parts(self, k: int, *, writing: bool = False) -> list[torch.Tensor]:
        """Return flat views of the gradients in bucket k; a missing gradient reads as zeros.

        With ``writing``, those zeros become the parameter's ``.grad``, so that the mean can be
        stored there, and the parameter is noted in ``_missing``.
        """
        return [self._part(*part, writing=writing) for part in self.spans[k].parts]

    def _part(self, i: int, start: int, stop: int, *, writing: bool) -> torch.Tensor:
        replica = self._replica
        if writing and replica.trained[i].grad is None:
            self._missing.add(i)
            replica.trained[i].grad = torch.zeros_like(replica.trained[i])
        flat = replica.flat_gradient(i)
        return flat if stop - start == flat.numel() else flat[start:stop]

    def _list_values(self, k: int) -> list[torch.Tensor]:
        """Return the gradients of bucket k, preceded by the flags if those are sent in it.

        The flags, one per parameter, tell which gradients exist on this rank.
        """
        # A missing gradient is not set to zeros while the backward pass may still produce it.
        parts = self._parts(k, writing=not self._early)
        if self._fused and k == 0:
            parts.insert(0, self._local_flags(()).to(parts[0].dtype))
        return parts

    def borrow(self, k: int) -> tuple[torch.Tensor, list[torch.Tensor] | None]:
        """Return memory for the mean of bucket k, and the gradients to send without a copy.

        If the backend cannot send them in place, return the gathered gradients and ``None``.

        If a backward pass adds to one meanwhile, this average is discarded.
        """
        if self._memory is None:
            return super().borrow(k)
        for i, *_ in self.spans[k].parts:
            # Check this before views of the gradient are made below, which share its storage.
            if i not in self._owns_storage:
                gradient = self._replica.trained[i].grad
                is_dense = gradient is not None and gradient.layout == torch.strided
                self._owns_storage[i] = is_dense and has_own_storage(cast(torch.Tensor, gradient))
        return self._memory.select(self._means, k), self._list_values(k)

    def read(self, k: int) -> torch.Tensor:
        """Return the gradients of bucket k: in place if possible, else in reused memory."""
        parts = self._list_values(k)
        # The mean overwrites this memory, so a gradient that may still grow must be copied.
        if len(parts) == 1 and not self._early:
            return self._record_sum(parts[0])
        size = sum(_count(parts))
        # Blocking buckets follow each other and can share memory; others each need their own.
        key = parts[0].dtype if self.blocking else k
        if key not in self._scratch or self._scratch[key].numel() < size:
            self._scratch[key] = parts[0].new_empty(size)
        return self._record_sum(_gather(parts, self._scratch[key][:size]))

    def add(self, k: int, error: torch.Tensor, out: torch.Tensor) -> None:
        """Write ``error`` plus the gradients of bucket k to ``out``, for error feedback.

        ``_factor`` converts the gradients to the loss scale at which the errors are kept.
        """
        parts = self._parts(k)
        if len(parts) == 1:
            torch.add(error, parts[0], alpha=self._factor, out=out)
        else:
            torch.add(error, _gather(parts, out), alpha=self._factor, out=out)
        # Compression may hide an overflow, so finish() looks for one in this sum.
        self._record_sum(out)

    def _record_sum(self, values: torch.Tensor) -> torch.Tensor:
        """Keep the sum of some values, in which :meth:`finish` looks for an overflow."""
        if self._sums is not None:
            self._sums.append(values.sum(dtype=torch.promote_types(values.dtype, torch.float32)))
        return values

    def write(self, k: int, mean: torch.Tensor) -> None:
        """Copy the mean of bucket k to the gradients, or leave it for :meth:`finish`.

        It is left in ``_memory`` if there is one, whose storage the gradients then take over.
        """
        parts = self._parts(k, writing=True)
        # The backend may have written the mean to its target already.
        if self._memory is not None:
            target = self._memory.select(self._means, k)
            if target.data_ptr() != mean.data_ptr():
                target.copy_(mean)
        # The first bucket begins with one flag per parameter, which tells if it has a gradient.
        if self._fused and k == 0:
            count = len(self._replica.trained)
            self._flags = mean[:count].clone()
            mean = mean[count:]
        if self._memory is not None:
            return
        # Convert back from the loss scale of the error feedback to the present one.
        if self._factor != 1.0:
            mean = mean.div_(self._factor)
        # A single gradient may have been averaged in place.
        if mean.is_meta or (len(parts) == 1 and parts[0].data_ptr() == mean.data_ptr()):
            return
        copy_all(parts, mean.split_with_sizes(_count(parts)))

    def _local_flags(self, arrived: Sequence[int]) -> torch.Tensor:
        """Return 0 for each missing gradient, else 1 plus its position in ``arrived``.

        ``arrived`` lists parameter indices in the order in which their gradients became ready, or
        is empty. The mean over ranks thus tells both which gradients exist and their order.
        """
        trained = self._replica.trained
        flags = [float(p.grad is not None) for p in trained]
        for i in self._missing:
            flags[i] = 0.0
        for position, i in enumerate(arrived):
            flags[i] += position
        if set(flags) == {1.0}:  # a copy from the host waits for a GPU
            return torch.ones(len(flags), dtype=torch.float32, device=trained[0].device)
        return torch.tensor(flags, dtype=torch.float32, device="cpu").to(trained[0].device)

    def _start_flags(self, local_flags: torch.Tensor) -> Request[list[Any]]:
        return _stages.mean(self._comm, local_flags, blocking=self.blocking)

    def finish(self, arrived: Sequence[int]) -> torch.Tensor:
        """Complete all buckets; return the mean of the flags.

        A gradient that is missing on all ranks stays ``None``, and error feedback takes back what
        it has sent for it. After an overflow that compression may hide, all gradients are NaN.

        There is one flag per parameter; see :meth:`_local_flags`, also for ``arrived``. Flags that
        are not fused into the first bucket take a separate all-reduce.
        """
        request = None
        if not self._fused:
            sent = self._local_flags(arrived)
            if self._sums:
                # Zero times a non-finite sum is NaN, which the flags carry to all ranks.
                sent = sent + 0.0 * torch.stack([total.real.float() for total in self._sums]).sum()
            request = self._start_flags(sent)
        self.wait()
        if self._memory is not None:  # only now, since a parameter may span several buckets
            self._memory.adopt(self._means, self._owns_storage)
        flags = self._flags if request is None else request.wait()[0]
        assert flags is not None
        if flags.is_meta:
            return flags
        trained = self._replica.trained
        # The factor is 1 or NaN. A GPU always applies it, since a test would wait for it.
        if self._sums and (self._replica.on_device or flags[0].isnan()):
            gradients = [p.grad for p in trained if p.grad is not None]
            foreach.mul_(gradients, (1.0 + 0.0 * flags[0]).to(gradients[0].dtype))
        # These parameters had no gradient here, and got zeros to receive the mean.
        if self._missing:  # reading the flags waits for a GPU
            used = flags.tolist()
            unused = [i for i in self._missing if not used[i]]
            if unused and self._error is not None:
                # Every rank adds the mean, so the mean of the errors grows by just that.
                errors = self._error.views
                means = [self._replica.flat_gradient(i) for i in unused]
                foreach.add_([errors[i] for i in unused], means, alpha=self._factor)
            for i in unused:
                trained[i].grad = None
        return flags


class _MeanOfGroups(GradientMean):
    """An average over NCCL, in which a group of buckets is sent when its last one is ready."""

    def __init__(
        self, buckets: GradientBuckets, s: State, factor: float, *, blocking: bool, early: bool
    ) -> None:
        super().__init__(buckets, s, factor, blocking=blocking, early=early)
        self._buckets = buckets
        self._by_last_bucket = {
            max(members, key=buckets.order.index): members for members in buckets.merged
        }

    def _list_gradients(
        self, members: range, views: list[torch.Tensor], *, writing: bool
    ) -> list[torch.Tensor]:
        """Return the gradients of a group, shaped like its views; see :meth:`_parts`."""
        trained = self._replica.trained
        gradients = []
        for (i, start, stop), view in zip(self._buckets.merged[members].parts, views, strict=True):
            gradient = trained[i].grad
            if gradient is None or gradient.layout != torch.strided or gradient.shape != view.shape:
                flat = self._part(i, start, stop, writing=writing)
                gradient = flat.as_strided(view.shape, view.stride())
            gradients.append(gradient)
        return gradients


@final
class PersistentMean(_MeanOfGroups):
    """An average in the :class:`PersistentBuckets` of a model on GPUs."""

    @functools.cached_property
    def _persistent(self) -> PersistentBuckets:
        return self._buckets.get_persistent(self._comm)

    def start(self, k: int) -> Request[Any]:
        """Start the mean of bucket k's group, unless it has a later bucket."""
        if (members := self._by_last_bucket.get(k)) is None:
            return Request(self._comm, (), lambda _: None)
        bucket = self._persistent.buckets[members]
        # The first bucket also carries the flags that tell which gradients exist.
        if self._fused and k == 0:
            self._flags = bucket.flat[: len(self._replica.trained)].copy_(self._local_flags(()))
        # A missing gradient is not set to zeros while the backward pass may still produce it.
        return bucket.start(self._list_gradients(members, bucket.views, writing=not self._early))

    def apply(self, k: int, result: Any) -> None:
        """Copy the mean of the group that bucket k has started to the gradients."""
        if (members := self._by_last_bucket.get(k)) is not None:
            views = self._persistent.buckets[members].views
            copy_all(self._list_gradients(members, views, writing=True), views)

    def _start_flags(self, local_flags: torch.Tensor) -> Request[list[Any]]:
        return self._persistent.flags.start([local_flags])


@final
class GroupedMean(_MeanOfGroups):
    """A compressed average in the :class:`CompressedGroup` objects of a model on GPUs."""

    @functools.cached_property
    def _groups(self) -> dict[range, CompressedGroup]:
        return self._buckets.get_groups(self._comm)

    def start(self, k: int) -> Request[Any]:
        """Start the means of bucket k's group, unless it has a later bucket."""
        if (members := self._by_last_bucket.get(k)) is None:
            return Request(self._comm, (), lambda _: None)
        group = self._groups[members]
        # A missing gradient is not set to zeros while the backward pass may still produce it.
        copy_all(group.views, self._list_gradients(members, group.views, writing=not self._early))
        z = group.flat
        if self._error is not None:
            z = group.span.read(self._error)
            torch.add(group.span.read(self._s.error), group.flat, alpha=self._factor, out=z)
        errors = [self._mean_error[j] for j in members]
        return group.start(self._record_sum(z), errors, [*map(self._first_draw, members)])

    def apply(self, k: int, result: Any) -> None:
        """Copy the means of the group that bucket k has started to the gradients."""
        if result is None:
            return
        members = self._by_last_bucket[k]
        group = self._groups[members]
        if self._factor != 1.0:
            group.flat.div_(self._factor)
        copy_all(self._list_gradients(members, group.views, writing=True), group.views)
        if self._error is not None:
            _, error, mean_errors = result
            group.span.write(self._error, error)
            self._mean_error[members.start : members.stop] = mean_errors


def _count(parts: list[torch.Tensor]) -> list[int]:
    return [part.numel() for part in parts]


def _gather(parts: list[torch.Tensor], out: torch.Tensor) -> torch.Tensor:
    return out if out.is_meta else torch.cat(parts, out=out)
