"""Networks as problems: gradients against autograd, runs against a loop in PyTorch, refusals."""

import re
from functools import partial

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems, topology
from dectool.errors import ArgumentError, ArgumentTypeError
from tests.problems.philox import minibatch

torch = pytest.importorskip("torch", reason="needs the extra torch: pip install '.[torch]'")
nn, functional = torch.nn, torch.nn.functional

N, B = 4, 5
RNG = np.random.default_rng(0)
X = RNG.normal(size=(40, 3))
Y = (X[:, 0] > 0) + (X[:, 1] > 0).astype(int)
# Classes of 8 to 20 samples, so that shards differ in size.
PARTS = [np.arange(0, 5), np.arange(5, 16), np.arange(16, 28), np.arange(28, 40)]


def perceptron(dtype=torch.float64):
    torch.manual_seed(1)
    return nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 3)).to(dtype)


def network(model=None, data=(X, Y), **options):
    options = options or {"partition": PARTS}
    return problems.Network(perceptron() if model is None else model, data, **options)


def by_autograd(model, x, inputs, targets, loss=functional.cross_entropy):
    """Return loss and gradient of a model with parameters x, by ``backward`` alone."""
    nn.utils.vector_to_parameters(torch.from_numpy(np.array(x)), model.parameters())
    model.zero_grad()
    value = loss(model(torch.from_numpy(inputs)), torch.from_numpy(targets))
    value.backward()
    return value.item(), torch.cat([p.grad.reshape(-1) for p in model.parameters()]).numpy()


def points(problem, *batch):
    return np.random.default_rng(2).normal(size=(problem.size, *batch, *problem.shape))


# -- gradients -------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("turn", [0, 1, 2])
def test_gradients_are_those_of_autograd(turn):
    p = network()
    x = points(p)
    for _ in range(turn):  # later calls repeat the operations of the second
        p.grad(x, p.ranks)
    found, values = p.grad(x, p.ranks), p.value(x, p.ranks)
    for rank, part in enumerate(PARTS):
        value, slope = by_autograd(perceptron(), x[rank], X[part], Y[part])
        np.testing.assert_allclose(found[rank], slope, rtol=1e-12, atol=1e-14)
        np.testing.assert_allclose(values[rank], value, rtol=1e-13)
        assert p.grad(x[rank], rank).tobytes() == found[rank].tobytes()


@pytest.mark.slow
def test_shards_of_many_samples_are_taken_in_blocks(monkeypatch):
    p = network()
    x = points(p, 2)
    whole = p.grad(x, p.ranks)
    monkeypatch.setattr("dectool.problems.torch._tensor_pairs._BLOCK", 5)
    np.testing.assert_allclose(p.grad(x, p.ranks), whole, rtol=1e-12, atol=1e-15)


def test_minibatches_are_drawn_as_by_other_problems():
    p, seed = network(), 7
    x = points(p)
    plain = problems.SoftmaxRegression(X, Y, partition=PARTS)
    seen = []

    class Spy:
        def integers(self, low, high, *, size):
            seen.append(np.random.default_rng(seed).integers(low, high, size=size))
            return seen[-1]

    for rank, part in enumerate(PARTS):
        found = p.sample_grad(x[rank], rank, Spy(), B)
        plain.sample_grad(plain.initial(rank), rank, Spy(), B)
        drawn, same = seen[-2:]
        assert drawn.tolist() == same.tolist()
        slope = by_autograd(perceptron(), x[rank], X[part[drawn]], Y[part[drawn]])[1]
        np.testing.assert_allclose(found, slope, rtol=1e-12, atol=1e-14)


