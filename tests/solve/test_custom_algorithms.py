"""A user's algorithm: its per-rank meaning, its state, its randomness and its hyperparameters."""

import warnings
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems, topology
from dectool._io._archive import write_archive
from dectool.algorithms import Algorithm, State
from dectool.errors import ArgumentTypeError
from tests.solving import BACKENDS, same_records

N = 4
PROBLEM = problems.Quadratic.random(N, N, heterogeneity=2.0, seed=0)
STAR = topology.star(N)
W = STAR.to_dense()


def solve(method, steps=12, **options):
    return dectool.solve(method, PROBLEM, topology=STAR, steps=steps, **options)


def descent(direction):
    """Return gradient descent along ``direction(g, comm, k)``, in a new class."""

    @dataclass(frozen=True)
    class Descent(Algorithm):
        def init(self, comm, x, grad):
            return State(x=x)

        def step(self, comm, s, grad):
            along = direction(grad(s.x), comm, grad.step)
            return State(x=comm.neighbor_allreduce(s.x - 0.1 * along))

    return Descent()


def by_hand(direction, steps=12):
    X = np.zeros((N, N))
    for k in range(steps):
        X = W @ (X - 0.1 * np.array([direction(PROBLEM.grad(X[i], i), None, k) for i in range(N)]))
    return X


@pytest.mark.parametrize(
    "direction",
    [
        lambda g, comm, k: g / np.maximum(1.0, np.linalg.norm(g)),
        lambda g, comm, k: g - g.sum() / len(g),
        lambda g, comm, k: g - np.median(g),
        lambda g, comm, k: g[::-1] * np.tanh(g @ g) + g,
    ],
)
def test_reductions_see_one_rank_and_stay_vectorized(direction):
    history = solve(descent(direction))
    assert history.about["backend"] == "stacked"
    np.testing.assert_allclose(history.x, by_hand(direction), atol=1e-14)


@pytest.mark.usefixtures("_long_runs")
def test_a_branch_that_is_first_taken_late_runs_per_rank_with_one_warning():
    def direction(g, comm, k):
        return 0 * g if k >= 9 and g[0] > 0 else g

    method, seen = descent(direction), []
    with pytest.warns(RuntimeWarning, match=r"branches on a value .*line \d+.*np\.where") as caught:
        history = solve(method, metrics={"calls": lambda X: seen.append(0) or len(seen)})
    assert len(caught) == 1
    assert history.about["backend"] == "sim"
    assert history["calls"].tolist() == list(range(1, 14))
    np.testing.assert_allclose(history.x, by_hand(direction), atol=1e-14)
    solve(method)  # a second warning would be an error


def test_a_mistake_is_raised_as_on_a_single_rank():
    with pytest.raises(ValueError, match="could not be broadcast"):
        solve(descent(lambda g, comm, k: g + np.ones(7)))


SHORT = problems.Quadratic.random(N, N - 1, seed=0)
FOR_A_RANK_AXIS = {
    "dot": lambda g, comm, k: W.dot(g),
    "einsum": lambda g, comm, k: np.einsum("ij,jd->id", W, g),
    "axis": lambda g, comm, k: g / np.linalg.norm(g, axis=1, keepdims=True),
    "late": lambda g, comm, k: g - g[:, :1] if k > 1 else g,
    "column": lambda g, comm, k: W[:, :1] * g,
    "norms": lambda g, comm, k: g / np.linalg.norm(g, axis=-1)[:, None],
    "ranks": lambda g, comm, k: g / (1 + comm.rank[:, None]),
    "shape": lambda g, comm, k: g / g.shape[1],
    "reshape": lambda g, comm, k: (np.kron(W, np.eye(N - 1)) @ g.ravel()).reshape(N, -1),
    "loop": lambda g, comm, k: np.array([g[i] / (1 + i) for i in range(N)]),
    "shift": lambda g, comm, k: g[(np.arange(N) + 1) % N],
}
MISTAKES = {
    "coordinate": lambda g, comm, k: g * g[N - 1],
    "neighbors": lambda g, comm, k: sum(comm.neighbor_allgather(g)[j] for j in range(4)),
    "trimmed": lambda g, comm, k: comm.neighbor_allgather(g)[1:-1].max(axis=0),
    "misspelled": lambda g, comm, k: g.meen(),
}


