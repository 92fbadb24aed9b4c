"""The protocol of the elastic backend, in virtual time; see ``tests/elastic/virtual``."""

from __future__ import annotations

import itertools
import tracemalloc
from collections import deque
from types import SimpleNamespace

import numpy as np
import pytest

from dectool.backends.elastic import _state_transfer
from dectool.backends.elastic._failures import Arbiter
from dectool.backends.elastic._links import LinkState
from dectool.backends.elastic._liveness import RollCall
from dectool.backends.elastic._mesh import Mesh
from dectool.backends.elastic._store import Keys
from dectool.backends.elastic._wire import Packet, decode, describe_buffer, encode
from dectool.communicator import Message
from dectool.communicator.arrays._arrays import Phantom
from dectool.optim._checkpoint import _elastic_run
from tests.elastic.virtual.invariants import list_violations
from tests.elastic.virtual.network import MemorySockets
from tests.elastic.virtual.schedule import COMPUTE, TIMEOUT, Fault, Schedule, draw_schedule
from tests.elastic.virtual.world import World

pytestmark = pytest.mark.slow

SAMPLE = range(80)


def run(machines, *faults, method="every step", min_workers=1, seed=0):
    """Return the world after a schedule, whose faults have all happened and broken no invariant."""
    world = World(Schedule(seed, machines, method, faults, min_workers)).run()
    assert list_violations(world) == []
    assert len(world.faults) == len(faults)
    return world


def list_survivors(world):
    """Return the ranks whose first process has run all steps."""
    return sorted(life.rank for life in world.lives if life.has_completed and not life.start)


def measure_stall(life):
    return max(np.diff([*life.steps.values()]), default=COMPUTE) - COMPUTE


def test_random_schedules_keep_the_invariants():
    found = {seed: list_violations(World(draw_schedule(seed)).run()) for seed in SAMPLE}
    assert {seed: texts for seed, texts in found.items() if texts} == {}


@pytest.mark.parametrize(
    "schedule",
    [
        pytest.param(draw_schedule(seed), id=name)
        for seed, name in [
            (112, "only its node has missed a frozen worker"),
            (532, "a joiner passes the pause of its donor"),
            (614, "a worker dies as it revokes a view"),
            (3123, "the donor of a node returns in a pause"),
            (3226, "the ranks of two nodes lose different links"),
            (212, "a worker starts as the members stop"),
            (1595, "another rank than the site's first sets an interrupted step aside"),
            (1932, "a step without its base does not replace one that is being written"),
            (3819, "a slow rank saves an earlier step than the only other checkpoint"),
            (2113, "a founder is lost as the others find no checkpoint"),
        ]
    ],
)
def test_rare_orders_of_events(schedule):
    assert list_violations(World(schedule).run()) == []


@pytest.mark.parametrize("seed", [0, 3, 33])
def test_a_donor_dies_as_it_admits_a_node(seed):
    faults = Fault("kill", 0.5, 3), Fault("kill", 0.6, 0, packet="admitted")
    assert list_survivors(run("aaabbb", *faults, method="by node", seed=seed)) == [4, 5]


def test_a_node_does_not_inherit_a_dispute_that_its_earlier_life_has_lost():
    faults = [Fault("freeze", time, 2, 1.5 * TIMEOUT) for time in (0.5, 4.0)]
    world = run("aabb", *faults, Fault("freeze", 8.0, 0, 30.0), method="by node")
    assert [life.start for life in world.lives if life.rank == 2 and life.has_completed] == [2]


def test_a_seed_has_one_trace():
    first, again, other = (World(draw_schedule(5)._replace(seed=seed)).run() for seed in (5, 5, 6))
    assert first.trace == again.trace != other.trace


def test_the_sample_finds_a_planted_split_brain(monkeypatch):
    # Each side of a partition follows its own proposal, and ignores the verdicts of the other.
    monkeypatch.setattr(Arbiter, "decide", lambda self, key, proposal, minority: proposal)
    monkeypatch.setattr(Arbiter, "_try_verdict", lambda *args: True)
    found = (text for seed in SAMPLE for text in list_violations(World(draw_schedule(seed)).run()))
    assert any(text.startswith("split brain: at step") for text in found)


def test_the_sample_finds_a_planted_loss_of_checkpoints(monkeypatch):
    def choose_the_oldest(steps, ranks):
        usable = [name for name, manifest in steps.items() if manifest.saved_ranks]
        return min(usable, key=lambda name: steps[name].step, default=None)

    monkeypatch.setattr(_elastic_run, "choose_step", choose_the_oldest)
    texts = (text for seed in SAMPLE for text in list_violations(World(draw_schedule(seed)).run()))
    assert any(text.startswith("lost checkpoint") for text in texts)


# -- stopping ------------------------------------------------------------------------------------


