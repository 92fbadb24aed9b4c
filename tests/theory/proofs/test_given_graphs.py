"""Proofs on given graphs, with compressors, draws and noise, against real runs."""

import dataclasses
import math
import pickle
from dataclasses import dataclass

import numpy as np
import pytest

import dectool
from dectool import algorithms, compression, problems, theory, topology
from dectool.algorithms import Algorithm, State
from dectool.theory.proofs._mixing import enclose
from dectool.theory.proofs._tracing import extract_system
from tests.theory.proofs.soundness import evaluate_on_blocks

pytest.importorskip("clarabel", reason="needs the extra opt")
pytestmark = pytest.mark.slow

MU, L = 0.5, 2.0
RING = topology.ring(4)
DIGRAPH = topology.random_digraph(4, 0.4, seed=1, weights="uniform_push")
H = np.random.default_rng(0).choice([MU, MU, 1.0, L], (4, 4))
PROBLEM = problems.Quadratic(h=H, b=np.random.default_rng(1).normal(size=(4, 4)))
LASSO = problems.Composite(PROBLEM, problems.L1(0.2))
QSGD = compression.QSGD(2)


@dataclass(frozen=True)
class Own(Algorithm):
    move: object
    composite = True

    def init(self, comm, x, grad):
        return State(x=x, last=x)

    def step(self, comm, s, grad):
        return State(x=self.move(comm, s, grad), last=s.x)


def delay(comm, s, grad):
    age = comm.rng("delay", grad.step).integers(2)
    return comm.neighbor_allreduce(s.x - 0.1 * grad([s.x, s.last][age]))


def shrink(step):
    return Own(
        lambda comm, s, grad: grad.prox_regularizer(comm.allreduce(s.x - 0.3 * grad(s.x)), step)
    )


def certify(algorithm, graphs=RING, problem=PROBLEM):
    return theory.certify(algorithm, topology=graphs, problem=problem)


def list_states(algorithm, graphs, problem, steps):
    states = []
    metrics = {"state": lambda X, state: states.append(state) or 0.0}
    options = {"record_every": 1, "check": False, "x0": np.arange(4.0)}
    dectool.solve(algorithm, problem, topology=graphs, steps=steps, metrics=metrics, **options)
    return states


def evaluate_lyapunov(certificate, states, k, age):
    """Return V before step k; the last gradient was taken at the iterate of some age."""
    program = certificate.program
    period = len(program.phases.period)
    t = (k - certificate.system.first_step) % period
    limit = k + (len(states) - 1 - k) // period * period
    step = program.phases.period[t].step
    vectors = [
        (states[k][name] - states[limit][name]) / unit
        for name, unit in zip(step.fields, step.units, strict=False)
    ]
    last_gradient = None
    if certificate.memory:
        z = states[k - age]["x"] - states[limit - age]["x"]
        psi = ((H - MU) * (L - H) * z**2).sum(axis=1) / (2 * L**2)
        last_gradient = z, H / L * z, psi
    return evaluate_on_blocks(certificate, t, vectors, last_gradient, MU / L)


KINDS = {
    "one peer": (algorithms.DIGing(0.15), topology.one_peer_exponential(4), 0, True),
    "cycle": (algorithms.ATC(0.2), topology.one_peer_exponential(4), 1, False),
    "digraph": (algorithms.PushPull(0.1), DIGRAPH, 0, True),
    "push-sum": (algorithms.SGP(0.1), DIGRAPH, 1, False),
    "top-k": (algorithms.EF21(0.15, "topk:2"), RING, 0, True),
    "contractive": (algorithms.CHOCO(0.2, 0.3, "minmax8"), RING, 1, False),
    "unbiased": (algorithms.CEDAS(0.3, 0.5, 0.5, QSGD), topology.path(4), 1, True),
    "coin": (algorithms.ProxSkip(0.3, 0.4, 0.8), RING, 1, True),
    "random graph": (algorithms.DIGing(0.1), topology.random_pair(RING), 0, True),
    "prox": (shrink(0.3), RING, 1, True),
    "prox with another step": (shrink(0.2), RING, 1, False),
    "delay": (Own(delay), RING, None, False),
}


