"""What BlueFog keeps per process: communicator, graphs, windows, handles and timeline."""

from __future__ import annotations

import functools
import itertools
import json
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple, cast

import networkx as nx
from scipy import sparse

from dectool._io._paths import expand_home
from dectool._training._training_events import BackwardPass, subscribe_to_backward
from dectool.communicator import Communicator, Request, _ambient
from dectool.communicator.altered._access import unaltered
from dectool.communicator.operations._group import GroupMember
from dectool.compat.bluefog.common.topology_util import GetRecvWeights
from dectool.compat.bluefog.torch._parameter_owners import Claims
from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.topology import TOLERANCE, Topology

_MOST_GROUPS = 4096
"""Number of names whose groups are kept; a script may use a new name in every step."""


class BlueFogGraph:
    """One of BlueFog's graphs, as a rank or a machine sees it.

    Attributes:
        given: The graph itself.
        is_weighted: Whether its weights apply; else all terms of an average have the same.
        topology: Its edges, with its weights if every rank's sum to 1.
        weights: Keyword arguments with this rank's weights, if ``topology`` cannot hold them.
        row: Keyword arguments with this rank's weights, in either case.
    """

    def __init__(self, given: Any, is_weighted: bool, rank: int, size: int) -> None:
        if not isinstance(given, nx.DiGraph) or set(given) != set(range(size)):
            raise ArgumentTypeError(
                f"topology is {given}; pass a networkx.DiGraph with the nodes 0 to {size - 1}"
            )
        self.given, self.is_weighted = given, is_weighted
        self.weights: dict[str, Any] = {}
        rows = [GetRecvWeights(given, i) for i in range(size)]
        if not is_weighted or any(
            abs(own + sum(row.values()) - 1) > TOLERANCE or 0 in row.values() for own, row in rows
        ):
            if is_weighted:
                self.weights = {"self_weight": rows[rank][0], "src_weights": rows[rank][1]}
            shares = [(1 / (len(row) + 1), row) for _, row in rows]
            rows = [(share, dict.fromkeys(row, share)) for share, row in shares]
        entries = [
            (w, i, j) for i, (own, row) in enumerate(rows) for j, w in {i: own, **row}.items()
        ]
        values, receivers, senders = zip(*entries, strict=True)
        W = sparse.csr_array((values, (receivers, senders)))
        self.topology = Topology(W, name=f"graph of {size}", require_connected=False)
        self.sources = self.topology.in_neighbors(rank)
        self.destinations = self.topology.out_neighbors(rank)
        terms = dict(zip(*self.topology.row(rank), strict=True))
        self.row = self.weights or {"self_weight": terms.pop(rank, 0.0), "src_weights": terms}


class PendingHandle(NamedTuple):
    """A non-blocking operation, and the function that makes BlueFog's result of its own."""

    request: Request[Any]
    finish: Callable[[Any], Any]
    name: str | None = None


class BlueFogSession:
    """The state of one rank.

    Attributes:
        comm: All ranks.
        machines: All ranks, with BlueFog's machines as nodes.
        cycle: Least duration of a one-sided transfer [s].
        claims: Which optimizer communicates each parameter.
        names: The names of the pending operations.
    """

    graph: BlueFogGraph

    def __init__(self, comm: Communicator) -> None:
        self.comm = self.machines = comm
        self.ranks_per_machine: int | None = 0
        self.machine_graph: BlueFogGraph | None = None
        self.windows: dict[str, Any] = {}
        self.pending: dict[int, PendingHandle] = {}
        self.names: set[str] = set()
        self.with_p = self.skips_negotiation = False
        self.cycle = float(os.environ.get("BLUEFOG_CYCLE_TIME") or 0.5) / 1e3
        self.timeline: str | None = None
        self.claims = Claims()
        self._groups: dict[tuple[Communicator, str], Communicator] = {}
        self._handles = itertools.count()
        self._threads: dict[int, int] = {}

    def handle(self, pending: PendingHandle) -> int:
        """Return a new handle of an operation."""
        self.pending[handle := next(self._handles)] = pending
        if pending.name:
            self.names.add(pending.name)
        return handle

    def release(self, handle: int) -> None:
        """Forget the handle of an operation, and free its name."""
        if name := self.pending.pop(handle).name:
            self.names.remove(name)

    def find_group(self, comm: Communicator, name: str, *, is_collective: bool) -> Communicator:
        """Return the ranks of ``comm`` as a group whose next operation matches by a name only."""
        group = self._groups.get((comm, name))
        if group is not None:
            # A rank may have sat out an earlier operation of this name.
            cast("GroupMember", unaltered(group)._operations).count_from(0)
            return group
        group = comm.subgroup(name, ranks_per_node=comm.local_size)
        # Only these counts can restart here: the simulator has its own of collectives, and where
        # ranks can fail, a group takes its numbers from the step in which it is created.
        if not is_collective and comm._operations.survivors is None:
            if len(self._groups) >= _MOST_GROUPS:
                self._groups.clear()
            self._groups[comm, name] = group
        return group

    def publish(self) -> None:
        """Show the neighbors what the program has written to the tensors of its windows."""
        for window in self.windows.values():
            window.publish()

    def begin_timeline(self, path: str) -> None:
        """Create a file in Chrome's trace format."""
        path = expand_home(path)
        self.timeline = os.path.abspath(path)
        about = {"name": "process_name", "ph": "M", "pid": 0, "args": {"name": path}}
        with open(path, "w", encoding="utf-8") as file:
            json.dump([about], file)

    def record(self, phase: str, tensor: str, activity: str = "") -> bool:
        """Add the begin ("B") or end ("E") of an activity; the file is valid JSON at all times."""
        if self.timeline is None:
            return False
        thread = self._threads.setdefault(threading.get_ident(), len(self._threads) + 1)
        event = {"ph": phase, "name": activity, "ts": 1e6 * self.comm.now(), "pid": 0}
        with _writing, open(self.timeline, "r+b") as file:
            file.seek(-1, os.SEEK_END)
            event |= {"tid": thread, "args": {"tensor": tensor}}
            file.write(f",\n{json.dumps(event)}]".encode())
        return True


_writing = threading.Lock()

_script: dict[str, BlueFogSession] = {}

_program_in_backward: Communicator | None = None
"""The program whose backward pass runs; on a GPU, its hooks run in a thread without its context."""


@functools.cache
def follow_backward_passes() -> None:
    """Let the hooks of a program's backward passes find its session."""
    subscribe_to_backward(_note_program)


@contextmanager
def _note_program(backward: BackwardPass) -> Iterator[None]:
    global _program_in_backward
    _program_in_backward = _ambient.program.get()
    try:
        yield
    finally:
        _program_in_backward = None


def sessions() -> dict[str, Any]:
    """Return the dictionary that holds this rank's session, under the key "bluefog".

    A program keeps it with its communicator, since simulated ranks may share a process.
    """
    comm = _ambient.program.get() or _program_in_backward
    script = _ambient.script
    return _script if comm is None or (script and script.comm is comm) else vars(comm)


def current() -> BlueFogSession:
    """Return the state of this rank, or raise a ``ValueError`` before ``init``."""
    active: BlueFogSession | None = sessions().get("bluefog")
    if active is None:
        raise ArgumentError("BlueFog has not been initialized; call bf.init() first")
    return active