@pytest.mark.parametrize("method", ["every step", "overlap", "gossip", "uneven long rounds"])
def test_ranks_whose_signals_come_apart_save_one_step(method):
    signals = [Fault("sigterm", 0.75 + 0.03 * rank, rank) for rank in range(3)]
    for seed in range(3):
        world = run("abc", *signals, method=method, seed=seed)
        stops = [file.part for file in world.disks.files if file.part.reason == "stop"]
        if method != "uneven long rounds":  # there, the slow ranks have no time to catch up
            assert [part.step for part in stops] == [stops[0].step] * 3
        assert {int(state[0]) for _, state, _ in world.disks.resumed} == {
            max(p.step for p in stops)
        }


def test_a_signal_in_the_last_step_leaves_no_worker_waiting():
    faults = [Fault("sigterm", time, 2) for time in np.arange(8.3, 9.6, 0.1)]
    for fault in faults:
        world = World(Schedule(0, "aab", faults=(fault,))).run()
        assert list_violations(world) == []
        assert not any(life.is_alive for life in world.lives)


# -- who stays -----------------------------------------------------------------------------------


def test_restarted_workers_behind_a_partition_do_not_replace_the_members(monkeypatch):
    cut = Fault("partition", 1.0, 0, 12.0, cut=("b",))
    assert list_survivors(run("aaabb", cut, min_workers=2)) == [0, 1, 2]
    monkeypatch.setattr(RollCall, "answer", lambda self: None)
    assert list_survivors(World(Schedule(0, "aaabb", faults=(cut,), min_workers=2)).run()) == []


def test_a_founder_whose_store_answers_late_stays(monkeypatch):
    get = Keys.get

    def get_slowly(self, key, *args):
        found = get(self, key, *args)
        if key == "generation 0" and world.kernel.current.process.rank == 1:
            world.kernel.sleep(0.5)  # in which the others found it, and say so
        return found

    monkeypatch.setattr(Keys, "get", get_slowly)
    for seed in range(4):
        world = World(Schedule(seed, "aab"))
        assert list_survivors(world.run()) == [0, 1, 2]


@pytest.mark.parametrize(("starts", "ending"), [({1}, "finished"), ({1, 2}, "failed")])
def test_an_address_that_has_worked_is_tried_twice(monkeypatch, starts, ending):
    connect, start = MemorySockets.connect, MemorySockets.start

    def start_with_an_address(self):
        self.address = self.address._replace(tcp=f"{self.machine}:1")
        start(self)

    def connect_or_fail(self, address, timeout, changed):
        target = world.lives[address.pid]
        if target.rank == 2 and sum(one.rank == 2 for one in world.lives[: address.pid]) in starts:
            world.kernel.call_later(TIMEOUT, lambda: self.put(changed, LinkState.SILENT))
            return SimpleNamespace(send=lambda frames: None, close=lambda: None)
        return connect(self, address, timeout, changed)

    monkeypatch.setattr(MemorySockets, "connect", connect_or_fail)
    monkeypatch.setattr(MemorySockets, "start", start_with_an_address)
    world = World(Schedule(0, "aab", faults=(Fault("kill", 0.2, 2),)))
    assert [life.ending for life in world.run().lives if life.rank == 2][:3] == [
        "killed",
        "left",
        ending,
    ]


def test_a_waiting_worker_rejoins_once_a_partition_is_over():
    world = run("aab", Fault("partition", 0.5, 0, 4.0, cut=("b",)))
    assert sorted(life.rank for life in world.lives if life.ending == "finished") == [0, 1, 2]


@pytest.mark.parametrize("frozen", [0, 1])
def test_of_two_workers_the_one_that_was_frozen_yields(frozen):
    assert list_survivors(run("ab", Fault("freeze", 1.0, frozen, 1.1 * TIMEOUT))) == [1 - frozen]


@pytest.mark.parametrize(("duration", "survivors"), [(1.5, [1, 2]), (10.0, [0])])
def test_a_frozen_majority_stays_only_if_it_thaws_before_the_verdicts(duration, survivors):
    faults = [Fault("freeze", 0.2, rank, duration * TIMEOUT) for rank in (1, 2)]
    assert list_survivors(run("aaa", *faults)) == survivors


def test_a_joiner_does_not_leave_out_a_member_that_it_has_never_heard(monkeypatch):
    send = Mesh.send

    def send_or_break(self, peer, kind, *args, **options):
        if (self.me.rank, self.me.start, peer.rank) == (2, 1, 0):
            self.mark_lost(peer, "has closed its connection")
        send(self, peer, kind, *args, **options)

    monkeypatch.setattr(Mesh, "send", send_or_break)
    # The store lists the founders, so the member must be one that has rejoined.
    world = run("abc", Fault("kill", 0.2, 0), Fault("kill", 3.0, 2))
    assert [life.ending for life in world.lives if life.rank == 0] == ["killed", "finished"]


@pytest.mark.parametrize("seed", range(4))
def test_a_worker_that_thaws_after_the_others_have_finished_does_not_pause(seed):
    last_word = Fault("freeze", 1.0, 1, 3.0, packet="status")
    run("aaabb", last_word, method="gossip", min_workers=2, seed=seed)