@pytest.mark.parametrize("name", FOR_A_RANK_AXIS)
def test_code_for_a_rank_axis_raises_until_its_class_declares_it(name):
    method = descent(FOR_A_RANK_AXIS[name])
    with pytest.raises((IndexError, TypeError, ValueError), match="set vectorized = True"):
        dectool.solve(method, SHORT, topology=STAR, steps=4)
    type(method).vectorized = True
    history = dectool.solve(method, SHORT, topology=STAR, steps=4)
    assert history.about["execution"] == "vectorized"


@pytest.mark.filterwarnings("ignore:.*cannot do for all ranks at once")
@pytest.mark.parametrize("name", MISTAKES)
def test_a_mistake_is_not_taken_for_code_for_a_rank_axis(name):
    with pytest.raises((AttributeError, IndexError, ValueError)) as raised:
        dectool.solve(descent(MISTAKES[name]), SHORT, topology=STAR, steps=4)
    assert "vectorized = True" not in "".join(getattr(raised.value, "__notes__", ()))


def test_code_for_a_rank_axis_raises_on_other_backends():
    method = descent(lambda g, comm, k: g / np.linalg.norm(g, axis=1)[:, None])
    with pytest.raises(np.exceptions.AxisError, match="set vectorized = True"):
        solve(method, backend="sim")
    type(method).vectorized = True
    expected = by_hand(lambda g, comm, k: g / np.linalg.norm(g))
    np.testing.assert_allclose(solve(method).x, expected, atol=1e-14)


def test_an_index_that_only_the_whole_graph_has_raises():
    # Every rank of the star but the center has one neighbor; the graph has six messages.
    with pytest.raises(IndexError, match="index 4 is out of bounds"):
        solve(descent(lambda g, comm, k: comm.neighbor_allgather(g)[4]))


@pytest.mark.parametrize("matrix", [W, STAR.W], ids=["dense", "sparse"])
def test_a_product_with_the_mixing_matrix_needs_the_declaration(matrix):
    class Product(Algorithm):
        def init(self, comm, x, grad):
            return State(x=x)

        def step(self, comm, s, grad):
            return State(x=matrix @ (s.x - 0.1 * grad(s.x)))

    problem = problems.Quadratic.random(N, N + 1, seed=0)
    with pytest.raises(ValueError, match="set vectorized = True"):
        dectool.solve(Product(), problem, topology=STAR, steps=12)
    Product.vectorized = True
    history = dectool.solve(Product(), problem, topology=STAR, steps=12)
    expected = dectool.solve(descent(lambda g, *_: g), problem, topology=STAR, steps=12)
    np.testing.assert_allclose(history.x, expected.x, atol=1e-14)


@dataclass(frozen=True)
class InPlace(Algorithm):
    """DGD with momentum, which changes its arrays in place and keeps all kinds of containers."""

    def init(self, comm, x, grad):
        seen = {"near": comm.neighbor_allgather(x), "past": deque(maxlen=2), "names": ["a", None]}
        return State(x=x, buffers=[np.zeros_like(x)], seen=seen)

    def step(self, comm, s, grad):
        x = s.x
        s.buffers[0] *= 0.5
        s.buffers[0] += grad(x) + comm.rng("noise").normal(size=x.shape)
        s.seen["past"].append(x.copy())
        s.seen["near"] = comm.neighbor_allgather(x)
        x -= 0.1 * s.buffers[0] + 0.2 * (x - np.median(s.seen["near"], axis=0))
        return s


def check_state_in_place(backend, tmp_path):
    x0 = np.ones((N, N))
    whole = solve(InPlace(), backend=backend, x0=x0)
    assert (x0 == 1).all()
    assert (whole.x0 == 1).all()
    assert whole["distance"][5] == solve(InPlace(), 5, x0=x0).last["distance"]
    assert [len(rows) for rows in whole.state["seen"]["near"]] == [3, 1, 1, 1]
    assert [one.shape for one in whole.state["seen"]["past"]] == [(N, N)] * 2
    solve(InPlace(), 5, backend=backend, x0=x0, checkpoint=tmp_path, checkpoint_every=5)
    half = dectool.History.load(tmp_path / "checkpoint.npz")
    for other in ("stacked", backend, "sim"):  # the history that is resumed from stays as it is
        resumed = solve(InPlace(), backend=other, resume=half)
        same_records(resumed, whole, ("distance", "change", "gradients"))


