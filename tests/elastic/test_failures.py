"""Real workers are killed, frozen and stopped; the others go on, and take them back."""

from __future__ import annotations

import _thread
import os
import queue
import signal
import time

import numpy as np
import pytest

import dectool
from dectool import algorithms, optim, problems, sim, topology
from dectool.errors import BackendError, ContractError
from tests.elastic import programs

pytestmark = pytest.mark.slow

KILL = signal.SIGKILL
IN_STEPS = {"missing": "self", "compute": sim.Constant(1.0)}


def run(backend, program, *args, n=4, **options):
    return dectool.run(program, n, backend=backend, args=args, **{"missing": "self", **options})


def assert_equal(values, others):
    for value, other in zip(values, others, strict=True):
        assert (value is None) == (other is None)
        assert value is None or value["weights"].tobytes() == other["weights"].tobytes()


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    "strategy",
    [
        optim.AllReduce(),
        optim.DiLoCo(every=4),
        optim.EagerDiLoCo(every=4),
        optim.AWC(),
        optim.ATC(),
    ],
    ids=lambda strategy: strategy.name,
)
def test_a_kill_equals_its_replay_in_the_simulator(elastic, strategy):
    real = run(elastic(max_restarts=0), programs.train, strategy, 16, {(2, 6): KILL})
    (outage,) = real.faults.outages
    assert (outage.rank, outage.start_step, outage.cause) == (2, 6, "was killed by SIGKILL")
    replay = run("sim", programs.train, strategy, 16, faults=real.faults.in_steps(), **IN_STEPS)
    assert_equal(real.values, replay.values)


@pytest.mark.sample(1)
@pytest.mark.parametrize("strategy", [optim.AllReduce(), optim.DiLoCo(every=4)], ids=repr)
def test_a_rejoin_equals_its_replay_in_the_simulator(elastic, strategy, caplog):
    real = run(elastic(), programs.train, strategy, 80, {(0, 6): KILL}, True)
    assert [event.kind for event in real.faults.events] == ["crash", "restart", "rejoin"]
    assert "rank 0 is lost after step 6: it was killed by SIGKILL" in caplog.text
    assert f"rank 0 has rejoined after step {real.faults.outages[0].stop_step}" in caplog.text
    assert_equal(real.values, real.values[:1] * 4)
    replay = run("sim", programs.train, strategy, 80, faults=real.faults.in_steps(), **IN_STEPS)
    assert_equal(real.values, replay.values)


def test_ranks_that_gather_sparse_messages_end_equal_after_a_rejoin(elastic):
    strategy = optim.SparseLoCo(4, keep=4)
    real = run(elastic(), programs.train, strategy, 80, {(0, 6): KILL}, True, n=3)
    assert [event.kind for event in real.faults.events] == ["crash", "restart", "rejoin"]
    assert_equal(real.values, real.values[:1] * 3)


@pytest.mark.parametrize(
    "strategy",
    [
        optim.AWC(),
        optim.ADPSGD(),
        algorithms.AsynchronousModelAverage(1.0),
    ],
    ids=repr,
)
def test_a_gossiping_rank_rejoins_with_a_trained_model(elastic, strategy):
    plan = {(1, 30): KILL} | {(rank, 31): programs.AWAIT_LOSS for rank in (0, 2, 3)}
    real = run(elastic(), programs.train, strategy, 80, plan, True, "range")
    assert real.faults.crashed == ()
    weights = np.array([value["weights"] for value in real.values])
    start = run("sim", programs.train, strategy, 0).values[0]["weights"]
    assert np.abs(weights - weights.mean(0)).max() < 0.2 * np.abs(weights.mean(0) - start).max()
    assert len({value["lr"] for value in real.values}) == 1


def test_a_wrapped_model_catches_up_without_computing(elastic):
    real = run(elastic(), programs.train, optim.AllReduce(), 160, {(1, 100): KILL}, True, "wrapper")
    assert_equal(real.values, real.values[:1] * 4)
    assert 0 < real.values[1]["dry"] < 50


