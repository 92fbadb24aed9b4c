"""A run is judged by the user's own measure, in any family of problems."""

import itertools
import re
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems, sim, topology
from dectool.algorithms import Algorithm, State
from dectool.errors import ArgumentError, MessageLostError

RING = topology.ring(4)
QUADRATIC = problems.Quadratic.random(4, 3, seed=0)


@dataclass(frozen=True)
class Own(Algorithm):
    move: object
    lr: float = 0.1

    def init(self, comm, x, grad):
        return State(x=x)

    def step(self, comm, s, grad):
        return State(x=self.move(comm, s.x, grad, self.lr))


def descend(comm, x, grad, lr):
    return x - lr * grad(x)


def to_local_minima(X):
    return np.linalg.norm(X - QUADRATIC.grad_conjugate(np.zeros((4, 3)), QUADRATIC.ranks))


OWN = {"metrics": {"distance": to_local_minima}, "topology": RING}


@pytest.fixture(scope="module")
def recipes():
    text = (Path(__file__).parents[2] / "docs" / "recipes.md").read_text(encoding="utf-8")
    names = {"__name__": __name__, "print": len}
    for block in re.findall(r"```python\n(.*?)```", text, re.DOTALL):
        exec(block, names)
    return names


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "setting", "grid"),
    [
        ("Dispatch", "dispatch", [1e-5, 0.03, 0.3, 3.0]),
        ("GradientPlay", "game", [1e-4, 0.1, 0.5, 9.0]),
        ("Subspace", "pca", [1e-4, 0.1, 1.0]),
        ("Bilevel", "bilevel", [1e-4, 0.03, 0.3, 30.0]),
    ],
)
@pytest.mark.filterwarnings("ignore:.*diverged")
def test_a_default_study_of_a_recipe_chooses_by_the_true_error(recipes, kind, setting, grid):
    given = dict(recipes[setting])
    distance, problem = given.pop("distance"), given.pop("problem")

    def experiment(method, seed, lr):
        return dectool.solve(
            method(lr), problem, steps=60, metrics={"distance": distance}, **given, topology=RING
        )

    plain = (
        dectool.solve(recipes[kind](lr), problem, steps=60, topology=RING, **given) for lr in grid
    )
    errors = [distance(history.x) for history in plain]
    (best,) = dectool.study(experiment, {recipes[kind]: {"lr": grid}}, processes=1).best()
    assert best.settings["lr"] == grid[np.nanargmin(errors)] == grid[2]


@pytest.mark.slow
def test_a_study_of_the_trigger_chooses_the_fewest_broadcasts(recipes):
    runs = {lr: recipes["trigger"](recipes["Triggered"], 0, lr) for lr in (0.1, 0.3, 1.0)}
    for cost, column in ((None, "step"), ("broadcasts", "broadcasts")):
        counts = {lr: run.last[column] for lr, run in runs.items() if run.status == "stopped"}
        (best,) = recipes["study"].best(cost=cost)
        assert best.settings["lr"] == min(counts, key=counts.get)
    # With lr=1, all ranks have the same count, which the state holds as one scalar.
    totals = [np.broadcast_to(run.state["count"], 4).sum() for run in runs.values()]
    assert [4 * run.last["broadcasts"] for run in runs.values()] == totals


@dataclass(frozen=True)
class Iterated(Algorithm):
    move: object
    field: str = "x"

    def init(self, comm, x, grad):
        return State(x=x, p=x)

    def step(self, comm, s, grad):
        return s.replace(**{self.field: self.move(getattr(s, self.field))})


@pytest.mark.parametrize("factor", [2.0, 1e3])
def test_a_distance_of_variables_in_the_state_can_diverge(factor):
    metrics = {"distance": lambda X, state: np.linalg.norm(state["p"])}
    method = Iterated(lambda p: factor * p, "p")
    with pytest.warns(RuntimeWarning, match="diverged"):
        history = dectool.solve(method, topology=RING, x0=[1.0], steps=60, metrics=metrics)
    assert history.status == "diverged"


