"""Bounds for convex and nonconvex functions, against closed forms, real runs and PEPit."""

import copy
import functools
import math
import pickle
import runpy
from dataclasses import dataclass
from fractions import Fraction
from types import SimpleNamespace

import numpy as np
import pytest

from benchmarks.theory.bounds import read_constants
from dectool import algorithms, compression, problems, theory, topology
from dectool.algorithms import Algorithm, State
from dectool.errors import ArgumentError
from tests.theory.proofs import bounded
from tests.theory.proofs.methods import HeavyBall, Tracking
from tests.theory.proofs.test_saved import KINDS as RATE_KINDS, run_bare

pytestmark = pytest.mark.slow

RING = topology.ring(4).lazy()
VALUES = {"gap": 2.0, "distance": 3.0, "noise": 0.5, "heterogeneity": 4.0}


def build_graph(gap, n=4):
    return topology.from_matrix((1 - gap) * np.eye(n) + gap / n)


@functools.cache
def certify(algorithm, graphs=RING, mu=-1.0, L=1.0):
    given = {"rho": graphs} if isinstance(graphs, float) else {"topology": graphs}
    return theory.certify(algorithm, **given, mu=mu, L=L)


def test_all_reduce_sgd_has_the_theorem_of_sgd():
    # The descent lemma gives A = 1 / (lr - L lr^2 / 2), and B = L lr^2 A / 2.
    constants = read_constants(certify(algorithms.AllReduceGD(0.01), L=4.0, mu=-4.0))
    assert [term for term in constants if "sigma^2 / K" not in term] == [
        "(f(x0) - f*) / K",
        "sigma^2 / n",
    ]
    A = 1 / (0.01 - 4 * 0.01**2 / 2)
    assert constants["(f(x0) - f*) / K"] == pytest.approx(A, rel=0.1)
    assert constants["sigma^2 / n"] == pytest.approx(2 * 0.01**2 * A, rel=0.1)


@pytest.mark.parametrize("mu", [0.0, -1.0])
def test_only_a_biased_method_needs_bounded_heterogeneity(mu):
    assert "zeta^2" in read_constants(certify(algorithms.ATC(0.02), mu=mu))
    assert "zeta^2" not in read_constants(certify(Tracking(0.02), mu=mu))


def test_the_bias_of_dsgd_is_near_that_of_a_fixed_point():
    # Ranks with the gradients ±zeta rest at ±lr zeta (1 - p) / p, which a kink turns into a slope.
    least = (0.005 * 0.9 / 0.1) ** 2
    assert (
        least
        <= read_constants(certify(algorithms.ATC(0.005), build_graph(0.1)))["zeta^2"]
        <= 2.5 * least
    )


def test_the_bound_is_the_printed_one():
    proof = certify(algorithms.ATC(0.02), 0.5, mu=0.0)
    c = read_constants(proof)
    vanishing = 2 * c["(f(x0) - f*) / K"] + 9 * c["|x0 - x*|^2 / K"] + 16 * c["zeta^2 / K"]
    vanishing += c.get("sigma^2 / K", 0) / 4
    lasting = c["sigma^2"] / 4 + 16 * c["zeta^2"]
    for n in (8, None):
        expected = vanishing / 100 + lasting + c["sigma^2 / n"] / 4 / (n or 1)
        assert proof.bound(steps=100, n=n, **VALUES) == pytest.approx(expected)
    assert (bool(proof), proof.rate, proof.exact, proof.floor) == (False, math.inf, False, math.inf)
    assert proof.reason == ""
    assert "independent between ranks" in str(proof)
    assert r"\frac{\sigma^2}{n}" in proof._repr_markdown_()
    assert pickle.loads(pickle.dumps(proof)).bound(100, **VALUES) == proof.bound(100, **VALUES)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"gap": None}, "pass gap="),
        ({"noise": -1.0}, "noise"),
        ({"n": 5}, "about 4 ranks"),
        ({"steps": 0}, "steps"),
    ],
)
def test_bad_values(arguments, message):
    with pytest.raises(ArgumentError, match=message):
        certify(algorithms.ATC(0.02)).bound(**{"steps": 10, **VALUES, **arguments})


def test_the_constants_do_not_depend_on_the_unit_of_the_functions():
    small = certify(Tracking(0.02)).bound(100, **VALUES)
    large = certify(Tracking(2e-7), mu=-1e5, L=1e5)
    assert large.bound(100, gap=2e5, noise=0.5e5, heterogeneity=4e5) == pytest.approx(
        1e10 * small, rel=0.02
    )


