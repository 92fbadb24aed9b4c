"""Gives a restarted rank the broadcasts that it has missed, such as a run's name or a seed.

Such a rank runs its script from the top, and is alone in collectives until it rejoins. So the root
of each small broadcast records it, by its line and its number among that line's broadcasts. Real
ranks share no directory, so all of them keep the record in memory.
"""

from __future__ import annotations

import hashlib
import os
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch

from dectool.communicator import Communicator
from dectool.communicator.operations._survivors import RETURNS
from dectool.errors import UnsupportedOperation
from dectool.integrations.script import _state
from dectool.integrations.script._lines import calling_line

_LARGEST = 1 << 20
"""Largest broadcast that is recorded [byte]. Larger ones are weights, which a peer sends anyway."""

_counts = Counter[tuple[str, int, str]]()


def replay_broadcast(
    comm: Communicator, group: str, root: int, tensors: Sequence[torch.Tensor]
) -> Callable[[list[Any]], Any]:
    """Overwrite the tensors with their record on a rank that rejoins.

    Returns:
        A function that records the results of the broadcast, and returns them.

    Raises:
        UnsupportedOperation: The root has not made this broadcast.
    """
    ops: Any = comm._operations
    if not ops.survives or ops.hazards.isdisjoint(RETURNS):
        return lambda results: results
    _counts[site := (group, ops.world(root), calling_line())] += 1
    if sum(x.nbytes for x in tensors) > _LARGEST:
        return lambda results: results
    key = hashlib.sha256(repr((site, _counts[site])).encode()).hexdigest()
    directory = _state.current().directory
    notes = ops.worker.notes if directory is None else _Files(directory)

    def record(values: Sequence[torch.Tensor]) -> Any:
        # Bytes, since torch.save is watched for saved models.
        views = [x.detach().cpu().contiguous().reshape(-1).view(torch.uint8) for x in values]
        notes.write(key, b"".join(view.numpy().tobytes() for view in views))
        return values

    sizes = [x.nbytes for x in tensors]
    data = notes.read(key) if comm.rejoining else None
    if data is not None and len(data) == sum(sizes):  # a root's objects may have another size now
        recorded = torch.from_numpy(np.frombuffer(data, np.uint8).copy())
        for x, part in zip(tensors, torch.split(recorded, sizes), strict=True):
            x.detach().copy_(part.clone().view(x.dtype).view(x.shape))
    elif comm.rank == root:
        record(tensors)
    elif comm.rejoining:
        raise UnsupportedOperation(
            f"rank {comm.rank} restarts or joins late, and needs a broadcast that rank {root} has "
            "not made with this size; let it start later, or compute the value on every rank"
        )
    return record if directory is None else lambda results: results


class _Files(NamedTuple):
    """Records in the directory that all simulated ranks share."""

    directory: str

    def write(self, key: str, data: bytes) -> None:
        if not (path := Path(self.directory, key)).exists():
            path.with_suffix(".new").write_bytes(data)
            os.replace(path.with_suffix(".new"), path)

    def read(self, key: str) -> bytes | None:
        path = Path(self.directory, key)
        return path.read_bytes() if path.exists() else None
