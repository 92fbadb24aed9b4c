"""``dectool doctor --join``: whether this machine could be a site of a run, and how fast a one.

Invariant: a check takes no slot and writes no key of a run.

The other end of each link is a worker of the run, or without one another site's doctor.
"""

from __future__ import annotations

import errno
import os
import socket
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import final

from dectool.backends.bulk._connection import Address
from dectool.backends.bulk._credentials import Credentials
from dectool.backends.bulk._listener import Listener
from dectool.backends.bulk._streams import StreamServer
from dectool.backends.elastic import _link_services as services
from dectool.backends.elastic._doctor_rendezvous import POLL, DoctorRendezvous, SiteEntry
from dectool.backends.elastic._links import (
    LinkState,
    PeerAddress,
    _identify_machine,
    probe,
    take_port,
)
from dectool.backends.elastic._options import (
    TOKEN,
    ElasticOptions,
    check_port_count,
    derive_key,
    find_own_address,
    parse_join,
    place_store,
    read_token,
)
from dectool.backends.elastic._ranges import format_ranges
from dectool.backends.elastic._run_reader import RunReader, find_run
from dectool.backends.elastic._store import Keys, StoreUnreachableError, host_store
from dectool.errors import ArgumentError, BackendError

_TURN = 30.0
"""Time that another doctor gets for each of its links [s]."""

_CALLS = 32


@dataclass
class CheckedLink:
    """What is known of the link to another host; what could not be measured is ``None``.

    Attributes:
        address: The one that it announces.
        ranks: Those of its workers; none for another doctor.
        ports: Those that it listens on.
        closed: Why each of them that cannot be reached has failed.
        closed_back: The same for the ports of this machine, as that host has found.
        seen_as: The address from which it sees this machine connect.
        round_trip: The latency [s].
        sent, received: The rates to it and from it [byte/s].
    """

    host: str
    address: str
    ranks: list[int]
    ports: list[int]
    closed: dict[int, str] = field(default_factory=dict)
    closed_back: dict[int, str] | None = None
    seen_as: str | None = None
    round_trip: float | None = None
    sent: float | None = None
    received: float | None = None


@dataclass
class LinkReport:
    """The result of a check.

    Attributes:
        store: What the store has; ``None`` if it could not be used.
        address, bind: What this machine announces, and where it listens.
        ports: Those of its ports that were checked.
        fixes: A line for each failure.
    """

    join: str
    store: str | None = None
    encrypt: bool | None = None
    address: str | None = None
    bind: str | None = None
    ports: list[int] = field(default_factory=list)
    links: list[CheckedLink] = field(default_factory=list)
    fixes: list[str] = field(default_factory=list)


def check_links(
    options: ElasticOptions, sites: int, wait: float, notify: Callable[[str], None]
) -> LinkReport:
    """Check the links between this machine and the other hosts at ``options.join``.

    Args:
        options: Those that this site's workers would have.
        sites: Number of doctors that meet if there is no run.
        wait: Time for the store and the other sites to appear [s].
        notify: Receives a line about each wait.

    Raises:
        ArgumentError: The token is missing, or an option is invalid.
    """
    with ExitStack() as stack:
        check = _LinkChecker(options, wait, notify, stack)
        try:
            check.run(sites)
        except StoreUnreachableError as error:
            check.report.fixes.append(f"{error}; {check.advise_on_store()}")
        except BackendError as error:
            check.report.fixes.append(str(error))
    return check.report