@pytest.mark.parametrize(
    ("kind", "mu", "limit"),
    [(algorithms.DIGing, -1, 0.1), (algorithms.NIDS, 0, 2.0)],
)
def test_tune_finds_the_step_size_at_which_a_quadratic_diverges(kind, mu, limit):
    best = theory.tune(kind(lr=0.7 * limit), topology=build_graph(0.1), mu=mu, L=1)
    assert 0.97 * limit <= best.values["lr"] <= limit
    assert best.stable == {"lr": (0.0, best.algorithm.lr)}
    assert best.proof.bound(100, **VALUES) < math.inf
    beyond = certify(kind(lr=1.02 * limit), build_graph(0.1), mu)
    assert beyond.bound(100) == math.inf
    assert "theory.tune" in beyond.reason


def test_tune_takes_one_step_size():
    with pytest.raises(ArgumentError, match="name one field"):
        theory.tune(HeavyBall(0.1, 0.1), "lr", "momentum", rho=0.5, mu=0, L=1)


@dataclass(frozen=True)
class Own(Algorithm):
    move: object

    def init(self, comm, x, grad):
        return State(x=x, y=grad(x))

    def step(self, comm, s, grad):
        return s.replace(**self.move(comm, s, grad))


def recompute(comm, s, grad):
    x = comm.neighbor_allreduce(s.x - 0.02 * s.y)
    return {"x": x, "y": comm.neighbor_allreduce(s.y) + grad(x) - grad(s.x)}


def reuse_batch(comm, s, grad):
    batch = grad.sample()
    return {"x": comm.allreduce(s.x - 0.1 * grad(s.x - 0.1 * grad(s.x, batch), batch))}


@pytest.mark.parametrize("move", [recompute, reuse_batch])
def test_a_method_that_noise_may_break_has_a_theorem_with_full_gradients(move):
    proof = certify(Own(move))
    assert "no bound was found for stochastic" in str(proof)
    assert proof.bound(100, **VALUES | {"noise": 0.0}) < proof.bound(100, **VALUES) == math.inf


def test_a_field_that_nothing_reads_changes_no_proof():
    class Logging(Own):
        def init(self, comm, x, grad):
            return State(x=x, y=grad(x), log=0 * x)

    proof = certify(Logging(lambda *args: recompute(*args) | {"log": args[1].y}))
    values = VALUES | {"noise": 0.0}
    expected = certify(Own(recompute)).bound(100, **values)
    assert proof.bound(100, **values) == pytest.approx(expected, rel=0.02)


def test_a_rank_that_does_not_work_may_send_zeros():
    def send_gradient(comm, s, grad):
        works = comm.rng("works", grad.step).random() < 0.5
        return {"x": comm.allreduce(s.x) - 0.01 * comm.allreduce(works * grad(s.x))}

    def send_model(comm, s, grad):
        works = comm.rng("works", grad.step).random() < 0.5
        return {"x": comm.allreduce(s.x - 0.01 * works * grad(s.x))}

    found, expected = (certify(Own(f)).bound(100, **VALUES) for f in (send_gradient, send_model))
    assert found == pytest.approx(expected, rel=0.02)
    assert found < math.inf


def test_a_bound_with_replicas_needs_the_norm_of_the_start():
    proof = certify(*KINDS["replicas"])
    with pytest.raises(ArgumentError, match="pass start_norm="):
        proof.bound(100, **VALUES)
    at_zero, elsewhere = (proof.bound(100, start_norm=norm, **VALUES) for norm in (0.0, 10.0))
    assert at_zero < elsewhere


def test_a_payload_is_no_vector():
    with pytest.raises(TypeError, match="Payload"):
        certify(Own(lambda comm, s, grad: {"x": s.x - comm.compress(s.y, compression.TopK(0.5))}))


def test_the_noise_of_one_batch_does_not_cancel_between_two_points():
    def move(comm, s, grad):
        batch = grad.sample()
        return {
            "x": comm.allreduce(s.x - 0.01 * (3 * grad(s.x, batch) - 2 * grad(s.y, batch))),
            "y": s.x,
        }

    # Minibatch noise may have opposite signs at two points, which gives 25 times the variance.
    plain = read_constants(certify(algorithms.AllReduceGD(0.01)))["sigma^2 / n"]

    class Optimistic(Own):
        def init(self, comm, x, grad):
            return State(x=x, y=x)

    assert read_constants(certify(Optimistic(move)))["sigma^2 / n"] > 20 * plain


