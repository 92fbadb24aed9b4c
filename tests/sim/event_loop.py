"""The expected records of a timed asynchronous run, from a plain loop over a heap of events.

It shares no code with dectool. There is one clock, and a record reads the variables as they are.
A rank is a generator, which yields a condition whenever it has to wait.
"""

import heapq
import itertools
import math
from collections import defaultdict
from dataclasses import dataclass

import numpy as np

LR = 0.1
SHARE = 0.05
"""Fraction of its model that a rank adds to a neighbor's."""


@dataclass(frozen=True)
class Case:
    """A method, a problem and a cluster; all times are in seconds.

    Attributes:
        programs: The actions of each rank's step, as names of methods of :class:`Rank`.
        has_window: Whether ``init`` opens a window.
        W: Mixing matrix, (n, n).
        x0: Starting points, (n, d).
        targets: Minimizers of the local functions, whose curvature is 1, (n, d).
        compute: Time of a gradient, (n,).
        patience: Length of a pause or a timeout, (n,).
        latency: Time of a message, by source and destination, (n, n).
        outages: The rank, the time of its crash and that of its restart, which may be infinite.
        detection: Delay until the writer of a window learns of a loss.
        duration: Time of the last record.
        interval: Time between records.
    """

    programs: tuple
    has_window: bool
    W: np.ndarray
    x0: np.ndarray
    targets: np.ndarray
    compute: np.ndarray
    patience: np.ndarray
    latency: np.ndarray
    outages: list
    detection: float
    duration: float
    interval: float

    def list_neighbors(self, i):
        return [j for j in range(len(self.W)) if j != i and self.W[i, j]]


class EventLoop:
    def __init__(self, case):
        self.case = case
        self.now = 0.0
        self.heap = []
        self.order = itertools.count()
        self.ranks = {}  # the live ones
        self.crashed_at = {}
        self.costs = dict.fromkeys(
            ("step", "communication_rounds", "gradients", "messages", "bytes"), 0
        )

    def schedule(self, time, call, *args):
        heapq.heappush(self.heap, (time, next(self.order), call, args))

    def start(self, i):
        self.ranks[i] = self.create_rank(i)
        self.schedule(self.now, self.wake, i)

    def create_rank(self, i):
        return Rank(self, i)

    def crash(self, i):
        del self.ranks[i]
        self.crashed_at[i] = self.now

    def wake(self, i):
        rank = self.ranks.get(i)
        while rank is not None and rank.is_ready():
            rank.is_ready = next(rank.life)

    def deliver(self, source, dest, x):
        if dest in self.ranks:
            self.ranks[dest].inbox.append((source, x))
            self.wake(dest)

    def run(self):
        """Return the columns of the records; "X" has the models, with NaN for crashed ranks."""
        case = self.case
        for i in range(len(case.W)):
            self.start(i)
        for i, crash, restart in case.outages:
            self.schedule(crash, self.crash, i)
            self.schedule(restart, self.start, i)
        columns = defaultdict(list)
        for time in [*np.arange(0.0, case.duration, case.interval), case.duration]:
            while time > 0.0 and self.heap and self.heap[0][0] <= time:
                self.now, _, call, args = heapq.heappop(self.heap)
                call(*args)
            X = np.full_like(case.x0, math.nan)
            for i, rank in self.ranks.items():
                X[i] = rank.value if rank.holds_model and rank.has_adds else rank.returned
            for name, value in dict(self.costs, time=time, alive=len(self.ranks), X=X).items():
                columns[name].append(value)
        return columns