def test_objective_is_the_mean_of_the_means():
    p = network()
    x = points(p)[0]
    values = [by_autograd(perceptron(), x, X[part], Y[part])[0] for part in PARTS]
    assert p.objective(x) == pytest.approx(np.mean(values), rel=1e-13)
    labels = p.model(x)(torch.from_numpy(X)).argmax(1).numpy()
    assert p.accuracy(x) == (labels == Y).mean()
    assert p.accuracy(x, (X[:9], Y[:9])) == (labels == Y)[:9].mean()
    assert p.accuracy(np.stack([x, x])).shape == (2,)


@pytest.mark.slow
def test_another_loss_and_layers_that_are_frozen():
    model = perceptron()
    model[0].requires_grad_(False)
    targets = RNG.normal(size=(40, 3))
    p = network(model, (X, targets), loss=functional.mse_loss, n=2, partition="contiguous")
    assert p.shape == (15,)
    x = p.initial(0)
    value = functional.mse_loss(model(torch.from_numpy(X[:20])), torch.from_numpy(targets[:20]))
    value.backward()
    slope = torch.cat([p.grad.reshape(-1) for p in model[2].parameters()])
    np.testing.assert_allclose(p.grad(x, 0), slope, rtol=1e-12)
    assert np.isnan(p.accuracy(x))
    history = solve(p, steps=2)
    assert "accuracy" not in history.records


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("model", "shape"),
    [
        (lambda: nn.Sequential(nn.Conv2d(1, 4, 2), nn.GroupNorm(2, 4), nn.Flatten()), (1, 3, 3)),
        (lambda: nn.Sequential(nn.BatchNorm1d(6), nn.Dropout(0.5)).eval(), (6,)),
        (lambda: nn.Sequential(nn.MultiheadAttention(4, 2).out_proj, nn.LayerNorm(4)), (4,)),
    ],
    ids=["convolution", "evaluation", "normalized"],
)
def test_other_layers(model, shape):
    inputs = np.random.default_rng(3).normal(size=(12, *shape))
    labels = np.arange(12) % 4
    p = network(model().double(), (inputs, labels), n=2, partition="contiguous")
    x = points(p)
    for _ in range(3):
        found = p.grad(x, p.ranks)
    for rank, own in enumerate((slice(0, 6), slice(6, 12))):
        slope = by_autograd(p.model(x[rank]), x[rank], inputs[own], labels[own])[1]
        np.testing.assert_allclose(found[rank], slope, rtol=1e-10, atol=1e-13)


# -- runs ------------------------------------------------------------------------------------------


def solve(problem, algorithm=None, **options):
    options = {"steps": 12, "batch_size": B, "seed": 3, "topology": topology.ring(N), **options}
    options["topology"] = topology.ring(problem.size)
    return dectool.solve(algorithm or algorithms.AllReduceGD(lr=0.3), problem, **options)


@pytest.mark.slow
def test_a_run_is_the_loop_that_one_would_write():
    """Every rank has the mean of all gradients, on the minibatches of (seed, rank, step)."""
    history = solve(network())
    x = nn.utils.parameters_to_vector(perceptron().parameters()).detach().numpy()
    assert history.x0.tobytes() == np.tile(x, (N, 1)).tobytes()
    for step in range(12):
        slopes = []
        for rank, part in enumerate(PARTS):
            chosen = part[minibatch(3, rank, step, B, part.size)]
            slopes.append(by_autograd(perceptron(), x, X[chosen], Y[chosen])[1])
        x = x - 0.3 * np.mean(slopes, axis=0)
    np.testing.assert_allclose(history.x, np.tile(x, (N, 1)), rtol=1e-11)


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_backends_give_the_same_bits(dtype):
    """One copy and many take the same operations on matrices, each computed by one thread."""
    p = network(perceptron(dtype))
    stacked, simulated = (solve(p, algorithms.EXTRA(lr=0.1), backend=b) for b in ("stacked", "sim"))
    assert stacked.x.dtype == simulated.x.dtype == np.dtype(str(dtype).removeprefix("torch."))
    assert stacked.x.tobytes() == simulated.x.tobytes()
    for name in stacked.records:
        assert stacked[name].tobytes() == simulated[name].tobytes()


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("threads", [1, 2])
@pytest.mark.parametrize(("inside", "hidden"), [(784, 128), (64, 8)])
def test_one_copy_has_the_bits_that_it_has_among_many(inside, hidden, threads):
    """Two threads would share the products of one copy, and add up in another order.

    So would one thread, if small gradients were written where rows of any length have them.
    """
    inputs = np.random.default_rng(4).normal(size=(64, inside))
    model = nn.Sequential(nn.Linear(inside, hidden), nn.ReLU(), nn.Linear(hidden, 10))
    p = network(model, (inputs, np.arange(64) % 10), n=2, partition="contiguous")
    before = torch.get_num_threads()
    torch.set_num_threads(threads)
    try:
        x = 0.1 * points(p).astype(np.float32)
        found = p.grad(x, p.ranks)
        assert p.grad(x[1], 1).tobytes() == found[1].tobytes()
        assert torch.get_num_threads() == threads
    finally:
        torch.set_num_threads(before)


