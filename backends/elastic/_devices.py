"""Collectives between the GPUs of one machine, on the transport of :mod:`dectool.backends.devices`.

Invariant: NCCL serves only groups that end together when one of them is lost, because it can
neither lose a rank nor take one back.

Those are a node under ``PerNode``, a sharded worker, or any group in a run that survives nothing.
All else is staged through pinned host memory.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Hashable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast, final

import numpy as np

from dectool._io._json import from_json, to_json
from dectool.backends.devices._device import DeviceCollective
from dectool.backends.devices._links import Links
from dectool.communicator import Message, Pending
from dectool.communicator.arrays._devices import are_on_device
from dectool.communicator.arrays._packing import Layout, Scratch, same_layout

if TYPE_CHECKING:
    from dectool.backends.elastic._operations import ElasticOperations


@final
class _WorkerRanks:
    """The workers of a group, as :class:`dectool.backends.devices._device.Ranks`."""

    node = 0

    def __init__(self, ops: ElasticOperations) -> None:
        """Present a group of workers on one machine to the transport between GPUs."""
        self._ops = ops
        self.rank = ops.rank
        self.size = ops.size
        self.members = tuple(map(ops.world, range(ops.size)))  # their ranks in the whole run
        self.is_world = ops.size == ops.mailbox.settings.size
        self.directory = str(Path(ops.mailbox.links.address.path).parent)  # the site's private one

    def tell(self, content: object, dest: int, topic: Hashable) -> None:
        """Send an object as JSON, since workers unpickle nothing from each other."""
        data = np.frombuffer(json.dumps(to_json(content, repr)).encode(), np.uint8)
        self._ops.post(Message((data,), None), dest, (*self._ops.context, "devices", topic))

    def listen(self, source: int, topic: Hashable) -> Pending:
        return self._ops.expect(source, (*self._ops.context, "devices", topic))

    def hear(self, receipts: Sequence[Pending]) -> list[object]:
        texts = [message.buffers[0].tobytes() for message in self._ops.wait(receipts)]
        return [from_json(json.loads(text), str) for text in texts]

    def settled(self, receipts: Sequence[Pending]) -> bool:
        return self._ops.ready(receipts)

    def idle(self, until: Callable[[], bool]) -> None:
        while not until():
            self._ops.ready(())  # which raises if a worker is lost
            time.sleep(1e-4)

    def look(self) -> None:
        """Do nothing: a thread receives."""

    def meanwhile(self, go_on: Callable[[], Sequence[Pending]]) -> None:
        """Do nothing: only mock devices need the host's help."""


def run_collective(
    ops: ElasticOperations,
    call: DeviceCollective,
    name: str,
    buffers: Sequence[Any],
    layout: Layout,
) -> Sequence[Any] | None:
    """Return the results of a collective on the devices, or ``None`` if it cannot run there.

    ``name`` identifies the operation, such as "allreduce(mean)", and ``layout`` describes the
    arrays in ``buffers``. The result is ``None`` if these are on the host or ranks share a GPU;
    the caller then runs the collective on the host.

    Raises:
        ContractError: Ranks have passed different arrays, which NCCL would not notice.
    """
    if not are_on_device(cast(Any, buffers)):  # not narrowed: `Scratch` is typed for the host
        return None
    session = ops.worker.devices
    ranks = _WorkerRanks(ops)
    n = ops.size
    if ranks.members not in session.links:
        session.links[ranks.members] = Links(session, ranks)
    links = session.links[ranks.members]
    # NCCL does not connect all ranks of this group.
    if not links.has_collectives:
        return None
    # Each rank compares its layout with that of its left neighbor, which covers all ranks.
    channel = (*ops.context, name)
    left = (ops.rank - 1) % n
    ops.post(Message((), layout), (ops.rank + 1) % n, channel)
    (from_left,) = ops.wait([ops.expect(left, channel)])
    same_layout(layout, from_left.layout, f"rank {ops.rank} and rank {left} in {name}")
    # The terms of a mean are divided first, so that half precision does not overflow.
    inputs: Sequence[Any] = (
        Scratch(x.scaled(1.0, n) for x in buffers) if name.endswith("(mean)") else buffers
    )
    # These run in place on scratch buffers, so copy to leave the caller's arrays unchanged.
    if call.name in ("all_reduce", "broadcast") and inputs is buffers:
        inputs = Scratch(x.copy() for x in buffers)
    results = call.allocate(inputs, n)
    # Only a reduction does arithmetic, and so needs the dtype of each buffer.
    reduces = "reduce" in call.name
    calls = [
        (call._replace(dtype=x.dtype) if reduces else call, out, x)
        for out, x in zip(results, inputs, strict=True)
    ]
    links.collective(f"{name} of {n} ranks", calls).join()
    # NCCL does not report its traffic, so count the bytes that a ring would send.
    # `count_traffic` returns messages and bytes; only the bytes are counted.
    ops.mailbox.count(0, call.count_traffic(sum(x.nbytes for x in buffers), ops.rank, n)[1])
    return results
