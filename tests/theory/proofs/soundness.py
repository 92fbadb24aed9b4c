"""Holds proofs to real runs: ``python -m tests.theory.proofs.soundness FIRST COUNT``.

Each seed draws an algorithm, graphs, constants and a problem, until there is a proof. Its Lyapunov
function, evaluated as the manual describes on the states of ``solve``, must fall at that rate.
"""

import dataclasses
import math
import sys
import warnings
from collections import Counter
from dataclasses import dataclass

import networkx as nx
import numpy as np

import dectool
from dectool import algorithms, problems, theory, topology
from dectool.algorithms import Algorithm, State
from dectool.theory.proofs._block_certificate import BlockCertificate
from dectool.theory.proofs._mixing import EXACT_MEAN

SHIPPED = """Gossip ChebyshevGossip ShiftRegisterGossip PushSum DGD ATC CTA EXTRA PGEXTRA
ExactDiffusion NIDS D2 DIGing SemiATCGradientTracking ATCGradientTracking AB PushPull ATCPushPull
PushDIGing ADDOPT SubgradientPush SGP NEARDGD DGDt DLM DecentralizedADMM SSDA MSDA Mudag OPAPC
AllReduceGD DmSGD QuasiGlobalMomentum DecentLaM LocalSGD CooperativeSGD GossipPGA SlowMo""".split()  # noqa: SIM905
SLOWEST = 0.99
"""Slower proofs are drawn again, because the limit is taken from the end of the run."""


@dataclass(frozen=True)
class Generated(Algorithm):
    """Linear methods that combine the usual ingredients, and some mistakes."""

    lr: float
    correction: str = "none"
    momentum: float = 0.0
    lookahead: float = 0.0
    extragradient: bool = False
    laziness: float = 0.0
    every: int = 1
    global_mean: bool = False
    decay: float = 0.0
    forgets_tracker: bool = False
    leaks: tuple = ((0.0,) * 3,) * 3

    def init(self, comm, x, grad):
        g = grad(x)
        y = g if self.correction == "tracking" and not self.forgets_tracker else np.zeros_like(x)
        return State(x=x, last=x, y=y, g=g, k=0)

    def mix(self, comm, s, z):
        if (s.k + 1) % self.every:
            return z
        mean = comm.allreduce(z) if self.global_mean else comm.neighbor_allreduce(z)
        return self.laziness * z + (1 - self.laziness) * mean

    def step(self, comm, s, grad):
        point = s.x + self.lookahead * (s.x - s.last)
        g = grad(point)
        if self.extragradient:
            g = grad(point - self.lr * (g + s.y))
        g = g + self.decay * point
        moved = s.x + self.momentum * (s.x - s.last)
        y = s.y
        if self.correction == "tracking":
            y = self.mix(comm, s, s.y + g - s.g)
            x = self.mix(comm, s, moved - self.lr * y)
        elif self.correction == "dual":
            half = moved - self.lr * (g + s.y)
            x = self.mix(comm, s, half)
            y = s.y + (half - x) / (2 * self.every * self.lr)
        elif self.correction == "primal-dual":  # the limit of y depends on W
            x = self.mix(comm, s, moved) - self.lr * g - (s.y - self.mix(comm, s, s.y)) / 4
            y = s.y + x - self.mix(comm, s, x)
        elif self.correction == "summed":  # the mean of y grows, without effect
            x = self.mix(comm, s, moved) - self.lr * g - (s.y - self.mix(comm, s, s.y)) / 2
            y = s.y + s.x
        else:
            x = self.mix(comm, s, moved - self.lr * g)
        x, last, y = np.stack([x, s.x, y]) + np.array(self.leaks) @ np.stack([s.x, s.last, x])
        return State(x=x, last=last, y=y, g=g, k=s.k + 1)


