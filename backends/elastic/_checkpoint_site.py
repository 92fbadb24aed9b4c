"""How the members agree on the step at which they save, or stop.

Invariant: no step waits for an agreement unless the rank was asked to stop.

*Saving.* A member whose interval has passed opens a new round, by publishing the earliest step
that leaves the others time to hear of it. Each member answers with its own, once. All save at the
highest.

*Stopping.* At the end of each step, a member that was asked to stop asks the others how far they
are. It takes further steps while one that stops too is ahead, if the deadline leaves time for
them. So a run that is stopped as a whole saves one step on all ranks.

Keys: "checkpoint K", with the id of the run and the step of the K-th checkpoint that was announced.
"""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, final

from dectool._io._run_directory import Command, RunDirectory
from dectool.backends.elastic._options import ElasticOptions
from dectool.backends.elastic._peers import Peer, WorkerPhase
from dectool.communicator import _stop
from dectool.communicator.operations import Missing
from dectool.errors import BackendError, DeadlockError

if TYPE_CHECKING:
    from dectool.backends.elastic._worker import Worker

_SHARE_FOR_STEPS = 2 / 3
"""Share of ``shutdown_timeout`` within which a common step must end; the rest is for the save."""


def find_run_directory(options: ElasticOptions) -> RunDirectory:
    """Return the directory of the run that a site's options describe."""
    name = options.checkpoints.name or (options.command.name if options.command else "run")
    return RunDirectory(Path(options.checkpoints.parent, name))


class _PeerProgress(NamedTuple):
    """A member's answer: the last step after which it has gone on, and whether it is to stop."""

    passed: int
    is_stopping: bool


