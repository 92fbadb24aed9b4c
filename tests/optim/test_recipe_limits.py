"""With a script's weight decay and warm-up, a class converges to the regularized optimum."""

import copy
import inspect
from dataclasses import dataclass
from functools import partial

import numpy as np
import pytest
import torch

import dectool
from dectool import algorithms, optim, topology
from dectool.algorithms import Algorithm, State
from dectool.errors import ArgumentError, DectoolError, UnsupportedOperation

N, DECAY = 3, 0.5
TARGETS = np.array([[0.9, -0.8], [1.0, -1.0], [1.1, -1.2]])
"""Rank i has the loss |x - TARGETS[i]|² / 2."""
OPTIMUM = TARGETS.mean(axis=0) / (1 + DECAY)


def train(comm, strategy, kind="AdamW", start=1.0, steps=150, lr=0.1, resume=None, decay=DECAY):
    """Return the weights after a run whose rate rises from ``start * lr`` in five steps."""

    def build():
        x = torch.nn.Parameter(torch.zeros(2, dtype=torch.float64))
        inner = getattr(torch.optim, kind)([x], lr=lr, weight_decay=decay)
        return x, inner, optim.DistributedOptimizer(inner, comm, strategy)

    x, inner, optimizer = build()
    for step in range(steps):
        if step == resume:
            weights, saved = copy.deepcopy((x.data, optimizer.state_dict()))
            x, inner, optimizer = build()
            x.data.copy_(weights)
            optimizer.load_state_dict(saved)
        inner.param_groups[0]["lr"] = lr * min(1.0, start + step / 5)
        x.grad = x.detach() - torch.tensor(TARGETS[comm.rank])
        optimizer.step()
    return x.detach().numpy()


def run(create, graph=None, **options):
    program = partial(train, strategy=optim.AsOptimizer(create), **options)
    graph = graph or topology.ring(N).lazy()
    return np.array(dectool.run(program, backend="sim", topology=graph).values)


def is_taken(kind):
    try:
        optim.AsOptimizer(kind)
    except DectoolError:
        return False
    return True


BUILT_IN = {
    name: kind
    for name in algorithms.__all__
    if inspect.isclass(kind := getattr(algorithms, name))
    and issubclass(kind, Algorithm)
    and not inspect.isabstract(kind)
    and is_taken(kind)
}


def check_built_in(name, kind, start):
    create, expected, options = BUILT_IN[name], OPTIMUM, {}
    if name in ("DmSGD", "QuasiGlobalMomentum", "DecentLaM") and kind == "AdamW":
        # The momentum multiplies the gradients by 1 / (1 - β), but not a decoupled decay.
        expected = TARGETS.mean(axis=0) / (1 + DECAY * (1 - 0.9))
    elif name in ("OneBitAdam", "QAdam") and kind == "AdamW":
        # AdamW minimizes subject to |x| <= 1 / λ (Xie & Li, 2024).
        create, expected, options = (
            partial(create, warmup=200, beta2=0.9),
            [0.5, -0.5],
            {"decay": 2},
        )
    elif name == "DGC" and kind == "AdamW":
        create = partial(create, momentum=0.0)  # its gain depends on what the compressor keeps
    graph = topology.path(N) if "Relay" in name else None
    found = run(create, graph, kind=kind, start=start, **options)
    np.testing.assert_allclose(found.mean(axis=0), expected, atol=0.05)


@pytest.mark.slow
@pytest.mark.parametrize("start", [1.0, 0.0])
@pytest.mark.parametrize("kind", ["SGD", "AdamW"])
@pytest.mark.parametrize("name", BUILT_IN)
def test_every_built_in_algorithm_reaches_the_regularized_optimum(name, kind, start):
    check_built_in(name, kind, start)


@pytest.mark.parametrize("name", ["EXTRA", "SGP", "QuasiGlobalMomentum", "OPAPC", "ADPSGD"])
def test_adamw_with_a_warm_up_reaches_the_regularized_optimum(name):
    check_built_in(name, "AdamW", 0.0)


