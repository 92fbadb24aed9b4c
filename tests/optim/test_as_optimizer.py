"""AsOptimizer trains to the iterates of ``solve``; a bare algorithm says what multiplies."""

import copy
from dataclasses import dataclass

import numpy as np
import pytest
import torch
from scipy.special import huber

import dectool
from dectool import algorithms, optim, problems, topology
from dectool.algorithms import State
from dectool.errors import AdviceWarning, ArgumentTypeError, UnsupportedOperation
from dectool.optim.strategies._replay_state import ReplayState

N, STEPS = 4, 6
H, B = np.random.default_rng(0).uniform(0.5, 2.0, (2, N, 5))


@dataclass(frozen=True)
class Tracking(algorithms.Algorithm):
    lr: float

    def init(self, comm, x, grad):
        g = grad(x)
        return State(x=x, y=g, g=g)

    def step(self, comm, s, grad):
        x = comm.neighbor_allreduce(s.x - self.lr * s.y)
        g = grad(x)
        return State(x=x, y=comm.neighbor_allreduce(s.y + g - s.g), g=g)


class Model(torch.nn.Module):
    """The quadratic of a rank, in two parameters."""

    def __init__(self, dtype):
        super().__init__()
        self.first = torch.nn.Parameter(torch.zeros(3, dtype=dtype))
        self.second = torch.nn.Parameter(torch.zeros(2, dtype=dtype))

    def forward(self, rank):
        x = torch.cat([self.first, self.second]).double()
        h, b = (torch.tensor(values[rank], device=x.device) for values in (H, B))
        return (h * x * x / 2 - b * x).sum()


def train(
    comm,
    wrapper="ddp",
    strategy=optim.AsOptimizer(Tracking(0.1)),  # noqa: B008
    *,
    dtype=torch.float64,
    device="cpu",
    parts=1,
    scales=False,
    fused=False,
    clip=None,
    restart=None,
):
    """Return the weights after AdamW with a scheduler would have taken the steps."""

    def build():
        module = Model(dtype).to(device)
        optimizer = torch.optim.AdamW(module.parameters(), lr=0.5, weight_decay=0.3, fused=fused)
        if wrapper == "ddp":
            return module, optim.DistributedDataParallel(module, strategy, comm=comm), optimizer
        return module, module, optim.DistributedOptimizer(optimizer, comm, strategy, module)

    module, model, optimizer = build()
    scaler = torch.amp.GradScaler("cpu", enabled=scales)
    for step in range(STEPS):
        if step == restart:
            saved = copy.deepcopy((module.state_dict(), optimizer.state_dict()))
            module, model, optimizer = build()
            module.load_state_dict(saved[0])
            optimizer.load_state_dict(saved[1])
        optimizer.param_groups[0]["lr"] *= 0.5
        optimizer.zero_grad()
        for _ in range(parts):
            scaler.scale(model(comm.rank) / parts).backward()
        if clip:
            torch.nn.utils.clip_grad_value_(module.parameters(), clip)
        scaler.step(optimizer)
        scaler.update()
    return torch.cat([module.first, module.second]).detach().double().cpu().numpy()


def run(*arguments, options=None, **keywords):
    def program(comm):
        return train(comm, *arguments, **keywords)

    return np.array(dectool.run(program, N, backend="sim", **(options or {})).values)


def solve(problem=None):
    """Return the iterates at which the gradient of the next iteration is taken."""
    problem = problem or problems.Quadratic(h=H, b=B)
    return dectool.solve(Tracking(0.1), problem, steps=STEPS, x0=np.zeros(5), optimum=False).x


LOOPS = {
    "plain": {},
    "accumulation": {"parts": 3},
    "scaler": {"scales": True},
    "scaler and fused": {"scales": True, "fused": True},
    "resume": {"restart": 3},
}


@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.parametrize("wrapper", ["ddp", "optimizer"])
def test_a_loop_reaches_the_iterates_of_solve(wrapper, loop):
    np.testing.assert_allclose(run(wrapper, **LOOPS[loop]), solve(), atol=1e-14)


class LocalSteps(algorithms.Algorithm):
    """Changes its point and its gradients in place."""

    def init(self, comm, x, grad):
        return State(x=x)

    def step(self, comm, s, grad):
        x = s.x.copy()
        for _ in range(3):
            g = grad(x)
            g *= 0.1
            x -= g
        return State(x=comm.neighbor_allreduce(x))


@pytest.mark.filterwarnings("ignore:.*(exact only with SGD|learning rate has changed)")
@pytest.mark.parametrize(
    "strategy", [optim.AsOptimizer(LocalSteps()), LocalSteps()], ids=["as", "bare"]
)
@pytest.mark.parametrize("restart", [2, 4])
def test_a_resume_within_a_step_gets_the_original_gradients(strategy, restart):
    np.testing.assert_array_equal(run("ddp", strategy, restart=restart), run("ddp", strategy))


