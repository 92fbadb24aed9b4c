"""What is cached of a user's function holds while that function and its inputs are the same."""

import copy
import pickle
import threading
import weakref
from types import SimpleNamespace

import cloudpickle
import networkx as nx
import numpy as np
import pytest
from scipy import sparse

import dectool
from dectool import algorithms, problems, theory, topology
from dectool._user_code import _caches, _inputs
from dectool._user_code.hashing._fingerprint import fingerprint
from dectool.errors import AdviceWarning
from tests.user_code import generated_edits

pytestmark = pytest.mark.filterwarnings("ignore:an assignment to")  # see test_assignments.py


class Centered(problems.Problem):
    """The squared distance to ``read()``."""

    def __init__(self, read):
        super().__init__(4, (1,), "centered")
        self.read = read

    def value(self, x, rank):
        return np.sum((x - self.read()) ** 2) / 2

    def grad(self, x, rank):
        return x - self.read()


def from_shards(data, read=lambda: 0.0, **options):
    def loss(x, a):
        return np.mean((x - a - read()) ** 2) / 2

    def grad(x, a):
        return x - a.mean() - read()

    return problems.from_functions(loss, data, shape=1, n=4, grad=grad, **options)


def with_regularizer(read):
    class Pull(problems.Regularizer):
        def value(self, x):
            return -read() * x.sum(axis=-1)

        def prox(self, v, step):
            return v + step * read()

    return problems.Composite(problems.Averaging(np.zeros((4, 1))), Pull())


def lazy_pairs(weight):
    return topology.from_matrix((1 - weight) * np.eye(4) + weight / 4)


def own_schedule(read, period=2, **options):
    return topology.Schedule(
        lambda k: lazy_pairs(read()), size=4, period=period, name="own", **options
    )


def solve(problem, **options):
    return dectool.solve(algorithms.NIDS(1.0), problem, **{"steps": 3, "optimum": True} | options)


PROBLEMS = {
    "subclass": Centered,
    "functions": lambda read: from_shards(np.zeros((4, 2)), read),
    "loader": lambda read: from_shards(lambda rank: np.full(2, read())),
    "among": lambda read: problems.Among(Centered(read), [0, 1, 2]),
    "noise": lambda read: Centered(read).with_noise(0.0),
    "regularizer": with_regularizer,
    "penalty": lambda read: problems.Averaging(np.zeros((4, 1))).with_penalty(
        1.0, lambda x: -read() * x.sum(), lambda x: np.full(1, -read())
    ),
}


@pytest.mark.parametrize("kind", PROBLEMS)
def test_optimum_follows_an_edit_in_reads_runs_and_pickles(kind):
    center = 1.0
    problem = PROBLEMS[kind](lambda: center)
    first = problem.optimum
    solve(problem)
    assert problem.optimum is first
    center = 2.0
    assert problem.optimum == pytest.approx([2.0])
    center = 3.0
    last = solve(problem).last
    assert (last["distance"], last["gap"]) == pytest.approx((0, 0), abs=1e-9)
    center = 4.0
    assert pickle.loads(cloudpickle.dumps(problem)).optimum == pytest.approx([4.0])


@pytest.mark.parametrize(
    ("create", "key"),
    [
        (lambda: [1.0], 0),
        (lambda: {"a": 1}, "a"),
        (lambda: np.ones((300, 301))[:, 1:], (17, 23)),
        (lambda: sparse.csr_array(np.eye(2)), (1, 1)),
        (lambda: pytest.importorskip("pandas").Series([1.0]), 0),
        pytest.param(lambda: pytest.importorskip("torch").ones(2), 1, marks=pytest.mark.slow),
    ],
)
def test_edit_in_place_is_noticed(create, key):
    values = create()
    problem = Centered(lambda: float(values[key]))
    assert problem.optimum is problem.optimum
    values[key] = 2
    assert problem.optimum == pytest.approx([2.0])


@pytest.mark.slow
def test_tensors_of_autograd_follow_the_data():
    pytest.importorskip("torch")
    data = np.ones((4, 2))
    problem = problems.from_functions(lambda x, a: (x - a) ** 2 / 2, data, shape=1)
    data += 1
    np.testing.assert_allclose(solve(problem).x, 2.0)