def test_only_a_class_with_the_same_step_inherits_decays():
    class Named(algorithms.EXTRA):
        pass

    class OwnStep:
        def step(self, comm, s, grad):
            return s

    class Mixed(OwnStep, algorithms.EXTRA):
        pass

    class Overridden(algorithms.DGD):
        step = OwnStep.step

    assert [kind.decays for kind in (Named, Mixed, Overridden)] == ["gradient", None, None]
    assert {kind.decays for kind in BUILT_IN.values()} == {"gradient", "x"}


@pytest.mark.slow
@pytest.mark.parametrize("base", [algorithms.ExactDiffusion, algorithms.SGP, algorithms.DIGing])
def test_the_trial_finds_what_a_built_in_class_declares(base):
    class Own(base):
        def step(self, comm, s, grad):
            return super().step(comm, s, grad)

    np.testing.assert_array_equal(run(Own, steps=5), run(base, steps=5))


@dataclass(frozen=True)
class Signs(Algorithm):
    """Recomputes x, and is not linear in the gradient."""

    lr: float

    def init(self, comm, x, grad):
        return State(x=x, z=x)

    def step(self, comm, s, grad):
        z = s.z - self.lr * np.sign(grad(s.x))
        return State(x=z, z=z)


class NeedsPeers(Signs):
    def step(self, comm, s, grad):
        return s.replace(x=s.x - self.lr * grad(s.x) * (1 / (comm.size - 1)))


@pytest.mark.parametrize("kind", [Signs, NeedsPeers])
def test_a_class_that_the_trial_cannot_judge_must_declare(kind):
    with pytest.raises(UnsupportedOperation, match='declare decays = "gradient"'):
        run(kind, steps=2)
    declared = type("Declared", (kind,), {"decays": "gradient"})
    np.testing.assert_array_equal(run(declared, steps=9), run(kind, steps=9, kind="SGD"))
    with pytest.raises(ArgumentError, match="decays='z'"):
        run(type("Wrong", (kind,), {"decays": "z"}), steps=2)


@dataclass(frozen=True)
class Divides(Algorithm):
    """Gradient descent with a needless division by its learning rate."""

    lr: float
    how: str = "array"

    def init(self, comm, x, grad):
        return State(x=x, m=x / self.lr if self.how == "init" else 0 * x, best=np.inf)

    def step(self, comm, s, grad):
        if self.how == "skips" and not self.lr:
            return s
        factor = self.lr / self.lr if self.how == "number" else 1
        x = s.x - self.lr * grad(s.x)
        m = np.divide(factor * (s.x - x), self.lr, out=s.m if self.how == "in place" else None)
        return s.replace(x=s.x - self.lr * m, m=m)


@pytest.mark.parametrize("resume", [None, 1, 2])
@pytest.mark.parametrize("how", ["array", "number", "skips"])
def test_a_step_that_divides_by_a_rate_of_zero_is_discarded(how, resume):
    found = run(partial(Divides, how=how), kind="SGD", start=0.0, steps=6, resume=resume)
    x = 0 * TARGETS
    for lr in (0.0, 0.0, 0.02, 0.04, 0.06, 0.08):
        x = x - lr * ((1 + DECAY) * x - TARGETS)
    np.testing.assert_allclose(found, x, atol=1e-15)


@pytest.mark.parametrize("how", ["init", "in place"])
def test_a_division_that_cannot_be_discarded_is_refused(how):
    with pytest.raises(UnsupportedOperation, match="divides by a learning rate of 0"):
        run(partial(Divides, how=how), kind="SGD", start=0.0, steps=2)


@pytest.mark.parametrize("resume", [None, 0, 1, 3])
def test_init_runs_with_the_first_rate_and_may_open_a_window(resume):
    rates = []

    @dataclass(frozen=True)
    class InWindow(Algorithm):
        lr: float

        def init(self, comm, x, grad):
            rates.append(self.lr)
            comm.window(x, "own")
            return State(x=x)

        def step(self, comm, s, grad):
            window = comm.windows["own"]
            g = grad(s.x)
            window.set(window.value - self.lr * g)
            return State(x=window.value)

    found = run(InWindow, kind="SGD", start=0.5, steps=5, resume=resume)
    assert resume or rates == [0.05] * N
    np.testing.assert_allclose(found, run(Divides, kind="SGD", start=0.5, steps=5), atol=1e-15)