@final
class CheckpointSite:
    """The :class:`Site` of a worker.

    Attributes:
        has_stopped: Whether it has taken its last step after a request to stop.
    """

    def __init__(self, worker: Worker) -> None:
        """Set up this worker's part in agreeing on the steps at which all members save or stop."""
        self._worker = worker
        self._mailbox = mailbox = worker.mailbox
        options = mailbox.options
        self.size = mailbox.settings.size
        self.options = options.checkpoints
        self.command = options.command or Command("run", {})
        self.script_hash = self.command.hash_code([self.command.script])[self.command.script]
        self.inputs = worker.host.inputs
        self.directory = find_run_directory(options)
        self.has_stopped = False
        self.save_at = 0  # the highest step that a member has proposed for a checkpoint
        # Time for a packet, or for a scheduler's signals, to reach all members [s].
        self._latency = options.collective_timeout / 10
        self._passed = 0  # the last step after which this worker has gone on
        self._passed_at = time.monotonic()
        self._step_seconds = math.inf  # the duration of that step [s]
        self._round = 0  # the number of the latest agreement on `save_at`
        self._has_asked = False  # whether it has asked the peers if they stop too
        self._position = 0  # the step after which it has stopped
        self._companions: list[Peer] = []  # the peers that stop after the same step
        self._announced = 0  # the number of checkpoints known to be listed in the store
        mailbox.observers.append(self._observe)
        mailbox.handlers["stopping"] = self._on_stopping

    @property
    def ranks(self) -> Sequence[int]:
        """The slots of this worker's command; if that has all, those on its machine."""
        mailbox = self._mailbox
        own_machine = mailbox.links.address.machine
        peers = [*mailbox.peers.values()]
        return mailbox.options.slots or [
            peer.rank for peer in peers if peer.address and peer.address.machine == own_machine
        ]

    @property
    def members(self) -> Sequence[int]:
        """The ranks of all sites that train now."""
        return sorted([self._mailbox.me.rank, *(peer.rank for peer in self._list_training())])

    def _list_training(self) -> list[Peer]:
        return [peer for peer in self._mailbox.others if peer.phase is WorkerPhase.TRAINING]

    @property
    def can_resume(self) -> bool:
        """Whether this site has a checkpoint, or was told to start without one."""
        return self.options.resume == "never" or any(
            saved.manifest for saved in self.directory.list_steps()
        )

    @property
    def is_stranded(self) -> bool:
        """Whether this worker has ended a step alone, for lack of the store."""
        return self._worker.arbiter.stranded is not None

    @property
    def is_stop_requested(self) -> bool:
        """Whether a signal has asked this worker to stop."""
        return self._worker.host.get_stop_time() is not None

    def pass_step(self, position: int) -> None:
        """Record that this worker goes on after step ``position``, and how long that step took."""
        now = time.monotonic()
        with self._mailbox.lock:
            self._step_seconds = now - self._passed_at
            self._passed_at = now
            self._passed = position

    # -- saving ----------------------------------------------------------------------------------

    def propose_save(self) -> None:
        """Open a round, unless the step of the last one is still to come."""
        with self._mailbox.lock:
            if self.save_at <= self._passed:
                self._enter_round(self._round + 1)

    def _enter_round(self, number: int) -> None:
        """Publish the earliest step at which this worker can save; the caller holds the lock.

        A round is one agreement on the step of the next checkpoint: each member publishes its
        earliest step, and all save at the highest. The margin lets the others hear of it in time.
        """
        self._round = number
        lead_seconds = min(self._latency, self.options.every / 2)
        margin_steps = math.ceil(lead_seconds / max(self._step_seconds, 1e-4))
        # One more, since the end of the next step may be a moment away.
        self._mailbox.publish(save=(number, self._passed + 1 + max(margin_steps, 1)))

    def _observe(self, peer: Peer) -> None:
        """Track the highest step that a member proposes for saving, and answer a new proposal.

        Called with the lock whenever a peer changes. Each agreement on a step, or round, has a
        number, and this worker publishes its own earliest step once in each.
        """
        number, position = peer.status.get("save", (0, 0))
        self.save_at = max(self.save_at, position)
        if number > self._round:
            self._round = number
            # Only a member that has taken a step can tell when it will be able to save.
            if self._passed and self._mailbox.me.has_joined:
                self._enter_round(number)

    def announce_checkpoint(self, run: str, position: int) -> None:
        """Record in the store that this site holds a checkpoint, in one attempt.

        Announcements are numbered write-once keys. Another site may take the next number first, so
        this repeats until the latest one is of this ``run`` and at least at step ``position``.
        Errors of the store are ignored.
        """
        with suppress(BackendError):
            while (latest := self._read_announced(0.0)) is None or (
                latest[0] != run or latest[1] < position
            ):
                self._worker.keys.setdefault(f"checkpoint {self._announced}", [run, position], 0.0)

    def find_announced(self) -> tuple[str, int] | None:
        """Return the id and the step of the latest announcement, if the store answers."""
        with suppress(BackendError):
            return self._read_announced(None)
        return None

    def _read_announced(self, patience: float | None) -> tuple[str, int] | None:
        """Return the run id and the step of the latest announced checkpoint, or ``None``.

        The keys "checkpoint 0", "checkpoint 1", ... have no gaps, so a galloping search finds the
        last in a logarithmic number of requests. It advances ``_announced``, the count of known
        keys. ``patience`` limits the retries of each request [s].
        """
        keys = self._worker.keys
        stride = 1
        while stride:
            if keys.get(f"checkpoint {self._announced + stride - 1}", patience) is None:
                stride //= 2
            else:
                self._announced += stride
                stride *= 2
        if not self._announced:
            return None
        run, position = keys.get(f"checkpoint {self._announced - 1}", patience)
        return run, position

    # -- stopping --------------------------------------------------------------------------------

    def should_stop(self, position: int, *, is_paused: bool) -> bool:
        """Return whether to stop after this step; if not, the rank goes on unless it is paused.

        After a signal, the members that stop together must do so after the same step, so that their
        checkpoints match. This rank therefore continues until it has reached the furthest of them,
        if the deadline allows. ``is_paused`` means that it waits for ``min_workers``.
        """
        mailbox = self._mailbox
        with mailbox.lock:  # or a peer could hear that it stops at a step that it then passes
            if not self.is_stop_requested:
                if not is_paused:
                    self.pass_step(position)
                return False
        companions = self._find_companions() if mailbox.me.has_joined else {}
        # `passed` is the last step after which a peer has gone on, so it can stop one later at
        # best.
        target = max([position, *(progress.passed + 1 for progress in companions.values())])
        # Where no rank can be left out, there is no other way to stop.
        if target > position and not is_paused and (self._has_time(target) or not mailbox.survives):
            mailbox.publish(stop_at=target)
            self.pass_step(position)
            return False
        self.has_stopped = True
        # From now on, the loss of a peer must not end this worker while it saves.
        self._worker.admission.has_stopped = True
        self._position = position
        # `detach` waits for these peers, which is of no use if they stop at a later step.
        self._companions = [*companions] if target == position else []
        return True

    def _has_time(self, target: int) -> bool:
        """Return whether the steps up to ``target`` would end in time to save before shutdown."""
        now = time.monotonic()
        # The step after `_passed` has just ended, but has not been recorded yet.
        steps_left = target - self._passed - 1
        # Estimate the duration of a step by the shorter of the last two.
        end = now + steps_left * min(now - self._passed_at, self._step_seconds)
        allowed = _SHARE_FOR_STEPS * self._mailbox.options.shutdown_timeout
        return end < (self._worker.host.get_stop_time() or now) + allowed

    def _find_companions(self) -> dict[Peer, _PeerProgress]:
        """Return the members that must stop at the same step as this one, with their progress.

        That is all of them if all stop. If some go on, only the shards of a worker must agree.
        """
        mailbox = self._mailbox
        # Their signals may come a little later than this worker's, so the first call asks again for
        # a while.
        deadline = time.monotonic() + (0.0 if self._has_asked else self._latency)
        self._has_asked = True
        while True:
            peers = self._list_training()
            calls = [mailbox.call(peer, "stopping", is_urgent=True) for peer in peers]
            answers = {
                peer: _PeerProgress(*answer)
                for peer, answer in zip(peers, mailbox.wait(calls), strict=True)
                if not isinstance(answer, Missing)
            }
            if all(progress.is_stopping for progress in answers.values()):
                return answers
            if time.monotonic() >= deadline:
                return {
                    peer: progress
                    for peer, progress in answers.items()
                    if progress.is_stopping and peer.rank in mailbox.unit
                }
            time.sleep(self._latency / 10)

    def _on_stopping(self, peer: Peer, message: None, call: str) -> None:
        """Tell a member that stops how far this one is.

        That member was asked to stop by a signal, and looks for a step at which all can stop
        together. The answer has the last step passed, and whether this worker is to stop too.
        """
        mailbox = self._mailbox
        if not mailbox.survives:
            _stop.request()  # the run cannot go on without that member
        with mailbox.lock:
            mailbox.answer(peer, call, *_PeerProgress(self._passed, self.is_stop_requested))

    def detach(self) -> None:
        """Finish stopping: wait for the peers that stop after the same step, or leave the run.

        If all members have stopped after this step, the links stay open. Otherwise, in a run that
        survives losses, this worker closes them so that the others go on without it.
        """
        mailbox = self._mailbox
        position = self._position
        mailbox.publish(stop_at=position, stopped=True)

        def has_settled(peer: Peer) -> bool:
            goes_further = peer.status.get("stop_at", position) > position
            is_training = peer.phase is WorkerPhase.TRAINING
            return goes_further or not is_training or peer.status.get("stopped", False)

        # `block` raises this error at the timeout; a peer that is late counts as going on.
        with suppress(DeadlockError):
            timeout = mailbox.options.shutdown_timeout
            mailbox.block(lambda: all(map(has_settled, self._companions)), timeout=timeout)
        with mailbox.lock:
            # Only peers that were admitted to the run, and so have a ticket, count.
            is_together = mailbox.me.has_joined and all(
                peer.status.get("stopped") and peer.status["stop_at"] == position
                for peer in mailbox.others
                if peer.ticket is not None
            )
        if mailbox.survives and not is_together:
            # Otherwise a collective in a `finally` block of the program would be matched with one
            # of the others' next step.
            self._worker.training.has_left = True
            self._worker.departure.leave("departed", "has stopped after a signal")
