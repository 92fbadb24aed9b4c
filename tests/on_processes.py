"""Facts of ``solve`` that hold on every backend with real processes."""

import os
import signal
from dataclasses import dataclass

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems, sim
from dectool.communicator import _ambient
from dectool.metrics import COLUMNS
from tests.problems.test_on_demand import N, create, load
from tests.solving import same_bits


def load_own(rank):
    """Return a shard, which on real processes only its own rank may read."""
    assert _ambient.program.get().rank == rank
    return load(rank)


def assert_as_simulated(real, simulated):
    """The iterates and costs are equal, and the metrics agree up to rounding."""
    same_bits(real, simulated)
    assert real.status == simulated.status
    assert real.x0.tobytes() == simulated.x0.tobytes()
    assert list(real.records) == list(simulated.records)
    for name in real.records.keys() - {"time", "worst_rank"}:
        is_count = name in COLUMNS and real[name].dtype.kind == "i"
        tolerance = {"rtol": 0} if is_count else {"rtol": 1e-9, "atol": 1e-14}
        np.testing.assert_allclose(real[name], simulated[name], **tolerance, err_msg=name)


@dataclass(frozen=True)
class TakeTurns(algorithms.Algorithm):
    """Each step waits for the previous step's slow rank, which is another one each time."""

    def init(self, comm, x, grad):
        return algorithms.State(x=x)

    def step(self, comm, s, grad):
        x = comm.allreduce(s.x)
        comm.elapse(0.02 if grad.step % comm.size == comm.rank else 0.0)
        return algorithms.State(x=x - 0.1 * grad(x))


def check_waits_are_recorded(backend, **options):
    """No clock can show less than the sleeps that must follow each other."""
    history = dectool.solve(TakeTurns(), create(load_own), steps=12, backend=backend, **options)
    assert history.last["time"] >= 0.95 * 12 * 0.02


@dataclass(frozen=True)
class Handshake(algorithms.Algorithm):
    """Rank 0 ends its first step only once all others have taken ten."""

    folder: object
    asynchronous = True
    waits = False

    def init(self, comm, x, grad):
        return algorithms.State(x=x)

    def step(self, comm, s, grad):
        if grad.step == 10:
            (self.folder / f"ahead-{comm.rank}").touch()
        while comm.rank == 0 and len([*self.folder.glob("ahead-*")]) < comm.size - 1:
            assert comm.now() < 30.0, "the other ranks wait for this one"
            comm.elapse(0.01)
        return algorithms.State(x=s.x - 0.1 * grad(s.x))


@dataclass(frozen=True)
class Descend(algorithms.Algorithm):
    def init(self, comm, x, grad):
        return algorithms.State(x=x)

    def step(self, comm, s, grad):
        return algorithms.State(x=s.x - 0.1 * grad(s.x))


def check_ranks_run_ahead(backend, folder, problem, **options):
    """An endless asynchronous run stops with the history of its simulation."""
    options |= {"steps": 10**9, "stop": lambda record: record["step"] >= 15, "check": False}
    compute = sim.Constant(1e-3)
    real = dectool.solve(Handshake(folder), problem, backend=backend, compute=compute, **options)
    options.pop("device", None)
    assert_as_simulated(real, dectool.solve(Descend(), create(), **options | {"steps": 100}))


@dataclass(frozen=True)
class Signaled(algorithms.Algorithm):
    """Gossip with noise at every fifth step; a rank sends itself a signal at ``steps``."""

    steps: tuple = ()
    rank: int = 0
    number: int = signal.SIGTERM

    def parameters(self):
        return {}

    def init(self, comm, x, grad):
        return algorithms.State(x=x)

    def step(self, comm, s, grad):
        if grad.step in self.steps and comm.rank == self.rank:
            os.kill(os.getpid(), self.number)
        comm.elapse(0.005)
        x = s.x - 0.05 * grad(s.x) + 0.01 * comm.rng("noise").normal(size=3)
        return algorithms.State(x=x if grad.step % 5 else comm.neighbor_allreduce(x))


def check_signals_save(backend, file, problem, rank):
    """Two jobs end at a signal that only one rank gets, and the third completes the history."""
    options = {"steps": 400, "record_every": 300, "batch_size": 2, "x0": np.arange(3.0)}
    saving = {"checkpoint": file, "checkpoint_every": 300, "resume": file, "backend": backend}
    step = 0
    for number in (signal.SIGTERM, signal.SIGUSR1):
        at = step + 7
        with pytest.raises(dectool.errors.BackendError, match="got a signal"):
            dectool.solve(Signaled((at,), rank, number), problem, **options, **saving)
        saved = dectool.History.load(file)
        step = saved.step
        assert (saved.status, saved["step"].tolist()) == ("unfinished", [0, step])
        assert step > at
    simulated = dectool.solve(Signaled(), create(), backend="sim", **options)
    changed = {"x0": None, "check": False}  # other code loads the shards
    on_sim = dectool.solve(Signaled(), create(), **options | changed, resume=file, backend="sim")
    assert_as_simulated(on_sim, simulated)
    assert_as_simulated(dectool.solve(Signaled(), problem, **options, **saving), simulated)


class OnDisk(problems.Problem):
    def __init__(self, *, is_private):
        super().__init__(N, (3,), "on disk")
        self.is_private = is_private

    def read(self, rank):
        assert not self.is_private or _ambient.program.get().rank == rank
        return np.sin(np.arange(3.0 * (rank + 2))).reshape(-1, 3)

    def value(self, x, rank):
        return 0.5 * np.mean((self.read(rank) - x) ** 2) * 3

    def grad(self, x, rank):
        return x - self.read(rank).mean(axis=0)


def check_change_of_timed_run(backend, problem, interval, **options):
    """Check that "change" is the distance between two records, whatever steps lie between."""
    options |= {"duration": 60.0, "record_interval": interval}
    options |= {"stop": lambda record: record["step"] >= 20}  # however busy the machine is
    options |= {"compute": dectool.sim.Constant(0.01), "metrics": {"all": lambda X: X}}
    history = dectool.solve(algorithms.DGD(0.02), problem, backend=backend, **options)
    expected = np.linalg.norm(np.diff(history["all"], axis=0), axis=(1, 2))
    has_moved = np.diff(history["step"]) > 0
    assert has_moved.any()
    np.testing.assert_allclose(history["change"][1:][has_moved], expected[has_moved], rtol=1e-12)