# -- the transfer --------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("machines", "method", "rank", "donor"),
    [
        ("aaaa", "rounds", 3, 0),
        ("abbb", "rounds", 3, 1),
        ("aabc", "rounds", 0, 1),
        ("aabc", "rounds", 3, 0),
        ("aaabbb", "by node", 4, 0),  # rank 3 is nearer, but rank 2 has the state of its node
    ],
)
def test_the_nearest_member_gives_the_state(machines, method, rank, donor):
    world = run(machines, Fault("kill", 1.0, rank), method=method)
    assert {(life.donor, len(life.senders)) for life, _ in world.restored} == {(donor, 1)}


@pytest.mark.parametrize(("kind", "longest"), [("kill", 0.2), ("freeze", TIMEOUT + 0.2)])
def test_a_joiner_that_fails_in_the_transfer_only_delays_its_donor(kind, longest):
    world = run("aab", Fault("kill", 0.5, 2), Fault(kind, 1.0, 1, 5.0, packet="piece"))
    assert list_survivors(world) == [0, 1]
    assert max(measure_stall(life) for life in world.lives if life.steps) < longest
    assert [life.start for life, _ in world.restored] == [2]


@pytest.mark.parametrize("cuts_store", [False, True])
def test_an_outage_while_no_message_is_due_evicts_nobody(cuts_store):
    outage = Fault("partition", 0.5, 0, 4 * TIMEOUT, cut=("b",), cuts_store=cuts_store)
    world = run("aabb", outage, Fault("reset", 5.5, 0), method="long rounds")
    assert list_survivors(world) == [0, 1, 2, 3]
    assert len(world.commits) == 4


@pytest.mark.parametrize("packet", ["hello", "status", "data"])
def test_a_reset_connection_loses_no_packet(packet):
    for seed in range(5):
        world = run("abc", Fault("reset", 0.0, seed % 2, packet=packet), seed=seed)
        assert list_survivors(world) == [0, 1, 2]


def test_the_majority_stays_even_if_the_minority_misses_it_first():
    outage = Fault("partition", 0.5, 0, 10 * TIMEOUT, cut=("a",))
    world = World(Schedule(0, "abb", "uneven long rounds", (outage,))).run()
    assert list_survivors(world) == [1, 2]


def test_a_donor_that_cannot_read_its_state_goes_on(monkeypatch):
    cut, calls = _state_transfer._cut, itertools.count()

    def cut_or_fail(buffers):
        for piece in cut(buffers):
            if next(calls) == 2:
                raise MemoryError
            yield piece

    monkeypatch.setattr(_state_transfer, "_cut", cut_or_fail)
    world = run("ab", Fault("kill", 0.5, 1))
    assert list_survivors(world) == [0]
    assert [life.start for life, _ in world.restored] == [2]


def test_a_transfer_holds_only_a_window_of_the_state():
    sizes = [(5, "i8"), (0, "f4"), (16_000_001, "f4"), (3, "u1"), (1 << 20, "f8")]
    buffers = [np.arange(size).astype(dtype) for size, dtype in sizes]
    state = Message([*buffers, Phantom((7,), 2)], None)
    assembler, queued = (
        _state_transfer.StateAssembler([*map(describe_buffer, state.buffers)]),
        deque(),
    )
    mailbox = SimpleNamespace(
        options=SimpleNamespace(collective_timeout=1.0),
        # Like ZeroMQ, it copies what it is given. The receiver is as slow as it can be.
        call=lambda peer, kind, message: queued.append(
            [*map(bytes, encode(Packet((0, 0), kind, [], message)))]
        ),
        wait=lambda receipts, timeout: assembler.add(decode(queued.popleft()).message),
    )
    tracemalloc.start()
    try:
        _state_transfer.send_pieces(mailbox, [SimpleNamespace(lost=None)], state)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 32 << 20 < state.nbytes / 2
    assert assembler.is_complete
    *arrays, phantom = assembler.message.buffers
    assert phantom.nbytes == 14
    for got, sent in zip(arrays, buffers, strict=True):
        np.testing.assert_array_equal(got, sent, strict=True)


def test_a_state_is_not_complete_while_its_last_bytes_are_copied():
    seen = []

    class Watched(np.ndarray):
        def __setitem__(self, index, value):
            seen.append(assembler.is_complete)  # as the program's thread may ask meanwhile
            super().__setitem__(index, value)

    state = np.arange(4, dtype=np.uint8)
    assembler = _state_transfer.StateAssembler([describe_buffer(state)])
    assembler._unfilled[0] = assembler._unfilled[0].view(Watched)
    for part in (state[:1], state[1:]):
        assembler.add(Message([part], None))
    assert seen == [False, False]
    assert assembler.is_complete
    assert assembler.message.buffers[0].tolist() == [0, 1, 2, 3]
