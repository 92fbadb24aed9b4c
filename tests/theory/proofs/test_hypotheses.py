"""A theorem states what it needs, refuses wrong arguments, and warns of loose constants."""

import pickle

import numpy as np
import pytest

from benchmarks.theory.bounds import read_constants
from dectool import algorithms, compression, problems, theory, topology
from dectool.errors import AdviceWarning, ArgumentError, ArgumentTypeError
from tests.theory.proofs.test_sublinear import VALUES, Own, build_graph, certify

pytestmark = pytest.mark.slow

PAIR = build_graph(0.5, 2)


@pytest.mark.parametrize("mu", [-1.0, 0.0, 0.5])
def test_each_view_has_the_hypotheses_on_w(mu):
    proof = certify(algorithms.ATC(0.02), 0.5, mu=mu)
    for text in (str(proof), proof._repr_markdown_()):
        assert "row sums of 1" in text
        assert "J is the" in text
        assert ("stays fixed" in text) == ("average of the iterates" in text) == (mu <= 0)
    assert proof.terms == (read_constants(proof) if mu <= 0 else {})


def test_a_count_may_be_written_as_a_float():
    proof = certify(algorithms.ATC(0.02), 0.5, mu=0.0)
    assert proof.bound(1e4, n=np.float32(8), **VALUES) == proof.bound(10_000, n=8, **VALUES)
    with pytest.raises(ArgumentTypeError, match="steps"):
        proof.bound(2.5, **VALUES)


def test_a_pickle_needs_only_the_first_fields_of_a_theorem():
    proof = certify(algorithms.ATC(0.02), 0.5, mu=0.0)
    stored = pickle.loads(pickle.dumps(proof))
    del vars(stored._theorem)["measured"], vars(stored._theorem)["is_loose"]
    assert (str(stored), stored.bound(9, **VALUES)) == (str(proof), proof.bound(9, **VALUES))


def descend(direction):
    return Own(lambda comm, s, grad: {"x": comm.allreduce(s.x - 0.1 * direction(comm, s.x, grad))})


def scale_by_type(grad):
    size = grad.batch_size
    grad.sample(size)
    return size if size and type(size) is int else 1


def scale_if_comparable(grad):
    try:
        return 3 if 8 < grad.batch_size < 64 else 1
    except TypeError:
        return 1


def scale_if_dropped(grad):
    before = bool(grad.batch_size)
    grad.batch_size = None
    return 1 if before == bool(grad.batch_size) else 3


@pytest.mark.parametrize(
    "factor",
    [
        lambda grad: np.sqrt(grad.batch_size or 1),
        lambda grad: 1 if grad.batch_size is None else 3,
        lambda grad: 3 if isinstance(grad.batch_size, int) else 1,
        lambda grad: getattr(grad.sample(), "size", None) or 1,
        lambda grad: 3 if grad.batch_size else 1,
        scale_by_type,
        scale_if_comparable,
        scale_if_dropped,
    ],
)
def test_a_step_that_depends_on_the_batch_size_needs_full_gradients(factor):
    proof = certify(descend(lambda comm, x, grad: factor(grad) * grad(x)), PAIR)
    assert proof.bound(9, **VALUES | {"noise": 0}) < proof.bound(9, **VALUES) == np.inf


def test_a_step_may_pass_the_batch_size_on():
    proof = certify(descend(lambda comm, x, grad: grad(x, grad.sample(grad.batch_size))), PAIR)
    assert "sigma^2 / n" in proof.terms


def suspend_minibatches(comm, x, grad):
    size = grad.batch_size
    grad.batch_size = None
    grad.batch_size = size
    return grad(x)


@pytest.mark.parametrize(
    "direction",
    [
        lambda comm, x, grad: grad(x, grad.sample()) if grad.batch_size else grad(x),
        lambda comm, x, grad: grad(x) if grad.batch_size is None else grad(x, grad.sample()),
        suspend_minibatches,
    ],
)
def test_a_step_that_is_the_same_with_and_without_minibatches_keeps_its_bound(direction):
    expected = certify(descend(lambda comm, x, grad: grad(x)), PAIR).terms
    assert "sigma^2 / n" in expected
    assert certify(descend(direction), PAIR).terms == expected


