"""What the layers of both libraries need: machines, broadcasts of objects, and exports."""

from __future__ import annotations

import io
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

import numpy as np

from dectool._utils._optional import require
from dectool._utils._unpickling import unpickle_tensors
from dectool.communicator import Communicator
from dectool.errors import UnsupportedOperation

if TYPE_CHECKING:
    import torch


def by_machines(comm: Communicator, name: str, ranks_per_node: int | None = None) -> Communicator:
    """Return all ranks, with their own nodes or with nodes of a given size."""
    if ranks_per_node in (None, comm.local_size):
        return comm
    return comm.subgroup(name, ranks_per_node=ranks_per_node or 1)


def broadcast_object(comm: Communicator, value: Any, root: int) -> Any:
    """Return a copy of the root's picklable value, with its tensors on the CPU."""
    torch, file = require("torch", extra="torch", purpose="dectool.compat"), io.BytesIO()
    if comm.rank == root:
        torch.save(value, file)
    size = int(comm.broadcast(np.array(file.tell()), root))
    data = comm.broadcast(np.frombuffer(file.getvalue().ljust(size), np.uint8), root)
    return unpickle_tensors(data.tobytes(), "communicator")


def broadcast_optimizer(comm: Communicator, optimizer: torch.optim.Optimizer, root: int) -> None:
    """Give all ranks the root's optimizer state and options, such as the learning rate."""
    saved = optimizer.state_dict()
    state = broadcast_object(comm, {key: saved[key] for key in ("state", "param_groups")}, root)
    if comm.rank != root:
        optimizer.load_state_dict(state)


def find_exports(namespace: Mapping[str, Any]) -> list[str]:
    """Return the public classes and functions of the layer among the names of a module."""
    return [
        name
        for name, value in namespace.items()
        if name[0] != "_"
        and getattr(value, "__module__", "").startswith(("dectool.compat.ba", "dectool.compat.bl"))
    ]


def left_out(module: str, replacements: Mapping[str, str]) -> Callable[[str], Any]:
    """Return a module's ``__getattr__``, which names the replacement of what is not provided."""
    module = module.removeprefix("dectool.compat.")

    def missing(name: str) -> Any:
        if name in replacements:
            raise UnsupportedOperation(f"{module}.{name} is not provided; use {replacements[name]}")
        raise AttributeError(f"module {module!r} has no attribute {name!r}")

    return missing