def test_clipping_acts_on_the_gradient():
    clipped = problems.from_functions(
        lambda x, i: np.sum(huber(0.7, H[i] * x - B[i]) / H[i]),
        range(N),
        shape=5,
        grad=lambda x, i: np.clip(H[i] * x - B[i], -0.7, 0.7),
    )
    np.testing.assert_allclose(run(clip=0.7), solve(clipped), atol=1e-14)


@pytest.mark.parametrize("restart", [None, 3])
def test_steps_below_the_precision_of_bfloat16_add_up(restart):
    np.testing.assert_allclose(run(dtype=torch.bfloat16, restart=restart), solve(), rtol=8e-3)


@pytest.mark.parametrize("wrapper", ["ddp", "optimizer"])
def test_each_node_is_one_worker_of_solve(wrapper):
    strategy = optim.PerNode(optim.AsOptimizer(Tracking(0.1)))
    nodes = problems.Quadratic(h=(H[::2] + H[1::2]) / 2, b=(B[::2] + B[1::2]) / 2)
    weights = run(wrapper, strategy, restart=3, options={"ranks_per_node": 2})
    np.testing.assert_allclose(weights, solve(nodes).repeat(2, axis=0), atol=1e-14)


def test_a_checkpoint_of_the_bare_algorithm_is_told_apart():
    def program(comm):
        x = torch.nn.Parameter(torch.zeros(1))
        bare, wrapped = (
            optim.DistributedOptimizer(torch.optim.SGD([x], lr=1.0), comm, strategy)
            for strategy in (Tracking(0.1), optim.AsOptimizer(Tracking(0.1)))
        )
        wrapped.load_state_dict(bare.state_dict())

    with pytest.warns(AdviceWarning, match=r"saved with algorithms\.Tracking.*AsOptimizer"):
        dectool.run(program, 1, backend="sim")


def test_a_checkpoint_of_rank_0_restarts_the_algorithm_with_advice(tmp_path):
    def program(comm):
        x = torch.nn.Parameter(torch.ones(1))
        strategy = optim.AsOptimizer(Tracking(0.1))
        optimizer = optim.DistributedOptimizer(torch.optim.SGD([x]), comm, strategy)
        for step in range(3):
            if step == 2:
                if comm.rank == 0:
                    torch.save(optimizer.state_dict(), tmp_path / "optimizer.pt")
                comm.barrier()
                optimizer.load_state_dict(torch.load(tmp_path / "optimizer.pt"))
            x.square().sum().backward()
            optimizer.step()

    with pytest.warns(AdviceWarning, match="Tracking restarts with init at step 2") as caught:
        dectool.run(program, 2, backend="sim")
    assert len(caught) == 1


def edit_weights(comm, edit):
    x = torch.nn.Parameter(torch.ones(3))
    strategy = optim.AsOptimizer(Tracking(0.01))
    optimizer = optim.DistributedOptimizer(torch.optim.SGD([x]), comm, strategy)
    for step in range(6):
        optimizer.zero_grad()
        x.square().sum().backward()
        optimizer.step()
        if step == 2:
            edit(x.data)


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize(
    ("edit", "category", "text"),
    [
        pytest.param(lambda x: x.fill_(-7.0), AdviceWarning, "restarts.*replaced", id="load"),
        pytest.param(lambda x: x.clamp_(max=2.0), None, "", id="no effect"),
    ],
)
def test_a_change_of_the_weights_is_reported(edit, category, text):
    if category is None:
        dectool.run(edit_weights, 2, backend="sim", args=(edit,))
        return
    with pytest.warns(category, match=text) as caught:
        dectool.run(edit_weights, 2, backend="sim", args=(edit,))
    assert len(caught) == 1


@pytest.mark.parametrize(
    ("rank", "through_data", "steps"), [(0, True, [4]), (1, False, [4]), (1, True, range(32, 48))]
)
def test_a_clamp_on_one_rank_is_refused(rank, through_data, steps):
    def program(comm):
        x = torch.nn.Parameter(torch.ones(3))
        strategy = optim.AsOptimizer(Tracking(0.001))
        optimizer = optim.DistributedOptimizer(torch.optim.SGD([x]), comm, strategy)
        for step in range(steps[-1] + 2):
            x.grad = x.detach().clone()
            optimizer.step()
            if comm.rank == rank and step in steps:
                (x.data if through_data else x.detach())[0].clamp_(max=0.5)

    with pytest.raises(UnsupportedOperation, match=r"change would be lost.*Tracking\.step"):
        dectool.run(program, 2, backend="sim")


def test_what_it_cannot_serve_is_named():
    with pytest.raises(ArgumentTypeError, match="A strategy needs no AsOptimizer"):
        optim.AsOptimizer(optim.AWC())
    with pytest.raises(UnsupportedOperation, match="Gossip only averages"):
        optim.AsOptimizer(algorithms.Gossip())


