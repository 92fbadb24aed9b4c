"""Uneven inputs: ranks without batches take part in the collective operations of the others.

Invariant: inside ``join()`` a training rank announces each operation in an all-reduce before it
starts it, and the idle ranks do what is announced. The block ends when no rank announces anything.
"""

from __future__ import annotations

import enum
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, NamedTuple, final

import numpy as np
import torch

from dectool.communicator import Communicator
from dectool.communicator.arrays._buckets import Buckets
from dectool.errors import UnsupportedOperation
from dectool.optim._params._collectives import allreduce_survivors, fetch_from_leader
from dectool.optim._params._flat import ALIGN

if TYPE_CHECKING:
    from dectool.optim._engine._step import StrategyStepper

_SCHEDULED = ("lr", "momentum", "betas", "weight_decay")
"""Options of a parameter group that schedulers change."""

_open_blocks: weakref.WeakKeyDictionary[Communicator, list[Join]] = weakref.WeakKeyDictionary()
"""The blocks that a rank is in, one for each of its optimizers."""


class JoinEvent(enum.IntEnum):
    """What the training ranks do next."""

    NOTHING = 0
    SYNCHRONIZE = 1
    VOTE_OF_REPLICAS = 2
    VOTE_OF_ALL = 3
    STEP = 4


class JoinMessage(NamedTuple):
    """What a rank contributes to an announcement, of which all ranks get the maximum.

    Attributes:
        event: The next event.
        block: Index of the block, among the open ones, that the event belongs to.
        done: See :class:`GradientSync`.
        pending: Whether that has a pending state.
        is_idle: Whether the rank has run out of batches; in the result, whether any has.
    """

    event: JoinEvent
    block: int = 0
    done: bool = False
    pending: bool = False
    is_idle: bool = False

    def allreduce(self, comm: Communicator) -> JoinMessage:
        """Return the maximum of each field over the live ranks; collective."""
        maxima = allreduce_survivors(comm, np.array(self, np.int8), "max")
        event, block, *flags = maxima.tolist()
        return JoinMessage(JoinEvent(event), block, *map(bool, flags))


