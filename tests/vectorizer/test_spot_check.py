"""The spot check finds steps that batched values get wrong, and leaves no trace of itself."""

import gc
import logging
import math
import subprocess
import sys
import textwrap
import time
import warnings
import weakref
from collections import deque
from dataclasses import dataclass
from functools import cache
from itertools import count
from typing import Any

import numpy as np
import pytest

import dectool
from dectool import compression, problems, sim, theory, topology
from dectool._batched._graph_breaks import Mismatch
from dectool._studies._joint_run import JointRun
from dectool._vectorizer._spot_check import SpotCheck
from dectool._vectorizer._tape import Tape
from dectool.algorithms import Algorithm, State
from dectool.errors import AdviceWarning, ArgumentError
from dectool.theory._stepper import Stepper
from tests.solving import same_records


@dataclass(frozen=True)
class Scaled(Algorithm):
    """DGD with a gradient that a function of the communicator, x and the step may scale."""

    scale: Any
    lr: float = 0.002

    def init(self, comm, x, grad):
        return State(x=x)

    def step(self, comm, s, grad):
        factor = self.scale(comm, s.x, grad.step)
        return State(x=comm.neighbor_allreduce(s.x) - self.lr * factor * grad(s.x))


def solve(scale, n=12, **options):
    algorithm = scale if isinstance(scale, Algorithm) else Scaled(scale)
    options = {"steps": 6, "x0": np.random.default_rng(n).normal(size=(n, 3))} | options
    problem = problems.Quadratic.random(n, 3, seed=0)
    return dectool.solve(algorithm, problem, topology=topology.ring(n), **options)


def solve_as_on_sim(scale, n=12, **options):
    """Return the ``about`` of the default backend, whose records must be those of "sim"."""
    found = solve(scale, n, **options)
    with pytest.MonkeyPatch.context() as patch:  # "sim" may run all ranks at once too
        patch.setattr("dectool._solve.execution._execute.is_stateless", is_never)
        expected = solve(scale, n, backend="sim", **options)
    assert expected.about["execution"] == "per rank"
    assert found.x.tobytes() == expected.x.tobytes()
    same_records(found, expected)
    return found.about


def is_never(code):
    return False


def count_axes(comm, x, k):
    """Return 2, but 1 on batched values, which ``resize`` does not change."""
    y = x.copy()
    y.resize((1, len(y)), refcheck=False)
    return y.ndim


class Options:
    def __init__(self, rank):
        self.boost = rank

    def clip(self, a):
        a = a if a.flags.writeable else a.copy()
        a[0] = 0.0


class Budget(list):
    left = 1


def create_budget(rank):
    budget = Budget([rank])
    budget.left = 2
    return budget


def clip_in_place(comm, x, k):
    mask = np.ones(2)
    comm.per_rank(Options).clip(mask)
    return mask.sum()


def find_nan(comm, x, k):
    seen = comm.per_rank(lambda i: [0.0] * (1 + i % 2))
    seen.append(missing := x[0] * np.nan)
    return 1 + seen.count(missing)


UNGUARDED = {
    "resize": count_axes,
    "dir": lambda comm, x, k: 1 + ("boost" in dir(comm.per_rank(Options))),
    "an attribute of a list": lambda comm, x, k: comm.per_rank(create_budget).left,
    "a copy if read-only": clip_in_place,
    "the identity of a NaN": find_nan,
    "a docstring": lambda comm, x, k: 1 + ("rank" in x.__doc__[:30]),
}


@pytest.mark.parametrize("scale", UNGUARDED.values(), ids=UNGUARDED)
def test_a_step_that_no_guard_declines_gets_the_result_of_sim(scale, monkeypatch):
    about = solve_as_on_sim(scale)
    assert "spot check (rank 11, step 0: state['x'] has other values" in about["fallback"]
    assert "checked" not in about
    right = solve(scale).x
    monkeypatch.setattr(SpotCheck, "_repeat", lambda *_: None)
    assert not np.array_equal(solve(scale).x, right)


