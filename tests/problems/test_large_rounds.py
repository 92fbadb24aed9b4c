"""Ranks keep their own objects, and a run holds no copy of a model that nobody reads."""

import copy
import gc
import pickle
import tracemalloc

import numpy as np
import pytest
import torch
from torch import nn

import dectool
from dectool import algorithms, problems, sim, topology
from dectool._solve.execution import _equal_copies
from dectool._solve.records import _recorder, _records
from dectool._solve.records._iterate_rows import _PART, LARGE
from dectool.errors import AdviceWarning, ArgumentError, DeadlockError
from dectool.problems.torch.rounds._runner import RoundRunner
from dectool.sim._scheduler import Scheduler
from tests.problems import models, sampled_rounds
from tests.problems.test_torch_algorithm import EVEN, AdaptThenCombine, Pruned, extend

SUMS = ("consensus_error", "change")


def count_as_large(monkeypatch):
    monkeypatch.setattr(_records, "LARGE", 0)
    monkeypatch.setattr(_recorder, "LARGE", 0)


def assert_same_records(found, expected):
    assert found.status == expected.status
    np.testing.assert_equal(found.state, expected.state)
    assert [*found.records] == [*expected.records]
    for name, column in expected.records.items():
        if name in SUMS:
            np.testing.assert_allclose(found[name], column, rtol=1e-12, atol=1e-12, err_msg=name)
        elif name == "worst_rank":  # two ranks are equally far from their mean
            np.testing.assert_array_equal(*(h[name][h["alive"] > 2] for h in (found, expected)))
        else:
            np.testing.assert_array_equal(found[name], column, err_msg=name)


@pytest.mark.sample(6)
@pytest.mark.parametrize("seed", range(40))
def test_generated_rounds_equal_a_loop_also_if_ranks_wait_at_records(seed, monkeypatch):
    expected = sampled_rounds.check_against_loop(seed)
    count_as_large(monkeypatch)
    assert_same_records(sampled_rounds.check_against_loop(seed), expected)


def test_a_model_that_passes_for_unchanged_is_noticed(monkeypatch):
    monkeypatch.setattr(_equal_copies, "_view_bits", lambda array: array.reshape(-1)[:1])
    with pytest.raises(AssertionError):
        [*map(sampled_rounds.check_against_loop, range(4))]


@pytest.mark.filterwarnings("ignore:.*diverged")
@pytest.mark.parametrize(
    ("lr", "options"),
    [
        (0.1, {}),
        (0.1, {"among": [0, 2], "backend": "sim"}),
        (0.1, {"stop": {"change": 0.3}, "metrics": {"first": lambda X: X[:, 0]}}),
        (
            0.1,
            {
                "compute": EVEN,
                "backend": "sim",
                "faults": [sim.Crash(1, at=0.015, restart_after=0.02)],
                "missing": "self",
            },
        ),
        (1e200, {}),
    ],
)
@pytest.mark.parametrize("measured_rank", [None, 2])
def test_rows_are_measured_as_an_array_is(lr, options, measured_rank, monkeypatch):
    class Judged(algorithms.DGD):
        pass

    Judged.measured_rank = measured_rank
    torch.manual_seed(0)
    width = _PART // 10
    model = nn.Sequential(nn.Flatten(), nn.Linear(16, width), nn.Linear(width, models.CLASSES))
    problem = models.create_problem(model.double())

    def solve():
        first = models.solve(problem, Judged(lr / 100), steps=6, **options)
        if first.status != "completed" or "faults" in options:
            return first
        return models.solve(problem, Judged(lr / 100), steps=8, resume=first, **options)

    expected = solve()
    count_as_large(monkeypatch)
    assert_same_records(solve(), expected)


class Drifts(algorithms.Algorithm):
    """No rank waits for another, so each could take all its steps before the next one starts."""

    def init(self, comm, x, grad):
        return algorithms.State(x=x, constant=-x)

    def step(self, comm, s, grad):
        return s.replace(x=s.x + (comm.rank % 2))


class Rests(Drifts):
    def step(self, comm, s, grad):
        return s