@final
class Join:
    """The state of ``DistributedOptimizer.join``.

    Args:
        stepper: The optimizer's stepper.

    Attributes:
        missed: Number of steps in which this rank was idle.
        lagging: Whether the schedulers of some replicas have missed steps. From then on, replicas
            take their learning rate from the one that has missed the fewest.
    """

    def __init__(self, stepper: StrategyStepper) -> None:
        """Track ranks that run out of batches at different steps inside ``join()``."""
        self._stepper: StrategyStepper = weakref.proxy(stepper)
        self._r = stepper.r
        # The number of steps in which this rank was idle, and whether any rank's scheduler has
        # fallen behind for that reason. Both outlast a block.
        self.missed = 0
        self.lagging = False
        # Whether this rank, and whether any rank, has run out of batches in the present block.
        self._idle = False
        self._uneven = False
        # The number, from 1, of the last step in which this rank had a batch.
        self._last_step = 0
        # The learning rates and other scheduled options at the start of the block.
        self._first_options: list[float] = []
        self._refusal: str | None = None

    @contextmanager
    def block(self, refusal: str | None = None) -> Iterator[None]:
        """Run the body of ``join()``, and then serve the ranks that still have batches.

        In the body, this rank announces each collective operation. After it, the rank is idle: it
        takes part in what the others announce, until they have all finished. ``refusal`` names an
        option under which all ranks raise instead.
        """
        r = self._r
        self._refusal = refusal
        self._stepper.resume_from_newest_state()  # collective; an idle rank takes no step
        # Several optimizers may be inside join() at once; an announcement names one by its index.
        blocks = _open_blocks.setdefault(r.comm, [])
        blocks.append(self)
        # While this is set, nothing is sent early on a GPU, since idle ranks run no passes.
        r.passes.joining = True
        self._first_options = self._get_options()
        try:
            yield
            with torch.no_grad():
                self._follow_training_ranks(blocks)
                # Only if ranks have run out at different times can their loss scales or schedules
                # differ.
                if self._uneven:
                    self._finish_uneven_block()
        finally:
            blocks.remove(self)
            r.passes.joining = False
            self._idle = False
            self._uneven = False

    def announce(self, event: JoinEvent) -> None:
        """Tell the idle ranks what this rank does next, if it trains inside a block.

        It is an all-reduce, whose result also tells whether any rank is idle already.
        """
        r = self._r
        sync = self._stepper.sync
        if r.passes.joining and not self._idle:
            # The index tells idle ranks which of several optimizers inside join() is meant.
            index = _open_blocks[r.comm].index(self)
            message = JoinMessage(event, index, done=sync.done, pending=sync.pending is not None)
            if message.allreduce(r.comm).is_idle:
                self._note_idle_rank()
            # At the end, all ranks take the loss scale of the one that has trained longest.
            self._last_step = r.k + 1

    def _note_idle_rank(self) -> None:
        """Note that a rank has run out of batches while another one trains."""
        if self._refusal is not None:
            raise UnsupportedOperation(
                f"a rank has exhausted its inputs in join({self._refusal}); without that option, "
                "it takes part in the remaining steps with a gradient of zero"
            )
        self._uneven = True

    def _follow_training_ranks(self, blocks: list[Join]) -> None:
        """Take part in what the training ranks announce, until all ranks are idle."""
        # Messages are reduced by their maximum, so NOTHING results only if no rank trains. `block`
        # is the index of the optimizer that the event is for.
        idle = JoinMessage(JoinEvent.NOTHING, is_idle=True)
        while (message := idle.allreduce(self._r.comm)).event is not JoinEvent.NOTHING:
            block = blocks[message.block]
            block._shadow_event(message.event, done=message.done, pending=message.pending)

    def _shadow_event(self, event: JoinEvent, *, done: bool, pending: bool) -> None:
        """On a rank without batches, run the collective operation that the others announce.

        ``done`` and ``pending`` describe the training ranks: whether their gradients are averaged,
        and whether an average since the last step has left a state that awaits that step.
        """
        stepper = self._stepper
        self._note_idle_rank()
        # Drop this rank's last gradients, but keep an average that awaits the next step.
        if not pending or not self._idle:
            stepper.drop_gradients()
        self._idle = True
        stepper.sync.done = done
        if event is JoinEvent.SYNCHRONIZE:
            stepper.synchronize(again=True)
        elif event is JoinEvent.STEP:
            own_options = self._get_options()
            stepper.step()
            stepper.end_step()
            self.missed += 1
            # The step has borrowed a training rank's options. Only ranks that must apply identical
            # updates (replicas) keep them.
            if stepper.replicas is None:
                self._set_options(own_options)
        else:
            # The remaining events are votes on skipping a step after an overflow. An idle rank has
            # no gradients, and votes None.
            voters = self._r.comm if event is JoinEvent.VOTE_OF_ALL else stepper.replicas
            assert voters is not None
            stepper.loss_scale.vote(voters, None, averaged=done)

    def _finish_uneven_block(self) -> None:
        """Make the loss scales equal again, and note whether schedulers have missed steps."""
        stepper = self._stepper
        if self._idle:
            stepper.drop_gradients()
        stepper.loss_scale.share_scaler_state(self._last_step)
        # Ranks that must apply identical updates (replicas) need equal learning rates. If any has a
        # schedule, `lagging` makes them share their options before every later step.
        if stepper.replicas is not None:
            # PyTorch's schedulers add "initial_lr" to each parameter group.
            scheduled = any("initial_lr" in group for group in self._r.optimizer.param_groups)
            scheduled |= self.lagging or self._get_options() != self._first_options
            self.lagging = bool(allreduce_survivors(self._r.comm, float(scheduled), "max"))

    def before_step(self) -> None:
        """Copy optimizer options and gradients from training ranks to idle ones; collective.

        An idle rank in ``join()`` skips the training loop, and with it the scheduler's step and any
        clipping of the averaged gradients. Ranks that must apply identical updates (``replicas``)
        would otherwise drift apart.
        """
        r = self._r
        replicas = self._stepper.replicas
        # `_uneven`: some rank is idle now. `lagging`: a scheduler is behind from earlier idle
        # steps, of which this rank had `missed`.
        if self._uneven or self.lagging:
            ranks = r.comm if self._uneven or replicas is None else replicas
            # The rank whose scheduler has taken the most steps sends; priority -1 never does.
            options = fetch_from_leader(
                ranks, -1 if self._idle else r.k - self.missed, self._get_options()
            )
            if options is not None and (self._idle or replicas is not None):
                self._set_options(options)
        if self._uneven and replicas is not None and self._stepper.sync.done:
            # The training ranks may have clipped or unscaled the mean, so the highest of them
            # broadcasts its gradients. The root is -1 if all replicas are idle.
            root = int(allreduce_survivors(replicas, -1 if self._idle else replicas.rank, "max"))
            if root >= 0:
                # The message holds flags that tell which gradients exist, and then the gradients.
                message = Buckets(r.message_layout, bucket_bytes=None, align=ALIGN)
                for index, flat in enumerate(message.views):
                    r.copy_gradient(index, flat)
                flags, *gradients = replicas.broadcast(message, root).views
                if self._idle:
                    r.optimizer.zero_grad()
                    r.set_gradients(gradients, flags)

    def _list_scheduled(self) -> list[tuple[dict[str, Any], str]]:
        groups = self._r.optimizer.param_groups
        return [(g, name) for g in groups for name in _SCHEDULED if g.get(name) is not None]

    def _get_options(self) -> list[float]:
        """Return the scheduled options of all parameter groups as a flat list of numbers."""
        values = [group[name] for group, name in self._list_scheduled()]
        return [float(x) for value in values for x in (value if _is_sequence(value) else [value])]

    def _set_options(self, options: list[float]) -> None:
        """Write a flat list of :meth:`_get_options` back to the parameter groups.

        Tuples such as ``betas`` keep their type, and tensors are filled in place.
        """
        values = iter(options)

        def replaced(old: Any) -> Any:
            if _is_sequence(old):
                return type(old)(map(replaced, old))
            return old.fill_(next(values)) if isinstance(old, torch.Tensor) else next(values)

        for group, name in self._list_scheduled():
            group[name] = replaced(group[name])


def _is_sequence(option: object) -> bool:
    return isinstance(option, (tuple, list))