class Bent(problems.Problem):
    """Functions whose curvature along rotated axes switches between mu and L, sharply or not."""

    def __init__(self, rng, n, mu, L, sharp):
        super().__init__(n, (2,), "kinked" if sharp else "smooth")
        self.axes = np.linalg.qr(rng.normal(size=(n, 2, 2)))[0]
        self.centers = rng.normal(size=(n, 1, 2))
        self.slopes = mu * rng.normal(size=(n, 1, 2))
        self.width = 10 ** rng.uniform(-1.5, 0.3, (n, 1, 2))
        self.far, self.near = rng.permuted(np.tile([mu, L], (n, 1, 2, 1)), axis=-1).T.swapaxes(1, 3)
        self.curvature = problems.Curvature(L=L, L_max=L, mu=mu, mu_min=mu)
        self.sharp = sharp

    def _parts(self, X, rows):
        t = X @ self.axes[rows] - self.centers[rows]
        width = self.width[rows]
        if self.sharp:
            inner = np.clip(t, -width, width)
            return t, inner * (t - inner / 2), inner
        return t, width**2 * np.logaddexp(t / width, -t / width), width * np.tanh(t / width)

    def _values(self, X, rows):
        t, inner, _ = self._parts(X, rows)
        bend = (self.near - self.far)[rows]
        return (self.far[rows] * t**2 / 2 + bend * inner + self.slopes[rows] * t).sum(axis=-1)

    def _grads(self, X, rows):
        t, _, inner = self._parts(X, rows)
        along = self.far[rows] * t + (self.near - self.far)[rows] * inner + self.slopes[rows]
        return along @ self.axes[rows].swapaxes(1, 2)

    def _curvature(self):
        return self.curvature


def draw_graph(rng, n):
    if rng.random() < 0.15:
        return topology.exponential(n)
    if rng.random() < 0.2:
        return topology.ring(n)
    graph = nx.connected_watts_strogatz_graph(n, 2, 0.5, seed=int(rng.integers(1000)))
    graph.add_edges_from((i, j) for i in range(n) for j in range(i) if rng.random() < 0.3)
    drawn = topology.from_graph(graph)
    return drawn.lazy() if rng.random() < 0.3 else drawn


def draw_algorithm(rng, constants, graph):
    def sometimes(low, high, share=0.3):
        return float(rng.uniform(low, high)) if rng.random() < share else 0.0

    if rng.random() < 0.45:
        algorithm = algorithms.ALGORITHMS[rng.choice(SHIPPED)].for_problem(constants, graph)
        changes = {"lr": rng.uniform(0.3, 3.5), "beta": rng.uniform(0, 1)}
        scaled = {
            name: getattr(algorithm, name) * factor
            for name, factor in changes.items()
            if hasattr(algorithm, name)
        }
        return dataclasses.replace(algorithm, **scaled)
    return Generated(
        lr=rng.uniform(0.1, 1.9) / constants.L_max,
        correction=str(rng.choice(["none", "tracking", "dual", "primal-dual", "summed"])),
        momentum=sometimes(-0.2, 0.7, 0.5),
        lookahead=sometimes(0, 0.7),
        extragradient=bool(rng.random() < 0.15),
        laziness=sometimes(0, 0.6, 0.5),
        every=int(rng.choice([1, 1, 1, 2, 3])),
        global_mean=bool(rng.random() < 0.15),
        decay=sometimes(0, constants.mu_min, 0.1),
        forgets_tracker=bool(rng.random() < 0.15),
        leaks=tuple(map(tuple, (sometimes(0, 0.05, 0.2) * rng.normal(size=(3, 3))).tolist())),
    )


def draw(rng):
    """Return a proof or a refusal, and a problem and a schedule that it covers."""
    n = int(rng.integers(3, 8))
    mu = 10 ** rng.uniform(-2, 2)
    L = mu * 10 ** rng.uniform(0, 1.3)
    constants = problems.Quadratic(h=np.tile([mu, L], (n, 1)), b=np.zeros((n, 2)))
    graphs = [draw_graph(rng, n) for _ in range(3 if rng.random() < 0.3 else 1)]
    schedule = topology.Schedule(
        lambda k: graphs[k % len(graphs)], size=n, period=len(graphs), name="drawn graphs"
    )
    algorithm = draw_algorithm(rng, constants, graphs[0])
    if len(graphs) == 1 and graphs[0].is_symmetric and rng.random() < 0.3:
        proof = theory.certify(algorithm, rho=graphs[0].rho, mu=mu, L=L)
    else:
        proof = theory.certify(algorithm, topology=schedule, mu=mu, L=L)
    if proof and rng.random() < 0.2:
        return proof, proof.slowest, topology.as_schedule(proof.slowest.topology)
    return (
        proof,
        Bent(rng, n, mu, L, algorithm.oracle == "gradient" and rng.random() < 0.6),
        schedule,
    )


