"""Workers of ``spawn`` that wait for each other, with one call for each kind of wait."""

import atexit
import contextlib
import queue
import sys
import threading
import time
from functools import partial
from multiprocessing.connection import wait

import pytest
import torch.distributed as dist
import torch.multiprocessing as mp

from dectool.errors import DeadlockError, UnsupportedOperation
from dectool.integrations.script import _spawn, _waits

LARGE = bytes(range(256)) * 4096
best = 0


def takes(seconds, call):
    start = time.perf_counter()
    result = call()
    assert time.perf_counter() - start == pytest.approx(seconds, abs=0.01)
    return result


def meet(rank, barrier):
    for late in range(2):
        time.sleep(30 * (rank == late))
        takes(30 * (rank != late), barrier.wait)


def signal(rank, event):
    if rank:
        time.sleep(100)
        event.set()
    else:
        assert not takes(40, lambda: event.wait(40))
        assert takes(60, lambda: event.wait(1000))


def spin(rank, event):
    if rank:
        time.sleep(1)
        event.set()
    while not event.is_set():
        pass
    time.sleep(1)  # or the next test of an object would count as part of this loop


def exclude(rank, lock):
    dist.init_process_group("gloo")
    if rank:
        with lock:
            dist.barrier()
            time.sleep(20)
    else:
        dist.barrier()
        assert not lock.acquire(False)
        assert not takes(5, lambda: lock.acquire(timeout=5))
        assert takes(15, lock.acquire)
        lock.release()


def notify(rank, condition, value):
    time.sleep(50 * rank)
    with condition:
        if rank:
            value.value = 1
            condition.notify()
        else:
            assert not takes(20, lambda: condition.wait_for(lambda: value.value, 20))
            assert takes(30, lambda: condition.wait_for(lambda: value.value))


def exchange(rank, ends):
    if rank:
        time.sleep(10)
        ends[1].send(LARGE)
        assert ends[1].recv() == LARGE[::-1]
    else:
        assert not takes(4, lambda: ends[0].poll(4))
        assert takes(6, lambda: wait([ends[0]])) == [ends[0]]
        ends[0].send(ends[0].recv()[::-1])


def hand_over(rank, items):
    if rank:
        time.sleep(1)
        assert [items.get() for _ in range(3)] == [LARGE] * 3
    else:
        for _ in range(3):
            items.put(LARGE)


def finish(rank, tasks):
    if rank:
        with pytest.raises(queue.Empty):
            takes(2, lambda: tasks.get(timeout=2))
        assert takes(1, tasks.get) == "task"
        time.sleep(4)
        tasks.task_done()
    else:
        time.sleep(3)
        tasks.put("task")
        with pytest.raises(queue.Full):
            tasks.put_nowait("more")
        takes(4, tasks.join)


def read_in_thread(rank, items):
    if rank:
        time.sleep(1)
        items.put(LARGE)
    else:
        read = []
        (thread := threading.Thread(target=lambda: read.append(items.get()))).start()
        thread.join()
        assert read == [LARGE]


def meet_at_global(rank):
    inherited.wait()


def report(rank, results):
    results.put(LARGE)


def refuse(rank, call, error, words):
    _waits.job = _waits.job._replace(has_helpers=False)  # this file has threads for other workers
    if rank:
        with pytest.raises(error, match=words):
            call()


def poll(event):
    while not event.is_set():
        time.sleep(0.01)


def halve(rank, settings):
    global best
    assert (settings, best) == ({"batch_size": 8}, 0)
    settings["batch_size"] //= 2
    best = 1


def take_job(rank, ask):
    if rank:
        with contextlib.suppress(queue.Empty):
            ask()


def run_twice():
    _spawn._HELPERS = "(?!)"  # this file has threads for other workers
    settings = {"batch_size": 8}
    for _ in range(2):
        mp.spawn(halve, (settings,), 2)
    assert (settings, best) == ({"batch_size": 8}, 0)


def run_too_late():
    jobs = context.Queue()
    event = context.Event()
    ends = mp.Pipe()
    for ask, send in [
        (partial(jobs.get, timeout=0.01), lambda: jobs.put(1)),
        (jobs.get_nowait, lambda: jobs.put_nowait(1)),
        (ends[0].poll, lambda: ends[1].send(1)),
        (partial(event.wait, 0.01), lambda: event.set()),
    ]:
        workers = mp.spawn(take_job, (ask,), 2, join=False)
        with pytest.raises(UnsupportedOperation, match=r"too late.*rank 1 waits.*before the call"):
            send()
        assert workers.join()
    jobs.put(1)  # for later workers, since these are known to have ended
    mp.spawn(take_job, (event.is_set,), 2, join=False)
    event.set()  # a request to stop, which nothing has waited for


def run_together():
    with mp.Manager() as manager:
        for source in (context, manager):
            mp.spawn(meet, (source.Barrier(2),), 2)
            mp.spawn(signal, (source.Event(),), 2)
            mp.spawn(spin, (source.Event(),), 2)
            for kind in (source.Lock, source.RLock, source.Semaphore):
                mp.spawn(exclude, (kind(),), 2)
            mp.spawn(hand_over, (source.Queue(1),), 2)
    mp.spawn(exclude, (context.Value("i"),), 2)
    mp.spawn(notify, (context.Condition(), context.Value("i")), 2)
    mp.spawn(exchange, (mp.Pipe(),), 2)
    mp.spawn(hand_over, (context.SimpleQueue(),), 2)
    mp.spawn(finish, (context.JoinableQueue(1),), 2)
    mp.spawn(read_in_thread, (context.SimpleQueue(),), 2)
    mp.start_processes(meet_at_global, nprocs=2, start_method="fork")
    for results in (context.Queue(), context.SimpleQueue()):
        workers = mp.spawn(report, (results,), 2, join=False)
        assert [results.get(), results.get()] == [LARGE] * 2
        assert workers.join()


def run_with_reader():
    """Every rank starts this thread and this process, but only the parent's get anything."""
    atexit.register(print, "a rank exits")  # after it has joined both
    last = context.SimpleQueue()
    (child := mp.Process(target=last.get)).start()
    atexit.register(child.join)
    results = context.SimpleQueue()
    read = []
    thread = threading.Thread(target=lambda: read.extend([results.get(), results.get()]))
    thread.start()
    mp.spawn(report, (results,), 2, join=False)
    thread.join()
    last.put(None)
    assert read == [LARGE] * 2


def run_in_vain():
    _waits._PATIENCE = 0.3
    way_out = UnsupportedOperation, r"spawned_waits.py, line \d+.*join=False.* through a queue"
    event = context.Event()
    ends = mp.Pipe()
    for call in (event.wait, partial(ends[0].send, LARGE), partial(poll, event)):
        mp.spawn(refuse, (call, *way_out), 2, join=False)
    event.set()
    if sys.argv[2] == "sim":
        mp.spawn(refuse, (context.Barrier(2).wait, DeadlockError, "rank 1 waits at"), 2)


if __name__ == "__main__":
    context = mp.get_context("spawn")
    inherited = context.Barrier(2)
    globals()[sys.argv[1]]()
    print("all workers have ended")