@dataclass(frozen=True)
class Keeps(Algorithm):
    create: Any

    def init(self, comm, x, grad):
        return State(x=x, kept=None)

    def step(self, comm, s, grad):
        return State(x=s.x, kept=self.create(comm, s.x, grad.step))


@pytest.mark.parametrize(
    ("create", "finding"),
    [
        (lambda *args: np.zeros(count_axes(*args)), "another type or shape"),
        (lambda *args: 0 if count_axes(*args) == 2 else 0.0, "another type or shape"),
        (
            lambda *args: np.zeros(1, "f4" if count_axes(*args) == 2 else "i4"),
            "another type or shape",
        ),
        (lambda *args: np.zeros(1) * (count_axes(*args) - 1.5), "other values"),
        (lambda *args: np.ones(1) + 2.0**-52 * (count_axes(*args) == 2), "other values"),
    ],
    ids=["shape", "type", "dtype", "sign of zero", "last bit"],
)
def test_bits_types_and_shapes_count(create, finding):
    assert f"state['kept'] has {finding}" in solve(Keeps(create)).about["fallback"]


@pytest.mark.parametrize("period", [2, 3, 5, 10, 20, 40])
def test_a_periodic_fault_is_found_and_the_earlier_records_are_dropped(period):
    def scale(comm, x, k):
        return count_axes(comm, x, k) if (k + 1) % period == 0 else 1

    assert "spot check" in solve_as_on_sim(scale, steps=41)["fallback"]


def late(comm, x, k):
    return count_axes(comm, x, k) if k > 5 else 1


def test_the_checkpoint_of_a_failed_attempt_is_replaced(tmp_path):
    path = tmp_path / "run.npz"
    history = solve(late, steps=14, checkpoint=path, checkpoint_every=2)
    assert "step 11" in history.about["fallback"]
    assert [*tmp_path.iterdir()] == [path]
    same_records(dectool.History.load(path), solve(late, steps=14, backend="sim"))


def test_a_resumed_run_is_checked():
    first = solve(late, steps=5)
    assert first.about["checked"] is True
    resumed = solve(late, steps=9, resume=first, x0=None)
    assert "step 6" in resumed.about["fallback"]
    assert resumed.x.tobytes() == solve(late, steps=9, backend="sim").x.tobytes()


@pytest.mark.parametrize(
    "options",
    [
        {"channel": lambda x, source, dest, step: 0.99 * x},
        {"faults": [sim.MessageLoss(0.3)], "missing": "self"},
    ],
    ids=["channel", "lost messages"],
)
def test_imperfect_messages_are_checked(options):
    assert solve_as_on_sim(lambda comm, x, k: 1, **options)["checked"]
    assert "spot check" in solve_as_on_sim(count_axes, **options)["fallback"]


def test_a_joint_study_drops_its_records(monkeypatch):
    def scale(comm, x, k):  # the first member runs alone, and has no such iterates
        return np.where(x[0] > 20, count_axes(comm, x, k), 1.0) * (k > 130)

    kept = []
    run = JointRun.run

    def note(joint):
        with pytest.raises(Mismatch):
            run(joint)
        kept.append({len(records.rows) for records in joint.records})

    def compare(**options):
        problem = problems.Quadratic.random(6, 3, seed=0)
        runs = dectool.compare(
            [Scaled(scale)],
            problem,
            topologies=[topology.ring(6)],
            x0=lambda seed: np.full((6, 3), 1000.0 * seed),
            seeds=4,
            steps=400,
            processes=1,
            **options,
        )
        return [run.records["objective"].tolist() for run in runs]

    expected = compare(backend="sim")
    monkeypatch.setattr(JointRun, "run", note)
    assert compare() == expected
    assert kept == [{0}]


class Constant(Scaled):
    def step(self, comm, s, grad):
        factor = self.scale(comm, s.x, None)
        return State(x=comm.neighbor_allreduce(s.x) - self.lr * factor * grad(s.x))


