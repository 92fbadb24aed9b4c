"""The key-value store that the ranks of a script share.

Every store of a process group is a namespace of this one. No call blocks in it: waiting is polling
on the script's clock, since a real wait would keep other simulated ranks from their turn.
"""

from __future__ import annotations

import functools
import os
from contextlib import AbstractContextManager, nullcontext
from datetime import timedelta
from typing import TYPE_CHECKING, Any

import torch.distributed as dist

from dectool._runtime._init import TIMEOUT
from dectool._training._script_patches import STORES
from dectool.integrations.script import _state
from dectool.integrations.script.clock import _clock
from dectool.integrations.script.distributed import _store_server

if TYPE_CHECKING:
    from torch.distributed import Store  # type: ignore[attr-defined]

_dist: Any = dist
_FileStore = _dist.FileStore


@functools.cache
def shared() -> Any:
    """Return the store of the job, which only its ranks can write; on MPI, collective at first."""
    rank = _state.current()
    # Simulated ranks share a directory. -1 tells FileStore that the number of users is not fixed.
    if rank.directory is not None:
        return _FileStore(os.path.join(rank.directory, "store"), -1)
    if rank.comm.backend == "elastic":
        return rank.elastic_worker.open_store()
    return _store_server.open_store(rank.comm)


def _take_turn() -> AbstractContextManager[None]:
    """Return a block that simulated ranks run in the order of their clocks, and then of ranks."""
    # There is such a clock only in a simulation, and only the script's main thread takes turns.
    clock = _clock.active
    if clock is None or not clock.is_programs_thread():
        return nullcontext()
    # The time of earlier backward passes must elapse first, since it decides the order.
    clock.settle()
    return clock.clock.taking_turn()


_stores: list[ScriptStore] = []
"""PyTorch's references to a store do not keep its Python part alive."""


class ScriptStore(_dist.Store):  # type: ignore[misc]
    """A namespace of the job's store, in which waiting takes time on the script's clock.

    Args:
        name: The namespace.
        timeout: How long to wait for a key.
    """

    def __init__(self, name: str, timeout: timedelta | None = None) -> None:
        """Create a view of the job's key-value store, with the keys in the namespace ``name``."""
        super().__init__()
        self._name = name
        self._all: Store = shared()
        self.set_timeout(timeout or timedelta(seconds=TIMEOUT))
        # PyTorch's references to a store do not keep its Python part alive, so this list does.
        _stores.append(self)

    def _key(self, key: str) -> str:
        if _clock.active is not None:  # first come the writes of ranks that are behind in time
            _clock.active.sleep(0.0)
        return f"{self._name}/{key}"

    def set(self, key: str, value: str) -> None:
        """Write a value."""
        self._all.set(self._key(key), value)

    def get(self, key: str) -> bytes:
        """Return a value, once it exists."""
        self.wait([key])
        return self._all.get(self._key(key))

    def add(self, key: str, value: int) -> int:
        """Add to a counter, and return it."""
        with _take_turn():
            return self._all.add(f"{self._name}/{key}", value)

    def compare_set(self, key: str, expected_value: str, desired_value: str) -> bytes:
        """Write a value if the current one is as expected; return the resulting one."""
        with _take_turn():
            return self._all.compare_set(f"{self._name}/{key}", expected_value, desired_value)

    def delete_key(self, key: str) -> bool:
        """Remove a key; return whether it existed."""
        name = self._key(key)
        return self._all.check([name]) and self._all.delete_key(name)

    def check(self, keys: list[str]) -> bool:
        """Return whether all keys exist."""
        return self._all.check([*map(self._key, keys)])

    def list_keys(self) -> list[str]:
        """Return the keys of this namespace, without its prefix."""
        prefix = self._key("")
        # PyTorch's own stores may put a slash in front of each key.
        keys = (key.removeprefix("/") for key in self._all.list_keys())
        return [key.removeprefix(prefix) for key in keys if key.startswith(prefix)]

    def num_keys(self) -> int:
        """Return the number of keys."""
        return len(self.list_keys())

    # The names that C++ calls.
    deleteKey = delete_key
    getNumKeys = num_keys

    def clone(self) -> ScriptStore:
        """Return this store, which any thread may use."""
        return self

    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:
        """Wait until all keys exist.

        Raises:
            torch.distributed.DistStoreError: They do not within the timeout.
        """
        seconds = (timeout or self.timeout).total_seconds()
        if not _clock.wait_until(lambda: self.check(keys), seconds):
            raise _dist.DistStoreError(f"wait timeout after {seconds:g} s, keys: {keys}")


def replace_stores() -> None:
    """Replace ``TCPStore`` and ``FileStore`` by namespaces of the job's store, in a simulation.

    A real store would block, and keep the other simulated ranks from running. Stores with the same
    port or file share a namespace.
    """

    class TCPStore(ScriptStore):
        def __init__(self, *args: Any, **named: Any) -> None:
            names = ("host_name", "port", "world_size", "is_master", "timeout")
            arguments = dict(zip(names, args, strict=False)) | named
            super().__init__(f"port {arguments['port']}", arguments.get("timeout"))
            self.host = arguments["host_name"]
            self.port = arguments["port"]

    class FileStore(ScriptStore):
        def __init__(self, file_name: str, world_size: int = -1) -> None:
            super().__init__(f"file {os.path.abspath(file_name)}")
            self.path = file_name

    STORES.set(dist, "TCPStore", TCPStore)
    STORES.set(dist, "FileStore", FileStore)