@pytest.mark.parametrize("backend", BACKENDS)
def test_a_state_of_containers_changes_in_place_and_resumes(backend, tmp_path):
    check_state_in_place(backend, tmp_path)


@pytest.mark.slow
@pytest.mark.processes
def test_the_same_on_processes_with_an_own_problem_and_metric(tmp_path):
    own = problems.from_functions(
        lambda x, rank: np.log1p((x - rank) ** 2).sum(),
        n=N,
        shape=3,
        grad=lambda x, rank: 2 * (x - rank) / (1 + (x - rank) ** 2),
    )
    options = {"topology": STAR, "steps": 5, "metrics": {"largest": lambda X: X.max(axis=1)}}
    with dectool.Cluster(N) as cluster:
        check_state_in_place(cluster, tmp_path)
        real = dectool.solve(InPlace(), own, backend=cluster, **options)
    same_records(real, dectool.solve(InPlace(), own, **options), ("largest", "grad_norm"))


class Momentum(Algorithm):
    """A plain class that keeps its buffer on self, as a PyTorch optimizer would."""

    def __init__(self):
        self.buffer, self.cache = 0.0, {}

    def init(self, comm, x, grad):
        return State(x=x)

    def step(self, comm, s, grad):
        self.buffer = 0.5 * self.buffer + grad(s.x)
        scale = 1.0 if grad.step < 4 else min(1.0, 1.0 / np.linalg.norm(self.buffer))
        return State(x=comm.neighbor_allreduce(s.x - 0.1 * scale * self.buffer))


@pytest.mark.parametrize("backend", BACKENDS)
def test_each_rank_has_its_own_attributes(backend):
    X = buffers = np.zeros((N, N))
    for k in range(12):
        buffers = 0.5 * buffers + PROBLEM.grad(X, np.arange(N))
        scales = np.minimum(1.0, 1.0 / np.linalg.norm(buffers, axis=1)) if k >= 4 else np.ones(N)
        X = W @ (X - 0.1 * scales[:, None] * buffers)
    with pytest.warns(RuntimeWarning, match=r"assigns self\.buffer|branches on a value"):
        np.testing.assert_allclose(solve(Momentum(), backend=backend).x, X, atol=1e-14)


def test_variables_that_simulated_ranks_share_are_reported():
    count, cache, log = 0, {"last": None}, []

    def assigns(g, comm, k):
        nonlocal count
        count += 1
        return g / count

    with pytest.raises(dectool.errors.UnsupportedOperation, match="changes 'count' outside its"):
        solve(descent(assigns), backend="sim")
    with pytest.warns(RuntimeWarning, match=r"""changes 'cache\["last"\]' outside its state"""):
        solve(descent(lambda g, *_: cache.update(last=g) or g), backend="sim")
    solve(descent(lambda g, *_: log.append(g) or g), backend="sim")


@pytest.mark.parametrize("backend", BACKENDS)
def test_fields_that_are_one_array_resume_as_one(backend, tmp_path):
    class Aliased(Algorithm):
        def init(self, comm, x, grad):
            return State(x=x, same=x)

        def step(self, comm, s, grad):
            s.x[:] -= 0.1 * grad(s.same)
            return s

    path = solve(Aliased(), 5, backend=backend).save(tmp_path / "half.npz")
    assert (
        solve(Aliased(), resume=path, backend=backend).x.tobytes() == solve(Aliased()).x.tobytes()
    )


@pytest.mark.filterwarnings("ignore:.*random generator")
@pytest.mark.parametrize("backend", BACKENDS)
def test_a_random_metric_leaves_the_ranks_alone(backend):
    draw = np.random.rand
    method, metrics = descent(lambda g, comm, k: g * draw()), {"noise": lambda X: draw()}
    history, again = (solve(method, backend=b, metrics=metrics) for b in (backend, "sim"))
    assert history.x.tobytes() == solve(method, backend="sim").x.tobytes()
    assert history["noise"].tolist() == again["noise"].tolist()
    assert len(set(history["noise"])) == 13


