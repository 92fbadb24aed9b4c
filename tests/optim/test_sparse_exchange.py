"""SparseLoCo's delayed outer step, and the gathers of SparseLoCo and DeMo when ranks fail."""

from __future__ import annotations

import numpy as np
import pytest
import torch

import dectool
from dectool import optim, sim
from dectool._studies._earlier_runs import fingerprint_earlier
from dectool.optim._engine._serialization import identity

pytestmark = pytest.mark.slow

DELAYED = optim.SparseLoCo(4, keep=2, chunk=64, lr=0.8, bits=32, delay=2)
SPARSE = [
    optim.SparseLoCo(4, keep=2, chunk=16),
    optim.SparseLoCo(4, keep=2, chunk=16, delay=2),
    optim.DeMo(keep=2, chunk=4),
]
TARGETS = np.random.default_rng(0).normal(size=(3, 8))
LR = 0.1


def run(program, *args, n=3, **options):
    return dectool.run(program, n, args=args, compute=sim.Constant(1.0), **options).values


def wrap(comm, strategy, dtype=torch.float64):
    """Return a vector, its optimizer, and a function that steps toward this rank's target."""
    x = torch.nn.Parameter(torch.zeros(8, dtype=dtype))
    optimizer = optim.DistributedOptimizer(torch.optim.SGD([x], lr=LR), comm, strategy)

    def step():
        ((x - torch.tensor(TARGETS[comm.rank], dtype=dtype)).square().sum() / 2).backward()
        optimizer.step()
        optimizer.zero_grad()

    return x, optimizer, step


def read(optimizer, field):
    return optimizer._state[field].views[0].numpy().copy()


def train(comm, strategy, steps=12):
    x, _, step = wrap(comm, strategy)
    for _ in comm.steps(steps):
        step()
    return x.tolist()


def follow_equations(strategy, steps, senders):
    """Return the models of the docstring's rule; ``senders(k)`` are the rows of a step's mean."""
    start = np.zeros(8)
    x, error = np.zeros((2, 3, 8))
    for k in range(1, steps + 1):
        x -= LR * (x - TARGETS)
        if (k + strategy.delay) % strategy.every == 0:
            error = strategy.decay * error + start - x
            q = error * (abs(error) >= np.sort(abs(error))[:, [-strategy.keep]])
            error -= q
            x = start - strategy.lr * q
            mean = q[senders(k)].mean(0)
        if k % strategy.every == 0:
            x += strategy.lr * (q - mean)
            start = start - strategy.lr * mean
    return x


def test_the_delayed_step_follows_its_equations():
    expected = follow_equations(DELAYED, 12, lambda k: [0, 1, 2])
    np.testing.assert_allclose(run(train, DELAYED), expected, atol=1e-14)


@pytest.mark.parametrize(("at", "last"), [(5.5, 2), (6.5, 6)], ids=["before", "after"])
def test_a_rank_counts_only_if_it_is_lost_after_its_message_has_arrived(at, last):
    values = run(train, DELAYED, faults=[sim.Crash(0, at)], missing="self")
    expected = follow_equations(DELAYED, 12, lambda k: [0, 1, 2] if k <= last else [1, 2])
    np.testing.assert_allclose(values[1:], expected[1:], atol=1e-14)


@pytest.mark.parametrize("strategy", SPARSE, ids=repr)
def test_survivors_train_as_a_smaller_run_without_faults(strategy):
    faults = [sim.Crash(2, at=0.5), sim.MessageLoss(0.3)]
    assert run(train, strategy, faults=faults, missing="self")[:2] == run(train, strategy, n=2)


@pytest.mark.parametrize("strategy", SPARSE, ids=repr)
def test_a_joiner_has_the_model_of_its_peers_but_not_their_errors(strategy):
    field = "delta" if isinstance(strategy, optim.DeMo) else "error"

    def program(comm):
        x, optimizer, step = wrap(comm, strategy)
        first = None
        for _ in comm.steps(12):
            if first is None and not comm.rejoining:
                first = optimizer._replica.k, read(optimizer, field), optimizer._state.get("flight")
            step()
        return first, (x.tolist() if field == "delta" else read(optimizer, "start").tolist())

    fault = sim.Crash(2, at=sim.Steps(3), restart_after=sim.Steps(3))
    firsts, models = zip(*run(program, faults=[fault], missing="self"), strict=True)
    step, error, flight = firsts[2]
    assert step in (6, 7)
    assert (flight is not None) == bool(getattr(strategy, "delay", 0))
    assert not error.any()
    assert models[0] == models[1] == models[2]


def test_a_joiner_replaces_the_message_of_its_peer_by_the_mean():
    def program(comm):
        x, optimizer, step = wrap(comm, DELAYED)
        for k in comm.steps(8):
            optimizer.param_groups[0]["lr"] = LR * (k < 6)  # no progress after the last message
            step()
        return x.tolist(), read(optimizer, "start").tolist()

    fault = sim.Crash(2, at=sim.Steps(3), restart_after=sim.Steps(3))
    values = run(program, faults=[fault], missing="self")
    assert all(model == start == values[0][1] for model, start in values)