class Rank:
    """One life of a rank, from its start to its crash."""

    def __init__(self, loop, i):
        self.loop = loop
        self.case = loop.case
        self.i = i
        self.neighbors = self.case.list_neighbors(i)
        self.k = 0
        self.x = self.case.x0[i]
        self.returned = self.x
        self.rounds = []  # the transfers in each round of this step
        self.inbox = []
        self.has_request = False
        self.value = self.x  # of the window
        self.seen = self.x  # the value when this rank last used the window
        self.slots = dict.fromkeys(self.neighbors, self.x)
        self.holds_model = False  # until init returns
        self.has_adds = False
        self.life = self.live()
        self.is_ready = lambda: True

    def live(self):
        loop = self.loop
        if self.case.has_window and loop.now == 0.0:  # a restart needs no greetings
            yield self.set_alarm(max(self.case.latency[self.neighbors, self.i]))
        self.holds_model = True
        while True:
            self.rounds = []
            for action in self.case.programs[self.i]:
                yield from getattr(self, action)() or ()
            self.k += 1
            self.returned = self.x
            self.holds_model = np.array_equal(self.seen, self.x)
            loop.costs["step"] += 1 / len(loop.ranks)
            loop.costs["communication_rounds"] += len(self.rounds) / len(loop.ranks)

    def set_alarm(self, time):
        self.loop.schedule(max(time, self.loop.now), self.loop.wake, self.i)
        return lambda: self.loop.now >= time

    def count_transfers(self, direction, peers):
        """A round lasts until a peer recurs in the same direction."""
        transfers = {(direction, j) for j in peers}
        if not self.rounds or self.rounds[-1] & transfers:
            self.rounds.append(set())
        self.rounds[-1] |= transfers
        if direction == "to":
            self.loop.costs["messages"] += len(peers)
            self.loop.costs["bytes"] += len(peers) * self.x.nbytes

    # -- computation

    def descend(self):
        yield self.set_alarm(self.loop.now + self.case.compute[self.i])
        self.loop.costs["gradients"] += 1
        self.x = self.x - LR * (self.x - self.case.targets[self.i])

    def pause(self):
        yield self.set_alarm(self.loop.now + self.case.patience[self.i] * (self.k % 3))

    # -- messages

    def send(self, j=0):
        self.count_transfers("to", [j])
        arrival = self.loop.now + self.case.latency[self.i, j]
        self.loop.schedule(arrival, self.loop.deliver, self.i, j, self.x)

    def gossip(self):
        self.send(self.neighbors[self.k % len(self.neighbors)])

    def merge(self):
        source, x = self.inbox.pop(0)
        self.x = (self.x + x) / 2
        return source

    def listen(self, *, forever=False):
        is_over = self.set_alarm(
            math.inf if forever else self.loop.now + self.case.patience[self.i]
        )
        yield lambda: self.inbox or is_over()
        if not self.inbox:
            return None
        source = self.merge()
        self.count_transfers("from", [source])
        return source

    def receive(self):
        return self.listen(forever=True)

    def serve(self):
        self.send((yield from self.receive()))

    def serve_or_time_out(self):
        source = yield from self.listen()
        if source is not None:
            self.send(source)

    def poll(self):
        if self.has_request and not self.inbox:
            return
        yield from self.renew_request()

    def renew_request(self):
        if self.has_request:
            yield lambda: self.inbox
            self.merge()
        self.send()
        self.count_transfers("from", [0])
        self.has_request = True

    # -- windows

    def write(self, j, apply, x):
        """Start a write to the current life of rank j; return the time of its completion."""
        loop = self.loop
        arrival = loop.now + self.case.latency[self.i, j]
        if any(i == j and crash <= arrival < restart for i, crash, restart in self.case.outages):
            return arrival + self.case.detection
        if j not in loop.ranks:
            return loop.crashed_at[j] + self.case.detection
        loop.schedule(arrival, apply, loop.ranks[j], self.i, x)
        return arrival

    def apply_put(self, source, x):
        self.slots[source] = x

    def apply_add(self, source, x):
        self.value = self.value + x
        self.has_adds = True

    def put(self, *, blocks=True):
        self.value = self.x
        self.seen = self.value
        self.count_transfers("to", self.neighbors)
        done = max(self.write(j, Rank.apply_put, self.x) for j in self.neighbors)
        if blocks:
            yield self.set_alarm(done)

    def iput(self):
        return self.put(blocks=False)

    def add(self, *, blocks=True):
        j = self.neighbors[self.k % len(self.neighbors)]
        self.seen = self.value
        self.count_transfers("to", [j])
        done = self.write(j, Rank.apply_add, SHARE * self.x)
        if blocks:
            yield self.set_alarm(done)

    def iadd(self):
        return self.add(blocks=False)

    def subtract(self):
        self.apply_add(self.i, -SHARE * self.x)
        self.seen = self.value

    def update(self):
        terms = self.slots | {self.i: self.value}
        self.value = sum(self.case.W[self.i, j] * terms[j] for j in sorted(terms))
        self.read()

    def read(self):
        self.x = self.value
        self.seen = self.value
