"""The runs of a comparison are bitwise those of ``solve``, however few solves it takes."""

import dataclasses
import itertools
import math
import shutil
import warnings
from dataclasses import dataclass

import numpy as np
import pytest

import dectool
from dectool import algorithms, compression, problems, sim, topology
from dectool._studies import _algorithms, _groups, _joint_run
from dectool._vectorizer import _variants
from dectool.algorithms import Algorithm, State

A = np.random.default_rng(0).normal(size=(42, 6))
DATA = problems.LeastSquares(A, A.sum(axis=1) + A[::-1, 0], n=5, l2=0.1)
RING = topology.ring(5)
RATES = [0.01, 0.03, 0.1]
TIMED = {"network": sim.AlphaBeta(1e-3, 1e-6), "compute": sim.Exponential(0.01)}


@pytest.fixture
def solves(monkeypatch):
    """The seeds of the separate solves of a comparison."""
    seeds = []

    def solve(*args, **options):
        seeds.append(options["seed"])
        return dectool.solve(*args, **options)

    monkeypatch.setattr(_algorithms, "solve", solve)
    return seeds


def check(algorithm, problem=DATA, *, values=RATES, field="lr", seeds=2, study=(), **options):
    """Check every run of a comparison against ``solve``; return the runs."""
    options = {"topology": RING, "steps": 9, **options}
    study = {"processes": 1, "sweep": {field: values} if field else None, **dict(study)}
    runs = dectool.compare([algorithm], problem, seeds=range(seeds), **study, **options).runs
    for run, (value, seed) in zip(runs, itertools.product(values, range(seeds)), strict=True):
        variant = dataclasses.replace(algorithm, **{field: value}) if field else algorithm
        own = {"x0": options["x0"](seed)} if callable(options.get("x0")) else {}
        try:
            with warnings.catch_warnings(action="ignore"):
                alone = dectool.solve(variant, problem, seed=seed, **options | own)
        except dectool.DectoolError:
            assert run.status == "refused"
            continue
        assert run.status == alone.status
        for name, column in alone.records.items():
            np.testing.assert_array_equal(run.records[name], column, name, strict=True)
    return runs


def define(update):
    """Return an algorithm that averages ``update(self, comm, x, grad)``."""

    @dataclass(frozen=True)
    class Own(Algorithm):
        lr: float

        def __post_init__(self):
            object.__setattr__(self, "root", math.sqrt(self.lr))

        def init(self, comm, x, grad):
            return State(x=x)

        def step(self, comm, s, grad):
            return State(x=comm.neighbor_allreduce(update(self, comm, s.x, grad)))

    return Own(0.1)


DSGD = define(lambda a, comm, x, grad: x - a.lr * grad(x))
QSGD = compression.get("qsgd:4")
UPDATES = {
    "powers": lambda a, c, x, g: (1 - a.lr**3) * x - a.root**2.1 / (g.step + 1) ** a.lr * g(x),
    "exponent": lambda a, c, x, g: x - 0.01 * g(x) * (1 + x * x) ** (5 * a.lr),
    "numpy": lambda a, c, x, g: x - np.sqrt(a.lr) * np.clip(g(x), -a.lr, a.lr),
    "mean": lambda a, c, x, g: x - a.lr * c.allreduce(g(x)),
    "ring": lambda a, c, x, g: x - a.lr * c.iallreduce(g(x), algorithm="ring").wait(),
    "broadcast": lambda a, c, x, g: c.broadcast(x, 2) - a.lr * g(x),
    "gather": lambda a, c, x, g: c.neighbor_allgather(x).mean(axis=0) - a.lr * g(x),
    "rank": lambda a, c, x, g: x - a.lr * g(x) / (c.rank + c.per_rank(lambda i: i + c.size)),
    "rng": lambda a, c, x, g: x - a.lr * g(x) + c.rng("own").normal(0, a.lr, 6),
    "numbered": lambda a, c, x, g: x - a.lr * g(x) * c.rng("own", g.step).random(),
    "shared": lambda a, c, x, g: x - a.lr * g(x) * c.rng("own", shared=True).random(),
    "compressed": lambda a, c, x, g: c.compress(x - a.lr * g(x), QSGD),
    "samples": lambda a, c, x, g: x - a.lr * (g(x, g.sample(3)) + g.full(x)) / (1 + g.value(x)),
}