def test_theory_is_checked():
    problem = problems.Quadratic.random(12, 2, seed=0)
    roles = np.arange(12) == 2

    def rate(scale):
        return theory.rate(Constant(scale), problem, topology.ring(12))

    def rare(factor):
        return lambda comm, x, k: np.where(comm.per_rank(lambda i: roles[i]), factor(comm, x, k), 1)

    assert rate(count_axes) == pytest.approx(rate(lambda *_: 2), abs=1e-12)
    assert rate(rare(count_axes)) == pytest.approx(rate(rare(lambda *_: 2)), abs=1e-12)


def test_theory_raises_if_it_has_relied_on_unchecked_steps():
    def program(comm):
        problem = problems.Quadratic.random(4, 3, seed=0)
        schedule = topology.as_schedule(comm.topology)
        stepper = Stepper(comm, Scaled(late), schedule, lambda c: problems.Oracle(c, problem))
        state = stepper.init(np.ones((4, 3)))
        for k in range(12):
            state = stepper.step(state, k)

    with pytest.raises(ArgumentError, match=r"spot check.*has relied on"):
        dectool.run(program, topology=topology.ring(4), backend="stacked")


# -- rare roles ----------------------------------------------------------------------------------


class Agent:
    def __init__(self, rank, attacks):
        self.rank = rank
        self.attacks = attacks


def find_roles(attackers):
    """Return ways to tell whether a rank of 48 is among some."""
    flags = np.isin(np.arange(48), attackers)
    gains = flags.astype(float).tolist()
    records = {i: {"rank": i, "gain": gains[i]} for i in range(48)}
    by_step = np.tile(flags, (50, 1))
    return {
        "array": lambda comm, k: flags[comm.rank],
        "list": lambda comm, k: gains[comm.rank],
        "records": lambda comm, k: records[comm.rank]["gain"],
        "by step": lambda comm, k: by_step[k, comm.rank],
        "per_rank": lambda comm, k: comm.per_rank(lambda i: float(i in attackers)),
        "objects": lambda comm, k: comm.per_rank(lambda i: Agent(i, gains[i])).attacks,
        "isin": lambda comm, k: np.isin(comm.rank, attackers),
    }


@pytest.mark.parametrize("attackers", [1, 2])
@pytest.mark.parametrize("way", find_roles([]))
@pytest.mark.parametrize("runs", [2, pytest.param(20, marks=pytest.mark.slow)])
def test_a_fault_of_a_rare_role_is_found(way, attackers, runs):
    for seed in range(runs):
        chosen = np.random.default_rng(seed).choice(48, attackers, replace=False).tolist()
        is_attacker = find_roles(chosen)[way]
        start = 10 * (seed % 2)

        def scale(comm, x, k, is_attacker=is_attacker, start=start):
            return 1 + is_attacker(comm, k) * count_axes(comm, x, k) * (k >= start)

        assert "spot check" in solve(scale, 48, steps=13).about["fallback"]


@pytest.mark.usefixtures("_always_groups")
@pytest.mark.parametrize("rank", [1, 30])
def test_each_group_of_a_branch_is_checked(rank):
    def scale(comm, x, k, factor=count_axes):
        if comm.rng("noise").normal() > -9 and comm.rank == rank and k == 11:
            return factor(comm, x, k)
        return 1

    assert f"rank {rank}, step 11" in solve_as_on_sim(scale, 48, steps=13)["fallback"]
    assert solve_as_on_sim(lambda *args: scale(*args, lambda *_: 2), 48, steps=13)["checked"]


# -- right steps, and what they see --------------------------------------------------------------


class Memory:
    __slots__ = ("last", "rng")