@pytest.mark.parametrize(
    ("algorithm", "graphs", "mu", "reason"),
    [
        (algorithms.Gossip(), RING, -1, "no gradient"),
        (algorithms.ATC(0.01), topology.random_pair(RING), -1, "random graphs"),
        (algorithms.SGP(0.01), topology.star(4, weights="uniform_push"), -1, "doubly stochastic"),
        (
            Own(lambda comm, s, grad: {"x": comm.allreduce(grad.prox(s.x, 10.0))}),
            RING,
            0,
            "grad.prox",
        ),
        (
            Own(lambda comm, s, grad: {"x": comm.allreduce(0.9 * s.x - grad(s.x))}),
            RING,
            0,
            "weight decay",
        ),
        (algorithms.EF21(0.01, "topk:0.5"), RING, 0, "mu = -L"),
    ],
)
def test_what_is_not_covered_has_its_reason(algorithm, graphs, mu, reason):
    proof = theory.certify(algorithm, topology=graphs, mu=mu, L=1)
    assert reason in proof.reason
    assert proof.bound(100, **VALUES) == math.inf


def test_a_problem_gives_its_class_and_must_keep_it():
    problem = problems.Quadratic(h=[[1.0], [1.0], [1.0], [-0.5]], b=np.eye(4, 1))
    assert "from -0.5 to 1" in str(theory.certify(Tracking(0.02), topology=RING, problem=problem))
    lasso = problems.Composite(problem, problems.L1(0.1))
    assert (
        "regularizers" in theory.certify(algorithms.NIDS(0.02), topology=RING, problem=lasso).reason
    )


def test_a_real_run_withdraws_a_bound():
    # Symbols have the type object, and the trace's short comparison never sees such small steps.
    def move(comm, s, grad):
        stalls = s.x.dtype != object and grad.step > 8
        return {"x": comm.allreduce(s.x - (-0.3 if stalls else 0.5) * grad(s.x))}

    assert "a real run on" in certify(Own(move)).reason


SAMPLE = {1: "convex, noisy", 4: "diverges, no proof", 7: "convex", 13: "nonconvex, noisy"}


@pytest.mark.parametrize("seed", SAMPLE)
def test_a_fixed_sample_keeps_its_bounds(seed):
    assert bounded.check(seed)[1] == SAMPLE[seed]


@pytest.mark.parametrize("seed", range(20, 50))
def test_no_run_exceeds_its_bound(seed):
    assert bounded.check(seed)[1] != "FALSE"


def test_a_bound_that_is_too_small_would_be_noticed():
    draw = bounded.BoundedDraw(13)
    draw.algorithm = algorithms.AllReduceGD(0.2 / draw.L)
    constants = read_constants(certify(draw.algorithm, draw.graphs, draw.mu, draw.L))
    smaller = {term: constant / 1.5 for term, constant in constants.items()}
    assert bounded.judge(draw, constants, 0.0) <= 1.0 < bounded.judge(draw, smaller, 0.0)


def find_worst_case(algorithm, eigenvalue, mu, steps):
    """Return the largest sum of errors on two agents, if the gap, distance and ζ are at most 1."""
    from PEPit import PEP
    from PEPit.functions import SmoothConvexFunction, SmoothFunction

    pep = PEP()
    local = [
        pep.declare_function(SmoothFunction if mu else SmoothConvexFunction, L=1) for _ in "ab"
    ]
    f = (local[0] + local[1]) / 2
    optimum = f.stationary_point()
    means = [pep.set_initial_point()]
    W = (eigenvalue * np.eye(2) + (1 - eigenvalue) / 2).astype(object)
    comm = SimpleNamespace(neighbor_allreduce=W.dot)

    def grad(X):
        return np.array([f_i.gradient(x) for f_i, x in zip(local, X, strict=True)])

    state = algorithm.init(comm, np.array(means * 2), grad)
    for _ in range(steps + 1):
        state = algorithm.step(comm, state, grad)
        means.append(state.x.sum() / 2)
    pep.set_initial_condition(f(means[0]) - f(optimum) <= 1)
    if mu:
        for x in means:
            pep.add_constraint(f(x) - f.gradient(x) ** 2 / 2 >= f(optimum))
    else:
        pep.set_initial_condition((means[0] - optimum) ** 2 <= 1)
    for x in means if mu else [optimum]:
        pep.add_constraint((local[0].gradient(x) - local[1].gradient(x)) ** 2 / 4 <= 1)
    errors = [f.gradient(x) ** 2 if mu else f(x) - f(optimum) for x in means[:-1]]
    pep.set_performance_metric(sum(errors[1:], errors[0]))
    return pep.solve(verbose=0, solver="CLARABEL")


