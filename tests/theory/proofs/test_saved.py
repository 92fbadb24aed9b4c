"""Saved proofs hold without any package, are about the algorithm, and fail when falsified."""

import copy
import dataclasses
import functools
import itertools
import math
import re
import runpy
import subprocess
import sys
from fractions import Fraction

import numpy as np
import pytest

import dectool
from benchmarks.theory.proofs import Delayed, ProximalDiffusion, build_problem
from dectool import algorithms, compression, problems, theory, topology
from dectool.algorithms import Algorithm, State
from dectool.errors import UnsupportedOperation
from dectool.theory.proofs._exact_algebra import is_positive
from dectool.theory.proofs._fractions import find_fractions, spell
from tests.theory.proofs.methods import HeavyBall, Tracking

pytest.importorskip("clarabel", reason="needs the extra opt")
pytestmark = pytest.mark.slow


@dataclasses.dataclass(frozen=True)
class Integral(Algorithm):
    """Keeps the sum of its iterates, whose mean grows and has no effect."""

    def init(self, comm, x, grad):
        return State(x=x, total=x)

    def step(self, comm, s, grad):
        sent = s.x + s.total / 4
        x = s.x - 0.05 * grad(s.x) + (comm.neighbor_allreduce(sent) - sent) / 2
        return State(x=x, total=s.total + x)


RING = topology.ring(4)
PROBLEM = build_problem(4, 4, 1.0, 10.0)
ONE_PEER = topology.one_peer_exponential(4)
DIGRAPH = topology.random_digraph(4, 0.4, seed=1, weights="uniform_push")
UNBIASED = compression.RandomK(2, unbiased=True)
KINDS = {
    "tracking": (Tracking(), RING, PROBLEM),
    "memory": (algorithms.EXTRA(0.1), topology.ring(5), build_problem(5, 2, 1.0, 10.0)),
    "floor": (algorithms.ATC(0.05), RING, PROBLEM.with_noise(1.0)),
    "one-peer": (algorithms.DIGing(0.01), ONE_PEER, PROBLEM),
    "top-k": (algorithms.CHOCO(0.01, 0.2, "topk:0.5"), RING, PROBLEM),
}
FURTHER_KINDS = {
    "period": (algorithms.GossipPGA(0.05, period=3), RING, PROBLEM),
    "bands": (algorithms.NIDS(0.1), topology.ring(32), build_problem(32, 2, 1.0, 10.0)),
    "irrational": (HeavyBall(math.pi / 60, math.e / 9, 0.05**0.5), topology.complete(4), PROBLEM),
    "drift": (Integral(), RING, PROBLEM),
    "implicit": (algorithms.DecentralizedADMM(1.0), RING, PROBLEM),
    "one rank": (algorithms.ATC(0.1), topology.complete(1), build_problem(1, 2, 1.0, 10.0)),
    "scale": (algorithms.DIGing(2e-7), RING, build_problem(4, 2, 1e5, 1e6)),
    "mu = L": (algorithms.ATC(0.5), ONE_PEER, build_problem(4, 2, 1.0, 1.0)),
    "push-sum": (algorithms.SGP(0.03), DIGRAPH, PROBLEM),
    "unbiased": (algorithms.LEAD(0.1, 0.13, 0.04, UNBIASED), RING, PROBLEM),
    "coin": (algorithms.ProxSkip(0.1, 0.4, 0.8), RING, PROBLEM),
    "prox": (ProximalDiffusion(0.1), RING, problems.Composite(PROBLEM, problems.L1(0.1))),
    "random graph": (algorithms.DIGing(0.01), topology.random_pair(RING), PROBLEM),
    "delay": (Delayed(0.02), RING, PROBLEM),
    "only a floor": (algorithms.QSGD(0.02, UNBIASED), RING, PROBLEM),
}


ALL_KINDS = [*KINDS, *FURTHER_KINDS]


@pytest.fixture(scope="module")
def save(tmp_path_factory):
    @functools.cache
    def save(kind):
        algorithm, graphs, problem = (KINDS | FURTHER_KINDS)[kind]
        proof = theory.certify(algorithm, topology=graphs, problem=problem)
        path = proof.save(tmp_path_factory.mktemp("saved") / "proof.py")
        return proof, path, runpy.run_path(path)

    return save


def run_bare(path):
    command = [sys.executable, "-I", "-S", "-O", path]
    return subprocess.run(command, capture_output=True, text=True, timeout=60)