def test_leaving_a_start_at_the_minimizer_is_no_divergence():
    pulls = np.random.default_rng(0).normal(size=(4, 3))
    problem = problems.from_functions(
        lambda x, a, c: a * np.sum(1 - np.cos(x)) + c @ x,
        [*zip([1.0, 1.0, 1.0, -1.0], pulls - pulls.mean(0), strict=True)],
        shape=3,
        grad=lambda x, a, c: a * np.sin(x) + c,
    )
    history = dectool.solve(algorithms.EXTRA(0.02), problem, topology=RING.lazy(), steps=300)
    assert history["objective"][-1] > 1e3 * history["grad_norm"][0]
    assert history.status == "completed"


@pytest.mark.parametrize("metrics", [{}, {"distance": np.linalg.norm}])
def test_leaving_a_tiny_start_is_no_divergence(metrics):
    method = Iterated(lambda x: x + 0.03 * (x - x**3))
    history = dectool.solve(method, topology=RING, x0=[1e-6], steps=400, metrics=metrics)
    assert history.status == "completed"


def test_a_choice_by_agreement_is_refused_if_the_own_target_is_missed(recipes):
    metrics = {"residual": recipes["game"]["distance"]}
    options = {"x0": np.zeros(4), "steps": 5, "metrics": metrics, "stop": {"residual": 1e-9}}
    grid = {"topologies": [RING], "sweep": {"lr": [1e-6, 0.5]}, "processes": 1}
    result = dectool.compare([recipes["GradientPlay"](1.0)], **grid, **options)
    with pytest.raises(dectool.errors.ArgumentError, match=r"whatever they agree on.*'residual'"):
        result.table()
    for metric, lr in (("residual", 0.5), ("consensus_error", 1e-6)):
        assert f"lr={lr}" in str(result.best(metric).table())
    assert "gradientplay" in result._repr_html_().lower()


@pytest.mark.parametrize(
    "backend",
    ["stacked", "sim", pytest.param("mpi", marks=[pytest.mark.processes, pytest.mark.slow])],
)
def test_an_own_distance_replaces_the_minimizer(backend):
    class Unsolved(problems.Problem):
        def value(self, x, rank):
            return QUADRATIC.value(x, rank)

        def grad(self, x, rank):
            return QUADRATIC.grad(x, rank)

        @property
        def optimum(self):
            raise AssertionError("searched")

    options = {"steps": 500, "stop": {"distance": 1e-6}, "backend": backend, "check": False}
    history = dectool.solve(Own(descend), Unsolved(4, (3,), "unsolved"), **OWN, **options)
    assert history.status == "stopped"
    assert history["distance"][-2] > 1e-6 >= history.last["distance"] == to_local_minima(history.x)
    assert all(np.isnan(history[name]).all() for name in ("gap", "objective", "worst_distance"))
    assert f"distance {history.last['distance']:.3g}" in repr(history)


@pytest.mark.parametrize("options", [{"stop": {"gap": 1e-6}}, {"optimum": True}])
def test_an_own_distance_has_no_gap(options):
    with pytest.raises(ArgumentError, match="its own 'distance'"):
        dectool.solve(Own(descend), QUADRATIC, steps=1, **OWN, **options)


@pytest.mark.parametrize("name", ["gap", "objective", "grad_norm"])
def test_another_replaced_measure_is_the_default_of_tables_and_figures(name):
    pytest.importorskip("matplotlib")
    options = {"topology": RING, "steps": 30, "check": False, "processes": 1}
    sweep = {"lr": [1e-3, 0.1]}
    comparison = dectool.compare(
        [Own(descend)], QUADRATIC, sweep=sweep, metrics={name: to_local_minima}, **options
    )
    assert [run.settings for run in comparison.best()] == [{"lr": 0.1}]
    assert comparison.plot().get_ylabel() == name
    assert name in comparison.summary()


def test_a_resume_keeps_own_columns_and_blanks_redefined_ones():
    options = {"check": False, "topology": RING}
    metrics = {"distance": to_local_minima, "messages": lambda X: 7.0}
    whole = dectool.solve(Own(descend), QUADRATIC, steps=8, metrics=metrics, **options)
    half = dectool.solve(Own(descend), QUADRATIC, steps=4, metrics=metrics, **options)
    resumed = dectool.solve(
        Own(descend), QUADRATIC, steps=8, metrics=metrics, resume=half, **options
    )
    np.testing.assert_equal(resumed.records, whole.records)
    plain = dectool.solve(Own(descend), QUADRATIC, steps=8, resume=half, **options)
    assert np.isnan(plain["distance"]).tolist() == [True] * 5 + [False] * 4
    assert np.isnan(plain["messages"]).all()
    assert np.isfinite(half["distance"]).all()


