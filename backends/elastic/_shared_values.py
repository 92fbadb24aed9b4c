"""What a script shares besides messages: broadcasts for ranks that rejoin, and its own store.

Invariant: a note never changes once it is kept. Version N of a script's key is written once, by a
worker that has read version N - 1.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import final

import numpy as np

from dectool.backends.elastic._mailbox import WorkerMailbox
from dectool.backends.elastic._peers import Peer
from dectool.backends.elastic._store import Keys
from dectool.communicator import Message
from dectool.errors import UnsupportedOperation


@final
class Notes:
    """Small values that every member keeps, so that they outlive any one of them."""

    def __init__(self, mailbox: WorkerMailbox) -> None:
        """Keep the values of a script's broadcasts, so that ranks which rejoin can fetch them."""
        self._mailbox = mailbox
        self._kept: dict[str, bytes] = {}
        # The memory left for them, at most 64 MiB.
        self._free_bytes = min(mailbox.options.queue_bytes, 1 << 26)
        mailbox.handlers["note"] = self._on_request

    def write(self, key: str, data: bytes) -> None:
        """Keep a value for ranks that rejoin, unless the key has one or the memory is used up.

        Nothing is evicted, since the earliest values, from a script's set-up, matter most.
        """
        if key not in self._kept and self._free_bytes > 0:
            self._free_bytes -= len(data) + 256
            self._kept[key] = data

    def read(self, key: str) -> bytes | None:
        """Return a value that a member has kept, or ``None``.

        Peers are asked one after another. The value is then kept here too, for later joiners.
        """
        mailbox = self._mailbox
        for peer in mailbox.others:
            call = mailbox.call(peer, "note", key, convert=lambda values, message: message)
            if isinstance(answer := mailbox.wait([call])[0], Message):
                self.write(key, data := np.asarray(answer.buffers[0]).tobytes())
                return data
        return None

    def _on_request(self, peer: Peer, message: None, call: str, key: str) -> None:
        data = self._kept.get(key)
        answer = None if data is None else Message((np.frombuffer(data, np.uint8),), None)
        self._mailbox.answer(peer, call, message=answer)


@final
class VersionedStore:
    """The methods of ``torch.distributed.Store`` on write-once keys, one for each version."""

    def __init__(self, keys: Keys, generation: int) -> None:
        self._keys = keys
        self._prefix = f"{generation} script"
        self._latest: dict[str, tuple[int, bytes | None]] = {}

    def _read(self, key: str) -> tuple[int, bytes | None]:
        """Return the latest version of a key and its value; 0 and ``None`` if it has none.

        Keys of the store are written once, so each change is a new version. The search continues
        from the last version seen. An entry is the value in hexadecimal, or ``None`` after a
        deletion, and a random tag.
        """
        version, value = self._latest.get(key, (0, None))
        while (stored := self._keys.get(f"{self._prefix} {version + 1} {key}")) is not None:
            version += 1
            value = None if stored[0] is None else bytes.fromhex(stored[0])
        self._latest[key] = version, value
        return version, value

    def _change[Value: bytes | None](
        self, key: str, change: Callable[[bytes | None], Value]
    ) -> Value:
        """Replace a value atomically; return the new one."""
        while True:
            version, old = self._read(key)
            new = change(old)
            # The random part tells this write from an equal one by another worker, such as an
            # `add`.
            proposal = [None if new is None else new.hex(), np.random.default_rng().bytes(8).hex()]
            if self._keys.setdefault(f"{self._prefix} {version + 1} {key}", proposal) == proposal:
                return new

    def set(self, key: str, value: str | bytes) -> None:
        """Write a value."""
        self._change(key, lambda old: _encode(value))

    def get(self, key: str) -> bytes | None:
        """Return a value."""
        return self._read(key)[1]

    def add(self, key: str, value: int) -> int:
        """Add to a counter, and return it."""
        return int(self._change(key, lambda old: str(int(old or 0) + value).encode()))

    def compare_set(self, key: str, expected: str | bytes, desired: str | bytes) -> bytes:
        """Write a value if the current one is as expected; return the resulting one."""
        wanted = _encode(expected)
        new = self._change(key, lambda old: _encode(desired) if (old or b"") == wanted else old)
        return wanted if new is None else new

    def delete_key(self, key: str) -> bool:
        """Remove a key."""
        return self._change(key, lambda old: None) is None

    def check(self, keys: list[str]) -> bool:
        """Return whether all keys exist."""
        return all(self.get(key) is not None for key in keys)

    def list_keys(self) -> list[str]:
        """Raise an ``UnsupportedOperation``."""
        raise UnsupportedOperation(
            "backend 'elastic' cannot list a store's keys; check them by name"
        )


def _encode(value: str | bytes) -> bytes:
    return value.encode() if isinstance(value, str) else bytes(value)
