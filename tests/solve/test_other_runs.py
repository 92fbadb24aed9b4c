"""A resume refuses the history of another run, and accepts the same run wherever it was built."""

import warnings
from dataclasses import dataclass

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems, topology
from dectool.errors import ArgumentError

RNG = np.random.default_rng(0)
X, Y = RNG.normal(size=(48, 3)), RNG.choice([-1.0, 1.0], 48)


def logistic(order=range(48), features=X):
    order = np.array(order)
    return problems.LogisticRegression(features[order], Y[order], n=6, l2=0.1)


def own(shift=0.0, folder="/node/1", features=X):
    def loss(x, A):
        return np.mean((A @ x - bool(folder)) ** 2) / 2

    def gradient(x, A):
        return A.T @ (A @ x - 1) / len(A) + shift

    return problems.from_functions(loss, np.split(features, 6), shape=3, grad=gradient, check=False)


def run(**options):
    usual = {
        "algorithm": algorithms.DGD(0.1),
        "problem": logistic(),
        "topology": topology.erdos_renyi(6, 0.5, seed=0),
        "steps": 4,
        "batch_size": 2,
    }
    return dectool.solve(**usual | options)


@pytest.fixture
def files(tmp_path):
    return {"checkpoint": tmp_path / "run.npz", "checkpoint_every": 2}


def matchings(seed):
    return topology.random_matching(topology.complete(6), seed=seed)


OTHERS = {
    "data": ({}, {"problem": logistic(features=X + 0.01)}),
    "partition": ({}, {"problem": logistic(RNG.permutation(48))}),
    "shards of other ranks": ({}, {"problem": logistic(np.roll(range(48), 8))}),
    "own shards": ({"problem": own()}, {"problem": own(features=X[::-1])}),
    "graph": ({}, {"topology": topology.erdos_renyi(6, 0.5, seed=1)}),
    "weights": ({"topology": topology.ring(6)}, {"topology": topology.ring(6, weights="lazy")}),
    "schedule": ({"topology": matchings(0)}, {"topology": matchings(1)}),
    "seed": ({}, {"seed": 1}),
    "batch size": ({}, {"batch_size": 3}),
    "finished": ({}, {"algorithm": algorithms.DGD(0.2), "steps": 4}),
    "finished with a schedule": ({}, {"algorithm": algorithms.DGD(lambda k: 0.2), "steps": 4}),
}


@pytest.mark.parametrize("is_checkpoint", [False, True])
@pytest.mark.parametrize("change", OTHERS)
def test_another_run_is_refused_and_nothing_is_written(change, is_checkpoint, files):
    first, second = OTHERS[change]
    path = files["checkpoint"]
    if is_checkpoint:
        run(**first, **files)
    else:
        run(**first).save(path)
    stored = {file: file.read_bytes() for file in path.parent.iterdir()}
    options = {"steps": 8, "resume": path} | second | files
    with pytest.raises(ArgumentError, match=r"resume.*check=False"):
        run(**options)
    assert {file: file.read_bytes() for file in path.parent.iterdir()} == stored
    assert run(**options, check=False).step == options["steps"]


def test_a_checkpoint_knows_a_setting_that_only_the_gradient_reads(files):
    run(problem=own(), **files)
    with pytest.raises(ArgumentError, match=r"problem \(shift\)"):
        run(problem=own(0.5), steps=8, resume=files["checkpoint"])


def test_every_sample_of_large_data_counts(files):
    features = np.ones((600_000, 3))
    run(problem=own(features=features), steps=2, record_every=2, **files)
    features[123_457] = 3.0
    with pytest.raises(ArgumentError, match="differs in problem"):
        run(problem=own(features=features), record_every=2, resume=files["checkpoint"])


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (logistic(), logistic(features=np.nextafter(X, 9))),
        (own(), own(features=np.nextafter(X, 9))),
        (own(), own(folder="/node/2")),
    ],
    ids=["rounding", "rounding of own shards", "path"],
)
def test_what_differs_on_another_machine_is_only_named(first, second, files):
    run(problem=first, **files)
    with pytest.warns(RuntimeWarning, match="differs in problem"):
        resumed = run(problem=second, steps=8, resume=files["checkpoint"], backend="sim")
    np.testing.assert_allclose(resumed.x, run(problem=first, steps=8).x, atol=1e-14)