def evaluate_signals(certificate, k, state, problem, schedule):
    """Return the signals of step k from a real state, and the points of its gradients."""
    system = certificate.system
    step = system.period[(k - system.first_step) % len(system.period)]
    signals = np.zeros((len(step.units), problem.size, problem.dim))
    for row, name in enumerate(step.fields):
        signals[row] = state[name] / step.units[row]
    if system.centered:
        hidden = system.centered[(k - system.first_step) % len(system.period)]
        mean = signals[: len(step.fields)].mean(axis=1, keepdims=True)
        signals[: len(step.fields)] -= np.tensordot(hidden.T @ hidden, mean, 1)
    for call, mixing in enumerate(step.mixings):
        own = len(step.fields) + call
        given = np.tensordot(step.inputs[call], signals, 1)
        known = np.tensordot(step.outputs[call], signals, 1) * system.gradient_unit
        in_point = step.inputs[call, own]
        in_gradient = step.outputs[call, own] * system.gradient_unit
        if mixing is EXACT_MEAN:
            signals[own] = given.mean(axis=0)
        elif mixing is not None:
            is_own = mixing.graphs is not None and mixing.graphs.name != schedule.name
            W = (mixing.graphs if is_own else schedule).at(k).to_dense()
            if mixing.base is not None:
                powers = enumerate(mixing.polynomial.convert(kind=np.polynomial.Polynomial).coef)
                W = sum(weight * np.linalg.matrix_power(W, power) for power, weight in powers)
            signals[own] = W @ given
        elif in_point == 0:
            signals[own] = problem.grad(given, problem.ranks) / in_gradient
        elif in_gradient == 0:
            signals[own] = problem.grad_conjugate(known, problem.ranks) / in_point
        else:
            weight = -in_gradient / in_point
            signals[own] = problem.prox(known / weight, problem.ranks, weight) / in_point
    points = np.tensordot(step.inputs[step.gradient_calls], signals, 1)
    return signals, len(step.fields), points


def evaluate_on_blocks(certificate, t, state, last_gradient, mu):
    """Return V of a proof on given graphs in phase t, for curvatures from mu to 1."""
    program = certificate.program
    vectors = [*state]
    V = 0.0
    if certificate.memory:
        z, u, psi = last_gradient
        gain = (1 + mu) / 2
        spread = (1 - mu) / 2
        vectors += [z, (u - gain * z) / spread]
        V = np.sum(certificate.unknowns["weight", t] * psi) / spread**2
    for b, block in enumerate(program.blocks):
        for U in block.bases if program.bases[b][t].size else ():
            s = program.bases[b][t].T @ np.vstack(U.T @ [*vectors, 0 * state[0]])
            V += np.sum(s * (certificate.unknowns["P", t, b] @ s))
    return V