@pytest.mark.parametrize(
    "strategy",
    [
        DELAYED,
        optim.EagerDiLoCo(3),
        optim.StreamingDiLoCo(6, fragments=2, delay=2),
        optim.PerNode(optim.EagerDiLoCo(3)),
    ],
    ids=lambda strategy: strategy.name,
)
def test_a_resume_does_not_count_the_message_that_a_joiner_has_from_its_donor(strategy, tmp_path):
    def program(comm, start, saves_at):
        x, optimizer, step = wrap(comm, strategy)
        if start:
            optim.load(tmp_path / str(start), optimizer)
        for k in comm.steps(12, start=start):
            if k == saves_at:
                optim.save(tmp_path / str(k), optimizer)
            step()
        return x.tolist()

    fault = sim.Crash(2, at=sim.Steps(3), restart_after=sim.Steps(3))
    expected = run(program, 0, 7, faults=[fault], missing="self")
    assert run(program, 7, None) == expected


def test_the_lowest_rank_is_the_donor_as_in_an_elastic_run():
    def program(comm):
        x, _, step = wrap(comm, optim.DiLoCo(4))
        models = {}
        for k in comm.steps(8):
            step()
            models[k] = x.tolist()
        return models

    models = run(program, faults=[sim.Crash(0, at=2.5, restart_after=3.0)], missing="self")
    k = min(models[0])
    assert models[0][k] == models[1][k] != models[2][k]


def test_rounding_to_half_precision_is_no_progress_in_a_delay():
    def program(comm):
        x, optimizer, step = wrap(comm, DELAYED, torch.bfloat16)
        for k in range(12):
            optimizer.param_groups[0]["lr"] = LR * (k < 2)
            step()
        start = torch.tensor(read(optimizer, "start"))
        return bool(start.any()), torch.equal(x, start.bfloat16())

    assert run(program) == [(True, True)] * 3


def test_an_exchange_in_flight_is_completed_by_a_run_that_resumes_without_a_delay(tmp_path):
    def program(comm, strategy, resumes):
        _, optimizer, step = wrap(comm, strategy)
        if resumes:
            optim.load(tmp_path, optimizer)
        for _ in range(2):
            step()
        optim.save(tmp_path, optimizer)
        return read(optimizer, "start"), "flight" in optimizer.state_dict()["distributed"]["state"]

    # Without compression, two outer steps of rate 1 add up to the mean of four local steps.
    exact = {"every": 4, "keep": 8, "chunk": 64, "bits": 32}
    assert all(flight for _, flight in run(program, optim.SparseLoCo(**exact, delay=2), False))
    for start, flight in run(program, optim.SparseLoCo(**exact), True):
        assert not flight
        np.testing.assert_allclose(start, (1 - (1 - LR) ** 4) * TARGETS.mean(0), atol=1e-14)


def learn(comm, strategy, steps):
    """Return the test loss of an MLP that is fitted to another, relative to that at the start."""
    torch.manual_seed(0)
    teacher, model = (
        torch.nn.Sequential(torch.nn.Linear(16, 32), torch.nn.Tanh(), torch.nn.Linear(32, 4))
        for _ in range(2)
    )
    test = torch.randn(512, 16)
    adam = torch.optim.Adam(model.parameters(), lr=3e-3)
    optimizer = optim.DistributedOptimizer(adam, comm, strategy, model)

    def loss(x):
        return (model(x) - teacher(x).detach()).square().mean()

    before = loss(test).item()
    generator = torch.Generator().manual_seed(comm.rank)
    for _ in range(steps):
        loss(torch.randn(16, 16, generator=generator)).backward()
        optimizer.step()
        optimizer.zero_grad()
    with optimizer.averaged():
        return loss(test).item() / before


def test_a_delay_hides_the_exchange_and_learns_as_well():
    network = sim.AlphaBeta(latency=3.0)
    blocking, delayed = (
        dectool.run(
            learn,
            3,
            args=(optim.SparseLoCo(5, keep=32, delay=delay), 150),
            compute=sim.Constant(1.0),
            network=network,
        )
        for delay in (0, 4)
    )
    assert blocking.time - delayed.time == pytest.approx(30 * 3.0, rel=1e-3)
    assert blocking.values[0] < 0.05
    assert delayed.values[0] < 1.1 * blocking.values[0]


def test_only_a_delay_that_is_set_describes_the_strategy():
    plain = optim.SparseLoCo()
    assert repr(plain).endswith("bits=2, senders=False)")
    assert repr(optim.SparseLoCo(delay=3, offload=True)).endswith("senders=False, delay=3)")
    assert identity(optim.SparseLoCo(offload=True)) == identity(plain)
    assert "delay" not in identity(plain)["fields"]
    assert identity(DELAYED)["fields"]["delay"] == 2
    # Studies of version 0.4 have this key.
    assert fingerprint_earlier([plain, optim.DeMo()]).startswith("7bb595fe9a5b49cb")
    assert fingerprint_earlier(optim.SparseLoCo(delay=3)) != fingerprint_earlier(plain)
