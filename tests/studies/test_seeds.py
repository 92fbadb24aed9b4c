"""What a seed of ``compare`` and ``study`` decides: problem, graph and initial point."""

import dataclasses
import random

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems, topology
from dectool.errors import AdviceWarning

RING = topology.ring(8)
QUADRATIC = problems.Quadratic.random(8, 3, seed=0)
SEEDS = range(4)
SCHEDULES = {
    "failing_links": lambda **seed: topology.failing_links(RING, 0.4, **seed),
    "random_matching": lambda **seed: topology.random_matching(RING, **seed),
    "random_pair": lambda **seed: topology.random_pair(RING, **seed),
    "random_broadcast": lambda **seed: topology.random_broadcast(RING, **seed),
    "random_one_peer": lambda **seed: topology.random_one_peer(8, **seed),
    "random_choice": lambda **seed: topology.random_choice([RING, topology.star(8)], **seed),
    "b_connected": lambda **seed: topology.b_connected(RING, 2, **seed),
    "equidyn": lambda **seed: topology.equidyn(8, **seed),
    "matcha": lambda **seed: topology.matcha(RING, 0.5, **seed),
}
LINKS = SCHEDULES["failing_links"]()
STEPS = 60


def solve(schedule, lr=0.05, **options):
    options = {"steps": STEPS, "check": False, **options}
    return dectool.solve(algorithms.DGD(lr=lr), QUADRATIC, topology=schedule, **options)


def compare(schedule, methods=None, **options):
    options = {"steps": STEPS, "seeds": SEEDS, "processes": 1, "check": False, **options}
    methods = methods or [algorithms.DGD(lr=0.05)]
    return dectool.compare(methods, QUADRATIC, topologies=[schedule], **options).runs


def assert_same(run, history):
    assert np.array_equal(run.records["consensus_error"], history["consensus_error"])


@pytest.mark.parametrize("name", SCHEDULES)
def test_a_schedule_without_a_seed_gets_that_of_each_run(name):
    create = SCHEDULES[name]
    schedule = create()
    for run in compare(schedule, sweep={"lr": [0.01, 0.02, 0.05]}):
        assert_same(run, solve(create(seed=run.seed), float(run.settings["lr"])))
    assert np.array_equal(solve(schedule, seed=3).x, solve(create(seed=0)).x)


def test_geographic_gossip_keeps_its_positions():
    schedule = topology.geographic_gossip(8, 0.7)
    positions = schedule.positions.copy()
    assert len({run.records["consensus_error"][-1] for run in compare(schedule)}) == len(SEEDS)
    assert np.array_equal(schedule.positions, positions)


def test_seeds_differ_even_if_the_first_two_agree():
    """No link fails for the seeds 0 and 1, so their runs cannot show that the seed matters."""
    seeds = range(12)
    expected = [solve(topology.failing_links(RING, 0.001, seed=seed)) for seed in seeds]
    equal = [seed for seed in seeds if np.array_equal(expected[seed].x, solve(RING).x)]
    assert 2 <= len(equal) < len(seeds)
    ordered = [*equal, *(seed for seed in seeds if seed not in equal)]
    for run in compare(topology.failing_links(RING, 0.001), seeds=ordered):
        assert_same(run, expected[run.seed])


def test_a_given_seed_of_zero_stays_also_in_a_directory(tmp_path):
    compare(LINKS, directory=tmp_path)
    fixed = topology.failing_links(RING, 0.4, seed=0)
    with pytest.warns(AdviceWarning, match="all seeds give the same run"):
        runs = compare(fixed, directory=tmp_path)
    for run in runs:
        assert_same(run, solve(LINKS))


