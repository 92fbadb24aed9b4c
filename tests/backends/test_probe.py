"""The proof of a deadlock, on links that keep their order but have arbitrary delays."""

import itertools
import random
from collections import deque

import pytest

from dectool.backends._jobs._deadlock_probe import DeadlockProbe, IdleState

pytestmark = pytest.mark.slow


class Job:
    """Ranks that all wait, and each wake up only to pass a message on, until ``hops`` are done."""

    def __init__(self, steps, *, hops, seed):
        self.steps = steps
        self.hops = hops
        self.rng = random.Random(seed)
        self.now = 0.0
        self.notes = 0
        self.ranks = range(len(steps))
        self.epochs = [0] * len(steps)
        self.busy = set()
        pairs = itertools.permutations(self.ranks, 2)
        self.links = {(*pair, path): deque() for pair in pairs for path in (0, 1)}
        self.probes = [
            DeadlockProbe(rank, [self.sender(rank, 0), self.sender(rank, 1)], lambda: self.now)
            for rank in self.ranks
        ]
        self.pass_on(0)

    def sender(self, source, path):
        def send(dest, note):
            self.notes += 1
            self.links[source, dest, path].append(note)

        return send

    def pass_on(self, source):
        self.slow_link = None
        if self.hops:
            self.slow_link = self.rng.choice([link for link in self.links if link[0] == source])
            self.links[self.slow_link].append("message")

    def run(self, ticks):
        for _ in range(ticks):
            self.now += 0.5
            for link, queue in self.links.items():
                if queue and self.rng.random() < (0.01 if link == self.slow_link else 0.7):
                    self.deliver(*link, queue.popleft())
            for rank, probe in enumerate(self.probes):
                probe.collect()
                state = IdleState(self.epochs[rank], self.ranks, self.steps[rank])
                probe.poll(None if rank in self.busy else state)
                assert probe.verdict is None or not self.hops, "a message is still in flight"
            if all(self.verdicts):
                return

    def deliver(self, source, dest, path, item):
        if item == "message":
            self.epochs[dest] += 1
            self.hops -= 1
            self.pass_on(dest)
        else:
            self.probes[dest].receive(source, item, path)

    @property
    def verdicts(self):
        return [probe.verdict for probe in self.probes]


def test_a_deadlock_is_proven_only_after_the_last_message():
    for seed in range(30):
        job = Job([8, 7, 8], hops=4, seed=seed)
        job.run(10_000)
        for verdict in job.verdicts:
            assert "rank 1 has taken 7 optimizer steps and ranks 0, 2 have taken 8" in verdict


def test_a_busy_rank_holds_up_the_proof_and_its_notes():
    job = Job([8, 7, 8, 8], hops=0, seed=0)
    job.busy.add(3)
    job.run(1000)
    assert not any(job.verdicts)
    assert job.notes == 3
    job.busy.clear()
    job.run(1000)
    assert all(job.verdicts)


def test_equal_counts_are_left_to_the_timeout():
    job = Job([8, 8, 8], hops=0, seed=0)
    job.run(1000)
    assert not any(job.verdicts)