@pytest.mark.parametrize("backend", BACKENDS)
def test_a_rank_is_no_batch(backend):
    class Mistaken(Momentum):
        def step(self, comm, s, grad):
            return State(x=grad(s.x, comm.rank * 0))

    with pytest.raises(ArgumentTypeError, match="grad takes no rank"):
        solve(Mistaken(), backend=backend)


def test_a_resume_with_other_settings_or_data_is_reported():
    method = algorithms.DGD(0.1)
    half = solve(method, 5, seed=3)
    with pytest.raises(dectool.errors.ArgumentError, match="resume has seed=3, but this run has 0"):
        solve(method, resume=half)
    other = problems.Quadratic.random(N, N, seed=1)
    with pytest.raises(dectool.errors.ArgumentError, match="resume ends with the objective"):
        dectool.solve(method, other, topology=STAR, steps=9, seed=3, resume=half)


@pytest.mark.parametrize(
    "draw",
    [
        lambda comm: comm.rng("coin").random(),
        lambda comm: comm.rng("coin", shared=True).random(),
        lambda comm: np.random.rand(),  # noqa: NPY002
    ],
)
def test_random_streams_follow_the_seed_and_resume(draw, tmp_path):
    method = descent(lambda g, comm, k: g * draw(comm))
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".*global random generator")
        whole, path = solve(method, seed=3), solve(method, 5, seed=3).save(tmp_path / "half.npz")
        assert solve(method, seed=3, resume=path).x.tobytes() == whole.x.tobytes()
        assert solve(method, seed=3, backend="sim").x.tobytes() == whole.x.tobytes()
        assert solve(method, seed=4).x.tobytes() != whole.x.tobytes()


@dataclass(frozen=True)
class Configured(Algorithm):
    radius: float | Callable[[int], float]
    project: Callable
    extra: Any = None

    def init(self, comm, x, grad):
        return State(x=x)

    def step(self, comm, s, grad):
        return State(x=self.radius * self.project(s.x - grad(s.x)))


@pytest.mark.parametrize("extra", [np.eye(2), {1: {2}}, PROBLEM, STAR, np.tanh, lambda v: v[0]])
def test_any_hyperparameter_is_saved_and_only_schedules_are_called(extra, tmp_path):
    method = Configured(lambda k: k + 1.0, lambda t: np.sign(t), extra)
    history = dectool.History.load(solve(method, 3).save(tmp_path / "run.npz"))
    assert (np.abs(history.x) == 3.0).all()
    assert history.about["parameters"]["extra"] == repr(extra)


def test_a_state_that_cannot_be_saved_is_reported_before_the_first_step(tmp_path):
    class Opaque(Configured):
        def init(self, comm, x, grad):
            return State(x=x, solver=object())

    with pytest.raises(ArgumentTypeError, match="'solver' holds a"):
        solve(Opaque(1.0, np.sign), checkpoint=tmp_path, checkpoint_every=5)


@pytest.mark.parametrize("batch_size", [None, 3])
def test_a_history_of_format_1_resumes_and_counts_on(batch_size, tmp_path):
    problem = problems.LeastSquares(np.cos(np.arange(42.0)).reshape(21, 2), np.arange(21), n=N)
    options = {"topology": STAR, "batch_size": batch_size}
    method = algorithms.NIDS(0.05)
    half, whole = (dectool.solve(method, problem, steps=k, **options) for k in (4, 9))
    arrays = {f"records/{k}": v for k, v in half.records.items() if k != "gradients"}
    arrays |= {f"state/{k}": v for k, v in half.state.items() if np.ndim(v)}
    shared = {k: v for k, v in half.state.items() if not np.ndim(v)}
    head = {"status": half.status, "about": half.about, "shared_state": shared, "faults": None}
    path = write_archive(tmp_path / "old.npz", 1, head, {**arrays, "x0": half.x0})
    resumed = dectool.solve(method, problem, steps=9, resume=path, **options)
    assert resumed.x.tobytes() == whole.x.tobytes()
    assert np.isnan(resumed["gradients"][:5]).all()
    assert resumed["gradients"][5:].tolist() == whole["gradients"][5:].tolist()