def take_a_step(comm, algorithm, options):
    x = torch.nn.Parameter(torch.ones(1))
    optimizer = optim.DistributedOptimizer(torch.optim.SGD([x], **options), comm, algorithm)
    for _ in range(2):
        x.square().sum().backward()
        optimizer.step()


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize(
    ("algorithm", "options", "advice"),
    [
        (Tracking(0.1), {"lr": 0.2}, r"learning rates of Tracking \(0.1\).*\(0.2\) multiply"),
        (algorithms.DmSGD(1.0), {"lr": 0.2, "momentum": 0.5}, r"momenta of DmSGD \(0.9\)"),
        (Tracking(0.1), {"lr": 1.0, "momentum": 0.5}, ""),
        (Tracking(1.0), {"lr": 0.2}, ""),
    ],
)
def test_a_bare_algorithm_gets_advice_if_both_have_a_rate_or_momentum(algorithm, options, advice):
    arguments = {"backend": "sim", "topology": topology.ring(2), "args": (algorithm, options)}
    if not advice:
        dectool.run(take_a_step, **arguments)
        return
    with pytest.warns(AdviceWarning, match=f"{advice}.*AsOptimizer") as caught:
        dectool.run(take_a_step, **arguments)
    assert len(caught) == 1


def test_the_warning_for_adam_names_the_remedy():
    adam = torch.optim.Adam([torch.zeros(1)])
    with pytest.warns(RuntimeWarning, match="learning rates multiply.*AsOptimizer"):
        optim.PerNode(Tracking(0.1)).check(adam)


@dataclass(frozen=True)
class Rounds(algorithms.Algorithm):
    """Takes some gradients in each step, with a rate that depends on the step."""

    lr: object
    gradients: int

    def init(self, comm, x, grad):
        return State(x=x)

    def step(self, comm, s, grad):
        x = s.x
        for _ in range(self.gradients):
            x = x - self.lr * grad(x)
        return State(x=comm.allreduce(x))


def train_in_rounds(comm, strategy, cuts, event, iterations, folder):
    """Return the weights of a loop in which something happens before some iterations."""

    def build():
        module = Model(torch.float64)
        optimizer = torch.optim.SGD(module.parameters(), lr=1.0)
        return module, optim.DistributedDataParallel(module, strategy, comm=comm), optimizer

    module, model, optimizer = build()
    for iteration in range(iterations):
        if iteration in cuts and "checkpoint" in event:
            saved = copy.deepcopy((module.state_dict(), optimizer.state_dict()))
            if event != "own checkpoint":
                torch.save(saved, folder / f"{iteration}-{comm.rank}.pt")
                comm.barrier()
                saved = torch.load(folder / f"{iteration}-0.pt")
            module, model, optimizer = build()
            module.load_state_dict(saved[0])
            optimizer.load_state_dict(saved[1])
        elif iteration in cuts and event == "new weights":
            module.load_state_dict({k: v + 1 for k, v in module.state_dict().items()})
        elif iteration in cuts:
            module.second.requires_grad_(False)
        optimizer.zero_grad()
        model(comm.rank).backward()
        optimizer.step()
    return torch.cat([module.first, module.second]).detach().numpy()


@pytest.mark.sample
@pytest.mark.parametrize("gradients", [1, 2, 3, 4, 5])
@pytest.mark.parametrize("is_bare", [False, True])
@pytest.mark.parametrize(
    "event", ["own checkpoint", "checkpoint of rank 0", "new weights", "frozen"]
)
def test_an_algorithm_keeps_its_own_step(event, is_bare, gradients, tmp_path):
    rng = np.random.default_rng(gradients)
    rounds = [1, int(rng.integers(2, 5))]
    cuts = [gradients * k for k in rounds]
    if event == "own checkpoint":  # also within a step
        cuts = rng.choice(np.arange(1, 5 * gradients), 2, replace=False).tolist()
    method = Rounds(lambda k: 0.3 / (1 + k), gradients)
    strategy = method if is_bare else optim.AsOptimizer(method)
    arguments = [strategy, cuts, event, 5 * gradients, tmp_path]
    found = dectool.run(train_in_rounds, N, args=arguments).values

    x = np.zeros(5)
    for k in range(5):
        x = x + (event == "new weights" and k in rounds)
        is_trained = (np.arange(5) < 3) | (event != "frozen" or k < rounds[0])
        X = np.tile(x, (N, 1))
        for _ in range(gradients):
            X = X - 0.3 / (1 + k) * (H * X - B) * is_trained
        x = X.mean(axis=0)
    np.testing.assert_allclose(found, [x] * N, atol=1e-14)


@pytest.mark.parametrize(("saved", "expected"), [(10, 10), (9, 10), (2, 2)])
def test_a_checkpoint_of_0_10_has_its_own_step_if_that_lags(saved, expected):
    assert ReplayState(saved).restart(10).step == expected