def measure_peak(algorithm, n=8, **options):
    """Return the peak of NumPy's memory in a run, in models per rank."""
    model = nn.Linear(LARGE // n // 2 + 1, 2)
    problem = problems.Network(model, (torch.zeros(n, model.in_features), [0] * n), n=n)
    gc.collect()
    tracemalloc.start()
    try:
        dectool.solve(algorithm, problem, backend="sim", check=False, **options)
        return tracemalloc.get_traced_memory()[1] / (4 * n * problem.dim)
    finally:
        tracemalloc.stop()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "options"),
    [
        (Drifts(), {}),
        (Drifts(), {"network": sim.AlphaBeta(1e-3, 1e9), "stop": lambda record: False}),
        (Rests(), {"trace": True, "stop": lambda record: False}),  # no rank may be held back
    ],
)
def test_reports_do_not_pile_up(algorithm, options):
    short, long = (measure_peak(algorithm, steps=steps, **options) for steps in (3, 12))
    assert long < short + 0.3
    assert long < 6


class Relays(algorithms.Algorithm):
    """Rank 0 needs a message that rank 1 sends only in its next step."""

    def init(self, comm, x, grad):
        return algorithms.State(x=x)

    def step(self, comm, s, grad):
        comm.elapse(1.0 + comm.rank)
        if comm.rank == 1 and grad.step:
            comm.send(s.x, 0)
        return s.replace(x=comm.recv(1) if comm.rank == 0 and grad.step < 4 else s.x + 1)


class Polls(Relays):
    """From step 3 on, rank 0 counts the polls until the message of an idle rank arrives."""

    def step(self, comm, s, grad):
        if comm.rank == 2 and grad.step == 3:
            comm.send(s.x, 0)
        if comm.rank == 1:
            comm.send(s.x, 0, tag=1)
            comm.elapse(5.0)
        if comm.rank == 0:
            comm.recv(1, tag=1)
            request = comm.irecv(2) if grad.step == 2 else None
            while request is not None and not request.test():
                comm.elapse(0.1)
        return s.replace(x=s.x + comm.now())


@pytest.mark.parametrize("algorithm", [Relays(), Polls()])
def test_waiting_at_a_record_changes_no_time(algorithm, monkeypatch):
    options = {"x0": [0.0], "topology": topology.ring(3), "steps": 5, "check": False}
    options |= {"backend": "sim", "network": sim.AlphaBeta(0.25, 1e3)}
    expected = dectool.solve(algorithm, **options)
    count_as_large(monkeypatch)
    held = []
    hold = Scheduler.hold
    monkeypatch.setattr(Scheduler, "hold", lambda *args: held.append(1) or hold(*args))
    assert_same_records(dectool.solve(algorithm, **options), expected)
    assert held
    if type(algorithm) is Relays:
        with pytest.raises(DeadlockError, match="rank 0"):
            dectool.solve(algorithm, **options | {"steps": 4})


@pytest.fixture
def problem():
    return models.create_problem(models.create_model("batch norm"))


def test_the_state_is_built_only_for_records_and_the_end(problem, monkeypatch):
    calls = []
    for name in ("read_iterate", "read_state"):
        method = getattr(RoundRunner, name)
        monkeypatch.setattr(
            RoundRunner, name, lambda self, m=method: calls.append(m.__name__) or m(self)
        )
    models.solve(problem, AdaptThenCombine(), steps=6, record_every=3)
    assert calls.count("read_iterate") == 3 * models.N
    assert calls.count("read_state") == 2 * models.N


def test_a_common_start_exists_once_until_it_is_read(problem):
    history = models.solve(problem, steps=1)
    copied = pickle.loads(pickle.dumps(history))
    assert history._starts.strides[0] == copied._starts.strides[0] == 0
    history.x0[1] = 0.0
    assert not history.x0[1].any()
    np.testing.assert_array_equal(copied.x0, problem.initial(np.arange(models.N)))


def keep_late(name):
    def action(local):
        local.memory["round"] = local.memory.get("round", 0) + 1
        if local.memory["round"] == 3:
            KEEPERS[name](local)

    return extend(action)


KEEPERS = {
    r"local\.count, which holds a int": lambda local: setattr(local, "count", 1),
    r"local\.memory\['net'\], which holds a Tanh": lambda local: local.memory.update(net=nn.Tanh()),
    r"local\.optimizer\.peer, .* object": lambda local: setattr(local.optimizer, "peer", object()),
}