def test_added_methods_replace_the_inherited_optimum():
    class Later(problems.Quadratic):
        read = staticmethod(lambda: 5.0)

    problem = Later(h=np.ones((4, 1)), b=np.ones((4, 1)))
    assert problem.optimum == pytest.approx([1.0])
    Later.value = Centered.value
    Later.grad = Centered.grad
    assert problem.optimum == pytest.approx([5.0])


@pytest.mark.parametrize("duplicate", [copy.copy, copy.deepcopy])
def test_copy_follows_its_own_edits(duplicate):
    problem = Centered(lambda: 1.0)
    first = problem.optimum
    other = duplicate(problem)
    other.read = lambda: 2.0
    assert other.optimum == pytest.approx([2.0])
    problem.read = lambda: 1.0  # the same cell, run again
    assert problem.optimum is first


def test_given_optimum_stays():
    center = 1.0
    assigned = Centered(lambda: center)
    assigned.optimum = np.ones(1)
    passed = from_shards(np.zeros((4, 2)), lambda: center, optimum=[1.0])
    given = [assigned, copy.deepcopy(assigned), passed]
    assert [problem.optimal_value for problem in given] == [0.0] * 3
    center = 3.0
    assert [(problem.optimum[0], problem.optimal_value) for problem in given] == [(1.0, 2.0)] * 3


def test_optimum_in_the_instance_dictionary_is_given_until_it_is_removed():
    center = 2.0
    problem = Centered(lambda: center)
    vars(problem)["optimum"] = np.ones(1)  # how one presets a cached property
    assert (problem.optimum[0], problem.optimal_value) == (1.0, 0.5)
    center = 3.0
    assert (problem.optimum[0], problem.optimal_value) == (1.0, 2.0)
    problem.optimum = np.zeros(1)
    del vars(problem)["optimum"]
    assert problem.optimum == pytest.approx([3.0])
    center = 4.0
    assert problem.optimum == pytest.approx([4.0])
    vars(problem)["optimum"] = np.ones(1)
    center = 5.0
    assert problem.optimum[0] == 1.0


def test_property_keeps_what_it_stores_and_follows_what_it_inherits():
    class Stored(Centered):
        @property
        def optimal_value(self):
            return vars(self).get("optimal_value", 0.0)

        @property
        def optimum(self):
            return super().optimum

    center = 1.0
    problem = Stored(lambda: center)
    vars(problem)["optimal_value"] = -0.25
    assert solve(problem).last["gap"] == pytest.approx(0.25)
    center = 2.0
    assert (problem.optimum[0], problem.optimal_value) == pytest.approx((2.0, -0.25))


def test_computed_optimal_value_of_a_pickled_problem_follows_an_edit():
    class Lifted(Centered):
        def value(self, x, rank):
            return super().value(x, rank) + self.height

    problem = Lifted(lambda: 0.0)
    problem.height = 1.0
    assert problem.optimal_value == 1.0
    copied = pickle.loads(cloudpickle.dumps(problem))  # the float becomes another object
    copied.height = 2.0
    assert copied.optimal_value == 2.0


def test_counters_logs_and_generators_are_no_edit():
    shared = SimpleNamespace(calls=0, loaded=[], rng=np.random.default_rng(0))

    def load(rank):
        shared.loaded.append(rank)
        return shared.rng.normal(size=2)

    def read():
        shared.calls += 1
        return 0.0

    problem = from_shards(load, read)
    first = problem.optimum
    shared.loaded.clear()
    shared.rng.normal()
    problem.grad(first, 0)
    solve(problem, metrics={"calls": lambda X: shared.calls}, check=False)
    calls = shared.calls
    assert problem.optimum is first
    assert (shared.loaded, shared.calls) == ([], calls)


