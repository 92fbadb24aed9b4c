"""The collectives of Python objects, in a run that can lose ranks.

PyTorch sends the sizes and then the bytes. A rank that is lost in between would leave sizes that
describe other bytes, so here each call is one collective among the survivors.
"""

from __future__ import annotations

import functools
import pickle
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from dectool._training.replay._collectives import from_bytes, to_bytes
from dectool._utils._unpickling import unpickle
from dectool.communicator import Communicator
from dectool.errors import ArgumentError
from dectool.integrations.script.distributed._dry_calls import find_sender, is_alone, open_record
from dectool.integrations.script.distributed._group import ScriptProcessGroup

Arguments = Mapping[str, Any]
"""The arguments of PyTorch's function, by name."""


def _encode(value: object) -> Tensor:
    return from_bytes(pickle.dumps(value))


def _decode(x: Tensor) -> Any:
    return unpickle(to_bytes(x), "communicator")


def _find_root(group: ScriptProcessGroup, arguments: Arguments, name: str) -> int:
    """Return the root's rank in the group, from the argument ``name`` or ``group_<name>``."""
    if (root := arguments.get(f"group_{name}")) is not None:
        return int(root)
    return dist.get_group_rank(group, arguments.get(name) or 0)


def _check_list(arguments: Arguments, name: str, size: int) -> list[object]:
    """Return the argument ``name``; raise unless it is a list of at least ``size`` items."""
    values = arguments.get(name)
    if not isinstance(values, list) or len(values) < size:
        raise ArgumentError(f"{name} is {values!r}; pass a list of length {size}")
    return values


def _broadcast(group: ScriptProcessGroup, arguments: Arguments) -> None:
    """Do ``broadcast_object_list``; the lowest survivor stands in for a lost root.

    The objects are recorded for a restarted rank, which replays the script without the other ranks
    (it is *dry*) and reads them from the record.
    """
    objects = arguments["object_list"]
    root = _find_root(group, arguments, "src")
    record = open_record(group.comm, group.group_name, root)
    me = group.comm.rank
    encode = functools.cache(lambda: _encode(list(objects)))

    # `members` is the communicator of the survivors, `ranks` their ranks in the group, and `givers`
    # those whose inputs count, which excludes ranks that have just rejoined.
    def work(
        members: Communicator, ranks: Sequence[int], givers: Sequence[int]
    ) -> tuple[int, Tensor]:
        """Broadcast the size and then the pickle; return the sender's rank and the pickle."""
        source = ranks.index(find_sender(root, givers))
        is_sender = ranks[source] == me
        size = members.broadcast(torch.tensor([len(encode()) if is_sender else 0]), source)
        data = encode() if is_sender else torch.empty(int(size), dtype=torch.uint8)
        return ranks[source], members.broadcast(data, source)

    if (recorded := record.read()) is not None:
        values = unpickle(recorded, "communicator")
    else:
        if me == root:  # a rank that joins late may come here before the others are done
            record.write([encode()])
        if is_alone(group.comm):  # a dry rank is alone, and keeps its own objects
            return
        source, data = group.run_among_survivors("broadcast", work)
        # Record what was really sent, which may have come from a rank that replaced the root.
        record.write([data])
        # The sender keeps its original objects.
        values = [] if source == me else _decode(data)
    for index, value in enumerate(values):
        objects[index] = value


def _scatter(group: ScriptProcessGroup, arguments: Arguments) -> None:
    """Do ``scatter_object_list``; the lowest survivor stands in for a lost root.

    The objects are recorded for a restarted rank, which replays the script without the other ranks.
    It reads its object from the record, or without one takes that of its own input list.
    """
    comm = group.comm
    root = _find_root(group, arguments, "src")
    output = _check_list(arguments, "scatter_object_output_list", 1)
    if comm.rank == root:
        _check_list(arguments, "scatter_object_input_list", comm.size)
    # A rank that replaces a lost root may have no list, and then sends None.
    inputs = arguments.get("scatter_object_input_list") or [None] * comm.size
    record = open_record(comm, group.group_name, root)
    encode = functools.cache(lambda: [*map(_encode, inputs)])

    # `members` is the communicator of the survivors, `ranks` their ranks in the group, and `givers`
    # those whose inputs count, which excludes ranks that have just rejoined.
    def work(
        members: Communicator, ranks: Sequence[int], givers: Sequence[int]
    ) -> tuple[Tensor, bool]:
        """Scatter among the survivors; return this rank's pickle, and whether it was the sender."""
        source = ranks.index(find_sender(root, givers))
        if source != members.rank:
            return members.exchange({}, [source])[source], False
        members.exchange({k: encode()[rank] for k, rank in enumerate(ranks) if k != source}, [])
        return encode()[comm.rank], True

    if (recorded := record.read(comm.rank)) is not None:
        output[0] = unpickle(recorded, "communicator")
    # This rank is replaying, and has no record to read.
    elif is_alone(comm):
        output[0] = inputs[comm.rank]
    else:
        data, has_sent = group.run_among_survivors("scatter", work)
        # The sender records every rank's object, also those of lost ranks, for their replay.
        for rank, part in enumerate(encode() if has_sent else ()):
            record.write([part], rank)
        output[0] = _decode(data)


def _collect(
    group: ScriptProcessGroup, value: object, into: list[object], root: int | None
) -> None:
    """Gather at a root or at all ranks; the first survivor's object stands in for a lost rank's.

    ``root`` is ``None`` for an all-gather. On the ranks that receive, ``into`` gets one object for
    each rank of the group.
    """
    encoded = _encode(value)
    me = group.comm.rank

    # `members` is the communicator of the survivors, `ranks` their ranks in the group, and `givers`
    # those whose inputs count, which excludes ranks that have just rejoined.
    def work(
        members: Communicator, ranks: Sequence[int], givers: Sequence[int]
    ) -> dict[int, Tensor]:
        """Exchange among the survivors; return the pickles of ``givers``, by rank in the group."""
        others = [k for k in range(members.size) if k != members.rank]
        sends = {k: encoded for k in others if root in (None, ranks[k])}
        received = members.exchange(sends, others if root in (None, me) else [])
        parts = {ranks[k]: x for k, x in received.items()} | {me: encoded}
        return {rank: x for rank, x in parts.items() if rank in givers}

    name = "allgather" if root is None else "gather"
    gathered = group.run_among_survivors(name, work, has_result=root in (None, me))
    # Ranks that only send leave `into` as it is.
    for rank in range(group.comm.size if root in (None, me) else 0):
        into[rank] = _decode(gathered.get(rank, gathered[min(gathered)]))


def _gather(group: ScriptProcessGroup, arguments: Arguments) -> None:
    """Do ``gather_object`` in a run that can lose ranks; only the root needs an output list."""
    root = _find_root(group, arguments, "dst")
    is_root = root == group.comm.rank
    into = _check_list(arguments, "object_gather_list", group.comm.size) if is_root else []
    _collect(group, arguments["obj"], into, root)


def _all_gather(group: ScriptProcessGroup, arguments: Arguments) -> None:
    _collect(group, arguments["obj"], _check_list(arguments, "object_list", group.comm.size), None)


COLLECTIVES: dict[str, Callable[[ScriptProcessGroup, Arguments], None]] = {
    "broadcast_object_list": _broadcast,
    "scatter_object_list": _scatter,
    "gather_object": _gather,
    "all_gather_object": _all_gather,
}
"""By the name of PyTorch's function, what takes its place."""
