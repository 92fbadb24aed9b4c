"""Gradient all-reduce in buckets, each of which starts when its last gradient is ready."""

from __future__ import annotations

import math
from typing import Any, final

import torch

from dectool.algorithms import State
from dectool.communicator import Communicator
from dectool.compression import Cast
from dectool.compression._compressor import find_kernel_info
from dectool.errors import UnsupportedOperation
from dectool.optim._params._checksums import ChangeGuard
from dectool.optim._params._spans import USUAL, BucketSpan, group_spans, split_by_tensors
from dectool.optim._pipeline._exchange import FlatModel
from dectool.optim._pipeline._gradient_mean import GradientMean, GroupedMean, PersistentMean
from dectool.optim._pipeline._mean import MeanOptions
from dectool.optim._pipeline._mean_memory import MeanMemory
from dectool.optim._pipeline._persistent import CompressedGroup, PersistentBuckets


@final
class GradientBuckets:
    """The buckets of a model's gradients, and the order in which they become ready.

    A simulated program computes before time passes, so its buckets start after the backward pass,
    at the virtual times at which they were ready. Between hosts and over NCCL the parameters' hooks
    start them; on GPUs from the second step on, once NCCL has connected. On the cores of one host
    they follow the backward pass, which they would only slow down.

    Over NCCL, a bucket's position among other launches must not depend on the data. So buckets
    do not wait for unused parameters, all have started when ``backward()`` returns, and none
    starts before the end of a pass that has other launches (`_launch_order.py`).

    The first average tells all ranks in which order gradients arrive, and later ones send in that
    order. It affects only timing, never results.

    Args:
        replica: The replica.
        comm: The ranks to average over.
        max_bytes: Largest size of a bucket [byte], "auto", or ``None`` for one bucket per dtype.
        options: The options of the reduction.
    """

    def __init__(
        self,
        replica: FlatModel,
        comm: Communicator,
        max_bytes: int | str | None,
        options: MeanOptions,
    ) -> None:
        """Set up the buckets in which a model's gradients are averaged in every step."""
        self.replica = replica
        self.comm = comm
        # The largest size of a bucket in bytes, "auto", or None for one bucket per dtype.
        self._max_bytes = max_bytes
        self.options = options
        # Error feedback multiplies the gradients by this, to undo changes of the loss scale.
        self.factor = 1.0
        # Detects edits of a gradient after it was sent.
        self._guard = ChangeGuard()
        # Discarded averages that are still in flight; the next average waits for them.
        self._abandoned: list[GradientMean] = []
        # Whether several buckets may be in flight at once.
        self._concurrent = max_bytes is not None and replica.concurrent
        self.lay_out()

    def lay_out(self) -> None:
        """Cut the parameters that are trained now into buckets, and choose how to send them."""
        replica = self.replica
        max_bytes = self._max_bytes
        self.spans = split_by_tensors(
            replica.x, replica.auto_bytes if isinstance(max_bytes, str) else max_bytes
        )
        # The groups of adjacent buckets that share one NCCL call. Automatic buckets form groups of
        # up to a quarter of the model, so the first gradients are sent early in the backward pass.
        if max_bytes != "auto":
            self.merged = group_spans(replica.x, self.spans, 0)
        elif CompressedGroup.serves(replica, self.comm, self.options):
            # A compressed group takes less network time, and much more host time.
            self.merged = group_spans(replica.x, self.spans, min(replica.x.nbytes // 2, 4 * USUAL))
        else:
            # The parts of a gradient are ready together, so separate calls would overlap nothing.
            max_group_bytes = min(replica.x.nbytes // 4, USUAL)
            self.merged = group_spans(replica.x, self.spans, max_group_bytes, whole_tensors=True)
        # Whether each flat buffer (one per dtype) is a single bucket, so that nothing can overlap.
        self.unbucketed = len(self.spans) == len({span.buffer for span in self.spans})
        # Gradients usually arrive in reverse. `ordered` tells whether the order is final.
        self.order = list(reversed(range(len(self.spans))))
        self.ordered = self.unbucketed or not (self.options.overlap and self.options.reorder)
        self._count_later_buckets()
        # Memory that is reused across steps: for gathering gradients, and for direct NCCL calls.
        self.scratch: dict[Any, torch.Tensor] = {}
        self._persistent: PersistentBuckets | None = None
        self._groups: dict[range, CompressedGroup] = {}
        # The class that performs an average; the first average chooses it.
        self._mean_class: type[GradientMean] | None = None
        options = self.options
        ops = self.comm._operations
        # Whether the flags that tell which gradients exist are sent in front of the first bucket.
        self.fused = self.unbucketed and options.compressor is None and bool(self.spans)
        is_plain = not options.error_feedback and isinstance(options.compressor, Cast | None)
        # If the backend sends host arrays without a copy (`has_streams`), the gradients are not
        # gathered, and `memory` receives their means, after the space for any fused flags.
        self.memory = None
        if (
            is_plain
            and not replica.on_device
            and MeanMemory.fits(replica.trained)
            and ops.has_streams
        ):
            self.memory = MeanMemory(replica.trained, self.spans, len(replica.trained) * self.fused)
        self._indices = {id(parameter): i for i, parameter in enumerate(replica.trained)}
        # Whether gradient hooks may start buckets while the backward pass is still running.
        self._can_use_hooks = (
            options.overlap and self._concurrent and not self.unbucketed and replica.overlaps
        )
        # On a GPU, hooks start buckets only after the first average has connected NCCL.
        self._in_hooks = self._can_use_hooks and not replica.on_device
        if self._can_use_hooks and replica.by_nccl:
            # Track the pass's other NCCL calls, since all ranks must issue them in the same order.
            replica.passes.watch_launches()
        self._reset()

    def restore_order(self, order: list[int], ordered: bool) -> None:
        """Continue with the ``order`` and ``ordered`` of another rank."""
        self.order = order
        self.ordered = ordered
        self._count_later_buckets()

    def _count_later_buckets(self) -> None:
        """Record for each parameter how many buckets follow the last one that holds it."""
        self._later_buckets = {
            part.parameter: len(self.order) - 1 - position
            for position, k in enumerate(self.order)
            for part in self.spans[k].parts
        }

    def get_persistent(self, comm: Communicator) -> PersistentBuckets:
        """Return the memory of a :class:`PersistentMean`."""
        if self._persistent is None:
            self._persistent = PersistentBuckets(
                self.replica, comm, self.merged, self.options, fused=self.fused
            )
        return self._persistent

    @property
    def groups(self) -> dict[range, BucketSpan]:
        """The buckets that a :class:`GroupedMean` sends together; empty if it does not apply."""
        is_grouped = not self.unbucketed and CompressedGroup.serves(
            self.replica, self.comm, self.options
        )
        return self.merged if is_grouped else {}

    def _share_launches(self) -> None:
        """Tell a simulated GPU, which times each bucket, of the launches that groups save."""
        C = self.options.compressor
        if C is None or not (self.comm._clock.virtual and self.groups):
            return
        if info := find_kernel_info(C.name):
            kernels = info.count_mean_launches(feedback=self.options.error_feedback)
            self.comm._clock.spend("shared launch", kernels * (len(self.spans) - len(self.groups)))

    def get_groups(self, comm: Communicator) -> dict[range, CompressedGroup]:
        """Return the memory of a :class:`GroupedMean`."""
        if not self._groups:
            for members, span in self.groups.items():
                sizes = [self.spans[k].numel for k in members]
                self._groups[members] = CompressedGroup(
                    self.replica, comm, span, sizes, self.options
                )
        return self._groups

    def _reset(self) -> None:
        """Reset what is known of the gradients, for the next average."""
        # The backward passes since the last average.
        self._passes: set[Any] = set()
        # By parameter index, the result of _mark() for gradients that are ready or will not come.
        self._arrived: dict[int, Any] = {}
        self._unused: dict[int, Any] = {}
        # The parameter whose gradient the next bucket waits for.
        self._awaited: int | None = None
        # Whether buckets must wait for the end of the pass, to keep the order of NCCL calls.
        self._defers_launches = False
        self._mean: GradientMean | None = None
        # Whether a gradient has grown after it was reported, so that all must be sent again.
        self._repeated = False

    def _start_mean(self, s: State, *, early: bool) -> GradientMean:
        """Return the average in progress, which the first call creates.

        ``early`` tells whether its buckets start during the backward pass.
        """
        if self._mean is None:
            # Decided once per layout: buckets that go directly to NCCL are reused.
            if self._mean_class is None:
                fits = bool(self.spans) and PersistentBuckets.fits(
                    self.replica, self.comm, self.options
                )
                self._mean_class = PersistentMean if fits else GradientMean
                if not self.unbucketed and CompressedGroup.fits(
                    self.replica, self.comm, self.options
                ):
                    self._mean_class = GroupedMean
            self._share_launches()
            blocking = self.unbucketed or not self._concurrent
            self._mean = self._mean_class(self, s, self.factor, blocking=blocking, early=early)
        return self._mean

    @property
    def begun(self) -> bool:
        """Whether gradients were reported since the last average."""
        return bool(self._passes)

    def has_seen(self, backward: Any) -> bool:
        """Return whether :meth:`prepare_backward` was called for a pass since the last average."""
        return backward in self._passes

    def prepare_backward(self, backward: Any, s: State) -> None:
        """Decide whether a new backward pass all-reduces its buckets from its gradient hooks.

        NCCL requires the same order of collectives on all ranks. If the pass issues others, as
        SyncBatchNorm does, the buckets are held back until it ends. Otherwise each is sent as soon
        as its gradients are ready.

        Args:
            backward: Identifies the backward pass.
            s: The strategy's state, with any error feedback.
        """
        self._passes.add(backward)
        passes = self.replica.passes
        # `launches` tracks the order of NCCL's collectives; it is None without NCCL.
        launches = passes.launches if self._can_use_hooks else None
        self._defers_launches = launches is not None and not launches.may_launch()
        # Inside join(), an average must first be announced to the idle ranks.
        if self._in_hooks and not passes.joining:
            self._start_mean(s, early=True)
            if launches is not None:
                # With NCCL, all buckets must have started when backward() returns.
                passes.call_at_end(self._post_remaining)

    def mark_ready(self, parameter: torch.Tensor) -> None:
        """Mark a gradient as ready, and start the buckets that it completes."""
        i = self._indices.get(id(parameter))
        if i is None:  # unfrozen since the last step
            return
        # Reentrant activation checkpointing may add to a gradient that was already sent.
        if i in self._arrived or i in self._unused:
            self._repeated = True
        # The mark is a record of the gradient, by which later edits are detected.
        self._arrived[i] = self._mark(parameter)
        mean = self._mean
        # The buckets start after this pass, not from its hooks.
        if mean is None or self._defers_launches:
            return
        # Try to send if this is the awaited gradient, or if it belongs to a later bucket, which
        # suggests that the awaited one is unused.
        later_buckets = self._later_buckets.get(i, len(self.spans))
        if self._awaited in (None, i) or later_buckets < len(mean.waiting) - 1:
            with torch.no_grad():
                self._post_complete(mean, parameter, later_buckets)

    def _mark(self, parameter: torch.Tensor) -> Any:
        """Return what :meth:`_check` compares a parameter's gradient with, if anything."""
        # With sync="backward", no user code runs between the hooks and the average.
        if self.replica.passes.reports_end or parameter.grad is None:
            return None
        return self._guard.mark(parameter.grad)

    def _post_complete(self, mean: GradientMean, ready: torch.Tensor, later_buckets: int) -> None:
        """Start the waiting buckets in order, up to the first that still lacks a gradient.

        That gradient's index is stored in ``_awaited``. ``ready`` is the parameter whose gradient
        has just arrived, and ``later_buckets`` the number of buckets sent after its bucket.
        """
        trained = self.replica.trained
        passes = self.replica.passes
        while mean.waiting:
            # With NCCL, once the pass has reached this bucket or a later one, the bucket does not
            # wait for parameters that the pass will not reach.
            is_due = passes.launches is not None and later_buckets < len(mean.waiting)
            for i, _, _ in self.spans[mean.waiting[0]].parts:  # the first usually arrives last
                if i in self._arrived or i in self._unused:
                    continue
                if not (is_due and passes.is_unused(trained[i], ready)):
                    self._awaited = i
                    return
                # No gradient will come in this pass, so the bucket is sent without waiting for it.
                self._unused[i] = self._mark(trained[i])
            # `launches` exists only with NCCL, whose calls it keeps in one order on all ranks.
            if passes.launches is None:
                mean.post()
            else:
                passes.launches.launch(mean.post)

    def _post_remaining(self) -> None:
        """Start the remaining buckets at the end of a backward pass, before any later NCCL call.

        Parameters whose gradients have not arrived are recorded as unused.
        """
        if self._mean is not None and self._mean.waiting:
            for i, parameter in enumerate(self.replica.trained):
                if i not in self._arrived and i not in self._unused:
                    self._unused[i] = self._mark(parameter)
            with torch.no_grad():
                self._mean.post_all()

    def discard(self) -> None:
        """Forget the gradients reported so far, without waiting for other ranks."""
        if self._mean is not None:
            # Ranks may have started different numbers of buckets, so start the rest to keep their
            # collectives matched. The next average waits for them.
            with torch.no_grad():
                self._abandoned.append(self._mean.post_all())
            # The abandoned transfers still use this memory.
            self.scratch = {}
            self._persistent = None
            self._groups = {}
        self._reset()

    def average(self, s: State | None = None) -> State:
        """Replace each gradient by its mean over all ranks; return the next state.

        Raises:
            UnsupportedOperation: Gradients were changed or added to after they were sent.
        """
        replica = self.replica
        arrived = list(self._arrived)
        # If the average runs at the end of the backward pass, no user code can have edited the
        # gradients since they were sent.
        if not replica.passes.reports_end:
            self._check()
        # A gradient has grown since its bucket may have been sent, so send all of them again.
        if self._repeated:
            self.discard()
        mean = self._start_mean(s or State(), early=False)
        # Reset the tracking for the next average, and send the buckets that no hook has started.
        self._reset()
        while mean.waiting:
            parts = self.spans[mean.waiting[0]].parts
            overlap = self.options.overlap and not mean.blocking
            # Advance a simulated clock to the time at which the bucket's last gradient was ready.
            replica.compute(
                max(replica.passes.ready_at[p.parameter] for p in parts) if overlap else 1.0
            )
            mean.post()
        # Let the rest of the simulated backward pass elapse.
        replica.compute()
        # Until the order of the buckets is final, the flags also carry the order of arrival.
        flags = mean.finish(() if self.ordered else arrived)
        # Complete the requests of discarded averages, and ignore their results.
        while self._abandoned:  # they were started earlier, so this does not block for long
            for _, request in self._abandoned.pop().in_flight:
                request.wait()
        if not self.ordered:
            self._reorder(flags)
        # NCCL has connected now, so hooks may start buckets on a GPU too.
        self._in_hooks = self._can_use_hooks
        return mean.state()

    def _reorder(self, flags: torch.Tensor) -> None:
        """Sort the buckets by the arrival of their last gradient; unused parameters come last.

        ``flags`` has for each parameter the mean over ranks of its position of arrival, from 1, or
        0 if it had no gradient. All ranks have the same flags, and so choose the same order.
        """
        if flags.is_meta:
            # A dry run has no values, so use the estimated times.
            arrival = list(self.replica.passes.ready_at)
        else:
            arrival = [flag or math.inf for flag in flags.tolist()]
            if math.isnan(arrival[0]):  # an overflow; try again with the next gradients
                return
            self.replica.expect_gradients(
                sorted(range(len(arrival)), key=lambda i: (arrival[i], -i))
            )
        self.ordered = True
        self.order.sort(key=lambda k: max(arrival[part.parameter] for part in self.spans[k].parts))
        self._count_later_buckets()

    def _check(self) -> None:
        """Raise if gradients were added to or changed after the backward pass sent them."""
        if len(self._passes) > 1:
            raise UnsupportedOperation(
                f"{len(self._passes)} backward passes since the last step, and with bucket_bytes "
                "the first sends the gradients; run all but the last under `with "
                'optimizer.no_sync():`, or pass sync="backward" to DistributedOptimizer'
            )
        trained = self.replica.trained
        # A mark records a gradient as the pass left it, for the guard to compare with.
        marks = self._unused | self._arrived
        indices = sorted(i for i, mark in marks.items() if mark is not None)

        def describe_change(i: int) -> str:
            return (
                f"the gradient of {self.replica.parameters.name(trained[i])} was changed before "
                "the step, but with bucket_bytes it is sent during backward(); pass "
                'sync="backward" to DistributedOptimizer, or call optimizer.synchronize() before '
                "changing it"
            )

        gradients = []
        for i, mark in sorted(marks.items()):
            gradient = trained[i].grad
            if mark is None:  # a missing gradient was sent as zeros
                if gradient is not None and gradient.any():
                    raise UnsupportedOperation(describe_change(i))
            elif gradient is None:
                raise UnsupportedOperation(describe_change(i))
            else:
                gradients.append(gradient)
        self._guard.check(
            [marks[i] for i in indices], gradients, lambda k: describe_change(indices[k])
        )
