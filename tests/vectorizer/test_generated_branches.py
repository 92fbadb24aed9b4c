"""Generated steps with branches, loops and lookups run in groups, with the bits of "sim"."""

import dataclasses
import warnings

import numpy as np
import pytest

import dectool
from dectool import problems, topology
from dectool._studies._groups import _Group
from dectool._studies._joint_run import JointRun
from dectool._vectorizer import _groups
from dectool.algorithms._states import map_leaves
from dectool.sim import compute, network
from tests.solving import same_records
from tests.vectorizer import branches, idioms
from tests.vectorizer.test_generated_steps import to_bytes

pytestmark = pytest.mark.usefixtures("_always_groups")

GROUP = 10
STEPS = 5
SEED_WITH_A_DRAW_BEFORE_A_BRANCH = 3
SEED_WITH_NOISE_IN_A_BRANCH = 87


def loss(x, A, b):
    return np.mean((A @ x - b) ** 2) / 2 + 0.05 * x @ x


def gradient(x, A, b):
    return A.T @ (A @ x - b) / len(b) + 0.1 * x


def hessian(x, A, b):
    return A.T @ A / len(b) + 0.1 * np.eye(len(x))


def create_problem(rng, n, d):
    kind = rng.integers(6)
    m = 4 * n + int(rng.integers(2)) * n // 2
    A = rng.normal(size=(m, d))
    b = rng.normal(size=m)
    if kind < 2:
        return None
    if kind == 2:
        shards = [*zip(np.array_split(A, n), np.array_split(b, n), strict=True)]
        return problems.from_functions(loss, shards, shape=d, grad=gradient, hessian=hessian)
    if kind == 3:
        parts = np.split(np.arange(n * (n + 3) // 2), np.cumsum(np.arange(2, n + 1)))
        A = rng.normal(size=(parts[-1][-1] + 1, d))
        return problems.LogisticRegression(A, np.arange(len(A)) % 2, partition=parts, l2=0.1)
    problem = problems.LeastSquares(A, b, n=n, l2=0.1)
    return problem.with_noise(0.1) if kind == 4 else problem


def create_run(seed, is_awkward=False):
    """Return the algorithm, the problem and the options of a solve."""
    rng = np.random.default_rng(seed)
    n = int(rng.integers(8, 11))
    d = int(rng.choice([1, 3, n]))
    dtype = np.float32 if rng.random() < 0.15 else np.float64
    graph = topology.ring(n) if rng.random() < 0.3 else topology.erdos_renyi(n, 0.35, seed=seed)
    problem = create_problem(rng, n, d)
    options = {"topology": graph, "x0": rng.normal(size=(n, d)).astype(dtype), "seed": seed}
    if problem is not None and rng.random() < 0.5:
        options |= {"batch_size": 2, "sampler": rng.choice(["philox", "philox", "epochs"]).item()}
    if rng.random() < 0.4:
        options["compute"] = compute.LogNormal(1e-3, 0.5)
    if rng.random() < 0.3:
        options["network"] = network.AlphaBeta(latency=1e-4, bandwidth=1e6, port="parallel")
    kind = {"has_problem": problem is not None, "is_awkward": is_awkward}
    method = branches.generate(seed, graph, d, dtype, **kind)
    return method, problem, options


@pytest.fixture(autouse=True)
def _quiet():
    with warnings.catch_warnings():
        harmless = "it runs on 'sim' instead|no effect|diverged|float32 iterates|for all ranks"
        warnings.filterwarnings("ignore", f".*({harmless})")
        yield


def assert_same(found, expected):
    # A run that diverges keeps only the small fields, which each backend judges by itself.
    names = ["x"] if expected.status == "diverged" else [*found.state, *expected.state]
    for name in names:
        assert map_leaves(to_bytes, found.state[name]) == map_leaves(to_bytes, expected.state[name])
    same_records(found, expected)
    np.testing.assert_equal(found._evaluations, expected._evaluations)


def check_solve(seed):
    """Return whether the run has stayed on "stacked"."""
    method, problem, options = create_run(seed)
    options["metrics"] = {"count": lambda X, state: np.mean(state["count"])}

    def solve(steps, **more):
        start = {"x0": None} if "resume" in more else {}
        return dectool.solve(method, problem, steps=steps, **options | start, **more)

    expected = solve(STEPS, backend="sim")
    found = solve(STEPS)
    assert_same(found, expected)
    # Either path goes on with the streams and the counters of the other.
    first, second = ("sim", "stacked")[:: 1 if seed % 2 else -1]
    resumed = solve(STEPS, resume=solve(2, backend=first), backend=second)
    assert_same(resumed, solve(STEPS, resume=solve(2, backend="sim"), backend="sim"))
    return found.about["backend"] == "stacked"


def check_comparison(seed, joined):
    """Return whether the runs were joined."""
    method, problem, options = create_run(seed)
    options["metrics"] = {"count": lambda X, state: np.mean(state["count"])}
    del options["seed"]
    models = {"topology": "topologies", "network": "networks", "compute": "computes"}
    shared = {models.get(k, k): [v] if k in models else v for k, v in options.items()}
    joined.clear()
    sweep = {"lr": [0.3, 0.2, 0.1]}
    runs = dectool.compare(
        [method], problem, steps=STEPS, seeds=2, sweep=sweep, processes=1, **shared
    )
    for run in runs:
        variant = dataclasses.replace(method, **run.settings)
        alone = dectool.solve(
            variant, problem, steps=STEPS, seed=run.seed, backend="sim", **options
        )
        np.testing.assert_equal(dict(run.records), alone.records)
    return bool(joined)


@pytest.fixture
def joined(monkeypatch):
    """The joint runs that have reached their end."""
    runs = []
    run = JointRun.run
    monkeypatch.setattr(JointRun, "run", lambda self: run(self) or runs.append(self))
    verdicts = []
    check = _Group._check

    def note_verdict(group, records):
        check(group, records)
        verdicts.append(group._is_checked)

    monkeypatch.setattr(_Group, "_check", note_verdict)
    yield runs
    assert all(verdicts)  # a joint run that differs from its reference is dropped in silence


def count_passes(check, first, write):
    passed = 0
    for seed in range(first, first + GROUP):
        try:
            passed += check(seed)
        except Exception as error:
            error.add_note(f"seed {seed}:{write(seed)}")
            raise
    return passed


def write_branches(seed):
    return branches.write(seed, has_problem=create_run(seed)[1] is not None)


@pytest.mark.slow
@pytest.mark.sample(2)
@pytest.mark.parametrize("first", range(0, 600, GROUP))
def test_a_solve_equals_sim_also_after_a_resume(first):
    assert count_passes(check_solve, first, write_branches) >= 5  # or "sim" is compared with itself


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("first", range(0, 200, GROUP))
def test_the_members_of_a_comparison_equal_sim(first, joined):
    assert count_passes(lambda seed: check_comparison(seed, joined), first, write_branches) >= 3


def test_members_with_one_seed_draw_the_same_noise_in_a_branch(joined):
    assert check_comparison(SEED_WITH_NOISE_IN_A_BRANCH, joined)


@pytest.mark.slow
@pytest.mark.sample(2)
@pytest.mark.parametrize("first", range(0, 600, GROUP))
def test_idioms_on_enough_ranks_for_groups_equal_sim(first):
    def check(seed):
        rng = np.random.default_rng(seed)
        d = int(rng.choice([1, 3, 8]))
        problem = problems.LeastSquares(rng.normal(size=(33, d)), rng.normal(size=33), n=8, l2=0.1)
        graph = (topology.ring, topology.path)[seed % 2](8)
        options = {"topology": graph, "x0": rng.normal(size=(8, d)), "steps": 8, "seed": seed}
        found = dectool.solve(idioms.generate(seed), problem, **options)
        assert_same(found, dectool.solve(idioms.generate(seed), problem, backend="sim", **options))
        return found.about["backend"] == "stacked"

    assert count_passes(check, first, idioms.write) >= 2


def test_a_fault_in_the_replay_is_noticed(monkeypatch):
    def repeat_action(group, name, action):
        return action()

    assert check_solve(SEED_WITH_A_DRAW_BEFORE_A_BRANCH)
    monkeypatch.setattr(_groups.Group, "once", repeat_action)
    with pytest.raises(AssertionError):
        check_solve(SEED_WITH_A_DRAW_BEFORE_A_BRANCH)


@pytest.mark.slow
@pytest.mark.sample(2)
@pytest.mark.filterwarnings("ignore:.* outside its state")
@pytest.mark.parametrize("first", range(0, 300, GROUP))
def test_an_awkward_step_equals_sim(first):
    def solve(seed, backend):
        method, problem, options = create_run(seed, is_awkward=True)  # with new data
        return dectool.solve(method, problem, steps=STEPS, backend=backend, **options)

    def check(seed):
        assert_same(solve(seed, "stacked"), solve(seed, "sim"))
        return True

    def write(seed):
        return branches.write(seed, has_problem=create_run(seed)[1] is not None, is_awkward=True)

    assert count_passes(check, first, write) == GROUP