@dataclass(frozen=True)
class Natural(Algorithm):
    """Has aliases, an own object, streams, a compressor and a request."""

    overlaps: bool

    def init(self, comm, x, grad):
        request = comm.ineighbor_allreduce(x) if self.overlaps else None
        return State(x=x, same=x, window=deque(maxlen=2), rng=comm.rng("a"), request=request)

    def step(self, comm, s, grad):
        import scipy.special

        memory = Memory()
        memory.last = s.request.wait() if self.overlaps else s.same
        s.window.append(grad(s.x, grad.sample()) + s.rng.normal() + comm.rng("a").normal())
        s.x[0] += scipy.special.expit(s.x[1]) * comm.rng("b", shared=True).random()
        x = (
            comm.neighbor_allreduce(memory.last, compressor=compression.get("topk:0.7"))
            - 0.01 * s.window[0]
        )
        request = comm.ineighbor_allreduce(x) if self.overlaps else None
        return s.replace(x=x, same=x, request=request)


@pytest.fixture
def repeated(monkeypatch):
    """The rank and the call of each repetition."""
    calls = []
    repeat = Tape.repeat

    def note(tape, method, when):
        calls.append((tape.rank, when))
        repeat(tape, method, when)

    monkeypatch.setattr(Tape, "repeat", note)
    return calls


@pytest.mark.parametrize("overlaps", [False, True])
def test_a_right_step_passes(overlaps, repeated):
    about = solve(Natural(overlaps), steps=13).about
    assert (about["execution"], about["checked"]) == ("batched", True), about
    assert repeated[-1][1] == ("step 2" if overlaps else "step 12")


def test_words_that_only_resemble_an_effect_leave_a_step_checked():
    def draw(comm):
        mask = np.ones(1)
        mask.setflags(write=False)
        return mask.flags.writeable + comm.rng("input").random()

    assert solve_as_on_sim(lambda comm, x, k: draw(comm))["checked"]


def test_a_step_with_pytorch_is_checked():
    torch = pytest.importorskip("torch")
    weights = torch.arange(3.0)

    def scale(comm, x, k):
        return comm.per_rank(lambda i: (weights * i).softmax(0)[0].item())

    assert solve_as_on_sim(scale)["checked"]
    assert "spot check" in solve(lambda *args: scale(*args) * count_axes(*args)).about["fallback"]


@pytest.mark.parametrize(("n", "steps", "calls"), [(8, 13, 11), (500, 13, 11), (8, 1300, 20)])
def test_the_repetitions_grow_only_with_the_logarithm_of_the_steps(n, steps, calls, repeated):
    solve(lambda comm, x, k: 1, n, steps=steps)
    assert len(repeated) == calls


def test_prints_warnings_and_changes_show_one_call_for_each_step(capsys):
    log = []
    counts = {"steps": 0}

    def scale(comm, x, k):
        print("step", k)
        print("note", file=sys.stderr)
        warnings.warn("a warning", stacklevel=1)
        log.append(k)
        counts[k] = len(log)
        return len(log)

    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        warnings.simplefilter("ignore", AdviceWarning)
        assert solve(scale, steps=13).about["checked"]
    assert capsys.readouterr() == ("".join(f"step {k}\n" for k in range(13)), "note\n" * 13)
    assert len(caught) == 13
    assert log == [*range(13)]
    assert counts == {"steps": 0} | {k: k + 1 for k in range(13)}


def test_a_warning_that_python_shows_once_stays_so():
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("default")
        solve(lambda comm, x, k: warnings.warn("a warning", stacklevel=1) or 1, steps=13)
    assert len(caught) == 1


@pytest.mark.filterwarnings("ignore::dectool.errors.AdviceWarning")
def test_code_with_other_effects_is_not_repeated(tmp_path, repeated):
    path = str(tmp_path / "log")
    handler = logging.NullHandler()
    tick = count().__next__
    square = cache(math.sqrt)
    buffer = bytearray()

    def write(k):
        with open(path, "a") as file:
            file.write("x")

    def import_os(k):
        import os

        os.getpid()

    visits = np.zeros(9)

    def visit(k):
        np.add.at(visits, k, 1)

    effects = [
        write,
        visit,
        import_os,
        handler.handle,
        square,
        buffer.append,
        lambda k: np.save(path, k),
    ]
    for effect in [*effects, lambda k: tick()]:
        about = solve(lambda comm, x, k, effect=effect: (effect(k), 1)[1]).about
        assert not about.get("checked")
    assert repeated == []


