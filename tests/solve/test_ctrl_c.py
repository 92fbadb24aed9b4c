"""A simulation that Ctrl-C has ended resumes from the exception's history."""

import math
import signal
import sys
import threading
from dataclasses import dataclass
from functools import cache, partial

import numpy as np
import pytest

import dectool
from dectool import algorithms, compression, problems, sim, topology
from dectool._display import _live_curve
from dectool._solve import _run
from dectool._solve.execution import _deferred_interrupt
from dectool.errors import ArgumentError
from tests.solving import same_bits, same_records

STEPS = 40
SAMPLES = np.random.default_rng(0).normal(size=(48, 4))
PROBLEM = problems.LeastSquares(SAMPLES[:, :3], SAMPLES[:, 3], n=4)


@pytest.fixture(autouse=True)
def terminal():
    """SIGINT is handled as in a terminal, before and after the test."""
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    assert signal.signal(signal.SIGINT, previous) is signal.default_int_handler


def press():
    signal.raise_signal(signal.SIGINT)


@dataclass(frozen=True)
class Momentum(algorithms.Algorithm):
    """Changes its state in place, so that half a step leaves it unusable."""

    def init(self, comm, x0, grad):
        return algorithms.State(x=x0, m=np.zeros_like(x0))

    def step(self, comm, state, grad):
        m = state.m
        m *= 0.5
        m += grad(state.x) + comm.rng("noise").normal(size=3)
        sent = state.x - m / (10 + grad.step)
        return state.replace(x=comm.neighbor_allreduce(sent, compressor=compression.QSGD(8)))


def decay(step):
    return 1 / (10 + step)


GRAPHS = {"topology": topology.random_matching(topology.ring(4), seed=1)}
RUNS = {
    "vectorized": [
        (algorithms.ATCGradientTracking(decay), GRAPHS),
        (algorithms.CHOCO(decay, compressor=compression.RandomK(2), gamma=0.3), {}),
    ],
    "batched": [(Momentum(), GRAPHS)],
    "per rank": [
        (Momentum(), {**GRAPHS, "backend": "sim"}),
        (algorithms.CHOCO(decay, compressor=compression.QSGD(8), gamma=0.3), {"backend": "sim"}),
    ],
}


def solve(path, number, steps=STEPS, **options):
    algorithm, own = RUNS[path][number % len(RUNS[path])]
    options |= {"batch_size": 2, "record_every": (1, 7, STEPS)[number % 3], **own}
    return dectool.solve(algorithm, PROBLEM, steps=steps, compute=sim.Exponential(1.0), **options)


def press_at(moment, run):
    """Press Ctrl-C at a call or return of any function in the steps; return their number."""
    count = 0

    def profile(frame, event, argument):
        nonlocal count
        if signal.getsignal(signal.SIGINT) is not signal.default_int_handler:
            count += 1
            if count == moment:
                sys.setprofile(None)
                press()

    sys.setprofile(profile)
    try:
        run()
    finally:
        sys.setprofile(None)
    return count


@cache
def measure(path, number):
    """Return the uninterrupted run, and the number of moments in most of it."""
    return solve(path, number), press_at(math.inf, partial(solve, path, number, STEPS - 5))


@pytest.mark.parametrize("count", [6, 200])
@pytest.mark.parametrize("path", RUNS)
@pytest.mark.slow
def test_a_run_resumes_to_the_same_bits_from_any_moment(path, count):
    reached = set()
    for number, fraction in enumerate(np.random.default_rng(0).random(count)):
        whole, moments = measure(path, number % 6)
        with pytest.raises(KeyboardInterrupt, match="pass that history as resume=") as caught:
            press_at(math.ceil(fraction * moments), partial(solve, path, number))
        part = caught.value.history
        assert (part.status, part.about["execution"]) == ("interrupted", path)
        resumed = solve(path, number, resume=part)
        same_bits(resumed, whole)
        same_records(resumed, whole)
        reached.add(part.step)
    assert len(reached) > min(count, STEPS) / 2


@dataclass(frozen=True)
class Drifting(algorithms.Algorithm):
    """Between two averages only rank 1 waits for another, so simulated ranks drift apart."""

    def init(self, comm, x0, grad):
        return algorithms.State(x=x0, total=0.0)

    def step(self, comm, state, grad):
        x = state.x - 0.1 * grad(state.x)
        if comm.rank == 0:
            comm.send(x, 1)
        elif comm.rank == 1:
            x = (x + comm.recv(0)) / 2
        if grad.step % 8 == 7:
            x = comm.allreduce(x)
        return state.replace(x=x, total=state.total + float(x.sum()))