@pytest.mark.parametrize("is_global", [False, True])
def test_an_edit_repeats_the_draws_of_shards_and_graphs(is_global):
    rng = np.random if is_global else np.random.default_rng(0)
    config = {"scale": 0.5, "lr": 0.1}
    problem = from_shards(lambda rank: config["scale"] * rng.random(2))
    schedule = own_schedule(lambda: config["scale"] * rng.random())
    optimum, weight = problem.optimum, schedule.at(1).weight(0, 1)
    drawn = rng.random()
    config["lr"] = 0.2
    assert (problem.optimum, schedule.at(1).weight(0, 1)) == (optimum, weight)
    config["scale"] = 1.0
    solve(problem)  # it would seed the generator for shards that are new
    assert problem.optimum == pytest.approx(2 * optimum)
    assert schedule.at(1).weight(0, 1) == 2 * weight
    assert rng.random() != drawn  # the generator has not been set back


def test_objects_that_are_built_in_a_loop_keep_their_own_data():
    built = []
    for value in (0.25, 0.5):
        problem = from_shards(lambda rank: np.full(2, value))  # noqa: B023
        schedule = own_schedule(lambda: value)  # noqa: B023
        solve(problem, topology=schedule, check=False)
        built.append((problem, schedule))
    problem, schedule = built[0]
    with pytest.warns(AdviceWarning, match="loaded shards.*as in a loop"):
        assert problem.optimum == pytest.approx([0.25])
    with pytest.warns(AdviceWarning, match="graphs of the schedule own"):
        assert schedule.at(1).weight(0, 1) == 0.25 / 4
    assert pickle.loads(cloudpickle.dumps(problem)).grad(np.zeros(1), 3) == -0.25
    assert all(fingerprint(old) != fingerprint(new) for old, new in zip(*built, strict=True))
    value = 1.0
    assert [problem.optimum[0] for problem, _ in built] == pytest.approx([0.25, 1.0])


def test_the_source_of_loaded_shards_may_be_deleted():
    scope = {"__name__": "__main__", "raw": np.ones((4, 2))}
    problem = from_shards(eval("lambda rank: raw[rank].copy()", scope))
    first = problem.optimum
    del scope["raw"]
    assert problem.optimum is first


@pytest.mark.parametrize(
    ("load", "free", "failure"),
    [
        ("np.array(raw[rank])", "raw = None", "raises TypeError"),
        ("np.array(raw[rank])", "raw.clear()", "raises IndexError"),
        ("np.array(raw[rank])", "raw.pop()", "raises IndexError"),
        ("np.array(raw[rank::4])", "raw = []", "returns no samples"),
    ],
)
def test_shards_whose_source_is_freed_stay_until_the_next_edit(load, free, failure):
    scope = {"__name__": "__main__", "np": np}
    problem = from_shards(eval(f"lambda rank: {load}", scope))
    for value in (1.0, 2.0):
        scope["raw"] = [[value, value] for _ in range(4)]
        before = solve(problem).x
        np.testing.assert_allclose(before, value)
        exec(free, scope)
        with pytest.warns(AdviceWarning, match=rf"loaded shards.*data\(\d\) {failure}"):
            np.testing.assert_array_equal(solve(problem).x, before)
        copied = pickle.loads(cloudpickle.dumps(problem))
        np.testing.assert_array_equal(solve(copied).x, before)
    copied = copy.deepcopy(problem)
    scope["raw"] = [[3.0, 3.0]] * 4
    np.testing.assert_allclose(solve(copied).x, 3.0)


@pytest.mark.filterwarnings("ignore:the loaded shards")
@pytest.mark.parametrize("free", ["del raw", "raw = None"])
def test_a_study_tells_apart_shards_whose_source_is_freed(free, tmp_path):
    scope = {"__name__": "__main__"}
    problem = from_shards(eval("lambda rank: raw[rank].copy()", scope))

    def experiment(method, seed, lr):
        return dectool.solve(method(lr), problem, steps=3)

    for value in (1.0, 2.0):
        scope["raw"] = np.full((4, 2), value)
        solve(problem)
        exec(free, scope)
        grid = {algorithms.NIDS: {"lr": [1.0]}}
        study = dectool.study(experiment, grid, directory=tmp_path, processes=1)
        np.testing.assert_allclose(study.runs[0].x, value)