def import_clock():
    import datetime

    return datetime.datetime.now()


LOGGER = logging.getLogger("a step")
ADAPTER = logging.LoggerAdapter(LOGGER)


@pytest.mark.parametrize(
    ("effect", "logs"),
    [
        (lambda k: LOGGER.info("step %d", k), True),
        (lambda k: logging.getLogger("a step").info("step %d", k), True),
        (lambda k: ADAPTER.info("step %d", k), True),
        (lambda k, info=LOGGER.info: info("step %d", k), True),
        (lambda k: time.perf_counter(), False),
        (lambda k, clock=time.monotonic: clock(), False),
        (lambda k: import_clock(), False),
    ],
)
def test_logs_and_clocks_leave_the_check_on(effect, logs, caplog):
    caplog.set_level(logging.INFO, "a step")
    assert solve(lambda comm, x, k: (effect(k), 1)[1]).about["checked"]
    assert caplog.messages == [f"step {k}" for k in range(6) if logs]
    about = solve(lambda comm, x, k: (effect(k), count_axes(comm, x, k))[1]).about
    assert "spot check" in about["fallback"]


class Timed(Scaled):
    def init(self, comm, x, grad):
        return State(x=x, seconds=0.0)

    def step(self, comm, s, grad):
        start = time.perf_counter()
        x = Scaled.step(self, comm, s, grad).x
        return State(x=x, seconds=s.seconds + time.perf_counter() - start)


def test_a_time_in_the_state_is_no_fault():
    about = solve(Timed(lambda *_: 1)).about
    assert (about["execution"], about["checked"]) == ("batched", True)
    assert "spot check" in solve(Timed(count_axes)).about["fallback"]


def test_the_last_step_is_checked_also_after_a_resume():
    def scale(comm, x, k):
        return count_axes(comm, x, k) if k >= 20 else 1

    assert "step 23" in solve_as_on_sim(scale, steps=24)["fallback"]
    resumed = solve(scale, steps=24, x0=None, resume=solve(scale, steps=13))
    assert "step 23" in resumed.about["fallback"]


def test_nothing_outlives_the_run_without_the_garbage_collector(monkeypatch):
    tapes = []
    start = Tape.start
    monkeypatch.setattr(Tape, "start", lambda t, *a: tapes.append(weakref.ref(t)) or start(t, *a))
    gc.disable()
    try:
        history = solve(Natural(overlaps=True), steps=2)
        assert history.about["checked"]
        assert {tape() for tape in tapes} == {None}
    finally:
        gc.enable()


# -- guards that hold without the check ----------------------------------------------------------


def share_a_deque(comm, x, k):
    table = comm.per_rank(lambda i: {"rank": i})
    table["seen"] = deque()
    table["seen"].append(1)
    return len(table["seen"])


def alias_a_list(comm, x, k):
    table = comm.per_rank(lambda i: {"rank": i})
    table["seen"] = seen = []
    seen.append(1)
    return 1 + len(table["seen"])


def draw_in_a_callback(comm, x, k):
    rng = comm.rng("a", shared=True)
    return np.piecewise(x, [x > -9], [lambda t: rng.random(t.shape)])


def write_to_a_local(create, write, read):
    def scale(comm, x, k):
        local = create()
        comm.per_rank(lambda i: write(local, i))
        return 1 + read(local)

    return scale


def assign_a_local(comm, x, k):
    chosen = 0

    def choose(rank):
        nonlocal chosen
        chosen = rank

    comm.per_rank(choose)
    return chosen


def update_a_weight(comm, x, k):
    weight = alias = comm.neighbor_allreduce(np.ones(()))
    weight += 1
    return alias


def average_a_tensor(comm, x, k):
    import torch

    return 1 + isinstance(comm.allreduce(torch.ones(1)), torch.Tensor)