def test_a_node_fails_and_rejoins_as_a_whole(elastic):
    strategy = optim.PerNode(optim.DiLoCo(every=4))
    real = run(elastic(), programs.train, strategy, 80, {(3, 6): KILL}, True, ranks_per_node=2)
    assert sorted(outage.rank for outage in real.faults.outages) == [2, 3]
    assert_equal(real.values, real.values[:1] * 4)


def test_a_frozen_worker_is_left_out_and_replaced(elastic):
    backend = elastic(gossip_timeout=0.5, collective_timeout=3.0)
    real = run(backend, programs.count, 60, {(2, 5): signal.SIGSTOP}, True, n=3)
    (outage,) = real.faults.outages
    assert (outage.rank, outage.cause.partition(",")[0]) == (2, "has fallen silent")
    first, second, third = (counts for _, counts in real.values)
    assert first == second
    assert first == {k: 2 if 5 <= k < outage.stop_step else 3 for k in range(60)}
    assert third == dict.fromkeys(range(outage.stop_step, 60), 3)


@pytest.mark.timed
def test_a_short_freeze_costs_gossip_a_term_but_no_worker(elastic):
    def program(comm):
        comm.barrier()
        if comm.rank == 1:
            programs.freeze_for(2.5)()
        during = comm.neighbor_allreduce(float(comm.rank), topology.complete(2))
        total = comm.allreduce(1, "sum")
        time.sleep(1.5)  # the watch link reconnects
        return during, total, comm.neighbor_allreduce(comm.rank + 10.0, topology.complete(2))

    real = run(elastic(gossip_timeout=1.0), program, n=2)
    assert real.values[0] == (0.0, 2, 10.5)
    assert not real.faults.outages


@pytest.mark.timed
def test_of_the_last_two_workers_one_stays_when_they_lose_each_other(elastic):
    def freeze():
        time.sleep(1.0)  # the vote of rank 2 arrives
        programs.freeze_for(3.4)()  # which has then given up on this rank, but not judged it yet
        time.sleep(0.2)

    def program(comm):
        members = []
        for step in comm.steps(5):
            plan = {(0, 3): freeze, (1, 3): KILL, (2, 3): lambda: time.sleep(0.5)}
            programs.strike(comm, step, plan)
            members.append(comm.allreduce(1, "sum"))
        return members

    backend = elastic(collective_timeout=2.0, max_restarts=0)
    # In a split brain, both ranks would finish, each alone.
    assert [*filter(None, run(backend, program, n=3).values)] == [[3, 3, 3, 1, 1]]


def test_a_worker_that_hangs_ends_itself(elastic, capsys):
    plan = {(1, 3): lambda: time.sleep(600)}
    real = run(elastic(progress_timeout=1.0, max_restarts=0), programs.count, 6, plan, n=3)
    assert real.faults.outages[0].cause.startswith("has made no progress for")
    assert real.values[0][1] == {0: 3, 1: 3, 2: 3, 3: 2, 4: 2, 5: 2}
    assert "in strike" in capsys.readouterr().err


@pytest.mark.timed
def test_a_wait_in_a_foreign_thread_is_no_hang(elastic):
    """On a GPU, the hooks of ``backward()`` run in a thread that Python has not started."""

    def program(comm):
        for _ in range(25 * bool(comm.rank)):  # ranks 1 and 2 are busy, and rank 0 waits for them
            comm.sendrecv(np.ones(1), 3 - comm.rank, 3 - comm.rank)
            time.sleep(0.1)
        sums = queue.SimpleQueue()
        _thread.start_new_thread(lambda: sums.put(comm.allreduce(1, "sum")), ())
        return sums.get()

    assert run(elastic(progress_timeout=1.5, max_restarts=0), program, n=3).values == [3, 3, 3]