@pytest.mark.slow
def test_a_resumed_run_has_the_same_bits():
    p = network(nn.Sequential(nn.Linear(3, 9), nn.Tanh(), nn.Linear(9, 3)))
    whole = solve(p, algorithms.EXTRA(lr=0.1))
    half = solve(p, algorithms.EXTRA(lr=0.1), steps=6)
    assert solve(p, algorithms.EXTRA(lr=0.1), resume=half).x.tobytes() == whole.x.tobytes()


@pytest.mark.slow
def test_records_are_few_and_have_no_optimum():
    p = network(partition="by_class", n=N, test=(X[:10], Y[:10]))
    history = solve(p, steps=120)
    assert history["step"].tolist() == [*range(0, 120, 3), 120]
    mean = history.x.mean(axis=0)
    assert history.last["objective"] == pytest.approx(float(p.objective(mean)))
    assert history.last["accuracy"] == p.accuracy(mean, (X[:10], Y[:10]))
    assert history.last["objective"] < 0.8 * history["objective"][0]
    assert np.isnan(history["distance"]).all()
    assert "objective" in repr(history)
    assert solve(p, steps=4, record_every=1)["step"].tolist() == [0, 1, 2, 3, 4]


def test_a_run_that_explodes_is_told():
    with pytest.warns(RuntimeWarning, match="diverged: the objective at step 12 is"):
        assert solve(network(), algorithms.AllReduceGD(lr=1e5)).status == "diverged"


@pytest.mark.slow
def test_compare_and_its_pictures(tmp_path):
    pytest.importorskip("matplotlib", reason="needs the extra plot: pip install '.[plot]'")
    methods = [algorithms.DGD(lr=0.1), algorithms.EXTRA(lr=0.1)]
    graphs = [topology.ring(N)]
    options = {"steps": 10, "batch_size": B, "processes": 1}
    found = dectool.compare(methods, network(), topologies=graphs, **options)
    table = found.summary()
    assert {"objective", "accuracy", "consensus_error"} < set(table.columns)
    assert found.plot().get_ylabel() == r"$f(\bar x)$"
    assert found.plot("accuracy").get_yscale() == "linear"
    assert found.runs[0].reached is None
    with pytest.raises(ArgumentError, match="y='gap' has no value"):
        found.plot("gap")
    found.save(tmp_path / "runs.json")
    again = dectool.Comparison.load(tmp_path / "runs.json")
    assert again.runs[0].records["accuracy"].tolist() == found.runs[0].records["accuracy"].tolist()
    limits = {"objective": 0.5}
    found = dectool.compare(methods, network(), topologies=graphs, tolerance=limits, **options)
    assert "gap" not in found.about["tolerance"]


# -- refusals --------------------------------------------------------------------------------------