def test_a_study_says_that_own_metrics_play_no_part_and_refuses_agreement():
    def experiment(method, seed, lr, problem):
        move = descend if problem else lambda comm, x, grad, lr: x + lr * comm.rank
        options = {"x0": np.zeros(3), "steps": 5, "check": False, "topology": RING}
        return dectool.solve(Own(move, lr), problem, metrics={"miss": to_local_minima}, **options)

    def run(problem):
        across = {"problem": {"given": problem}}
        return dectool.study(experiment, {"own": {"lr": [0.01, 0.1]}}, across=across, processes=1)

    assert "play no part" in str(run(QUADRATIC))
    with pytest.raises(dectool.errors.ArgumentError, match=r"agree.*'miss'"):
        run(None).best()
    assert "best('miss')" in str(run(None))
    assert "whatever they agree on" in run(None)._repr_html_()
    assert "play no part" not in str(run(None).best("miss", maximize=False))


def test_compare_runs_without_a_problem():
    method = Own(lambda comm, x, grad, lr: comm.neighbor_allreduce(x) * (1 - lr))
    comparison = dectool.compare(
        [method],
        topologies=[topology.ring],
        x0=lambda n, seed: np.eye(n, 2),
        sweep={"n": [3, 5], "lr": [0.1, 0.5]},
        metrics={"distance": np.linalg.norm},
        steps=20,
        processes=1,
    )
    assert [run.settings for run in comparison.best()] == [{"n": n, "lr": 0.5} for n in (3, 5)]
    alone = dectool.solve(Own(method.move, 0.5), x0=np.eye(5, 2), steps=20)
    assert comparison.runs[-1].records["distance"][-1] == np.linalg.norm(alone.x)
    assert comparison.runs[-1].reached["distance"] <= 1e-3


SADDLE = problems.from_functions(
    lambda z, c: z[0] ** 2 / 2 - z[1] ** 2 / 2 + 0 * c[0],
    [np.zeros(1)] * 4,
    shape=(2,),
    grad=lambda z, c: z * [1.0, -1.0],
    optimum=[0.0, 0.0],
)


def descend_ascend(comm, x, grad, lr):
    return comm.neighbor_allreduce(x - lr * np.array([1.0, -1.0]) * grad(x))


def test_a_negative_gap_is_no_convergence():
    options = {"x0": [0.0, 2.0], "steps": 200, "topology": RING}
    with pytest.warns(RuntimeWarning, match="falls to -2, .* no minimizer"):
        history = dectool.solve(Own(descend_ascend), SADDLE, stop={"gap": 1e-8}, **options)
    assert history["gap"][-2] < -1e-8 <= history.last["gap"] < 0
    assert history.first(gap=1e-8)["step"] == history.step
    with pytest.warns(RuntimeWarning, match="no minimizer"):
        comparison = dectool.compare(
            [Own(descend_ascend)],
            SADDLE,
            sweep={"lr": [1e-5, 1e-4, 1e-3, 1e-2]},
            processes=1,
            **options,
        )
    assert not any(run.reached for run in comparison)
    assert [run.settings for run in comparison.best("gap")] == [{"lr": 1e-2}]


@pytest.mark.parametrize("dtype", [np.float64, np.float32])
def test_a_mean_of_feasible_points_is_feasible(dtype):
    for n, bound in itertools.product((3, 7), (0.1, 0.7)):
        box = problems.Composite(problems.Averaging(np.ones((n, 2))), problems.Box(0.0, bound))
        history = dectool.solve(algorithms.NIDS(0.5), box, steps=20, x0=np.zeros(2, dtype))
        assert abs(history.last["gap"]) < 1e-7
    assert box.objective([0.7001, 0.0]) == np.inf


def test_a_box_takes_arrays():
    box = problems.Box([0.0, -np.inf, 2.0], [0.5, 0.0, np.inf])
    problem = problems.Composite(problems.Averaging(np.ones((3, 3))), box)
    history = dectool.solve(algorithms.NIDS(0.5), problem, steps=50, x0=np.zeros(3, np.float32))
    np.testing.assert_array_equal(
        history.x, np.tile(np.float32([0.5, 0.0, 2.0]), (3, 1)), strict=True
    )
    assert len({box, problems.Box(box.low, box.high), problems.Box(0.0)}) == 2
    with pytest.raises(ArgumentError, match="3 entries, but x has shape"):
        problems.Composite(problems.Averaging(np.ones((3, 2))), box)
    with pytest.raises(ArgumentError, match="empty interval"):
        problems.Box([0.0, 1.0], 0.5)