@pytest.mark.sample(5)
@pytest.mark.parametrize("name", UPDATES)
@pytest.mark.filterwarnings("ignore:Own has turned float32")
def test_own_algorithms_run_together(name, solves):
    check(define(UPDATES[name]), batch_size=2, x0=np.ones(6, np.float32), **TIMED)
    assert solves == [0]


OPTIONS = {
    "noise": {"problem": DATA.with_noise(0.1)},
    "start": {"x0": lambda seed: np.full(6, seed + 0.5), "record_every": 4},
    "metrics": {"metrics": {"first": lambda X: X[:, 0]}, "among": [0, 2, 3]},
    "schedule": {"topology": topology.one_peer_exponential(5), "sampler": "legacy"},
    "growth": {"optimum": False, "values": [0.1, 5.0, 1e200]},
}


@pytest.mark.parametrize("name", OPTIONS)
def test_options_run_together(name, solves):
    check(DSGD, batch_size=2, **OPTIONS[name])
    assert solves == [0]


def decay(k):
    return 0.03 * 0.9**k


def test_swept_schedules_and_proximal_steps_run_together(solves):
    check(algorithms.ATC(lr=0.1), values=[lambda k: 0.1 / (k + 1), decay], batch_size=2)
    check(algorithms.PGEXTRA(lr=0.1), problems.Composite(DATA, problems.L1(0.1)), seeds=1)
    assert solves == [0, 0]


def test_members_end_at_their_own_steps(solves, monkeypatch):
    monkeypatch.setattr(_joint_run, "_RECORDS", 4)
    rates = [0.1, 0.05, 1e-4, 3.0, 1e90]
    runs = check(DSGD, values=rates, batch_size=4, steps=50, stop={"gap": 0.2})
    assert {run.status for run in runs} == {"stopped", "completed", "diverged"}
    assert solves == [0]


def test_a_member_that_a_compressor_refuses_leaves_the_others_together(solves):
    check(define(UPDATES["compressed"]), values=[*RATES, 1e200])
    assert len(solves) <= 3


def test_a_branch_on_a_swept_value_joins_the_seeds(solves):
    check(define(lambda a, c, x, g: x - min(a.lr, 0.02) * g(x)), batch_size=2, seeds=3)
    assert solves == [0]


@pytest.mark.parametrize(("backend", "count"), [("stacked", 2), ("sim", 4)])
def test_a_run_that_draws_nothing_serves_all_seeds(backend, count, solves):
    choco = algorithms.CHOCO(lr=0.1, compressor="topk:0.5")
    runs = check(choco, seeds=3, steps=3, backend=backend, compute=sim.Constant(0.1))
    assert len(solves) == count
    assert not np.shares_memory(runs[-1].records["gap"], runs[-2].records["gap"])


WIDE = problems.LeastSquares(A, A[:, 0], n=16)
"""Has so many ranks that their numbered streams are seeded together."""
HELD = np.random.default_rng(0)
RARE = {
    "rng": {"algorithm": define(lambda a, c, x, g: x + 0 * c.rng("own").random())},
    "numbered": {"algorithm": define(lambda a, c, x, g: x + 0 * c.rng("own", 3).random())},
    "sample": {"algorithm": define(lambda a, c, x, g: x + 0 * g(x, g.sample(1)))},
    "compressor": {"algorithm": define(lambda a, c, x, g: c.compress(x, QSGD))},
    "numbered compressor": {"algorithm": define(lambda a, c, x, g: c.compress(x, QSGD, number=1))},
    "global": {"metrics": {"draw": lambda X: 0 * np.random.random()}},  # noqa: NPY002
    "held": {"metrics": {"draw": lambda X: 0 * HELD.random()}},
    "channel": {"channel": lambda x, source, dest, step, rng: x + 0 * rng.random()},
    "faults": {"faults": [sim.MessageLoss(1e-9)], "backend": "sim"},
}