@pytest.mark.parametrize("name", KEEPERS)
def test_only_what_needs_a_kept_object_on_disk_refuses_it(problem, name, tmp_path):
    algorithm = keep_late(name)
    history = models.solve(problem, algorithm, steps=5)
    np.testing.assert_array_equal(history.x, models.solve(problem, AdaptThenCombine(), steps=5).x)
    stored = dectool.History.load(history.save(tmp_path / "history.npz"))
    problem.local_model(stored.state, 1)
    for resume in (history, stored):
        with pytest.raises(ArgumentError, match=rf"cannot resume.*{name}.*local\.memory"):
            models.solve(problem, algorithm, steps=6, resume=resume)
    steps = []
    options = {"checkpoint": tmp_path / "run.npz", "checkpoint_every": 50}
    with pytest.raises(ArgumentError, match=rf"checkpoint= cannot store {name}.*local\.memory"):
        models.solve(problem, algorithm, steps=100, on_record=steps.append, **options)
    assert len(steps) <= 3


class Counts(algorithms.TorchAlgorithm):
    """A kept object has the rank's memory and a tensor of it."""

    def setup(self, comm, local):
        local.memory["rounds"] = torch.zeros(1)
        local.client = (local.memory, local.memory["rounds"])

    def train_round(self, comm, local):
        local.batch()
        local.model[0].bias.data += 0.01
        memory, rounds = local.client
        memory["last"] = rounds.add_(1).item()


def test_kept_objects_stay_attached_in_a_timed_run(problem):
    class Alone(Counts):
        waits = False

    history = models.solve(problem, Alone(), compute=EVEN, duration=0.055, steps=None, check=False)
    assert history.state["memory"]["last"] == 5
    np.testing.assert_array_equal(history.state["memory"]["rounds"], 5)


def test_a_restart_makes_the_objects_anew(problem):
    class Gossips(Counts):
        def train_round(self, comm, local):
            super().train_round(comm, local)
            comm.neighbor_allreduce(torch.zeros(1))

    faults = [sim.Crash(2, at=0.025, restart_after=0.02)]
    history = models.solve(
        problem, Gossips(), compute=EVEN, faults=faults, missing="self", steps=12
    )
    first, _, restarted = history.state["memory"]["last"]
    assert 0 < restarted < first == 12


class MasksLast(AdaptThenCombine):
    def train_round(self, comm, local):
        super().train_round(comm, local)
        if comm.rank == comm.size - 1:
            local.model[-1].mask[0].zero_()


@pytest.mark.parametrize(
    ("metrics", "options", "unmeasured"),
    [
        ((), {}, "'objective' and 'accuracy' take"),
        ((), {"steps": 1}, "'objective' and 'accuracy' take"),
        (("objective",), {}, "so 'accuracy' takes"),
        (("accuracy",), {}, "so 'objective' takes"),
        (("objective", "accuracy"), {}, None),
        ((), {"among": [0, 1]}, None),
    ],
)
def test_the_mask_of_any_measured_rank_gives_advice(metrics, options, unmeasured):
    problem = models.create_problem(models.create_model().append(Pruned()))
    options = options | {"metrics": dict.fromkeys(metrics, lambda X: 1.0)}
    if unmeasured is None:
        models.solve(problem, MasksLast(), **options)
    else:
        with pytest.warns(AdviceWarning, match=f"differ in .*mask.*on rank 2.*{unmeasured}"):
            models.solve(problem, MasksLast(), **options)


def test_different_masks_that_a_hook_applies_give_advice(problem):
    class Hooked(AdaptThenCombine):
        def configure_optimizer(self, model):
            model[0].mask = torch.ones(models.WIDTH)
            model[0].register_forward_hook(lambda layer, _, output: output * layer.mask)
            return super().configure_optimizer(model)

        def train_round(self, comm, local):
            super().train_round(comm, local)
            local.model[0].mask[comm.rank] = 0.0

    with pytest.warns(AdviceWarning, match="mask, which affects the loss on rank 0"):
        models.solve(problem, Hooked())


def test_a_client_that_trains_a_copy_gives_advice(problem):
    class Copies(algorithms.TorchAlgorithm):
        def setup(self, comm, local):
            local.own = copy.deepcopy(local.model)

        def train_round(self, comm, local):
            local.own(local.batch()[0]).sum().backward()
            torch.optim.SGD(local.own.parameters(), 0.1).step()

    with pytest.warns(AdviceWarning, match=r"local\.model has not changed"):
        models.solve(problem, Copies(), check=False)