@pytest.mark.parametrize("record_every", [1, 40, 150])
@pytest.mark.parametrize("metrics", [None, {"distance": lambda X: np.linalg.norm(X - 2e4)}])
def test_a_blow_up_has_diverged_without_a_problem(record_every, metrics):
    def run(factor):
        method = Own(lambda comm, x, grad, lr: factor * comm.neighbor_allreduce(x) + 1e4)
        return dectool.solve(
            method, x0=np.eye(4), steps=150, record_every=record_every, metrics=metrics
        )

    assert run(0.5).status == "completed"
    with pytest.warns(RuntimeWarning, match="diverged"):
        assert run(1.3).status == "diverged"


def compute_in_a_block(comm, x, grad, lr):
    with comm.computing():
        return comm.neighbor_allreduce(x)


@pytest.mark.parametrize("backend", ["stacked", "sim"])
def test_a_compute_model_that_is_never_charged_is_named(backend):
    def run(move):
        return dectool.solve(
            Own(move), QUADRATIC, steps=3, compute=sim.Constant(2.0), backend=backend
        )

    assert run(compute_in_a_block).last["time"] == 6.0
    assert (
        run(lambda comm, x, grad, lr: comm.neighbor_allreduce(x + 0 * grad.value(x))).last["time"]
        == 6.0
    )
    with pytest.warns(RuntimeWarning, match=r"no effect.*comm\.computing"):
        run(lambda comm, x, grad, lr: comm.neighbor_allreduce(x))


@pytest.mark.slow
@pytest.mark.parametrize(("network", "unit"), [(None, "steps"), (sim.AlphaBeta(1e-3), "seconds")])
def test_the_delay_of_the_failure_detector_is_no_default_cost(network, unit):
    def experiment(method, seed, loss):
        lossy = {
            "faults": [sim.MessageLoss(loss)] if loss else [],
            "missing": "self",
            "network": network,
        }
        values = problems.Averaging(np.eye(4))
        return dectool.solve(
            method(),
            values,
            steps=50,
            stop={"consensus_error": 1e-3},
            backend="sim",
            seed=seed,
            **lossy,
        )

    text = str(
        dectool.study(
            experiment, [algorithms.Gossip], across={"loss": [0, 0.4]}, seeds=2, processes=1
        )
    )
    assert text.startswith(f"{unit} to consensus error")
    assert "All seeds" not in text


RNG = np.random.default_rng(0)
UPPER, LOWER = (
    problems.LeastSquares(RNG.normal(size=(80, 2)), RNG.normal(size=80), n=4) for _ in "ab"
)


def two_levels(comm, x, grad, lr):
    inner = grad.of(LOWER)
    return comm.neighbor_allreduce(x - lr * (grad(x) + inner(x) + inner.hessian(x) @ x))


def test_a_second_objective_is_counted_timed_vectorized_and_resumed():
    def run(steps, **options):
        return dectool.solve(
            Own(two_levels), UPPER, steps=steps, batch_size=5, compute=sim.Constant(1.0), **options
        )

    history = run(6)
    assert history.about["execution"] == "batched"
    assert history.last["gradients"] == 6 * 4 * (5 + 5 + 20)
    assert history.last["time"] == 6 * (1 + 1 + 4)
    for other in (run(6, backend="sim"), run(6, resume=run(3))):
        np.testing.assert_equal(other.records, history.records)
        np.testing.assert_array_equal(other.x, history.x)


def test_a_second_objective_has_its_own_minibatches_and_its_hessian():
    def program(comm):
        grad = problems.Oracle(comm, UPPER, batch_size=5)
        inner = grad.of(LOWER)
        return [oracle.sample().indices.tolist() for oracle in (grad, inner, inner)], inner.hessian(
            np.ones(2)
        )

    batches, H = dectool.run(program, n=4, backend="sim").values[1]
    assert len({*map(tuple, batches)}) == 3
    np.testing.assert_array_equal(H, LOWER.hessian(np.ones(2), 1))