@pytest.mark.sample(6)
@pytest.mark.parametrize("kind", KINDS)
def test_the_lyapunov_function_falls_on_a_real_run(kind):
    algorithm, graphs, age, exact = KINDS[kind]
    problem = LASSO if "prox" in kind else PROBLEM
    proof = certify(algorithm, graphs, problem)
    assert 1 - proof.rate >= 0.9 * (1 - proof.slowest.rate)
    assert not dataclasses.replace(proof.certificate, rate=proof.slowest.rate - 1e-4).verify()
    states = list_states(algorithm, graphs, problem, int(-18 / math.log(proof.rate)))
    assert proof.exact == exact == (np.abs(states[-1]["x"] - problem.optimum).max() < 1e-6)
    first = 30 if kind == "push-sum" else proof.certificate.system.first_step + 1
    V = np.array([evaluate_lyapunov(proof.certificate, states, first + k, age) for k in range(30)])
    is_random = kind in ("unbiased", "coin", "random graph")
    assert ("root mean square" in str(proof)) == is_random
    assert ("asymptotically" in str(proof)) == (kind == "push-sum")
    assert (np.mean if is_random else np.max)(V[1:] / V[:-1]) <= proof.rate**2


@pytest.mark.parametrize(
    ("algorithm", "std"), [(algorithms.QSGD(0.2, QSGD), 0.0), (algorithms.ATC(0.3), 0.05)]
)
def test_the_floor_covers_heterogeneity(algorithm, std):
    problem = PROBLEM.with_noise(std)
    proof = certify(algorithm, RING, problem)
    assert bool(proof) == (algorithm.name == "ATC")  # QSGD never rests
    X = np.array([state["x"] for state in list_states(algorithm, RING, problem, 400)[100:]])
    error = np.square(X - PROBLEM.optimum).sum(axis=2).mean()
    assert error <= proof.floor <= 30 * error


@pytest.mark.parametrize(("size", "batches"), [(2, 1), (8, 1), (8, 2)])
def test_the_floor_falls_with_the_ranks_and_with_independent_batches(size, batches):
    def move(comm, s, grad):
        drawn = [grad.sample() for _ in range(batches)]
        return comm.allreduce(s.x - 0.05 * (grad(s.x, drawn[0]) + grad(s.x, drawn[-1])))

    h = np.tile([MU, L], (size, 1))
    problem = problems.Quadratic(h=h, b=h).with_noise([3.0, 0.0])
    attained = 0.1**2 * 9 / (size * batches) / (1 - (1 - 0.1 * MU) ** 2)
    assert attained <= certify(Own(move), topology.ring(size), problem).floor <= 1.01 * attained


@pytest.mark.parametrize(
    ("numbers", "independent"),
    [
        (lambda k: [2 * k, 2 * k + 1], True),
        (lambda k: [None, None], True),
        (lambda k: [0], False),
        (lambda k: [k, k], False),
        (lambda k: [k, k + 1000], False),
        (lambda k: [k % 2], False),
    ],
)
def test_draws_must_be_independent(numbers, independent):
    def move(comm, s, grad):
        g = grad(s.x)
        for number in numbers(grad.step):
            g = QSGD.decompress(comm.compress(g, QSGD, number=number))
        return comm.allreduce(s.x - 0.1 * g)

    proof = certify(Own(move))
    assert (proof.floor < math.inf) == independent == ("may repeat" not in proof.reason)


def test_compressed_iterates_have_no_rate_and_no_floor():
    def move(comm, s, grad):
        return comm.neighbor_allreduce(s.x - 0.3 * grad(s.x), compressor=compression.QSGD(16))

    proof = certify(Own(move), topology.path(4))
    assert "may keep moving" in proof.reason
    assert proof.floor == math.inf


def test_a_conserved_quantity_may_depend_on_the_matrix():
    assert certify(algorithms.CHOCO(0.2, 0.5, compression.Identity())).rate < 0.901


