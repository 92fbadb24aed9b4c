"""How the ``dectool doctor --join`` of several sites meet while there is no run.

Invariant: doctors write only under a prefix of their own, and all doctors of a meeting see the same
seats.

Keys are written once and etcd keeps them, so each meeting has a number M: "M seat K" has an
address; "M begins" says whether all have come, or one has given up; "M result K" has what a site
has found; after "M left K" it needs the store no more.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, NamedTuple, final

from dectool.backends.elastic._links import PeerAddress
from dectool.backends.elastic._store import RUN, Keys
from dectool.errors import BackendError

POLL = 0.1
"""Time between two questions to the store [s]."""


class SiteEntry(NamedTuple):
    """What a site writes to its seat: its address, the sites that it expects, and its settings."""

    address: PeerAddress
    sites: int
    settings: Mapping[str, object]


@final
class DoctorRendezvous:
    """Takes a seat in the first meeting that has one left; raises like :meth:`Keys.get`.

    Args:
        keys: The keys of the doctors.
        own: This site.

    Attributes:
        index: Its seat.
        sites: The number of seats, which the first site decides.
    """

    def __init__(self, keys: Keys, own: SiteEntry) -> None:
        """Register this site for a meeting with the ``dectool doctor`` of the other sites."""
        self._keys = keys
        self._own = own
        self._number = -1  # of the meeting; `_take_seat` advances it before its first try
        self.index = 0  # this site's position (seat) among those of the meeting
        self.sites = own.sites
        # `Keys` needs a first key, with which it signs all others and detects an emptied store.
        keys.setdefault(RUN, "doctor")
        self._take_seat()

    def _key(self, what: str) -> str:
        return f"{self._number} {what}"

    def _take_seat(self) -> None:
        """Write this site's entry to the first free seat of a meeting that has not begun.

        A meeting is one numbered attempt of the sites to find each other, and a seat is a
        write-once key in it. This sets ``index`` to the seat won, and ``sites`` to the number that
        the site in seat 0 expects. If a meeting is full, the next one is tried.
        """
        while True:
            self._number += 1
            if self._keys.get(self._key("begins")) is not None:
                continue
            for index in itertools.count():
                seat = _parse(self._keys.setdefault(self._key(f"seat {index}"), self._own))
                self.index = index
                self.sites = self.sites if index else seat.sites
                if seat.address == self._own.address:
                    return
                if index + 1 >= self.sites:
                    break

    def list_seats(self) -> list[SiteEntry] | None:
        """Return the entries of all sites once they have come, or ``None`` until then.

        The site in the last seat starts the meeting by writing true to the key "begins". A site
        that gives up writes false, and this one then takes a seat in the next meeting.
        """
        keys = self._keys
        begins = self._key("begins")
        is_last = self.index + 1 == self.sites
        has_begun = keys.setdefault(begins, True) if is_last else keys.get(begins)
        if has_begun is False:  # a site gave up before the last had come
            self._take_seat()
        if not has_begun:
            return None
        return [_parse(keys.get(self._key(f"seat {k}"))) for k in range(self.sites)]

    def publish(self, fixes: list[str]) -> None:
        """Tell the others what this site has found, which also gives the next one its turn."""
        self._keys.setdefault(self._key(f"result {self.index}"), fixes)

    def await_result(self, index: int, deadline: float) -> list[str] | None:
        """Return what a site has found, or ``None`` at a reading of ``time.monotonic``."""
        result: list[str] | None = self._await(f"result {index}", deadline)
        return result

    def leave(self, patience: float) -> None:
        """Let nobody wait for this site, and wait some time [s] until the others have left."""
        deadline = time.monotonic() + patience
        with suppress(BackendError):
            # Cancel the meeting unless it has begun. Keys are written once, so the message below
            # counts only if this site has published no result.
            if self._keys.setdefault(self._key("begins"), False, 0.0):
                self.publish(["its doctor was interrupted; start it again at every site"])
                self._keys.setdefault(self._key(f"left {self.index}"), True, 0.0)
                for index in range(self.sites if patience else 0):
                    self._await(f"left {index}", deadline)

    def _await(self, what: str, deadline: float) -> Any:
        """Poll a key of this meeting until it has a value; ``None`` at the deadline."""
        while (value := self._keys.get(self._key(what))) is None and time.monotonic() < deadline:
            time.sleep(POLL)
        return value


def _parse(fields: list[Any]) -> SiteEntry:
    return SiteEntry(PeerAddress(*fields[0]), *fields[1:])