def test_shards_whose_source_is_freed_still_follow_their_files(tmp_path):
    np.save(tmp_path / "shift.npy", 1.0)
    scope = {"__name__": "__main__", "np": np, "path": tmp_path / "shift.npy", "raw": np.ones(2)}
    problem = from_shards(eval("lambda rank: np.load(path) + raw", scope))
    first = problem.optimum
    scope["raw"] = None
    with pytest.raises(AdviceWarning, match="set to None"):
        solve(problem)
    assert problem.optimum is first
    np.save(tmp_path / "shift.npy", 2.0)
    with pytest.raises(TypeError, match="NoneType"):
        solve(problem)


def test_shards_whose_source_is_freed_outlive_other_changes_but_no_new_code():
    holder = SimpleNamespace(raw=np.ones((4, 2)), read=lambda raw, rank: raw[rank].copy())
    problem = from_shards(lambda rank: holder.read(holder.raw, rank))
    holder.first = solve(problem).x
    holder.raw = None
    for index in range(2):
        holder.index = index
        with pytest.warns(AdviceWarning, match="follow no edit"):
            np.testing.assert_array_equal(solve(problem).x, holder.first)
    holder.read = lambda raw, rank: 2 * raw[rank]
    with pytest.raises(TypeError, match="NoneType"):
        solve(problem)


def test_resume_after_the_source_is_deleted_refuses_only_other_shards(tmp_path):
    scope = {"__name__": "__main__", "raw": np.ones((4, 2))}
    problem = from_shards(eval("lambda rank: raw[rank].copy()", scope))
    path = tmp_path / "run.npz"
    options = {"checkpoint": path, "checkpoint_every": 3}
    solve(problem, **options)
    del scope["raw"]
    assert solve(problem, steps=6, resume=path, **options).last["step"] == 6
    scope["raw"] = np.zeros((4, 2))
    solve(problem)
    del scope["raw"]
    with pytest.raises(dectool.errors.ArgumentError, match="differs in problem"):
        solve(problem, steps=9, resume=path, **options)


@pytest.mark.parametrize("is_global", [False, True])
def test_none_as_a_setting_is_an_edit_that_draws_like_a_new_problem(is_global):
    rng = np.random if is_global else np.random.default_rng(0)
    fixed = np.ones(2)

    def load(rank):
        return rng.normal(size=2) if fixed is None else fixed

    problem = from_shards(load)
    solve(problem)
    fixed = None
    read_state = rng.get_state if is_global else lambda: rng.bit_generator.state
    state = read_state()
    np.testing.assert_array_equal(solve(problem).x, solve(from_shards(load)).x)
    np.testing.assert_equal(read_state(), state)


def test_change_by_a_callback_is_an_edit():
    center = np.ones(1)
    problem = Centered(lambda: center)

    def stop(record):
        nonlocal center
        center = np.full(1, 2.0)
        return False

    solve(problem, stop=stop)
    assert problem.optimum == pytest.approx([2.0])


def test_check_runs_no_code_of_the_user_and_reads_a_bounded_amount():
    class Guarded:
        def __getattr__(self, name):
            pytest.fail(name)

    batches = iter(range(3))
    held = Guarded(), threading.Lock(), batches, np.broadcast_to(1.0, 10**12), [0.0] * 10**6
    problem = Centered(lambda: len(held))
    assert problem.optimum is problem.optimum
    assert next(batches) == 0


def test_only_an_edited_file_loads_the_shards_again(tmp_path):
    loaded = []

    def load(rank):
        loaded.append(rank)
        return np.load(tmp_path / f"{rank}.npy")

    for rank in range(4):
        np.save(tmp_path / f"{rank}.npy", np.zeros(2))
    shift = 0.0
    problem = from_shards(load, lambda: shift)
    solve(problem)
    np.save(tmp_path / "1.npy", np.zeros(2))
    assert problem.optimum == pytest.approx([0.0])
    np.save(tmp_path / "2.npy", np.full(2, 4.0))
    assert problem.optimum == pytest.approx([1.0])
    shift = 1.0
    assert problem.optimum == pytest.approx([2.0])
    assert loaded == [0, 1, 2, 3] * 2


