"""Growth of a simulation's time and memory: linear in its messages."""

from __future__ import annotations

import gc
import itertools
import sys
import tracemalloc

import numpy as np
import pytest

import dectool
from dectool import sim, topology
from dectool.sim._mailbox import MISSING, Mailbox

PAIR = topology.ring(2)
SIZE = 20_000
VALUE = 8 * SIZE
"""Bytes of one value."""

SLOW = sim.AlphaBeta(latency=1e6)
"""A network on which everything is still on its way when the last message is sent."""


def most_values(program, k, **options):
    """Return how many values of VALUE bytes a run holds at most, without a garbage collector."""
    dectool.run(program, topology=PAIR, backend="sim", args=(2,), **options)
    gc.collect()
    gc.disable()
    tracemalloc.start()
    try:
        dectool.run(program, topology=PAIR, backend="sim", args=(k,), **options)
        return tracemalloc.get_traced_memory()[1] / VALUE
    finally:
        tracemalloc.stop()
        gc.enable()


def writing(write, pause, **options):
    """Return a program in which rank 1 writes k times and rank 0 does not look."""

    def program(comm, k):
        with comm.window(np.ones(SIZE), name="x", **options) as win:
            if comm.rank == 0:
                comm.elapse(2.0 * k)
            for _ in range(k if comm.rank else 0):
                comm.elapse(pause)
                write(win, np.ones(SIZE))

    return program


WRITES = {
    "put": writing(lambda win, x: win.put(x), 1.0),
    "puts at one time": writing(lambda win, x: win.iput(x), 0.0),
    "accumulate": writing(lambda win, x: win.accumulate(x), 1.0),
    "accumulates at one time": writing(lambda win, x: win.iaccumulate(x), 0.0),
    "add": writing(lambda win, x: win.iadd(x, [0]), 1.0),
    "push-sum": writing(lambda win, x: win.iaccumulate(), 1.0, push_sum=True),
}


@pytest.mark.slow
@pytest.mark.sample(2)
@pytest.mark.parametrize("faults", [(), (sim.MessageLoss(1e-12),)], ids=["whole", "faulty"])
@pytest.mark.parametrize("what", WRITES)
def test_a_window_holds_its_slots_and_no_queue(what, faults):
    assert most_values(WRITES[what], 200, faults=list(faults)) < 25


@pytest.mark.slow
def test_puts_that_arrive_together_leave_the_last():
    network = sim.AlphaBeta(latency=1e6)
    assert most_values(writing(lambda win, x: win.iput(x), 0.0), 200, network=network) < 25


@pytest.mark.slow
@pytest.mark.parametrize("push_sum", [False, True])
def test_a_window_that_all_have_closed_is_gone(push_sum):
    def program(comm, k):
        for _ in range(k):
            with comm.window(np.ones(SIZE), name="x", push_sum=push_sum) as win:
                win.accumulate()

    assert most_values(program, 100) < 40


def test_an_answer_does_not_hide_what_came_while_it_was_on_its_way():
    """What is sent after a rank has looked goes on top of an answer that is written later."""

    def program(comm):
        with comm.window(np.zeros(1), name="x") as win:
            if comm.rank == 0:
                request = win.iget()
                comm.elapse(10.0)
                request.wait()
                return float(win.slot(1)[0])
            for k in range(5):
                comm.elapse(1.0)
                win.accumulate(np.ones(1), dst_weights={0: 2.0**k})
            return None

    network = sim.AlphaBeta(latency=0.25)
    assert dectool.run(program, topology=PAIR, backend="sim", network=network).values[0] == 31.0


def lines_of(program, k, **options):
    """Return how many lines of Python all ranks run together."""
    lines = itertools.count()  # it is shared, where a list would be each rank's own

    def count(frame, event, argument):
        next(lines)
        return count

    def traced(comm):
        before = sys.gettrace()
        sys.settrace(count)
        try:
            program(comm, k)
        finally:
            sys.settrace(before)

    dectool.run(traced, topology=PAIR, backend="sim", **options)
    return next(lines)


def unread_shares(comm, k):
    with comm.window(np.ones(1), name="x", push_sum=True) as win:
        for _ in range(k if comm.rank else 1):
            win.iaccumulate()


def unread_puts(comm, k):
    with comm.window(np.ones(1), name="x") as win:
        for _ in range(k if comm.rank else 1):
            win.iput()


def queue(comm, k):
    for _ in range(k if comm.rank == 0 else 0):
        comm.send(0, 1)
    comm.barrier()
    for _ in range(k if comm.rank else 0):
        comm.recv(0)


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("faults", [(), (sim.MessageLoss(1e-12),)], ids=["whole", "faulty"])
@pytest.mark.parametrize("program", [unread_shares, unread_puts, queue])
def test_work_grows_with_the_messages(program, faults):
    few, many = (lines_of(program, k, network=SLOW, faults=list(faults)) for k in (1000, 2000))
    assert many < 2.15 * few


def test_a_mailbox_knows_how_many_wait():
    """Against a list, whatever comes and goes."""
    rng, box, key = np.random.default_rng(1), Mailbox(0.0), (0, 1, ("tag",))
    model, sign = [], 0  # arrivals; 1 for those who wait, -1 for messages
    for _ in range(2000):
        action = rng.integers(0, 9)
        if action == 0:
            taken = box.sweep(lambda one: bool(one.arrival % 2))
            assert [one.arrival for one in taken] == [a for a in model if a % 2]
            model = [a for a in model if not a % 2]
        elif action < 5:
            arrival = float(rng.integers(0, 100))
            if model and sign > 0:
                assert box.put(key, "message", arrival).arrival == model.pop(0)
            else:
                assert box.put(key, "message", arrival) is None
                model.append(arrival)
                sign = -1
        else:
            (receipt,) = box.take((key,))
            if model and sign < 0:
                assert receipt.arrival == model.pop(0)
            else:
                assert receipt.content is MISSING
                receipt.arrival = float(rng.integers(0, 100))
                model.append(receipt.arrival)
                sign = 1
        assert box.waiting(key) == (sign * len(model) if model else 0)


def test_a_crash_looks_only_at_the_messages_of_its_rank():
    """What is taken, and in which order, is what a look at all messages takes."""
    boxes, rng = [Mailbox(0.0, by_rank=by_rank) for by_rank in (False, True)], np.random
    for source, dest, tag in rng.default_rng(2).integers(0, 20, (600, 3)).tolist():
        for box in boxes:
            box.put((source, dest, (tag % 3,)), "message", float(tag))
    for rank in range(20):
        found = []
        for box in boxes:
            asked = []

            def leaves(one, asked=asked, rank=rank):
                asked.append(one.key)
                return rank in one.key[:2] and one.arrival % 4 > 0

            found.append([(one.key, one.arrival) for one in box.sweep(leaves, rank)])
        assert found[0] == found[1]
        assert all(rank in key[:2] for key in asked)
    assert [*boxes[0].unexpected()] == [*boxes[1].unexpected()]