@pytest.mark.parametrize("name", RARE)
def test_a_draw_counts_even_if_two_seeds_agree(name, solves):
    given = {"algorithm": DSGD, "problem": WIDE, "topology": topology.ring(16)}
    check(**given | RARE[name], values=[0.1], seeds=3, steps=2, stop=lambda r: False)
    assert solves == [0, 1, 2]


def test_only_some_variants_draw():
    own = define(lambda a, c, x, g: x + (c.rng("own").random() if a.lr > 0.05 else a.lr))
    check(own, seeds=3)


def test_a_metric_with_side_effects_sees_every_record_once():
    seen = []
    metrics = {"logged": lambda X: seen.append(0) or 0.0}
    dectool.compare(
        [DSGD], DATA, topology=RING, steps=2, seeds=range(5), metrics=metrics, processes=1
    )
    assert len(seen) == 5 * 3


def test_a_joint_run_that_differs_from_solve_is_discarded(solves, monkeypatch):
    cast = _variants._SweptRows._cast
    monkeypatch.setattr(_variants._SweptRows, "_cast", lambda rows, dtype: cast(rows, np.float32))
    check(DSGD, batch_size=2)
    assert len(solves) == 6


def test_large_iterates_run_separately(solves, monkeypatch):
    monkeypatch.setattr(_groups, "_ELEMENTS", 30)
    check(DSGD, batch_size=2)
    assert len(solves) == 6


@pytest.mark.parametrize("processes", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_each_member_is_stored(processes, solves, tmp_path):
    study = {"directory": tmp_path, "processes": processes}
    runs = check(algorithms.ATC(lr=0.1), batch_size=2, study=study)
    shutil.rmtree(tmp_path / runs[3].directory)
    solves.clear()
    check(algorithms.ATC(lr=0.1), batch_size=2, study=study)
    assert solves == [1]


SEPARATE = {
    "BRIDGE", "ByteGrad", "ClippedGossip", "ClippedGossipSGD", "Moniqua", "PowerGossip",
    "RelaySGD", "RelaySum", "RobustPushSum",
}  # fmt: skip
"""The shipped algorithms that need a solve for each run."""


@pytest.mark.sample(4)
@pytest.mark.parametrize(
    "name", [name for name, kind in algorithms.ALGORITHMS.items() if not kind.asynchronous]
)
def test_shipped_algorithms_equal_solve(name, solves):
    kind = algorithms.ALGORITHMS[name]
    graph = topology.path(5) if "Relay" in name else RING
    problem = DATA if kind.uses_gradient else problems.Averaging(A[:5])
    algorithm = kind(**kind.suggested(problem, graph))
    options = {"field": None, "values": [None], "seeds": 4}
    if isinstance(getattr(algorithm, "lr", None), float):
        options = {"values": [algorithm.lr / k for k in (2, 3, 5)], "seeds": 3}
    if kind.uses_gradient and kind.oracle in ("gradient", "samples"):
        options["batch_size"] = 2
    runs = check(
        algorithm, problem, topology=graph, x0=lambda seed: A[seed : seed + 5], **options, **TIMED
    )
    assert {run.status for run in runs} == {"completed"}
    assert (len(solves) > 1) == (name in SEPARATE)


def test_an_identity_test_of_a_swept_condition():
    def update(self, comm, x, grad):
        return x - (2 if (self.lr > RATES[0]) is True else 1) * self.lr * grad(x)

    check(define(update))


@pytest.mark.filterwarnings("ignore:Own:RuntimeWarning")
@pytest.mark.parametrize("backend", ["sim", "stacked"])
def test_a_draw_from_pytorch_in_one_setting_keeps_its_seeds_apart(backend):
    torch = pytest.importorskip("torch")

    def update(self, comm, x, grad):
        return x - self.lr * grad(x) + (torch.rand(1).item() if self.lr == RATES[-1] else 0.0)

    *_, first, second = check(define(update), steps=2, backend=backend)
    assert first.records["distance"][-1] != second.records["distance"][-1]
