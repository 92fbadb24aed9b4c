"""The workers of a run, for a process that is no part of it.

Invariant: it only reads keys, so it neither takes a slot nor founds a run.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple, final

from dectool.backends.bulk._connection import Address
from dectool.backends.bulk._credentials import Credentials
from dectool.backends.elastic._events import LogEntry
from dectool.backends.elastic._links import PeerAddress, _identify_machine, _is_own_file
from dectool.backends.elastic._options import derive_key
from dectool.backends.elastic._rendezvous import read_ending, read_latest
from dectool.backends.elastic._store import RUN, Keys
from dectool.backends.elastic._wire import PROTOCOL
from dectool.errors import BackendError

_READERS = 4
"""Requests to the store at a time; a ``TCPStore`` serves them in turn, within one time limit."""


class SlotWorker(NamedTuple):
    """The latest worker of a slot, if it has had one, and why that has ended, if it has."""

    rank: int
    start: int
    address: PeerAddress | None
    ending: LogEntry | None


@final
class RunReader:
    """The workers of a run.

    Args:
        keys: Its keys.
        run: The value of the first.
        token: Its secret.

    Attributes:
        credentials: What the listeners of its workers ask for.
    """

    def __init__(self, keys: Keys, run: dict[str, Any], token: str | None) -> None:
        """Give a process outside a run, such as ``dectool status``, access to its workers."""
        self.keys = keys
        self.run = run  # the run's description from the store: its size, version and so on
        self._machine = _identify_machine()
        # Without a token, a run is confined to one machine and encrypts nothing.
        encrypts = token is not None and run["encrypt"]
        self.credentials = Credentials(derive_key(token, "streams"), encrypts=encrypts)

    def list_workers(self) -> list[SlotWorker]:
        """Return one for each slot; raises like :meth:`Keys.get`."""

        def read(rank: int) -> SlotWorker:
            start, address = read_latest(self.keys, rank)
            return SlotWorker(rank, start, address, address and read_ending(self.keys, rank, start))

        with ThreadPoolExecutor(_READERS) as pool:
            return [*pool.map(read, range(self.run["n"]))]

    def is_here(self, address: PeerAddress) -> bool:
        """Return whether a worker is on this machine."""
        return address.machine == self._machine

    def locate(self, address: PeerAddress) -> Address:
        """Return a worker's listener; a machine behind NAT may not reach its own address."""
        return address.locate_streams(is_near=self.is_here(address) and _is_own_file(address.path))


def find_run(keys: Keys, token: str | None) -> RunReader | None:
    """Return the run in a store, if there is one.

    Raises:
        StoreUnreachableError: The store does not answer.
        BackendError: It refuses, or the run has another token or protocol.
    """
    # All other keys are signed together with this one. `setdefault` could found a run.
    signed = keys._access(RUN, None, None)
    if (run := keys._verify(RUN, signed)) is None:
        return None
    if run.get("protocol") != PROTOCOL:
        raise BackendError(
            f"the run at {keys.location} has dectool {run.get('dectool')} with protocol "
            f"{run.get('protocol')}, but this machine has protocol {PROTOCOL}; install the same"
        )
    # From here on, `keys` verifies signatures against this run.
    keys.location = keys.location._replace(run=signed)
    return RunReader(keys, run, token)