@pytest.mark.filterwarnings("ignore:.*for all ranks at once")
def test_an_oracle_that_a_step_creates_is_refused():
    def move(comm, x, grad, lr):
        return comm.neighbor_allreduce(x - lr * problems.Oracle(comm, LOWER, 5)(x))

    with pytest.raises(dectool.errors.ArgumentError, match=r"same minibatches.*grad\.of"):
        dectool.solve(Own(move), UPPER, steps=2)


@pytest.mark.parametrize("compressor", [None, dectool.compression.TopK(2)])
def test_given_rows_stand_in_for_lost_ones(compressor):
    def program(comm, missing):
        rows = np.full((2, 2), float(comm.rank))
        return comm.neighbor_alltoall(rows, compressor=compressor, missing=missing)

    options = {
        "topology": RING,
        "backend": "sim",
        "faults": [sim.MessageLoss(0.5)],
        "missing": "self",
    }
    received = np.array(dectool.run(program, args=(np.full((2, 2), -1.0),), **options).values)[
        ..., 0
    ]
    is_lost = received == -1
    assert 0 < is_lost.sum() < 8
    assert (is_lost | (received == [RING.in_neighbors(rank) for rank in range(4)])).all()
    with pytest.raises(MessageLostError, match="the rows to use"):
        dectool.run(program, args=(None,), **options)


@pytest.mark.slow
@pytest.mark.parametrize("fault", [sim.MessageLoss(0.3), sim.Crash(1, at=5.0)])
def test_asynchronous_admm_reaches_the_optimum_under_faults(fault):
    options = {"steps": 500, "record_every": 500, "backend": "sim", "compute": sim.Constant(1.0)}
    method = algorithms.AsynchronousADMM(lr=0.1, rho=2.0)
    history = dectool.solve(method, QUADRATIC, faults=[fault], missing="self", **options)
    assert history.last["distance"] < 1e-8


def test_a_step_for_a_matrix_is_told_first_that_x_is_flat():
    def move(comm, x, grad, lr):
        u, _, v = np.linalg.svd(comm.neighbor_allreduce(x), full_matrices=False)
        return u @ v

    with pytest.raises(np.linalg.LinAlgError, match=r"x is flat .* s\.x\.reshape\(3, 2\)"):
        dectool.solve(Own(move), x0=RNG.normal(size=(4, 3, 2)), steps=2)


def stop_at_the_start(problem, x0, **stop):
    history = dectool.solve(Own(descend_ascend), problem, x0=x0, steps=3, stop=stop)
    assert (history.status, history.step) == ("stopped", 0)
    return history


def test_a_game_that_stops_where_its_gap_vanishes_warns():
    with pytest.warns(RuntimeWarning, match="stopped at step 0 .* at distance 2.83"):
        stop_at_the_start(SADDLE, [1.0, 1.0], gap=1e-8)


def test_a_start_at_a_solution_is_silent():
    stop_at_the_start(SADDLE, [0.0, 0.0], gap=1e-8)
    stop_at_the_start(SADDLE, [1e-9, 1e-9], gap=0.0)
    stop_at_the_start(SADDLE, [1.0, 1.0], distance=3.0)
    valley = problems.from_functions(
        lambda z, c: z[0] ** 2 / 2,
        [np.zeros(1)] * 4,
        shape=(2,),
        grad=lambda z, c: z * [1.0, 0.0],
        optimum=[0.0, 0.0],
    )
    for x0 in ([0.0, 5.0], [1e-4, 5.0], [0.04, 0.0]):
        stop_at_the_start(valley, x0, gap=1e-3)


@pytest.mark.parametrize("name", ["accuracy", "test_acc"])
def test_a_study_shows_the_accuracy_of_its_best_runs(name):
    def experiment(method, seed, lr):
        metrics = {name: lambda X: 1 - lr, "accepted": lambda X: 1.0}
        return dectool.solve(
            method(lr), problems.Averaging(np.ones((4, 1))), x0=[0.0], steps=3, metrics=metrics
        )

    study = dectool.study(experiment, {algorithms.NIDS: {"lr": [0.001, 0.25]}}, processes=1)
    tuned, accuracy, _ = str(study).split("\n\n")
    assert "lr=0.25" in tuned
    assert accuracy.split() == ["final", *name.split("_"), "NIDS", "0.75"]
    assert "0.75" in study._repr_html_()