@final
class _LinkChecker:
    """One check, whose sockets close with ``stack``."""

    def __init__(
        self, options: ElasticOptions, wait: float, notify: Callable[[str], None], stack: ExitStack
    ) -> None:
        """Prepare the check of this site's links; host the store if its address is free here."""
        location = parse_join(options.join or "")
        if (token := read_token(location)) is None:
            raise ArgumentError(
                f"without {TOKEN}, a run at {location} has no links to other hosts; export it, and "
                "pass an address that they can reach in --join"
            )
        check_port_count(options.ports, 1)
        self._options = options
        self._token = token
        self._notify = notify
        self._stack = stack
        self._location = location = place_store(location, options)
        # The server of the store, or `None` if another process or machine has it.
        self._hosted = host_store(location) if location.kind == "tcp" else None
        # A patience of 0 makes one attempt per request, so that the check can report each wait.
        self._open_keys = partial(Keys, token=token, attempt=services.TIMEOUT, patience=0.0)
        self._keys = self._open_keys(location)
        self._wait = wait
        self._deadline = time.monotonic() + wait
        # What must be equal at all sites.
        self._settings = {"dectool": sys.modules["dectool"].__version__, "encrypt": options.encrypt}
        self.report = LinkReport(str(location))

    def run(self, sites: int) -> None:
        """Check against the run's workers or the other doctors, whichever are there first.

        A doctor is another site's ``dectool doctor --join``. While the store lists no workers, this
        one listens and waits for ``sites`` doctors, and keeps looking for a run meanwhile.
        """
        report = self.report
        location = self._location
        reader, addresses = self._await_store()
        report.store = "no run" if self._hosted is None else "hosted by this command"
        if not addresses:
            with ExitStack() as meeting:
                own_entry = SiteEntry(
                    self._listen(meeting, encrypts=self._options.encrypt), sites, self._settings
                )
                keys = self._open_keys(location._replace(name=f"{location.name}/doctor"))
                rendezvous = DoctorRendezvous(keys, own_entry)
                # The host of the store stays a little, so that the others can read the results.
                meeting.callback(rendezvous.leave, 0.0 if self._hosted is None else 5.0)
                has_notified = False
                while not addresses:
                    if (seats := rendezvous.list_seats()) is not None:
                        self._check_doctors(rendezvous, seats)
                        return
                    self._pause(rendezvous.sites, has_notified=has_notified)
                    has_notified = True
                    reader, addresses = self._find_workers()
        assert reader is not None
        self._check_workers(reader, addresses)

    # -- the store -------------------------------------------------------------------------------

    def advise_on_store(self) -> str:
        """Return the fix for a store that does not answer."""
        if self._location.kind != "tcp":
            return "check the address and the firewall, and start etcd first"
        ((host, port),) = self._location.servers
        return (
            f"start `dectool run` or `dectool doctor` with this --join on {host}, with "
            f"address={host} if it is behind NAT, and open port {port} in its firewall"
        )

    def _await_store(self) -> tuple[RunReader | None, dict[int, PeerAddress]]:
        """Do :meth:`_find_workers`, and retry while the store is unreachable and time is left."""
        has_notified = False
        while True:
            try:
                return self._find_workers()
            except StoreUnreachableError as error:
                if time.monotonic() >= self._deadline:
                    raise
                if not has_notified:
                    self._notify(f"{error}; {self.advise_on_store()}; trying for {self._wait:g} s")
                has_notified = True
                time.sleep(5 * POLL)

    def _find_workers(self) -> tuple[RunReader | None, dict[int, PeerAddress]]:
        """Return the run, and by rank its workers that have not ended."""
        if (reader := find_run(self._keys, self._token)) is None:
            return None, {}
        # The store of this check ends with it, so a run must not depend on that store.
        if self._hosted is not None:
            raise BackendError(
                f"a site has begun a run in this command's store at {self._location}, which ends "
                "now; start `dectool run` on this machine, and then again at that site"
            )
        occupants = reader.list_workers()
        return reader, {
            occupant.rank: occupant.address
            for occupant in occupants
            if occupant.address and not occupant.ending
        }

    def _pause(self, sites: int, *, has_notified: bool) -> None:
        """Sleep between two looks for the other sites; raise once the time is up."""
        command = f"`dectool doctor --join {self._location}`"
        if time.monotonic() >= self._deadline:
            port = f" and that port {self._location.servers[0][1]} is open" if self._hosted else ""
            raise BackendError(
                f"no run has workers, and fewer than {sites} sites have come within "
                f"{self._wait:g} s; start {command} at the others or pass a longer --wait, and "
                f"check that they have the same {TOKEN}{port}"
            )
        if not has_notified:
            self._notify(
                f"no run has workers yet; waiting up to {self._wait:g} s until {command} runs at "
                f"{sites} sites"
            )
        time.sleep(2 * POLL)

    def _compare(self, who: str, theirs: Mapping[str, object]) -> None:
        """Add a fix for each setting in which another site or the run differs from this site."""
        self.report.fixes += [
            f"{who} has {name}={theirs[name]!r}, but this site has {name}={value!r}; use the same "
            "at every site"
            for name, value in self._settings.items()
            if theirs[name] != value
        ]

    # -- the other ends --------------------------------------------------------------------------

    def _check_workers(self, reader: RunReader, addresses: dict[int, PeerAddress]) -> None:
        """Check the link to each other machine that has workers of the run."""
        self.report.store = (
            f"a run of {reader.run['n']} slots, of which {len(addresses)} have a worker"
        )
        self._compare("the run", reader.run)
        hosts: dict[str, dict[int, PeerAddress]] = {}
        for rank, address in addresses.items():
            if address.tcp is not None and not reader.is_here(address):
                hosts.setdefault(address.machine, {})[rank] = address
        if not hosts:
            raise BackendError(
                "no worker of the run is on another machine, so there is no link to check; run "
                "this command on another machine"
            )
        self._listen(self._stack, encrypts=reader.run["encrypt"])
        ends = self._connect([([*workers], [*workers.values()]) for workers in hosts.values()])
        for link, listener in ends:
            self._measure(link, listener)

    def _check_doctors(self, rendezvous: DoctorRendezvous, seats: list[SiteEntry]) -> None:
        """Check the links to the other doctors in turn, and add the fixes that they have found.

        ``seats`` has the entry of each site's ``dectool doctor``, in the order of their turns.
        """
        fixes = self.report.fixes
        others = {k: seat for k, seat in enumerate(seats) if k != rendezvous.index}
        for seat in others.values():
            self._compare(seat.address.host, seat.settings)
        # Sites whose settings differ do not try to connect.
        # A host is given by its workers' ranks, of which a doctor has none, and its addresses.
        open_links = (
            [] if fixes else self._connect([([], [seat.address]) for seat in others.values()])
        )
        # One site measures at a time, or two transfers would share a link.
        turn_seconds = _TURN * len(others)
        began = time.monotonic()
        if open_links and rendezvous.index:
            rendezvous.await_result(rendezvous.index - 1, began + turn_seconds * rendezvous.index)
        for link, listener in open_links:
            self._measure(link, listener)
        rendezvous.publish(fixes)
        for index, seat in others.items():
            their_fixes = rendezvous.await_result(index, began + turn_seconds * (index + 1))
            if their_fixes is None:
                their_fixes = ["its doctor has not finished; start it again at every site"]
            fixes += [f"on {seat.address.host}: {fix}" for fix in their_fixes]

    # -- this end --------------------------------------------------------------------------------

    def _listen(self, stack: ExitStack, *, encrypts: bool) -> PeerAddress:
        """Listen where the first worker of this site would, until ``stack`` closes.

        Returns the address for other sites, and keeps the server, interface, host and port in
        attributes and in the report. Unlike a worker, a check has no Unix socket or ZeroMQ key.
        """
        options = self._options
        report = self.report
        self._bind, self._host = find_own_address(self._location, options)
        report.bind = self._bind
        report.address = self._host
        report.encrypt = encrypts
        credentials = Credentials(derive_key(self._token, "streams"), encrypts=encrypts)
        self._streams = stack.enter_context(closing(StreamServer(credentials, services.STALL, 0)))
        services.offer_link_services(self._streams, options.streams)
        listener = self._streams.listener
        self._port = take_port(partial(listener.listen, self._bind), self._bind, options.ports)
        process = _identify_machine(), socket.gethostname(), os.getpid()
        return PeerAddress(
            *process, "", f"{self._host}:{self._port}", None, self._port, listener.name
        )

    def _listen_on_range(self, stack: ExitStack) -> list[int]:
        """Listen on the other free ports of ``ports=`` too; return them with this check's own.

        Other hosts can then test every port that a worker might use. Without ``ports=``, one
        arbitrary port is added, since a worker needs two. They close with ``stack``.
        """
        main_listener = self._streams.listener
        ports = [self._port]
        spare = stack.enter_context(closing(Listener(main_listener.credentials, services.STALL)))
        # Callers verify the listener's name, so the additional ports must answer to the same.
        spare.name = main_listener.name
        spare.services["knock"] = main_listener.services["knock"]
        for port in self._options.ports or (0,):
            try:
                if len(ports) < services.MOST_PORTS:
                    ports.append(spare.listen(self._bind, port) or port)
            except OSError as error:
                if error.errno != errno.EADDRINUSE:  # a worker of this machine may have it
                    raise
        if len(ports) < 2:
            self.report.fixes.append(
                f"only port {self._port} of ports={format_ranges(self._options.ports or ())} is "
                "free; allow two ports for each worker on this machine"
            )
        return sorted(ports)

    # -- links -----------------------------------------------------------------------------------

    def _connect(
        self, hosts: Sequence[tuple[list[int], list[PeerAddress]]]
    ) -> list[tuple[CheckedLink, Address]]:
        """Try all ports in both directions; return the links that have a listener to measure."""
        # The range is held only for a moment, since a worker of this machine may need a port.
        with ExitStack() as stack, ThreadPoolExecutor(_CALLS) as pool:
            self.report.ports = self._listen_on_range(stack)
            tried = [*pool.map(lambda host: self._try_ports(*host), hosts)]
        for link, _ in tried:
            self.report.links.append(link)
            self.report.fixes += self._advise(link)
        return [(link, address) for link, address in tried if address is not None]

    def _try_ports(
        self, ranks: list[int], addresses: list[PeerAddress]
    ) -> tuple[CheckedLink, Address | None]:
        """Try a host's ports, and have it try this one's; return the link and an open listener.

        ``ranks`` and ``addresses`` are those of the host's workers. The listener is the first that
        has served the request to connect back, or ``None`` if none has.
        """
        own_listener = self._streams.listener
        listeners = [address.locate_streams(is_near=False) for address in addresses]
        attempts_by_port: dict[int, Callable[[], str | None]] = {}
        for address, listener in zip(addresses, listeners, strict=True):
            if address.key is not None and address.tcp is not None:  # a doctor has only one port
                attempts_by_port[int(address.tcp.rpartition(":")[2])] = partial(
                    _knock_for_messages, address
                )
            attempts_by_port[listener.port or 0] = partial(
                services.knock, listener, own_listener.credentials
            )
        with ThreadPoolExecutor(len(attempts_by_port)) as pool:
            failures = dict(
                zip(
                    attempts_by_port,
                    pool.map(lambda attempt: attempt(), attempts_by_port.values()),
                    strict=True,
                )
            )
        link = CheckedLink(addresses[0].host, listeners[0].host, ranks, sorted(attempts_by_port))
        link.closed = {port: why for port, why in sorted(failures.items()) if why}
        for listener in (listener for listener in listeners if listener.port not in link.closed):
            with suppress(OSError):
                link.seen_as, link.closed_back = services.request_call_back(
                    listener, own_listener, self._host, self.report.ports
                )
                return link, listener
        return link, None

    def _advise(self, link: CheckedLink) -> list[str]:
        """Return a fix for each reason for which ports are closed, in either direction."""
        fixes = []
        for why, ports in _group_by_reason(link.closed).items():
            fixes.append(
                f"cannot connect to {link.host} at {link.address}, {ports} ({why}); open its "
                "ports= to this machine in its firewall, and check that it still runs and that its "
                "address= is the one at which other sites reach it"
            )
        # `closed_back` is `None` if the host has not answered the request to connect back.
        if link.closed_back is None and not link.closed:
            fixes.append(
                f"{link.host} accepts connections, but does not finish a request; check that it "
                "still runs, and try again"
            )
        for why, ports in _group_by_reason(link.closed_back or {}).items():
            fix = f"open these ports to {link.address} in this site's firewall or NAT"
            if self._options.ports is None:
                fix = "pass ports= with a range that this site's firewall opens"
            # All ports fail, and the host sees another address than the announced one: likely NAT.
            if link.seen_as != self._host and len(link.closed_back or ()) == len(self.report.ports):
                fix = (
                    f"it sees this machine as {link.seen_as}, so pass address={link.seen_as} if "
                    f"that is its public address; else {fix}"
                )
            fixes.append(f"{link.host} cannot connect back to {self._host}, {ports} ({why}); {fix}")
        return fixes

    def _measure(self, link: CheckedLink, address: Address) -> None:
        """Fill in the latency and the rates of a link, or add a fix if a transfer fails."""
        back = Address(self._host, self._port, self._streams.listener.name)
        is_open = self._port not in (link.closed_back or ())
        try:
            link.round_trip, link.sent, link.received = services.measure_link(
                address, self._streams, back if is_open else None, self._options.streams
            )
        except OSError as error:
            self.report.fixes.append(
                f"{link.host} connects, but a transfer has failed "
                f"({services.describe_failure(error)}); check that it still runs, and that the MTU "
                "of both machines is no larger than that of the path between them"
            )


def _knock_for_messages(address: PeerAddress) -> str | None:
    """Do ``knock`` for a worker's other port, which is ZeroMQ's."""
    words = {LinkState.SILENT: "no answer", LinkState.REFUSED: "connection refused"}
    return words.get(probe(address, services.TIMEOUT))


def _group_by_reason(failures: dict[int, str]) -> dict[str, str]:
    """Return for each reason the ports that have failed for it, as text."""
    groups = {why: [p for p in failures if failures[p] == why] for why in failures.values()}
    return {
        why: f"{'ports' if len(ports) > 1 else 'port'} {format_ranges(ports)}"
        for why, ports in groups.items()
    }