@pytest.mark.parametrize("kind", ALL_KINDS)
def test_a_script_checks_the_printed_claims_without_packages(save, kind):
    proof, path, script = save(kind)
    result = run_bare(path)
    assert (result.returncode, result.stderr) == (0, "")
    assert result.stdout.count("VERIFIED") == (2 if kind == "floor" else 1)
    for theorem in script["THEOREMS"]:
        value = theorem["claim"].get("rate") or theorem["claim"]["floor"]
        assert value in str(proof)
        assert value in result.stdout
    assert ("IF there is one" in result.stdout) == (bool(proof) and not proof.exact)
    assert ("Push-sum itself" in result.stdout) == (kind == "push-sum")
    assert ("subtracts" in result.stdout) == (kind == "drift")


def test_a_false_script_states_nothing_and_exits_with_1(save, tmp_path):
    path = tmp_path / "false.py"
    path.write_text(save("tracking")[1].read_text().replace('"rate": "0.95', '"rate": "0.94'))
    result = run_bare(path)
    assert result.returncode == 1
    assert result.stdout == "FAILED: V may not decrease as claimed in step 0.\n"


@pytest.mark.parametrize("kind", ALL_KINDS)
@pytest.mark.parametrize("part", ["claim", "mu", "L", "recursion"])
def test_a_falsified_theorem_fails(save, kind, part):
    proof, _, script = save(kind)
    theorems = copy.deepcopy(script["THEOREMS"])
    theorem = theorems[-1]
    if part == "recursion":
        theorem["period"][0] = re.sub(r"(\w+)' = ", r"\1' = 2*\1 + ", theorem["period"][0])
    elif part != "claim":
        theorem["class"][part] = str({"mu": proof.mu / 100, "L": proof.L * 100}[part])
    elif "floor" in theorem["claim"]:
        theorem["claim"]["floor"] = str(0.999 * proof.floor)
    else:
        theorem["claim"]["rate"] = str(proof.slowest.rate - 1e-6)
    assert script["report"](theorems, script["CERTIFICATES"]) == 1


@pytest.mark.parametrize(
    ("kind", "pattern", "replacement", "failure"),
    [
        ("tracking", r'"high": "[\d.]+"', '"high": "0.99"', "V may not decrease"),
        ("tracking", r"y' = u1\n", "y' = 1.000000000000000000001*u1\n", "cannot rest"),
        ("tracking", r"output = v1", "output = 2*v1", "cannot rest"),
        ("tracking", r'\[None, "u2", ', '[None, "u2", -', "is negative"),
        ("tracking", r'\[None, "u2", ', '[None, "v1", ', "no gradient"),
        ("tracking", r'"symmetric": True', '"symmetric": False', "not symmetric"),
        ("tracking", r"grad\(v1", "grad(w", "is invalid"),
        ("tracking", r'("symmetric": )', r'"circulant": [["0", "1"]], \1', "are unknown"),
        ("tracking", r'("exact": )', r'"steps": 10, \1', "are unknown"),
        ("tracking", r'("not verified": )', r'"remark": "", \1', "are unknown"),
        ("tracking", r"W\((x - .*y)\)", r"W(\1, 2)", "is undefined"),
        ("memory", r'"changes": False', '"changes": True', "different matrices"),
        ("floor", r'"changes": False', '"changes": True', "when W changes"),
        ("memory", r'"weights": \[', '"weights": [10**30 + ', "function values"),
        ("floor", r'"exact": False', '"exact": True', "cannot rest"),
        ("floor", r'"variance": "4"', '"variance": "4.1"', "floor is higher"),
        ("floor", r'"heterogeneity": "', '"heterogeneity": "1', "floor is higher"),
        ("floor", r'"error": (\d)', r'"error": 2 * \1', "V may not decrease"),
        ("floor", r'"floor": "[\d.]+"', '"rate": "0.99"', "has no rate"),
        ("one-peer", r"= W2\(", "= W(", "V may not decrease"),
        ("top-k", r'"error": "0.5"', '"error": "0.99"', "V may not decrease"),
        ("top-k", r'"kind": "projection"', '"kind": "contractive"', "no projection"),
        ("unbiased", '"kind": "unbiased"', '"kind": "contractive"', "not unbiased"),
        ("coin", "probability 0.4", "probability 0.3", "no distribution"),
        ("prox", r", 0.1\)", ", 0.2)", "cannot rest"),
        ("only a floor", '"common start": True', '"common start": False', "cannot rest"),
    ],
)
def test_an_edit_fails_with_its_reason(save, tmp_path, capsys, kind, pattern, replacement, failure):
    path = tmp_path / "edited.py"
    path.write_text(re.sub(pattern, replacement, save(kind)[1].read_text()))
    with pytest.raises(SystemExit, match="1"):
        runpy.run_path(path, run_name="__main__")
    assert failure in capsys.readouterr().out


