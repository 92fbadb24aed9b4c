"""Gives a restarted rank what a root has sent in the past, such as a run's name or a seed.

Such a rank runs its script from the top, and is alone in collectives until it rejoins. So each
small broadcast and scatter is recorded, by its line and its number among that line's calls. Real
ranks share no directory, so all of them keep the records in memory.
"""

from __future__ import annotations

import hashlib
import os
import warnings
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple, Protocol, cast, final

import numpy as np
import torch

from dectool.communicator import Communicator
from dectool.communicator.operations._survivors import RETURNS, Fallible

_LARGEST = 1 << 20
"""Largest value that is recorded [byte]. Larger ones are weights, which a peer sends anyway."""

_counts = Counter[tuple[str, int, str]]()
_warned: set[str] = set()


def to_bytes(x: torch.Tensor) -> bytes:
    """Return the elements of a tensor; ``torch.save`` is watched for saved models."""
    return x.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy().tobytes()


def from_bytes(data: bytes) -> torch.Tensor:
    """Return bytes as a tensor of ``uint8``."""
    return torch.from_numpy(np.frombuffer(data, np.uint8).copy())


class Records(Protocol):
    """Where a rank keeps what collectives have delivered."""

    def write(self, key: str, data: bytes) -> None:
        """Keep a value."""

    def read(self, key: str) -> bytes | None:
        """Return a value, or ``None`` if there is none."""


class ScriptCall(NamedTuple):
    """Where a script calls a collective.

    Attributes:
        group: The name of the process group.
        line: The script's line, for messages.
        innermost_line: The line that makes the call, which may be a framework's.
        records: Those of the rank.
    """

    group: str
    line: str
    innermost_line: str
    records: Records


@final
class CollectiveRecord:
    """What one call of a collective with a root delivers; every rank creates one for each call.

    Args:
        comm: The group's communicator.
        root: The rank that sends.
        locate: Returns the call; it is used only in a run to which ranks can return.
    """

    def __init__(self, comm: Communicator, root: int, locate: Callable[[], ScriptCall]) -> None:
        ops = cast(Fallible, comm._operations)
        self._comm = comm
        self._root = root
        self._notes: Records | None = None
        if ops.survives and not ops.hazards.isdisjoint(RETURNS):
            call = locate()
            self._line = call.line
            _counts[site := (call.group, ops.world(root), call.innermost_line)] += 1
            self._key = hashlib.sha256(repr((site, _counts[site])).encode()).hexdigest()
            self._notes = call.records

    def write(self, values: Sequence[torch.Tensor], part: int = 0) -> None:
        """Keep small values; the parts of a scatter are numbered by their receivers."""
        if self._notes is not None and sum(x.nbytes for x in values) <= _LARGEST:
            self._notes.write(f"{self._key}-{part}", b"".join(map(to_bytes, values)))

    def read(self, part: int = 0) -> bytes | None:
        """Return what the run has delivered, if this rank is dry and there is a record."""
        if self._notes is None or not self._comm.rejoining:
            return None
        data = self._notes.read(f"{self._key}-{part}")
        if data is None and self._comm.rank != self._root and self._line not in _warned:
            _warned.add(self._line)
            warnings.warn(
                f"rank {self._comm.rank} is catching up, and there is no record of what rank "
                f"{self._root} has sent at {self._line}, so it does not receive it; if later steps "
                "depend on the value, compute it on every rank",
                RuntimeWarning,
                stacklevel=1,
            )
        return data

    def read_like(self, like: Sequence[torch.Tensor], part: int = 0) -> list[torch.Tensor] | None:
        """Do :meth:`read` for tensors of known shapes and dtypes."""
        sizes = [x.nbytes for x in like]
        data = self.read(part) if sum(sizes) <= _LARGEST else None
        if data is None or len(data) != sum(sizes):
            return None
        parts = zip(like, torch.split(from_bytes(data), sizes), strict=True)
        # A view as a wider dtype needs an aligned offset, which the copy has.
        return [chunk.clone().view(x.dtype).view(x.shape) for x, chunk in parts]


class RecordFiles(NamedTuple):
    """Records in the directory that all simulated ranks share."""

    directory: str

    def write(self, key: str, data: bytes) -> None:
        """Keep a value."""
        if self.read(key) != data:  # it differs if the root was lost as it sent it
            path = Path(self.directory, key)
            path.with_suffix(".new").write_bytes(data)
            os.replace(path.with_suffix(".new"), path)

    def read(self, key: str) -> bytes | None:
        """Return a value, or ``None`` if there is none."""
        path = Path(self.directory, key)
        return path.read_bytes() if path.exists() else None