def interrupt(algorithm, at=10, presses=1, match=None, **options):
    """Return the history of a run whose record at a step presses Ctrl-C."""

    def on_record(record):
        for _ in range(presses if record["step"] == at else 0):
            press()

    with pytest.raises(KeyboardInterrupt, match=match) as caught:
        dectool.solve(algorithm, PROBLEM, **{"steps": STEPS, **options}, on_record=on_record)
    return caught.value.history


@pytest.mark.parametrize("backend", ["stacked", "sim"])
def test_a_run_can_be_interrupted_again_and_resumed_from_files(backend, tmp_path):
    options = {"backend": backend, "record_every": 5}
    first = interrupt(Drifting(), 0, **options)
    first.save(tmp_path / "first.npz")
    file = {"checkpoint": tmp_path / "run.npz", "checkpoint_every": 100}
    second = interrupt(Drifting(), STEPS, resume=tmp_path / "first.npz", **options)
    saved = interrupt(Drifting(), 10, **file, **options)
    assert dectool.History.load(file["checkpoint"]).step == saved.step > 10
    whole = dectool.solve(Drifting(), PROBLEM, steps=STEPS + 5, **options)
    for resume in (second, saved, file["checkpoint"]):
        resumed = dectool.solve(Drifting(), PROBLEM, steps=STEPS + 5, resume=resume, **options)
        same_bits(resumed, whole)
        same_records(resumed, whole)


def test_a_run_that_its_rule_has_stopped_stays_so():
    options = {"stop": lambda record: record["step"] >= 11, "record_every": 1}
    history = interrupt(Momentum(), match="that history is complete", **options)
    assert (history.status, history.step) == ("stopped", 11)


@pytest.mark.parametrize("backend", ["stacked", "sim"])
def test_a_second_ctrl_c_ends_a_step_that_hangs(backend, monkeypatch):
    is_told = threading.Event()
    monkeypatch.setattr(_deferred_interrupt, "ECHO", -1.0)
    monkeypatch.setattr(_deferred_interrupt, "_PATIENCE", 0.0)
    monkeypatch.setattr(_deferred_interrupt, "log_line", lambda text: is_told.set())

    def hang(step):
        if step == 20:
            press()
            assert is_told.wait(60)
            press()
            pytest.fail("the step has continued")
        return 0.1

    run = partial(dectool.solve, algorithms.DGD(hang), PROBLEM, steps=STEPS, record_every=1)
    with pytest.raises(
        KeyboardInterrupt, match=r"(?s)state of the ranks is lost.*momentum"
    ) as stop:
        run(backend=backend, check=False)
    with pytest.raises(ArgumentError, match=r"only x was kept.*restarts step-size schedules"):
        run(resume=stop.value.history)


def test_a_copy_of_the_signal_is_no_second_ctrl_c(monkeypatch):
    monkeypatch.setattr(_deferred_interrupt, "ECHO", math.inf)
    interrupt(Momentum(), presses=2, match="pass that history", record_every=1)


@pytest.mark.parametrize(
    ("options", "name"),
    [
        ({"faults": [sim.Crash(1, sim.Steps(30))]}, "faults="),
        ({"gather": False}, "gather=False"),
    ],
)
def test_the_message_names_what_prevents_a_resume(options, name):
    message = f"A run with {name} cannot be resumed.*momentum"
    interrupt(algorithms.DGD(0.1), match=message, backend="sim", record_every=1, **options)


def test_the_handler_of_the_program_is_left_alone():
    calls = []
    signal.signal(signal.SIGINT, lambda *_: calls.append(None))
    history = dectool.solve(Momentum(), PROBLEM, steps=2, on_record=lambda record: press())
    signal.signal(signal.SIGINT, signal.default_int_handler)
    assert (history.status, len(calls)) == ("completed", len(history))


def test_the_live_curve_is_removed_only_from_a_finished_run(monkeypatch):
    closed = []
    monkeypatch.setattr(_run, "_in_notebook", lambda: True)
    monkeypatch.setattr(_live_curve, "_DELAY", math.inf)
    monkeypatch.setattr(_live_curve.LiveCurve, "close", lambda curve: closed.append(curve))
    interrupt(Momentum(), progress=True, record_every=1)
    assert not closed
    dectool.solve(Momentum(), PROBLEM, steps=2, progress=True)
    assert closed
