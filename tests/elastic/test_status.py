"""``dectool status`` follows a run from its first site to a lost worker, and only reads."""

from __future__ import annotations

import os
import signal
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import dectool
from dectool.backends.elastic._options import parse_join
from dectool.backends.elastic._rate_meter import RateMeter
from dectool.backends.elastic._store import host_store
from tests.elastic import programs
from tests.elastic.commands import TOKEN, await_status, have_states, invoke, invoke_json


def fill(meter, steps, seconds, sent, start=(0.0, 0, 0)):
    """Note steps of some seconds that send ``sent(step)``; yield the time, step and bytes."""
    now, first, nbytes = start
    for step in range(first + 1, first + steps + 1):
        now, nbytes = now + seconds, nbytes + sent(step)
        meter.record(now, step, nbytes)
        yield now, step, nbytes


@pytest.mark.parametrize("seconds", [0.01, 2.0])
@pytest.mark.parametrize("each_step", [0, 8])
def test_rates_are_the_means_of_a_round_at_any_time_in_it(seconds, each_step):
    meter = RateMeter()
    for now, step, _ in fill(meter, 1500, seconds, lambda k: each_step + 10**6 * (k % 50 == 0)):
        if step > 1200:
            expected = 1 / seconds, (each_step + 10**6 / 50) / seconds
            assert meter.measure_rates(now + seconds / 2) == pytest.approx(expected)


def test_rates_forget_the_past_and_fall_to_zero_in_a_stall():
    meter = RateMeter()
    assert meter.measure_rates(0.0) == (None, None)
    *_, end = fill(meter, 1000, 0.1, lambda step: 100)
    *_, (now, _, _) = fill(meter, 30, 0.5, lambda step: 100, end)
    assert meter.measure_rates(now) == pytest.approx((2, 200))
    assert meter.measure_rates(now + 5) == pytest.approx((20 / 15, 2000 / 15))
    assert meter.measure_rates(now + 11) == (0, 0)
    assert meter.measure_pause(now + 11) == pytest.approx(11)


def test_a_loaded_checkpoint_is_no_progress():
    meter = RateMeter()
    for now, step in enumerate([0, 5000, 5001, 5001]):
        meter.record(min(now, 2), step, 0)
    assert meter.measure_rates(2.0) == (1, 0)


@pytest.mark.slow
def test_a_run_from_its_first_site_to_a_lost_worker(elastic, port, tmp_path, monkeypatch):
    def train(comm):
        import torch

        model = torch.nn.Linear(250, 4, bias=False)  # 4,000 bytes
        sgd = torch.optim.SGD(model.parameters(), lr=0.0)
        optimizer = dectool.optim.DistributedOptimizer(sgd, comm, dectool.optim.AllReduce(), model)
        for _ in comm.steps(10**6):
            model(torch.ones(250)).sum().backward()
            optimizer.step()
            if comm.allreduce(Path("stop").exists(), "max"):
                break
            time.sleep(0.01)

    monkeypatch.setenv("DECTOOL_TOKEN", TOKEN)
    join, frozen = f"127.0.0.1:{port}", None
    store = host_store(parse_join(join))
    options = {"gossip_timeout": 0.5, "max_restarts": 0, "checkpoint_every": 0.1}
    with ThreadPoolExecutor() as pool:

        def list_keys():
            # The sites themselves announce each checkpoint under a new key.
            return {key for key in store.list_keys() if "/checkpoint " not in key}

        def start(name, slots):
            site = elastic(join, slots, checkpoint_dir=name, **options)
            return pool.submit(dectool.run, train, 3, backend=site, missing="self")

        first = start("a", [0, 1])
        try:
            code, run = await_status(join, have_states("waiting", "waiting", "never came"))
            assert (code, run["state"], run["checkpoints"]) == (1, "waiting", [])

            start("b", [2])
            while not all(any(Path(name).glob("*/step-*/checkpoint.json")) for name in "ab"):
                assert not first.done()
                time.sleep(0.02)
            keys = list_keys()
            code, run = await_status(
                join, lambda slots: all((s["step"] or 0) > 20 and not s["silent"] for s in slots)
            )
            assert (code, run["state"], list_keys()) == (0, "training", keys)
            for slot in run["slots"]:
                assert (slot["host"], slot["restarts"]) == (socket.gethostname(), 0)
            # An all-reduce sends each rank's gradient at least once, and to two peers at most.
            sent = sum(s["bytes_per_second"] / s["steps_per_second"] for s in run["slots"])
            assert 3 * 4000 <= sent <= 7 * 4000
            sites = zip(run["checkpoints"], "ab", ([0, 1], [2]), strict=True)
            for checkpoint, name, ranks in sites:
                (directory,) = (tmp_path / name).glob("train-*")
                assert (checkpoint["ranks"], Path(checkpoint["path"])) == (ranks, directory)
                assert checkpoint["step"] > 0

            os.kill(frozen := run["slots"][2]["pid"], signal.SIGSTOP)
            text = ""
            while text.count("does not hear 2") < 2:
                code, text = invoke(f"status --join {join} --timeout 0.5")
            assert code == 1
            assert f"{frozen} not answering 0 - - - no answer" in text
            assert text.endswith("is degraded: 2 training, 1 not answering.")

            os.kill(frozen, signal.SIGKILL)
            frozen = None
            code, run = await_status(join, have_states("training", "training", "lost"))
            assert (code, run["slots"][0]["silent"]) == (1, [])
            assert run["slots"][2]["cause"].startswith(("was killed by SIGKILL", "has closed"))

            monkeypatch.setenv("DECTOOL_TOKEN", TOKEN[::-1])
            code, text = invoke(f"status --join {join}")
            assert code == 2
            assert "not signed with this DECTOOL_TOKEN; export the same" in text
            monkeypatch.setenv("DECTOOL_TOKEN", TOKEN)
        finally:
            Path("stop").touch()
            if frozen is not None:
                os.kill(frozen, signal.SIGKILL)
        first.result()
    code, run = invoke_json(f"status --join {join}")
    assert (code, run["state"]) == (0, "finished")
    assert have_states("finished", "finished", "lost")(run["slots"])


@pytest.mark.slow
def test_a_run_without_a_token_or_steps(elastic, port, tmp_path, monkeypatch):
    monkeypatch.delenv("DECTOOL_TOKEN", raising=False)
    join = f"127.0.0.1:{port}"
    with ThreadPoolExecutor() as pool:
        site = pool.submit(dectool.run, programs.serve, 2, backend=elastic(join), args=[tmp_path])
        try:
            code, run = await_status(
                join, lambda slots: all(s["bytes_per_second"] for s in slots), site.running
            )
        finally:
            Path("stop").touch()
    assert (code, [slot["step"] for slot in run["slots"]]) == (0, [None, None])
    assert site.result().values == [{3}, {3}]


@pytest.mark.slow
def test_errors_name_the_fix(port, monkeypatch):
    monkeypatch.delenv("DECTOOL_TOKEN", raising=False)
    join = f"127.0.0.1:{port}"

    def refuse(line):
        code, text = invoke(f"status {line}")
        assert code == 2
        return text

    assert "that the command on that host still runs" in refuse(f"--join {join}")
    assert "that etcd is running" in refuse(f"--join etcd://{join}/run-1")
    assert "need --backend elastic" in refuse(f"--join {join} --backend mpi")
    store = host_store(parse_join(join))
    keys = store.num_keys()
    assert "has no run; pass the same --join" in refuse(f"--join {join}")
    assert store.num_keys() == keys
