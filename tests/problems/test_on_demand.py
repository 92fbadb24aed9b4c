"""``from_functions`` with a function of the rank: the problem of its shards, loaded when needed."""

import pickle
import warnings

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems, topology
from dectool._user_code.hashing._fingerprint import fingerprint
from dectool.errors import ArgumentError
from tests.solving import same_bits, same_records

N = 4


def load(rank):
    rng = np.random.default_rng(rank)
    return rng.normal(size=(5 + rank, 3)), rng.normal(size=5 + rank)


def loss(x, A, y):
    return 0.5 * np.mean((A @ x - y) ** 2)


def gradient(x, A, y):
    return A.T @ (A @ x - y) / len(y)


def create(data=load, **options):
    return problems.from_functions(loss, data, n=N, shape=3, grad=gradient, **options)


VARIANTS = {
    "plain": (lambda p: p, algorithms.DIGing(lr=0.05), {}),
    "minibatches": (lambda p: p, algorithms.DIGing(lr=0.05), {"batch_size": 2}),
    "penalty": (lambda p: p.with_penalty(0.1), algorithms.DGD(lr=0.05), {"batch_size": 2}),
    "noise": (lambda p: p.with_noise(0.1), algorithms.DGD(lr=0.05), {"among": [1, 2]}),
    "regularizer": (lambda p: problems.Composite(p, problems.L1(0.1)), algorithms.NIDS(0.05), {}),
    "table of samples": (lambda p: p, algorithms.GTSAGA(lr=0.01), {"batch_size": 1}),
    "searched optimum": (lambda p: p, algorithms.EXTRA(lr=0.1), {"optimum": True}),
}


@pytest.mark.sample
@pytest.mark.parametrize("backend", ["stacked", "sim"])
@pytest.mark.parametrize("variant", VARIANTS)
def test_a_simulation_is_that_of_the_list_of_shards(variant, backend):
    wrap, algorithm, options = VARIANTS[variant]
    listed, loaded = (
        dectool.solve(algorithm, wrap(create(data)), steps=6, backend=backend, **options)
        for data in ([*map(load, range(N))], load)
    )
    same_bits(listed, loaded)
    same_records(listed, loaded)
    assert listed.about == loaded.about


def test_each_shard_is_loaded_once_and_only_if_it_is_used():
    calls = []
    problem = create(lambda rank: calls.append(rank) or load(rank)).with_penalty(0.0)
    assert calls == []
    x = np.ones(3)
    np.testing.assert_array_equal(problem.grad(x, 2), gradient(x, *load(2)))
    problem.sample_grad(x, 2, np.random.default_rng(0), 3)
    assert calls == [2]
    assert problem.samples.tolist() == [5, 6, 7, 8]
    assert calls == [2, 0, 1, 3]


def test_loading_changes_neither_the_pickle_nor_the_key():
    problem = create()
    before = pickle.dumps(problem), fingerprint(problem)
    problem.objective(np.ones(3))
    assert len(pickle.dumps(problem)) < len(before[0]) + 100
    assert fingerprint(problem) == before[1]
    assert fingerprint(create(lambda rank: load(rank + 1))) != before[1]


def test_a_shard_depends_on_the_problems_seed_and_not_on_the_run():
    def draw(rank):
        return np.random.normal(size=(5, 3)), np.random.normal(size=5)  # noqa: NPY002

    def start(seed, of_run):
        problem = create(draw, seed=seed)
        return dectool.solve(algorithms.DGD(lr=0.1), problem, steps=1, seed=of_run).x

    assert start(0, 0).tobytes() == start(0, 1).tobytes() != start(1, 0).tobytes()


def test_a_comparison_equals_its_solves():
    ring = topology.ring(N)
    options = {"steps": 5, "batch_size": 2}
    runs = dectool.compare(
        [algorithms.DGD(lr=0.1)],
        create(),
        topologies=[ring],
        seeds=range(3),
        processes=1,
        **options,
    )
    for run in runs:
        alone = dectool.solve(algorithms.DGD(lr=0.1), create(), seed=run.seed, **options)
        np.testing.assert_array_equal(run.records["objective"], alone["objective"])


@pytest.mark.parametrize(
    ("shard", "options", "message"),
    [
        (None, {}, r"data\(2\) returned None"),
        ((np.ones((4, 3)), np.ones(1)), {"batch_size": 2}, "has no samples to draw"),
    ],
)
def test_a_wrong_shard_is_named(shard, options, message):
    problem = create(lambda rank: shard if rank == 2 else load(rank))
    with pytest.raises(ArgumentError, match=message):
        dectool.solve(algorithms.DGD(lr=0.1), problem, steps=1, **options)


def test_the_other_mistakes_are_named(tmp_path):
    with pytest.raises(ArgumentError, match="pass the number of ranks as n="):
        problems.from_functions(loss, load, shape=3, grad=gradient)
    with pytest.raises(FileNotFoundError, match=r"in data\(1\)"):
        create(lambda rank: np.load(tmp_path / "absent.npy")).value(np.ones(3), 1)
    with warnings.catch_warnings(action="error"):
        wrong = problems.from_functions(loss, load, n=N, shape=3, grad=lambda x, A, y: x)
    with pytest.raises(ArgumentError, match="grad is not the gradient"):
        dectool.solve(algorithms.DGD(lr=0.1), wrong, steps=1)
    meant = problems.from_functions(loss, load, n=N, shape=3, grad=lambda x, A, y: x, check=False)
    assert dectool.solve(algorithms.DGD(lr=0.1), meant, steps=1).status == "completed"