def test_a_rounded_step_size_is_the_same(files):
    run(**files)
    run(algorithm=algorithms.DGD(np.nextafter(0.1, 1)), resume=files["checkpoint"])


def test_a_second_stage_may_have_a_smaller_step_size(files):
    whole = run(algorithm=algorithms.DGD(lambda k: 0.1 if k < 4 else 0.01), steps=8)
    for past in (run(), run(**files)):
        resumed = run(algorithm=algorithms.DGD(0.01), steps=8, resume=past)
        np.testing.assert_array_equal(resumed.x, whole.x)


def test_an_earlier_checkpoint_is_judged_by_its_keys(files):
    past = run(**files)
    del past._identity["coarse"], past._identity["probes"]
    np.testing.assert_array_equal(run(steps=8, resume=past).x, run(steps=8).x)
    with pytest.raises(ArgumentError, match="differs in problem"):
        run(**OTHERS["partition"][1], steps=8, resume=past)


def test_a_random_loss_is_the_same_problem():
    def create():
        rng = np.random.default_rng()
        return problems.from_functions(
            lambda x, A: rng.normal(), np.split(X, 6), shape=3, grad=lambda x, A: x, check=False
        )

    assert run(problem=create(), steps=8, resume=run(problem=create())).step == 8


def test_generators_that_cannot_continue_are_refused():
    def create(rng):
        @dataclass(frozen=True)
        class Noisy(algorithms.Algorithm):
            def init(self, comm, x, grad):
                return algorithms.State(x=x)

            def step(self, comm, s, grad):
                return algorithms.State(x=comm.neighbor_allreduce(s.x) + rng.random())

        return {"algorithm": Noisy(), "backend": "sim", "batch_size": None}

    warnings.simplefilter("ignore", dectool.errors.AdviceWarning)
    past = run(**create(np.random.default_rng(0)))
    other = create(np.random.Generator(np.random.Philox(0))) | {"steps": 8, "resume": past}
    with pytest.raises(ArgumentError, match="random generators"):
        run(**other)
    assert run(**other, check=False).step == 8


@pytest.mark.slow
def test_the_history_of_a_network_knows_its_partition():
    torch = pytest.importorskip("torch")

    def create(partition):
        data = torch.utils.data.TensorDataset(torch.tensor(X).float(), torch.tensor(Y > 0).long())
        return problems.Network(torch.nn.Linear(3, 2), data, n=6, partition=partition)

    past = run(problem=create("shuffled"))
    assert run(problem=create("shuffled"), steps=8, resume=past).step == 8
    with pytest.raises(ArgumentError, match="differs in problem"):
        run(problem=create("by_class"), steps=8, resume=past)


def test_another_order_within_the_shards_matters_only_for_minibatches():
    reversed_shards = logistic(np.arange(48).reshape(6, 8)[:, ::-1].ravel())
    with pytest.raises(ArgumentError, match=r"resume.*the order of its samples"):
        run(problem=reversed_shards, resume=run(), steps=8)
    resumed = run(problem=reversed_shards, resume=run(batch_size=None), steps=8, batch_size=None)
    np.testing.assert_allclose(resumed.x, run(steps=8, batch_size=None).x)


def test_a_history_refuses_another_constraint_or_channel():
    def boxed(radius):
        problem = problems.Composite(logistic(), problems.Box(-radius, radius))
        return {"algorithm": algorithms.NIDS(lr=0.1), "problem": problem, "batch_size": None}

    def noisy(scale):
        return {"channel": lambda x, source, dest, step, rng: x + scale * rng.normal(size=x.shape)}

    for name, options in (("regularizer", boxed), ("channel", noisy)):
        history = run(**options(0.01))
        with pytest.raises(ArgumentError, match=rf"resume.*{name}"):
            run(**options(1.0), resume=history, steps=8)
        resumed = run(**options(0.01), resume=history, steps=8)
        np.testing.assert_array_equal(resumed.x, run(**options(0.01), steps=8).x)
