"""Decides whether a replica may launch NCCL calls inside a backward pass.

NCCL needs one order of launches on all ranks, across all communicators. The moment at which a
gradient is ready depends on the data, so a launch from its hook has no fixed place among other
launches of the pass, such as the all-reduces of ``SyncBatchNorm``.

Invariant: a replica launches inside backward passes only until it has seen another launch in one.
Every member of that call's group sees it in the same pass, so the ranks need no agreement.
"""

from __future__ import annotations

import itertools
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import cast, final

from dectool._training import _torch_compat
from dectool._utils._torch_compat import graph_task_id
from dectool._utils._types import T
from dectool.communicator import Communicator
from dectool.communicator.operations._group import GroupMember

_watches: weakref.WeakValueDictionary[int, LaunchWatch] = weakref.WeakValueDictionary()
"""The watches of this process, the oldest first."""

_numbers = itertools.count()


@final
class LaunchWatch:
    """Counts the NCCL calls in backward passes that are not a replica's own.

    A process group counts only if it has another of the replica's ranks. FSDP and tensor
    parallelism within a worker have none, so they cannot form a cycle with its calls.

    Args:
        comm: The replica's ranks, which NCCL connects.
    """

    def __init__(self, comm: Communicator) -> None:
        """Watch backward passes for foreign NCCL calls, which could deadlock with a replica's."""
        ops = comm._operations
        self._ops = ops
        world = cast(GroupMember, ops).world
        self._rank = world(comm.rank)  # ranks are numbered as in the whole run
        self._peers = {*map(world, range(comm.size))} - {self._rank}
        self._own_launches = 0  # calls made through launch()
        self._is_alone = True  # false for good once a pass has had another's call
        self._has_asked = False  # whether may_launch() was called in this pass
        _watches[next(_numbers)] = self

    def may_launch(self) -> bool:
        """Return whether an NCCL call now would have the same place in all ranks' order of calls.

        That is always so outside a backward pass. Inside one, it is so until another NCCL call has
        been seen in a pass. Only passes in which this was asked are examined, so ask in a pass
        before the first launch.
        """
        # No backward pass is running.
        if graph_task_id() == -1:
            return True
        self._has_asked = True
        return self._is_alone

    def launch(self, start: Callable[[], T]) -> T:
        """Return ``start()``, and count its NCCL calls as this replica's, not as foreign ones."""
        before = self._ops.count_launches()
        result = start()
        self._own_launches += self._ops.count_launches() - before
        return result

    def _count_others(self) -> int:
        """Return the number of NCCL calls so far that were not made through :meth:`launch`."""
        by_script = _torch_compat.count_collectives(self._rank, self._peers)
        return by_script + self._ops.count_launches() - self._own_launches


@contextmanager
def watch_launches() -> Iterator[None]:
    """Wrap a backward pass, and note which replicas saw NCCL calls of others during it.

    Such a replica may never again launch from a gradient hook, since the order of the calls could
    differ between ranks and deadlock. Only replicas that called ``may_launch`` are examined.
    """
    before = {watch: watch._count_others() for watch in _watches.values()}
    yield
    for age, watch in enumerate([watch for watch in before if watch._has_asked]):
        # Of several replicas in one pass, the oldest may go on.
        watch._is_alone &= age == 0 and watch._count_others() == before[watch]
        watch._has_asked = False