def evaluate_lyapunov(proof, problem, schedule, x0):
    """Return V before each step of a real run while it is above rounding error, and the last X."""
    certificate = proof.certificate
    system, memory = certificate.system, certificate.memory
    has_blocks = isinstance(certificate, BlockCertificate)
    period = len(certificate.program.phases.period if has_blocks else system.period)
    L = system.gradient_unit
    mu = proof.mu / L
    steps = system.first_step + period * (
        4 + math.ceil(-32 / math.log(max(proof.rate, 0.3)) / period)
    )
    states = []
    history = dectool.solve(
        proof.algorithm,
        problem,
        topology=schedule,
        steps=steps,
        x0=x0,
        record_every=1,
        optimum=False,
        check=False,
        metrics={"state": lambda X, state: states.append(state) or 0.0},
    )
    assert len(states) == steps + 1
    limits = {
        k % period: evaluate_signals(certificate, k, states[k], problem, schedule)
        for k in range(steps - period, steps)
    }

    def measure(k):
        """Return step k's signals, their number in the state, and each gradient's (y, u, psi)."""
        signals, count, points = evaluate_signals(certificate, k, states[k], problem, schedule)
        limit, _, limit_points = limits[k % period]
        gradients = []
        for point, at in zip(points, limit_points, strict=True):
            y, slope = point - at, problem.grad(at, problem.ranks)
            u = (problem.grad(point, problem.ranks) - slope) / L
            rise = problem.value(point, problem.ranks) - problem.value(at, problem.ranks)
            f = (rise - np.sum(slope * y, axis=1)) / L
            psi = (1 - mu) * f - np.sum((1 - mu) * mu * y**2 + (u - mu * y) ** 2, axis=1) / 2
            gradients.append((y, u, psi))
        return signals - limit, count, gradients

    # The eigenvectors of W - J; that of the mean has no share in a disagreement.
    varying = next((m for m in system.mixings if not m.is_scalar and m.graphs), None)
    graphs = (
        varying.graphs
        if varying and varying.graphs.period == 1 and system.reads_graph
        else schedule
    )
    values, vectors = np.linalg.eigh(graphs.at(0).to_dense() - 1 / problem.size)
    for mixing in system.mixings:
        if certificate.bands and mixing.base is not None:
            values = mixing.polynomial(values)
    bands = np.searchsorted([high for _, high in certificate.bands[:-1]], values)

    def evaluate(window, t):
        if has_blocks:
            signals, count, _ = window[-1]
            last_gradient = window[0][2][-1] if memory else None
            return evaluate_on_blocks(certificate, t, signals[:count], last_gradient, mu)
        s = np.vstack([window[0][0][: window[0][1]], *(z[count:] for z, count, _ in window[:-1])])
        psi = [value.sum() for _, _, each in window[:-1] for _, _, value in each]
        unknowns = certificate.unknowns[t]
        mean = s.mean(axis=1, keepdims=True)
        modes = vectors.T @ (s - mean)
        return (
            problem.size * np.einsum("aid,ab,bid", mean, unknowns.P, mean)
            + np.einsum("aid,iab,bid", modes, np.array(unknowns.Q)[bands], modes)
            + unknowns.weights @ psi
        )

    V = []
    measured = []
    for k in range(system.first_step, steps - period):
        measured.append(measure(k))
        if len(measured) <= memory:
            continue
        window = measured[-memory - 1 :]
        V.append(evaluate(window, (k - system.first_step) % period))
        if V[-1] < 1e-7 * V[0] or V[-1] < 1e-9:
            break
    return np.array(V), history.x


def find_worst_ratio(proof, problem, schedule, x0):
    """Return the largest factor by which the root of V falls in a step, and check the limit."""
    V, X = evaluate_lyapunov(proof, problem, schedule, x0)
    if proof.exact:
        assert np.ptp(X, axis=0).max() < 1e-8
        if proof.algorithm.uses_gradient:
            assert np.abs(problem.gradient(X[0])).max() < 1e-8 * proof.L
        else:
            assert np.allclose(X, x0.mean(axis=0), rtol=0, atol=1e-8)
    # Function values are rounded to about 1e-14, which matters once V is that small.
    return float(np.sqrt(np.max((V[1:] - 1e-13) / V[:-1], initial=0.0)))


def check(seed):
    """Raise if a run contradicts its proof; return what was drawn."""
    rng = np.random.default_rng(seed)
    refused = 0
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # of the speed of generated code
        while True:
            try:
                proof, problem, schedule = draw(rng)
            except dectool.DectoolError:  # for_problem has no values for this graph
                continue
            if proof.rate <= SLOWEST:
                break
            refused += 1
        x0 = 3 * rng.normal(size=(problem.size, problem.dim))
        if "that all ranks share" in str(proof):
            x0[:] = x0[0]
        worst = find_worst_ratio(proof, problem, schedule, x0)
    assert worst <= proof.rate, f"seed {seed}: a step contracts by {worst}, against\n{proof}"
    return Counter(
        {
            "proofs": 1,
            "draws without a proof below 0.99": refused,
            "generated": type(proof.algorithm) is Generated,
            problem.name: 1,
            "changing graphs": schedule.period > 1,
            "exact": proof.exact,
            "with memory": proof.certificate.memory > 0,
            "with bands": bool(proof.certificate.bands),
            "centered": bool(proof.certificate.system.centered),
            "periodic": len(proof.certificate.system.period) > 1,
            "on given graphs": isinstance(proof.certificate, BlockCertificate),
            "within 1% of the proved rate": 1 - worst < 1.01 * (1 - proof.rate),
        }
    )


if __name__ == "__main__":
    first, count = map(int, sys.argv[1:])
    print(dict(sum(map(check, range(first, first + count)), Counter())))