@pytest.mark.parametrize(
    ("update", "P", "failure"),
    [
        ("x - 0.1*u", 20, ""),
        ("x - 0.1*q", 20, "disturb the limit"),
        ("9*x", -20, "P is not positive"),
    ],
)
def test_a_decrease_alone_proves_no_rate(save, capsys, update, P, failure):
    compressed = "q = Q(u)\n" if "q" in update else ""
    theorem = {
        "claim": {"rate": "0.99", "exact": False, "common start": False},
        "class": {
            "mu": "4",
            "L": "6",
            "ranks": 2,
            "matrices": {},
            "compressors": {"Q": {"kind": "contractive", "gain": "1", "error": "0.01"}},
        },
        "start": ["x' = x0\noutput = x0"],
        "period": [f"u = grad(x)\n{compressed}v = mean({update})\nx' = v\noutput = v"],
        "not verified": [],
    }
    step = {"P": [[[P, 0], [0, P]]], "pairs": [[None, "u", 2]], "bounds": {"q": 2}}
    status = save("tracking")[2]["report"]([theorem], [{"memory": 0, "steps": [step]}])
    assert status == bool(failure)
    assert failure in capsys.readouterr().out


@pytest.mark.parametrize(
    "kind",
    ["tracking", "one-peer", "top-k", "period", "drift", "implicit"],
)
def test_the_recursion_read_as_python_gives_the_iterates_of_solve(save, kind):
    algorithm, graphs, _ = (KINDS | FURTHER_KINDS)[kind]
    script = save(kind)[2]
    (theorem,) = script["THEOREMS"]
    x0 = np.random.default_rng(0).normal(size=(4, 4))
    h = np.linspace(1, 10, 4)
    b = np.random.default_rng(1).normal(size=(4, 4))
    values = {
        "x0": x0,
        "grad": lambda v: h * v - b,
        "solve": lambda v, c: (v + b) / (h + c),
        "mean": lambda v: v.mean(axis=0) + 0 * v,
        "Q": lambda v: v * (abs(v) > np.median(abs(v), axis=1, keepdims=True)),
    }
    for name, W in theorem["class"]["matrices"].items():
        matrix = graphs.to_dense() if "low" in W else np.array(script["read_matrix"](W, 4), float)
        values[name] = matrix.dot
    for text in itertools.islice(theorem["start"] + 9 * theorem["period"], 9):
        state = {}
        for line in text.strip().splitlines():
            name, expression = line.strip().split(" = ")
            target = state if name.endswith("'") else values
            target[name.rstrip("'")] = eval(expression, values) + 0 * x0
        values |= state
    problem = problems.Quadratic(h=np.tile(h, (4, 1)), b=b)
    history = dectool.solve(algorithm, problem, topology=graphs, x0=x0, steps=8)
    np.testing.assert_allclose(values["output"], history.state["x"], atol=1e-12)


def test_a_missing_or_false_proof_is_refused_and_the_file_stays(save, tmp_path):
    path = tmp_path / "proof.py"
    path.write_text("earlier")
    with pytest.raises(UnsupportedOperation, match=r"there is none \(diverges"):
        theory.certify(algorithms.ATC(1.0), rho=0.5, mu=1, L=10).save(path)
    with pytest.raises(UnsupportedOperation, match="in exact arithmetic, V may not decrease"):
        dataclasses.replace(save("tracking")[0], mu=0.9).save(path)
    assert [file.read_text() for file in tmp_path.iterdir()] == ["earlier"]


def test_definiteness_is_decided_far_below_the_precision_of_floats():
    rng = np.random.default_rng(0)
    for size in range(2, 12):
        factor = rng.integers(1, 99, (size, size - 1)).astype(object) * Fraction(1, 7)
        singular = factor @ factor.T
        assert not is_positive(singular.tolist())
        assert is_positive((singular + np.eye(size, dtype=object) * Fraction(1, 10**25)).tolist())


def test_irrational_coefficients_keep_their_identities():
    for a, b in np.random.default_rng(0).uniform(size=(20, 2)).tolist():
        exact = find_fractions([1 - b, a * (1 - b), -a * b, 1 / 3], hints=[a, b])
        assert exact[a * (1 - b)] - exact[-a * b] == exact[a]
        assert exact[1 / 3] == Fraction(1, 3)
        assert all(Fraction(spell(number)) == number for number in exact.values())