def test_a_declared_contraction_is_tested():
    class Boastful(compression.TopK):
        word = None

        def contraction(self, count):
            return 0.9

    assert "contradict" in certify(algorithms.EF21(0.1, Boastful(1))).reason


def test_a_large_irregular_graph_is_refused():
    graph = topology.random_digraph(30, 0.2, seed=1)
    assert (
        "too large" in theory.certify(algorithms.PushPull(0.01), topology=graph, mu=1, L=2).reason
    )


def test_a_compressed_method_is_tuned_for_the_class_of_a_problem():
    start = algorithms.EF21(0.05, "topk:3")
    best = theory.tune(start, topology=RING, problem=PROBLEM)
    assert best.rate == best.proof.rate < certify(start).rate - 0.05


@pytest.mark.parametrize("std", [0.0, 0.1])
def test_a_proof_can_be_pickled_although_its_problem_cannot(std):
    class Local(problems.Quadratic):
        pass

    proof = certify(algorithms.ATC(0.3), problem=Local(h=H, b=np.eye(4)).with_noise(std))
    loaded = pickle.loads(pickle.dumps(proof))
    assert str(loaded) == str(proof)
    assert 0 < loaded.floor == proof.floor < math.inf


def test_a_large_directed_graph_has_the_proof_of_its_class():
    graph = topology.exponential(540)
    proof = theory.certify(algorithms.DIGing(0.001), topology=graph, mu=1, L=10)
    assert proof.rate == pytest.approx(1 - 0.001, abs=1e-6)


def multiply_by_coin(comm, s, grad):
    works = comm.rng("works", grad.step).random() < 0.4
    return comm.allreduce(s.x - 0.2 * works * grad(s.x))


def branch_on_coin(comm, s, grad):
    works = comm.rng("works", grad.step).binomial(1, 0.4)
    return comm.allreduce(s.x - 0.2 * grad(s.x) if works else s.x)


@pytest.mark.parametrize("move", [multiply_by_coin, branch_on_coin])
def test_a_coin_on_each_rank_has_the_floor_of_its_variance(move, tmp_path):
    # Equal curvatures h and gradients of ±1 at the optimum: x' = (1 - lr h mean(coins)) x + noise.
    problem = problems.Quadratic(h=np.full((4, 1), MU), b=[[1.0], [-1.0], [1.0], [-1.0]])
    variance = 0.4 * 0.6 / 4
    attained = 0.2**2 * variance / (1 - (1 - 0.2 * MU * 0.4) ** 2 - (0.2 * MU) ** 2 * variance)
    proof = certify(Own(move), RING, problem)
    assert attained <= proof.floor <= 1.05 * attained
    assert "a coin on each rank" in str(proof)
    assert '"unbiased"' in proof.save(tmp_path / "proof.py").read_text()


def test_one_coin_on_two_vectors_is_not_two_independent_coins():
    def move(comm, s, grad):
        works = comm.rng("works", grad.step).random() < 0.5
        return comm.allreduce(s.x - 0.2 * works * grad(s.x)) + 0.01 * works * (s.last - s.x)

    system = extract_system(Own(move), enclose(RING), MU, L)
    assert [operator.kind for operator in system.operators] == ["unbiased", "delay"]


@dataclass(frozen=True)
class Marina(Algorithm):
    recomputes: bool

    def init(self, comm, x, grad):
        return State(x=x, g=comm.allreduce(grad(x)), old=grad(x))

    def step(self, comm, s, grad):
        x = s.x - 0.2 * s.g
        new = grad(x)
        if comm.rng("coin", shared=True).random() < 0.3:
            return State(x=x, g=comm.allreduce(new), old=new)
        change = comm.compress(new - (grad(s.x) if self.recomputes else s.old), QSGD)
        return State(x=x, g=comm.allreduce(s.g + QSGD.decompress(change)), old=new)


def test_a_gradient_that_is_evaluated_again_has_the_rate_of_a_stored_one(tmp_path):
    proof = certify(Marina(recomputes=True))
    assert proof.rate == pytest.approx(certify(Marina(recomputes=False)).rate, abs=1e-4)
    assert proof.exact
    assert "grad_x" in proof.save(tmp_path / "proof.py").read_text()