def test_a_worker_leaves_for_good_on_sigterm(elastic):
    # The timeouts are those of the whole test, so waiting for one would fail it.
    backend = elastic(gossip_timeout=1000.0, collective_timeout=1000.0)
    real = run(backend, programs.count, 6, {(1, 3): signal.SIGTERM}, n=2)
    assert real.values == [(0.5, {0: 2, 1: 2, 2: 2, 3: 1, 4: 1, 5: 1}), None]
    assert [event.kind for event in real.faults.events] == ["crash"]


def test_min_workers_pauses_until_a_rank_is_back(elastic):
    real = run(elastic(), programs.count, 10, {(1, 3): KILL}, n=2, min_workers=2)
    assert sum(count == 1 for count in real.values[0][1].values()) <= 1
    assert real.values[1][1][9] == 2


def test_the_program_begins_anew_when_all_are_lost(elastic):
    real = run(elastic(), programs.count, 6, {(0, 3): KILL, (1, 3): KILL}, n=2)
    assert [counts for _, counts in real.values] == [dict.fromkeys(range(6), 2)] * 2


def test_without_a_policy_a_lost_worker_ends_the_run(elastic):
    with pytest.raises(BackendError, match=r"rank 1 of 3 was killed by signal 9"):
        run(elastic(), programs.count, 6, {(1, 3): KILL}, n=3, missing="error")


@pytest.mark.parametrize(
    ("other", "text"),
    [
        ((optim.LocalSGD(every=2), 8), r"strategy LocalSGD(every=2"),
        ((optim.AllReduce(), 9), "0.weight of shape [9, 4]"),
    ],
    ids=["strategy", "model"],
)
@pytest.mark.sample(1)
def test_a_joiner_with_another_setup_is_refused_by_name(elastic, caplog, other, text):
    def program(comm):
        strategy, width = other if comm.restarts else (optim.AllReduce(), 8)
        return programs.train(comm, strategy, 20, {(1, 3): KILL}, True, "range", width)

    real = run(elastic(), program, n=2)
    assert f"{ContractError.__name__}: rank 1 cannot join with {text}" in caplog.text
    assert [value is None for value in real.values] == [False, True]


def test_messages_that_are_never_received_are_limited(elastic):
    def program(comm):
        for _ in range(40 * (comm.rank == 0)):
            comm.send(np.zeros(1 << 13), 1)
        comm.barrier()

    with pytest.raises(BackendError, match=r"rank 1 holds .* from rank 0; .* queue_bytes=1000000"):
        run(elastic(queue_bytes=10**6), program, n=2, missing="error")


def test_a_sender_waits_while_its_queue_is_full(elastic):
    def program(comm):
        peer, peak = comm._operations.mailbox.peers[1], 0
        with comm.window(np.zeros(1 << 13), "w", zero_init=True) as window:
            if comm.rank == 1:
                programs.freeze_for(0.5)()
            for _ in range(400 * (comm.rank == 0)):
                window.iaccumulate(np.ones(1 << 13))
                peak = max(peak, peer.conversation.in_flight)
            window.fence()
            return peak, window.slot(1 - comm.rank)[0]

    (peak, _), (_, total) = run(elastic(queue_bytes=10**6), program, n=2).values
    assert 10**6 // 4 < peak < 10**6 + (1 << 17)
    assert total == 400


def test_solve_goes_on_among_the_survivors(elastic, tmp_path):
    def lr(k):
        if k == 5 and not (marker := tmp_path / "died").exists():
            try:
                marker.open("x").close()
            except FileExistsError:
                return 0.05
            os.kill(os.getpid(), KILL)
        return 0.05

    history = dectool.solve(
        algorithms.ATC(lr=lambda k: lr(k) if dectool.communicator._ambient.program.get() else 0.05),
        problems.Quadratic.random(4, 2, seed=1),
        topology=topology.ring(4),
        steps=20,
        backend=elastic(max_restarts=0),
        missing="self",
    )
    assert (history["alive"][-1], len(history.faults.outages)) == (3, 1)