def test_the_noise_of_a_step_without_minibatches_counts_too():
    # A problem may have noise without a batch size, and a run with exact gradients cannot tell.
    def direction(comm, x, grad):
        return grad(x) if grad.batch_size else 9 * grad(x) - 8 * grad(x)

    proof = certify(descend(direction), PAIR)
    assert proof.bound(9, **VALUES | {"noise": 0}) < proof.bound(9, **VALUES) == np.inf


def test_a_default_does_not_hide_a_counter_of_the_oracle():
    late = descend(lambda comm, x, grad: (1 + getattr(grad, "evaluations", 0) // 10**6) * grad(x))
    assert "grad.evaluations" in certify(late, PAIR).reason


@pytest.mark.parametrize("shared", [True, False])
@pytest.mark.parametrize("repeats", [True, False])
def test_the_first_steps_need_independent_draws(shared, repeats):
    def direction(comm, x, grad):
        number = 7 if repeats else grad.step
        waits = grad.step < 2 and comm.rng("wait", number, shared=shared).random() < 0.1
        return (0.5 if waits else 1.0) * grad(x)

    expected = "'wait' may repeat" if repeats else "drawn independently"
    assert expected in str(certify(descend(direction), PAIR))


def test_a_compressor_of_the_first_step_is_a_hypothesis():
    def direction(comm, x, grad):
        C = compression.TopK(0.75) if grad.step < 1 else compression.Identity()
        return C.decompress(comm.compress(grad(x), C))

    assert "as long as" in str(certify(descend(direction), PAIR))


@pytest.mark.parametrize("least", [0.0, -0.5])
@pytest.mark.parametrize("kind", [algorithms.ATC, algorithms.DIGing])
def test_a_bound_refuses_arguments_that_exclude_its_problem(kind, least):
    # The optimum is 0, with the gradients ±0.1. The noisier rank has sigma = 0.3 sqrt(4).
    h = [[1, 1, 1, 1], [1, 1, 1, least]]
    problem = problems.Quadratic(h=h, b=[[0.1, 0, 0, 0], [-0.1, 0, 0, 0]])
    proof = theory.certify(kind(0.02), rho=0.1, problem=problem.with_noise([[0.1], [0.3]]))
    proof = pickle.loads(pickle.dumps(proof))
    right = VALUES | {"noise": 0.6, "heterogeneity": 0.1, "n": 2}
    assert proof.bound(9, **right) < np.inf
    for name, value in {"noise": 0.5, "heterogeneity": problem.heterogeneity, "n": 3}.items():
        with pytest.raises(ArgumentError, match=f"^{name}=.* problem's {right[name]}.* mu= and L="):
            proof.bound(9, **right | {name: value})


def test_the_constants_keep_their_orders_at_a_tiny_step_size():
    usual, tiny = (certify(algorithms.ATC(lr), PAIR).terms for lr in (1e-3, 1e-6))
    for term, power in {"sigma^2 / n": 1, "sigma^2": 2, "zeta^2": 2}.items():
        assert tiny[term] * 1e3**power == pytest.approx(usual[term], rel=0.3)


def test_loose_constants_come_with_advice():
    with pytest.warns(AdviceWarning, match="may be loose"):
        assert theory.certify(algorithms.ATC(1e-10), topology=PAIR, mu=-1, L=1).terms


def test_rounding_is_named_as_a_cause():
    assert "rounding" in certify(algorithms.Mudag(0.01, condition=10.0), topology.ring(7)).reason


@pytest.mark.parametrize("dim", [1, 2, 10])
@pytest.mark.parametrize("n", [1, 2, 4])
@pytest.mark.parametrize("mu", [0.0, 0.1])
def test_a_function_with_ripples_is_not_convex(mu, n, dim):
    class Rippled(problems.Problem):
        L_max = 8.0
        mu_min = mu

        def value(self, x, rank):
            return np.sum(x**2 + 3 * np.sin(x) ** 2, axis=-1)

        def grad(self, x, rank):
            return 2 * x + 3 * np.sin(2 * x)

    proof = theory.certify(algorithms.ATC(0.01), rho=0.5, problem=Rippled(n, (dim,), "ripples"))
    assert "contradicts its mu_min" in proof.reason
