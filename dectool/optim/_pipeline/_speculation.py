"""Starts a step's exchange during the backward pass, on the chance that the gradients are final.

Invariant: results are those without overlap. The exchange works on copies, and the step repeats it
if any rank has changed a gradient since, as clipping does. Ranks take that chance only after a step
in which it would have succeeded.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple, final

import torch

from dectool._training._torch_compat import is_unwritten, watch_writes
from dectool._utils._torch_compat import version
from dectool.optim._params._checksums import sum_of_bits
from dectool.optim._pipeline._exchange import FlatModel


class StepExchange(NamedTuple):
    """An exchange of values that depend on the gradients.

    Attributes:
        buckets: The parameters that each bucket needs, in the order of sending.
        read: Takes in the gradients of some parameters, once for each.
        post: Starts the next bucket.
        wait: Starts and completes all remaining buckets.
        commit: Writes the result to the strategy's state.
    """

    buckets: Sequence[Sequence[int]]
    read: Callable[[Sequence[int]], None]
    post: Callable[[], None]
    wait: Callable[[], None]
    commit: Callable[[], None]


@final
class Speculation:
    """Follows the gradients of one step.

    Args:
        r: The replica.
        state: The strategy's state before that step.
        get_options: Returns the options of the optimizer that the exchange depends on.
        create: Returns the exchange; ``None``, on all ranks, to only watch the gradients.
    """

    def __init__(
        self,
        r: FlatModel,
        state: object,
        get_options: Callable[[], object],
        create: Callable[[], StepExchange] | None,
    ) -> None:
        self._r = r
        self._state = state
        self._get_options = get_options
        self._options: object = None
        self._create = create
        self._exchange: StepExchange | None = None
        self._indices = {id(parameter): i for i, parameter in enumerate(r.trained)}
        self._marks: dict[int, object] = {}  # of the gradients that have arrived
        self._unread = set(self._indices.values())
        self._posted = 0
        self._posts_in_hooks = False
        self._has_changed = False
        if r.by_nccl:
            r.passes.watch_launches()
        elif r.overlaps:
            r.passes.watch_ends()

    def mark_ready(self, parameter: torch.Tensor) -> None:
        """Note a gradient of the running backward pass, and start the buckets that it completes."""
        i = self._indices.get(id(parameter))
        if i is None or i in self._marks:  # unfrozen, or accumulated without no_sync()
            self._has_changed = True
            return
        if not self._marks:
            self._begin_pass()
        self._marks[i] = _mark(parameter.grad)
        if not self._posts_in_hooks or self._exchange is None:
            return
        launches = self._r.passes.launches
        for bucket in self._exchange.buckets[self._posted :]:
            if any(needed not in self._marks for needed in bucket):
                break
            if launches is None:
                self._post()
            else:
                launches.launch(self._post)

    def _begin_pass(self) -> None:
        passes = self._r.passes
        self._options = self._get_options()
        # With NCCL, a call must have the same place among those of the pass on all ranks.
        self._posts_in_hooks = passes.launches is None or passes.launches.may_launch()
        # A simulation starts the buckets in the step, at the times at which they were ready.
        if self._r.overlaps and self._start() is not None:
            passes.call_at_end(self._complete)

    @torch.no_grad()
    def _start(self) -> StepExchange | None:
        # Inside join(), ranks without a batch take part only in the step.
        if self._exchange is None and self._create is not None and not self._r.passes.joining:
            self._exchange = self._create()
        return self._exchange

    @torch.no_grad()
    def _post(self) -> None:
        assert self._exchange is not None
        if unread := [i for i in self._exchange.buckets[self._posted] if i in self._unread]:
            with self.ignoring(unread):
                self._exchange.read(unread)
            self._unread.difference_update(unread)
        self._exchange.post()
        self._posted += 1

    @torch.no_grad()
    def _complete(self) -> None:
        """Start the remaining buckets and wait for all, so that none outlives the pass."""
        r = self._r
        assert self._exchange is not None
        for bucket in self._exchange.buckets[self._posted :]:
            if not r.overlaps:
                r.compute(max(r.passes.ready_at[i] for i in bucket))
            self._has_changed |= any(i not in self._marks for i in bucket)
            self._post()
        if not r.overlaps:
            r.compute()
        self._exchange.wait()

    @contextmanager
    def ignoring(self, indices: Iterable[int]) -> Iterator[None]:
        """Return a block that keeps the values of some gradients, but may ask for write access."""
        trained = self._r.trained
        marked = [] if trained[0].is_cpu else [i for i in indices if i in self._marks]
        self._check(marked)
        yield
        self._marks.update({i: _mark(trained[i].grad) for i in marked})

    def _check(self, indices: Iterable[int]) -> None:
        trained = self._r.trained
        self._has_changed |= not all(_matches(trained[i].grad, self._marks[i]) for i in indices)

    def finish(self, state: object) -> tuple[StepExchange | None, bool]:
        """Complete the exchange, if any; return it, and whether this rank's part is out of date."""
        if not self._marks and self._r.trained[0].is_meta:  # a dry run has no backward pass
            self._options = self._get_options()
            self._marks = {i: _mark(p.grad) for i, p in enumerate(self._r.trained)}
        if self._start() is not None:
            self._complete()
        self._check(self._marks)
        is_stale = (
            self._has_changed
            or len(self._marks) < len(self._indices)
            or state is not self._state
            or self._get_options() != self._options
        )
        return self._exchange, is_stale


def _mark(gradient: Any) -> object:
    """Return what :func:`_matches` compares a gradient with; ``None`` matches nothing."""
    if gradient is None or gradient.layout != torch.strided:
        return None
    if gradient.is_meta:
        return version(gradient)
    if gradient.is_cpu:
        # Scaling by a power of two can leave the sum of the bits unchanged.
        return version(gradient), sum_of_bits(gradient), gradient.detach().sum().item()
    watch_writes(gradient)  # comparing values would wait for the GPU
    return version(gradient), id(gradient)


def _matches(gradient: Any, mark: object) -> bool:
    if mark is None or gradient is None:
        return False
    if gradient.is_cpu or gradient.is_meta:
        return _mark(gradient) == mark
    return (version(gradient), id(gradient)) == mark and is_unwritten(gradient)