@pytest.mark.parametrize("period", [None, 20])
def test_a_schedule_that_wraps_one_follows_the_seed(period):
    def wrap(inner):
        return topology.Schedule(lambda k: inner.at(k // 2), size=8, period=period, name="slow")

    schedule = wrap(LINKS)
    before = solve(schedule).x
    for run in compare(schedule):
        assert_same(run, solve(wrap(topology.failing_links(RING, 0.4, seed=run.seed))))
    assert np.array_equal(solve(schedule).x, before)


def test_an_edit_of_a_wrapping_schedule_reaches_the_next_comparison():
    inner = {"schedule": RING}
    schedule = topology.Schedule(
        lambda k: topology.as_schedule(inner["schedule"]).at(k), size=8, period=None, name="own"
    )
    compare(schedule, seeds=[1])
    for p in (0.2, 0.6):
        inner["schedule"] = topology.failing_links(RING, p)
        [run] = compare(schedule, seeds=[1])
        assert_same(run, solve(topology.failing_links(RING, p, seed=1)))


@dataclasses.dataclass(frozen=True)
class LooksUp(algorithms.Algorithm):
    """DGD that takes the graph of each step from a global schedule."""

    lr: float

    def init(self, comm, x, grad):
        return algorithms.State(x=x)

    def step(self, comm, state, grad):
        mean = comm.neighbor_allreduce(state.x, topology=LINKS.at(grad.step))
        return algorithms.State(x=mean - self.lr * grad(state.x))


@pytest.mark.parametrize(
    "backend",
    ["stacked", "sim", pytest.param("mpi", marks=[pytest.mark.slow, pytest.mark.processes])],
)
def test_a_step_sees_the_graphs_of_its_seed(backend):
    lrs = [0.01, 0.02, 0.05] if backend == "stacked" else [0.05]
    seeds = SEEDS if backend == "stacked" else [2]
    options = {"backend": backend, "seeds": seeds, "sweep": {"lr": lrs}}
    for run in compare(RING, [LooksUp(0.05)], **options):
        links = topology.failing_links(RING, 0.4, seed=run.seed)
        expected = solve(links, float(run.settings["lr"]))["consensus_error"]
        np.testing.assert_allclose(run.records["consensus_error"], expected, rtol=1e-10)


@pytest.mark.parametrize("is_shared", [True, False])
def test_a_study_gives_its_seed_to_schedules(is_shared):
    def experiment(method, seed):
        return solve(LINKS if is_shared else topology.failing_links(RING, 0.4), method)

    study = dectool.study(experiment, [0.01, 0.05], seeds=3, processes=1)
    for run in study.runs:
        lr = float(run.algorithm)
        assert_same(run, solve(topology.failing_links(RING, 0.4, seed=run.seed), lr))


def test_a_resumed_run_keeps_the_graphs_of_its_history(tmp_path):
    def begin(method, seed):
        return solve(
            LINKS, method, steps=20, checkpoint_every=20, checkpoint=tmp_path / "of_study.npz"
        )

    def resume(method, seed):
        return solve(LINKS, method, resume=tmp_path / "of_solve.npz")

    dectool.study(begin, [0.05], seeds=[2], processes=1)
    resumed = solve(LINKS, resume=tmp_path / "of_study.npz")
    assert np.array_equal(resumed.x, solve(topology.failing_links(RING, 0.4, seed=2)).x)

    solve(LINKS, steps=20, checkpoint_every=20, checkpoint=tmp_path / "of_solve.npz")
    [run] = dectool.study(resume, [0.05], seeds=[2], processes=1).runs
    assert_same(run, solve(LINKS))


@pytest.mark.slow
def test_a_comparison_of_training_varies_the_schedule():
    torch = pytest.importorskip("torch")

    def train(comm, strategy):
        model = torch.nn.Linear(1, 1, bias=False)
        torch.nn.init.zeros_(model.weight)
        sgd = torch.optim.SGD(model.parameters(), lr=0.1)
        optimizer = dectool.optim.DistributedOptimizer(sgd, comm, strategy, model)
        for _ in range(20):
            optimizer.zero_grad()
            loss = (model.weight - comm.rank).square().sum()
            loss.backward()
            optimizer.step()
            yield loss.item()

    def list_losses(schedule, seeds):
        options = {"topologies": [schedule], "seeds": seeds, "processes": 1}
        runs = dectool.compare([dectool.optim.ATC()], train, **options).runs
        return [run.records["loss"].tolist() for run in runs]

    expected = [list_losses(topology.failing_links(RING, 0.4, seed=seed), [0]) for seed in (1, 2)]
    assert list_losses(LINKS, [1, 2]) == [losses for [losses] in expected]


# -- functions of the seed -------------------------------------------------------------------------


def draw_problem(seed):
    A = np.random.randn(32, 3)  # noqa: NPY002
    return problems.LeastSquares(A, A.sum(axis=1) + random.random(), n=8)


def draw_graph(n):
    return topology.erdos_renyi(n, 0.6, seed=np.random.randint(1 << 30))  # noqa: NPY002


def draw_start(seed):
    return np.random.randn(8, 3)  # noqa: NPY002


@pytest.mark.parametrize(
    "options",
    [
        {"problem": draw_problem},
        {"problem": QUADRATIC, "topologies": [draw_graph]},
        {"problem": QUADRATIC, "x0": draw_start},
    ],
    ids=["problem", "graph", "x0"],
)
def test_the_run_of_a_seed_does_not_depend_on_the_other_seeds(options):
    def list_objectives(seeds):
        runs = dectool.compare([algorithms.DGD(0.05)], steps=5, seeds=seeds, processes=1, **options)
        return [run.records["objective"][-1] for run in runs]

    state = np.random.get_state()[1].copy()  # noqa: NPY002
    first, second = list_objectives([0, 1])
    assert first != second
    assert list_objectives([1]) == [second]
    assert np.array_equal(np.random.get_state()[1], state)  # noqa: NPY002


def test_compare_and_study_draw_the_same_problem():
    def experiment(method, seed):
        return dectool.solve(method, draw_problem(seed), steps=5, seed=seed)

    methods = [algorithms.DGD(0.05)]
    study = dectool.study(experiment, methods, seeds=2, processes=1)
    comparison = dectool.compare(methods, draw_problem, steps=5, seeds=2, processes=1)
    for one, other in zip(study.runs, comparison.runs, strict=True):
        assert np.array_equal(one.records["objective"], other.records["objective"])


def test_the_initial_point_is_no_copy_of_the_data():
    drawn = []

    def create(seed):
        drawn.append(np.random.randn())  # noqa: NPY002
        return QUADRATIC

    def start(seed):
        drawn.append(np.random.randn())  # noqa: NPY002
        return np.zeros(3)

    dectool.compare([algorithms.DGD(0.05)], create, x0=start, steps=1, processes=1)
    assert len(set(drawn)) == 2