@pytest.mark.parametrize("rng", [np.random, np.random.default_rng(0)], ids=["global", "own"])
def test_shards_drawn_before_a_run_stay_also_in_a_copy(rng):
    problem = from_shards(lambda rank: rng.normal(size=2))
    seeded = copy.deepcopy(problem)
    solve(seeded)
    solve(copy.deepcopy(seeded))
    optimum = problem.optimum
    assert solve(problem).x.mean() == pytest.approx(optimum[0])
    assert solve(copy.deepcopy(problem), optimum=False).x.mean() == pytest.approx(optimum[0])


def test_among_leaves_the_draws_of_a_gradient_alone():
    problem = Centered(np.random.normal)
    runs = [solve(problem, optimum=False, backend="sim", among=ranks) for ranks in (None, [1, 3])]
    np.testing.assert_array_equal(runs[0].x, runs[1].x)


@pytest.mark.parametrize(
    "measure",
    [
        lambda schedule: schedule.contraction(),
        lambda schedule: schedule.at(1).rho,
        lambda schedule: pickle.loads(cloudpickle.dumps(schedule)).at(0).rho,
        lambda schedule: theory.rate(algorithms.Gossip(), problems.Averaging(np.eye(4)), schedule),
        topology.consensus_rate,
    ],
)
def test_measures_follow_an_edit_of_an_inner_schedule(measure):
    graph = nx.path_graph(2)
    inner = own_schedule(lambda: 1 / len(graph.nodes))
    outer = topology.Schedule(inner.at, size=4, period=2, name="outer")
    before = measure(outer)
    assert outer.at(0) is outer.at(0)
    graph.add_edge(2, 3)
    assert before != measure(outer) == measure(own_schedule(lambda: 0.25))


def test_law_follows_a_file_unless_it_is_given(tmp_path):
    def read():
        return float((tmp_path / "weight").read_text())

    def law():
        return topology.Law.finite([lazy_pairs(read())])

    (tmp_path / "weight").write_text("0.5")
    schedules = [own_schedule(read, 1, law=given) for given in (None, law, law())]
    laws = [schedule.law for schedule in schedules]
    (tmp_path / "weight").write_text("0.25")
    assert [s.law is old for s, old in zip(schedules, laws, strict=True)] == [False, False, True]


@pytest.mark.parametrize("backend", ["stacked", "sim"])
def test_no_step_and_no_builtin_object_is_checked(monkeypatch, backend):
    checks = []
    monkeypatch.setattr(_caches, "Inputs", lambda *args: checks.append(1) or _inputs.Inputs(*args))

    def count(problem, schedule, steps):
        checks.clear()
        metrics = {"away": lambda X: abs(X - problem.optimum).max()}
        solve(
            problem, topology=schedule, steps=steps, metrics=metrics, backend=backend, check=False
        )
        return len(checks)

    assert count(problems.Averaging(np.eye(4)).with_noise(1.0), topology.equidyn(4), 3) == 0
    short, long = (count(Centered(lambda: 1.0), own_schedule(lambda: 0.5), k) for k in (3, 9))
    assert short == long > 0


def test_check_leaves_no_trace_in_keys_pickles_or_memory():
    problem = Centered(lambda: 1.0)
    schedule = own_schedule(lambda: 0.5)
    key = fingerprint((problem, schedule))
    _ = problem.optimum, schedule.at(0)
    assert fingerprint((problem, schedule)) == fingerprint((problem, schedule._freeze())) == key
    assert b"_edit_watch" not in cloudpickle.dumps((problem, schedule))
    reference = weakref.ref(problem)
    del problem
    assert reference() is None


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_generated_edits_give_the_results_of_new_objects(seed):
    generated_edits.run_session(seed)


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "processes"), [*((seed, 1) for seed in range(10)), (10, 2)])
def test_generated_studies_have_the_cached_data_or_give_advice(seed, processes):
    generated_edits.run_cache_session(seed, processes)