GUARDED = {
    "a deque in a table": share_a_deque,
    "an alias of a list": alias_a_list,
    "a callback": draw_in_a_callback,
    "a local array": write_to_a_local(lambda: np.zeros(12), lambda a, i: np.put(a, i, 1), sum),
    "a local list": write_to_a_local(list, list.append, len),
    "a local set": write_to_a_local(set, set.add, len),
    "a nonlocal": assign_a_local,
    "an array without axes": update_a_weight,
    "a tensor": average_a_tensor,
}


@pytest.fixture
def _unchecked(monkeypatch):
    monkeypatch.setattr(SpotCheck, "is_due", lambda *_: False)


@pytest.mark.usefixtures("_unchecked")
@pytest.mark.parametrize("scale", GUARDED.values(), ids=GUARDED)
def test_a_guard_declines_what_all_ranks_would_share(scale):
    assert solve_as_on_sim(scale, steps=2)["fallback"]


@pytest.mark.usefixtures("_unchecked")
def test_per_rank_may_read_the_variables_of_the_step():
    def scale(comm, x, k):
        order = comm.rng("order", shared=True).permutation(comm.size)
        parts = [np.full(3, 0.1 * rank) for rank in order]
        return comm.per_rank(lambda i: parts[order[i]])

    assert solve_as_on_sim(scale)["execution"] == "batched"


@pytest.mark.usefixtures("_unchecked")
@pytest.mark.parametrize("axis", [0, 1])
def test_an_error_on_one_edge_reaches_only_the_handler_of_its_rank(axis):
    def count_overflows(comm, x, k):
        rows = comm.neighbor_allgather(x * np.where(comm.rank == 0, 1e200, 1.0))
        try:
            with np.errstate(over="raise"):
                np.linalg.norm(rows, axis=axis)
        except FloatingPointError:
            return 1
        return 0

    options = {"topology": topology.path(8), "x0": np.ones(2), "steps": 1}
    kept = dectool.solve(Keeps(count_overflows), **options).state["kept"]
    assert kept.tolist() == [0, 1, 0, 0, 0, 0, 0, 0]


@pytest.mark.usefixtures("_unchecked")
def test_complex_scalars_round_as_on_one_rank():
    def scale(comm, x, k):
        z = x * (0.3 + 0.7j) + 1j * x[::-1]
        return abs(z[0] * z[1]) + abs(z[2])

    assert solve_as_on_sim(scale, 48, steps=20)["execution"] == "batched"


@pytest.mark.slow
def test_the_generator_of_a_library_that_a_step_imports_is_seeded_for_each_rank():
    pytest.importorskip("torch")
    program = """
    import numpy as np, dectool
    from dectool._vectorizer._spot_check import SpotCheck
    SpotCheck.is_due = lambda *_: False

    class Noise(dectool.algorithms.Algorithm):
        def init(self, comm, x, grad):
            return dectool.algorithms.State(x=x)

        def step(self, comm, s, grad):
            import torch
            return s.replace(x=s.x + torch.rand(1).item())

    options = {"topology": dectool.topology.ring(4), "x0": np.zeros(1), "steps": 2}
    first, second = (dectool.solve(Noise(), **options).x for _ in range(2))
    assert len(np.unique(first)) == 4 and (first == second).all()
    """
    subprocess.run([sys.executable, "-c", textwrap.dedent(program)], check=True)


def test_a_history_has_the_own_object_of_each_rank():
    history = solve(Keeps(lambda comm, x, k: Agent(comm.rank, [x, {k}])))
    agents = history.state["kept"]
    assert history.about["execution"] == "batched"
    assert [agent.rank for agent in agents] == [*range(12)]
    np.testing.assert_array_equal([agent.attacks[0] for agent in agents], history.x)
    assert agents[0].attacks[1] is not agents[1].attacks[1]


def test_a_function_in_the_state_keeps_the_values_of_its_rank():
    history = solve(Keeps(lambda comm, x, k: lambda: x))
    np.testing.assert_array_equal([read() for read in history.state["kept"]], history.x)
