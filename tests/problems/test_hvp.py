"""``grad.hvp`` equals closed forms and double backward, or raises, on every path of a step."""

from __future__ import annotations

import copy
from dataclasses import dataclass

import numpy as np
import pytest
from scipy import sparse

import dectool
from dectool import problems, theory, topology
from dectool.algorithms import Algorithm, State
from dectool.errors import ArgumentError, ArgumentTypeError

N, M, D = 4, 6, 3
RNG = np.random.default_rng(0)
A, (X, V) = RNG.normal(size=(N, M, D)), RNG.normal(size=(2, N, D))
Y = np.tile([1.0, -1.0], (N, M // 2))
LOGISTIC = problems.LogisticRegression(A.reshape(-1, D), Y.ravel(), n=N, l2=0.1)
POSITIONS = [4, 0, 4]


def on_ranks(problem, call, backend="stacked", batch_size=None):
    def program(comm):
        return call(problems.Oracle(comm, problem, batch_size), comm.rank)

    return np.array(dectool.run(program, n=problem.size, backend=backend).values)


def multiply(problem, X=X, V=V, batch=None):
    """Return the products of all ranks, which two backends must compute alike."""
    first, second = (
        on_ranks(problem, lambda grad, rank: grad.hvp(X[rank], V[rank], batch), backend)
        for backend in ("stacked", "sim")
    )
    np.testing.assert_array_equal(first, second)
    return first


def expect_logistic(batch=None):
    rows = A if batch is None else A[:, batch]
    bends = 0.25 / np.cosh(np.einsum("nmd,nd->nm", rows, X) / 2) ** 2
    return np.einsum("nm,nmd,nme,ne->nd", bends, rows, rows, V) / rows.shape[1] + 0.1 * V


def loss(x, A, y):
    return np.logaddexp(0, -y * (A @ x)).mean() + 0.05 * x @ x


def slope(x, A, y):
    return -A.T @ (y / (1 + np.exp(y * (A @ x)))) / len(y) + 0.1 * x


def bend(x, A, y):
    return (A.T * 0.25 / np.cosh(A @ x / 2) ** 2) @ A / len(y) + 0.1 * np.eye(D)


def torch_loss(x, A, y):
    return (-y * (A @ x)).exp().log1p() + 0.05 * x @ x


class NoisyGrad(problems.LogisticRegression):
    def grad(self, x, rank):
        return super().grad(x, rank) + np.random.default_rng().normal(size=D)


class Quartic(problems.LogisticRegression):
    def value(self, x, rank):
        return super().value(x, rank) + (x**4).sum()

    def grad(self, x, rank):
        return super().grad(x, rank) + 4 * x**3


def define(loss, **options):
    return problems.from_functions(loss, [*zip(A, Y, strict=True)], shape=D, **options)


def with_torch(create):
    return lambda: pytest.importorskip("torch") and create()


DATA = A.reshape(-1, D), Y.ravel()
FORMS = {  # the problem, its further second derivatives, and the tolerance
    "built-in": (lambda: LOGISTIC, 0, 1e-14),
    "sparse": (lambda: type(LOGISTIC)(sparse.csr_array(DATA[0]), DATA[1], n=N, l2=0.1), 0, 1e-14),
    "noise": (lambda: LOGISTIC.with_noise(1.0), 0, 1e-14),
    "composite": (lambda: problems.Composite(LOGISTIC, problems.L1(1.0)), 0, 1e-14),
    "penalty": (lambda: LOGISTIC.with_penalty(1.0), (2 - 6 * X**2) / (1 + X**2) ** 3, 1e-14),
    "NumPy penalty": (
        lambda: LOGISTIC.with_penalty(2.0, lambda x: np.exp(x).sum(), np.exp),
        2 * np.exp(X),
        1e-8,
    ),
    "PyTorch penalty": (
        with_torch(lambda: LOGISTIC.with_penalty(2.0, lambda x: x.exp().sum())),
        2 * np.exp(X),
        1e-13,
    ),
    "linear penalty": (with_torch(lambda: LOGISTIC.with_penalty(2.0, lambda x: x.sum())), 0, 1e-14),
    "own grad": (lambda: NoisyGrad(*DATA, n=N, l2=0.1), 0, 1e-14),
    "own objective": (lambda: Quartic(*DATA, n=N, l2=0.1), 12 * X**2, 1e-8),
    "grad=": (lambda: define(loss, grad=slope), 0, 1e-9),
    "hessian=": (lambda: define(loss, grad=slope, hessian=bend), 0, 1e-14),
    "autograd": (with_torch(lambda: define(torch_loss)), 0, 1e-14),
    "on demand": (
        lambda: problems.from_functions(loss, lambda i: (A[i], Y[i]), shape=D, grad=slope, n=N),
        0,
        1e-9,
    ),
}


@pytest.mark.parametrize("form", FORMS)
def test_every_form_of_a_problem_has_the_closed_form(form):
    create, extra, tolerance = FORMS[form]
    problem = create()
    for batch in (None, POSITIONS):
        expected = expect_logistic(batch) + extra * V
        np.testing.assert_allclose(multiply(problem, batch=batch), expected, 0, tolerance)
    single = multiply(problem, X.astype(np.float32), V, POSITIONS)
    assert single.dtype == np.float32
    np.testing.assert_allclose(single, expected, 1e-4, 1e-6)


def test_built_in_problems_multiply_their_hessians_at_several_points(make, kind):
    problem = make(kind, N, D)
    X, V = np.random.default_rng(1).normal(size=(2, N, 2, problem.dim))
    H = problem.hessian(X.reshape(N, 2, *problem.shape), problem.ranks)
    np.testing.assert_allclose(multiply(problem, X, V), (H @ V[..., None])[..., 0], 0, 1e-13)


def test_an_overridden_hessian_is_used():
    class Doubled(problems.LogisticRegression):
        def hessian(self, x, rank):
            return 2 * super().hessian(x, rank)

    np.testing.assert_allclose(multiply(Doubled(*DATA, n=N, l2=0.1)), 2 * expect_logistic())


@pytest.mark.parametrize("scale", [0.0, 1e-200, 1e200])
def test_differences_do_not_depend_on_the_length_of_v(scale):
    found = multiply(define(loss, grad=slope), V=scale * V)
    np.testing.assert_allclose(found, scale * expect_logistic(), 1e-7)


def differentiate(grad, x):
    problem = problems.from_functions(
        lambda x, rank: x.sum(), shape=1, grad=lambda x, rank: grad(x), n=2, check=False
    )
    return multiply(problem, np.full((2, 1), x), np.ones((2, 1)))[0, 0]


@pytest.mark.parametrize(
    ("grad", "x", "expected"),
    [
        (lambda x: np.sign(x) + 0.3 * x, 1e-7, 0.3),
        (lambda x: np.clip(x, -1, 1), 1 - 1e-7, 1.0),
        (np.log, 1e-6, 1e6),
        (np.sin, 1e4, np.cos(1e4)),
        (lambda x: x**3, 0.0, 0.0),
        (lambda x: x * abs(x), 0.0, 0.0),
        (np.sin, np.nan, np.nan),
    ],
)
def test_differences_avoid_a_nearby_kink_or_pole(grad, x, expected):
    np.testing.assert_allclose(differentiate(grad, x), expected, 1e-6, 1e-7)


@pytest.mark.parametrize(
    "grad",
    [
        lambda x: np.sign(x - 0.7) + x,
        lambda x: np.exp(x.astype(np.float32)),
        lambda x: x + np.random.default_rng().normal(),
    ],
)
def test_differences_refuse_a_jump_rounding_and_noise(grad):
    with pytest.raises(ArgumentError, match="do not converge"):
        differentiate(grad, 0.7)


@dataclass(frozen=True)
class Method(Algorithm):
    lr: float = 0.1
    form: str = "plain"

    def init(self, comm, x, grad):
        return State(x=x)

    def step(self, comm, s, grad):
        x, batch = s.x, grad.sample()
        g = grad(x, batch)
        if self.form == "second":
            g = g - grad.of(LOGISTIC).hvp(x, v=g, batch=POSITIONS)
        if self.form == "branch" and g[0] > 0:
            g = g - grad.hvp(x, g, grad.sample(2)) + grad.hvp(x, g)
        product = grad.hessian(x) @ g if self.form == "matrix" else grad.hvp(x, g, batch)
        return State(x=comm.neighbor_allreduce(x) - self.lr * (g - product))


@pytest.mark.parametrize(
    ("form", "n", "path"),
    [
        ("plain", N, "batched"),
        ("second", N, "batched"),
        ("branch", 48, "batched"),
        ("branch", N, "lockstep"),
    ],
)
def test_every_path_has_the_bits_and_counts_of_single_ranks(make, form, n, path):
    problem = make("logistic", n, D)
    method, options = Method(form=form), {"steps": 5, "batch_size": 3}
    fast = dectool.solve(method, problem, **options)
    slow = dectool.solve(method, problem, backend="sim", **options)
    assert fast.about["execution"] == path
    np.testing.assert_array_equal(fast.x, slow.x)
    assert fast.last["gradients"] == slow.last["gradients"]


@pytest.mark.parametrize("offload", [True, False])
@pytest.mark.parametrize("form", ["penalty", "grad=", "autograd", "network"])
def test_a_device_gives_the_iterates_of_the_cpu(torch, monkeypatch, form, offload):
    monkeypatch.setenv("DECTOOL_DEVICE", "gloo")
    problem = create_network(torch)[1] if form == "network" else FORMS[form][0]()
    options = {"steps": 2, "batch_size": 3}
    found = dectool.solve(Method(), problem, device="cuda", offload=offload, **options)
    np.testing.assert_allclose(found.x, dectool.solve(Method(), problem, **options).x, 0, 1e-9)


def test_joint_runs_equal_single_ones():
    methods = {"slow": Method(0.1), "fast": Method(0.2)}
    found = dectool.compare(methods, LOGISTIC, steps=5, batch_size=3, seeds=[0, 1], processes=1)
    alone = dectool.solve(Method(0.2), LOGISTIC, steps=5, batch_size=3, seed=1)
    (run,) = found.select(algorithm="fast", seed=1).runs
    for column in ("distance", "gradients"):
        assert run.records[column][-1] == alone.last[column]


def test_it_costs_a_gradient_on_the_same_samples():
    def count(call):
        def program(comm):
            grad = problems.Oracle(comm, LOGISTIC, 2)
            for batch in (grad.sample(), grad.sample(5), POSITIONS, None):
                call(grad, X[0], batch)
            return comm.now(), grad.evaluations, grad.number

        return dectool.run(
            program, n=N, backend="sim", compute=dectool.sim.PerRank([0.5] * N)
        ).values

    found = count(lambda grad, x, batch: grad.hvp(x, x, batch))
    assert found == count(lambda grad, x, batch: grad.full(x) if batch is None else grad(x, batch))
    assert found[0] == (4.0, 2 + 5 + 3 + M, 3)


@pytest.mark.parametrize("backend", ["stacked", "sim"])
def test_wrong_arguments_raise(backend):
    with pytest.raises(ArgumentError, match=r"v has shape \(2, 3\)"):
        on_ranks(LOGISTIC, lambda grad, rank: grad.hvp(X[rank], A[rank, :2]), backend)
    with pytest.raises(ArgumentTypeError, match="batch is the number 1"):
        on_ranks(LOGISTIC, lambda grad, rank: grad.hvp(X[rank], V[rank], 1), backend)


@pytest.mark.parametrize("problem", [problems.Quadratic(h=0.1 + X**2 / 9, b=V), LOGISTIC])
@pytest.mark.parametrize("form", ["plain", "matrix"])
def test_the_predicted_rate_includes_the_change_of_the_hessian(problem, form):
    ring, method = topology.ring(N), Method(0.5, form)
    limit = dectool.solve(method, problem, topology=ring, steps=600).x

    def step(x):
        return dectool.solve(method, problem, topology=ring, steps=1, x0=x).x.ravel()

    moves = 1e-5 * np.eye(N * D).reshape(-1, N, D)
    jacobian = [(step(limit + move) - step(limit - move)) / 2e-5 for move in moves]
    expected = abs(np.linalg.eigvals(jacobian)).max()
    assert theory.rate(method, problem, ring) == pytest.approx(expected, abs=1e-6)


@pytest.fixture
def torch():
    torch = pytest.importorskip("torch")
    with torch.random.fork_rng():
        torch.manual_seed(0)
        yield torch


def create_network(torch, *layers, **options):
    model = torch.nn.Sequential(torch.nn.Linear(D, 4), *layers, torch.nn.Linear(4, 2)).double()
    data = DATA[0], (DATA[1] > 0).astype(int)
    problem = problems.Network(model, data, n=N, partition="contiguous", **options)
    X = np.tile(problem.initial(0), (N, 1))
    return model, problem, X, np.random.default_rng(1).normal(size=X.shape)


def test_a_network_equals_double_backward(torch):
    frozen = torch.nn.Linear(4, 4).requires_grad_(False)
    frozen.unused = torch.nn.Parameter(torch.ones(2))
    model, problem, X, V = create_network(torch, torch.nn.ReLU(), frozen)
    trained = [p for p in model.parameters() if p.requires_grad]

    def flatten(value):
        parts = torch.autograd.grad(value, trained, create_graph=True, materialize_grads=True)
        return torch.cat([part.ravel() for part in parts])

    for batch in (None, POSITIONS):
        rows = 1, batch or slice(None)
        outputs = model(torch.tensor(A[rows]))
        value = torch.nn.functional.cross_entropy(outputs, torch.tensor(Y[rows] > 0).long())
        expected = flatten(flatten(value) @ torch.tensor(V[1])).detach().numpy()
        np.testing.assert_allclose(multiply(problem, X, V, batch)[1], expected, 0, 1e-14)
    penalized = problem.with_penalty(0.5, lambda x: x @ x)
    np.testing.assert_allclose(multiply(penalized, X, V, batch)[1], expected + V[1], 0, 1e-14)


def wrap(torch, function, *layers):
    class Wrapped(torch.nn.Sequential):
        def forward(self, x):
            return function(x, *self)

    return Wrapped(*layers)


@pytest.mark.parametrize("name", ["dropout", "attention", "recurrent"])
def test_a_network_differentiates_the_gradient_of_the_same_batch(torch, name):
    nn = torch.nn
    layers = {
        "dropout": [nn.BatchNorm1d(4), nn.Tanh(), nn.Dropout(0.5)],
        "attention": [
            nn.Unflatten(1, (2, 2)),
            nn.TransformerEncoderLayer(2, 1, 4, 0.0, "gelu", batch_first=True, norm_first=True),
            nn.Flatten(),
        ],
        "recurrent": [wrap(torch, lambda x, lstm: lstm(x[None])[0][0], nn.LSTM(4, 4))],
    }
    model, problem, X, V = create_network(torch, *layers[name])
    before = copy.deepcopy(model.state_dict())

    def compute(grad, rank):
        x, v, batch = X[rank], V[rank], grad.sample()
        ahead, behind = (grad(x + h * v, batch) for h in (1e-7, -1e-7))
        return grad.hvp(x, v, batch), (ahead - behind) / 2e-7

    found, expected = on_ranks(problem, compute, "sim", batch_size=5).swapaxes(0, 1)
    np.testing.assert_allclose(found, expected, 0, 1e-6 * abs(expected).max())
    torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)


def test_a_linear_loss_has_no_curvature(torch):
    model = torch.nn.Linear(D, 1, bias=False).double()
    problem = problems.Network(model, DATA, n=N, loss=lambda z, y: (z[:, 0] * y).mean())
    assert not multiply(problem).any()


@pytest.mark.filterwarnings("ignore:None of the inputs have requires_grad")
def test_what_has_no_second_derivative_raises(torch):
    from torch.utils.checkpoint import checkpoint

    class Square(torch.autograd.Function):
        generate_vmap_rule = True

        @staticmethod
        def forward(x):
            return x * x

        @staticmethod
        def setup_context(context, inputs, output):
            context.save_for_backward(*inputs)

        @staticmethod
        @torch.autograd.function.once_differentiable
        def backward(context, g):
            return 2 * g * context.saved_tensors[0]

    with pytest.raises(RuntimeError, match="differentiate twice"):
        multiply(LOGISTIC.with_penalty(1.0, Square.apply))
    _, problem, X, V = create_network(torch, wrap(torch, Square.apply))
    with pytest.raises(RuntimeError, match="differentiate twice"):
        multiply(problem, X, V)

    def recompute(x, layer):
        return checkpoint(layer, x.detach().requires_grad_(), use_reentrant=True)

    _, problem, X, V = create_network(torch, wrap(torch, recompute, torch.nn.Linear(4, 4)))
    with pytest.raises(ArgumentError, match="use_reentrant=False"):
        multiply(problem, X, V)
    with pytest.raises(ArgumentError, match=r"use grad\.hvp"):
        problem.hessian(X[0], 0)


@pytest.mark.parametrize("large", [1e5, 1e8])
def test_a_large_entry_that_does_not_move_leaves_the_spacing_alone(large):
    problem = problems.from_functions(
        lambda x, rank: x[0] ** 4 / 4 + np.cos(10 * x[1]),
        grad=lambda x, rank: np.array([x[0] ** 3, -10 * np.sin(10 * x[1])]),
        n=N,
        shape=2,
    )
    x, v = np.array([large, 0.1]), np.array([0.0, 1.0])
    found = on_ranks(problem, lambda grad, rank: grad.hvp(x, v), "sim")
    np.testing.assert_allclose(found, [[0.0, -100 * np.cos(1)]] * N, rtol=1e-5)