@pytest.mark.parametrize("mu", [-1.0, 0.0])
@pytest.mark.parametrize("algorithm", [HeavyBall(0.3), Tracking(0.3)], ids=["DSGD", "tracking"])
@pytest.mark.filterwarnings("ignore:Solution may be inaccurate")
@pytest.mark.filterwarnings("ignore:.*invalid escape sequence")  # in PEPit, when it is compiled
@pytest.mark.cvxpy
def test_the_worst_case_of_pepit_is_below_the_bound(algorithm, mu):
    proof = certify(algorithm, build_graph(0.7, 2), mu)
    bound = proof.bound(4, gap=1.0, distance=1.0, noise=0.0, heterogeneity=1.0)
    worst = find_worst_case(algorithm, 0.3, mu, 4) / 4
    print(f"PEPit {worst:.3f}, bound {bound:.3f}")
    assert 0.3 * bound < worst <= bound


KINDS = {
    "tracking": (Tracking(0.02), RING, -1.0),
    "convex": (algorithms.ATC(0.02), 0.5, 0.0),
    "one-peer": (algorithms.ATC(0.05), topology.one_peer_exponential(3), -1.0),
    "replicas": (algorithms.CHOCO(0.002, 0.2, compression.TopK(0.75)), topology.path(3), -1.0),
    "coin": (algorithms.ProxSkip(0.01, 0.4, 0.8), RING, 0.0),
}
RATES = {f"rate, {kind}": setting for kind, setting in RATE_KINDS.items()}


@pytest.fixture
def script(request, tmp_path):
    if request.param in KINDS:
        proof = certify(*KINDS[request.param])
    else:
        algorithm, graphs, problem = RATES[request.param]
        proof = theory.certify(algorithm, topology=graphs, problem=problem)
    path = proof.save(tmp_path / "proof.py")
    return SimpleNamespace(proof=proof, path=path, **runpy.run_path(path))


@pytest.mark.parametrize("script", KINDS, indirect=True)
def test_a_script_checks_the_printed_bound_without_packages(script):
    result = run_bare(script.path)
    assert (result.returncode, result.stderr) == (0, "")
    assert "VERIFIED" in result.stdout
    assert str(script.proof).splitlines()[1].strip() in " ".join(result.stdout.split())


def list_edits(value):
    """Yield the path and the new value of each single edit; ``None`` removes a field."""
    if isinstance(value, dict):
        yield ("unknown",), "1"
    if isinstance(value, dict | list):
        for key in value if isinstance(value, dict) else range(len(value)):
            yield (key,), None
            yield from (((key, *path), new) for path, new in list_edits(value[key]))
    elif isinstance(value, bool):
        yield (), not value
    elif isinstance(value, int):
        yield from (((), value + change) for change in (-1, 1))
    elif value in ("value", "gradient", "projection", "unbiased"):
        yield from (
            ((), other)
            for other in ("value", "gradient", "unbiased", "contractive")
            if other != value
        )
    elif "\n" in value:
        yield from (
            ((), value.replace(*pair))
            for pair in [("W(", "W(3*"), ("grad(", "grad(9*")]
            if pair[0] in value
        )
    elif value[-1].isdigit() and " " not in value:
        number = float(Fraction(value))
        yield from (
            ((), str(other))
            for other in ((number / 2, 2 * number) if abs(number) > 1e-6 else (-0.9, 0.9))
        )


def is_weaker(path, old, new):
    """Return whether an edit only assumes more or claims less, or concerns what is not verified."""
    field = "bound" if "bound" in path else path[-1]
    if path[0] == "not verified" or new is None or old is None:
        return (path[0] == "not verified" and len(path) > 1) or path == ("class", "variance")
    settings = {"symmetric": True, "changes": False, "kind": "unbiased"}
    settings |= {"exact": False, "common start": True}
    if field in settings:
        return new == settings[field]
    if field in ("mu", "low", "bound", "rate", "floor"):
        return Fraction(new) > Fraction(old)
    is_limit = field in ("L", "high", "radius", "error", "variance", "heterogeneity")
    return is_limit and path[0] == "class" and Fraction(new) < Fraction(old)


@pytest.mark.parametrize("script", [*KINDS, *RATES], indirect=True)
def test_an_edit_of_one_field_fails_or_weakens_the_theorem(script, capsys):
    passed = []
    for path, new in list_edits(script.THEOREMS[-1]):
        theorem = copy.deepcopy(script.THEOREMS[-1])
        if path[0] == "start" and "bound" not in theorem["claim"]:
            continue  # rates and floors hold after any start with the same conserved quantities
        parent = functools.reduce(lambda data, key: data[key], path[:-1], theorem)
        old = None if path[-1] == "unknown" else parent[path[-1]]
        if new is None:
            del parent[path[-1]]
        else:
            parent[path[-1]] = new
        status = script.report([theorem], script.CERTIFICATES[-1:])
        assert ("VERIFIED" in capsys.readouterr().out) == (status == 0)
        if status == 0 and not is_weaker(path, old, new):
            passed.append((path, old, new))
    assert not passed