class Counting(nn.Linear):
    def __init__(self):
        super().__init__(3, 3)
        self.register_buffer("calls", torch.zeros(()))

    def forward(self, x):
        self.calls = self.calls + 1.0
        return super().forward(x)


def converged_spectral_norm():
    layer = nn.utils.parametrizations.spectral_norm(nn.Linear(3, 3))
    for _ in range(300):
        layer(torch.ones(3))
    return layer


@pytest.mark.parametrize(
    ("model", "options", "parts"),
    [
        (Counting(), {}, ["'calls' changes at each call", "eval()"]),
        (nn.Sequential(Counting(), nn.Dropout()), {}, ["'0.calls' changes at each call"]),
        (converged_spectral_norm(), {}, ["changes at each call"]),
        (nn.Linear(5, 3), {}, ["Linear on inputs of shape (3,)", "shapes cannot be multiplied"]),
        (nn.Linear(3, 2), {}, ["labels from 0 to 2", "2 classes"]),
        (nn.Linear(3, 3).half(), {}, ["weight is torch.float16", "model.float()"]),
        (nn.Linear(3, 3).requires_grad_(False), {}, ["nothing to train"]),
        (nn.Linear(3, 3), {"data": (X, X[:, 0])}, ["targets are not integers", "mse_loss"]),
        (nn.Linear(3, 3), {"data": (X,)}, ["a sample of dataset must be a pair"]),
        (nn.Linear(3, 3), {"loss": nn.CrossEntropyLoss(reduction="sum")}, ["the mean over the"]),
        (nn.Linear(3, 3), {"data": (np.where(X > 2, np.inf, X), Y)}, ["dataset[0][", "is inf"]),
        (nn.Linear(3, 3), {"n": 0}, ["n=0"]),
        (
            nn.Linear(3, 1),
            {"loss": functional.mse_loss, "data": (X, X[:, :1]), "test": (X, X[:, :1])},
            ["test= measures the accuracy of a classifier"],
        ),
    ],
)
def test_what_is_refused(model, options, parts):
    with pytest.raises(ArgumentError, match=".*".join(map(re.escape, parts))):
        network(model, **{"n": N, **options})


@pytest.mark.parametrize("given", [{"model": nn.Linear}, {"loss": "mse"}, {"data": 3}])
def test_arguments_of_another_type(given):
    with pytest.raises(ArgumentTypeError, match=r"model is|loss is|dataset is"):
        network(**{"n": N, **given})


def test_what_nobody_knows_of_a_network():
    p = network()
    x = p.initial(0)
    for ask in (lambda: p.optimum, lambda: p.L, lambda: p.gap(x), lambda: p.prox(x, 0)):
        with pytest.raises(ArgumentError, match=r"cannot provide .* for a neural network"):
            ask()
    with pytest.raises(
        ArgumentError, match=r"stop contains 'gap'.*provides objective and accuracy"
    ):
        solve(p, stop={"gap": 1e-6})
    with pytest.raises(ArgumentError, match="for a neural network"):
        algorithms.EXTRA.for_problem(p, topology.ring(N))
    with pytest.raises(ArgumentError, match="no known L"):
        problems.Composite(p, problems.L1(0.1))


def test_a_list_that_may_hold_shards_or_samples_raises():
    shards = [(torch.ones(5, 3), torch.ones(5, 1))] * 4
    create = partial(problems.Network, nn.Linear(3, 1), loss=nn.functional.mse_loss)
    for items in (shards, [problems.Dataset(np.ones((5, 3)), np.ones(5))] * 4):
        for options in ({"n": 4}, {"n": 2, "clients": 4}):
            with pytest.raises(ArgumentError, match=r"pass lambda rank: shards\[rank\]"):
                create(items, **options)
    assert create(shards, partition=[[i] for i in range(4)]).samples.tolist() == [1] * 4
    assert create([(torch.ones(3), torch.ones(1))] * 4, n=4).samples.tolist() == [1] * 4
