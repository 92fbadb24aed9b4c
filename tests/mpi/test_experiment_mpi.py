"""``solve`` as on a cluster: local data, bounded memory, an honest clock, and requeued jobs."""

import signal
import sys
import time
import tracemalloc
from dataclasses import dataclass

import numpy as np
import pytest

import dectool
from dectool import algorithms, topology
from dectool.errors import ArgumentError
from tests import on_processes as facts
from tests.mpi.test_tasks import job  # noqa: F401 (a fixture)
from tests.on_processes import OnDisk, assert_as_simulated, load_own
from tests.problems.test_on_demand import VARIANTS, N, create, load

pytestmark = pytest.mark.slow

OPTIMUM = create().optimum


# -- local data ------------------------------------------------------------------------------------


@pytest.mark.parametrize("variant", [*VARIANTS][:-1])
def test_each_rank_loads_only_its_own_shard(variant, cluster):
    wrap, algorithm, options = VARIANTS[variant]
    real = dectool.solve(algorithm, wrap(create(load_own)), steps=6, backend=cluster, **options)
    assert_as_simulated(real, dectool.solve(algorithm, wrap(create()), steps=6, **options))


@pytest.mark.filterwarnings("ignore:.*diverged")
@pytest.mark.parametrize(
    ("lr", "options", "status"),
    [
        (0.1, {"stop": {"gap": 1e-2}}, "stopped"),
        (0.1, {"metrics": {"sum": np.sum, "first": lambda X, state: state.x[0, 0]}}, "completed"),
        (1.5, {}, "diverged"),
        (1e20, {}, "diverged"),
    ],
)
def test_the_ranks_measure_against_a_given_optimum(lr, options, status, cluster):
    real, simulated = (
        dectool.solve(
            algorithms.NIDS(lr), create(data, optimum=OPTIMUM), steps=60, **options, **how
        )
        for data, how in ((load_own, {"backend": cluster}), (load, {"backend": "sim"}))
    )
    assert real.status == status
    assert_as_simulated(real, simulated)


def test_an_optimum_is_not_searched_on_the_shards_of_others(cluster):
    method, options = algorithms.DGD(lr=0.1), {"steps": 2, "backend": cluster}
    with pytest.raises(ArgumentError, match="Pass the minimizer to from_functions"):
        dectool.solve(method, create(load_own), stop={"gap": 1e-3}, **options)
    with pytest.warns(RuntimeWarning, match="needs all shards"):
        dectool.solve(method, create(load_own, optimum=OPTIMUM), among=[0, 1], **options)
    problem = create(load_own, optimum=OPTIMUM)
    (run,) = dectool.compare([method], problem, topologies=[topology.ring(N)], **options)
    assert np.isfinite(run.records["gap"]).all()


def test_a_subclass_is_local_unless_it_defines_a_global_quantity(cluster):
    class Shifted(OnDisk):
        def objective(self, x):
            return super().objective(x) + 1.0

    method = algorithms.EXTRA(0.3)
    for kind in (OnDisk, Shifted):
        real = dectool.solve(method, kind(is_private=kind is OnDisk), steps=5, backend=cluster)
        assert_as_simulated(real, dectool.solve(method, kind(is_private=False), steps=5))


def test_shards_from_shared_generators_are_those_of_the_simulation(cluster):
    rng = np.random.default_rng(0)

    def draw(rank):
        return rng.normal(size=(5, 3)), np.random.normal(size=5)  # noqa: NPY002

    real, simulated = (
        dectool.solve(algorithms.DGD(0.1), create(draw), steps=3, backend=backend)
        for backend in (cluster, "stacked")
    )
    assert_as_simulated(real, simulated)


def test_the_ranks_notice_other_data_after_a_resume(cluster):
    past = dectool.solve(algorithms.DGD(0.1), create(), steps=3)
    options = {"steps": 5, "resume": past, "backend": cluster}
    dectool.solve(algorithms.DGD(0.1), create(load_own), **options)
    with pytest.raises(dectool.errors.ArgumentError, match="resume ends with the objective"):
        dectool.solve(algorithms.DGD(0.1), create(lambda rank: load(rank + 1)), **options)


# -- memory ----------------------------------------------------------------------------------------

DIM = 100_000


@dataclass(frozen=True)
class Weigh(algorithms.Algorithm):
    """Keeps the most memory that NumPy has held in its process at a step, in iterates."""

    def init(self, comm, x, grad):
        return algorithms.State(x=x, most=0.0)

    def step(self, comm, s, grad):
        return algorithms.State(
            x=s.x, most=max(s.most, tracemalloc.get_traced_memory()[0] / 8 / DIM)
        )


class WeighAsynchronously(Weigh):
    asynchronous = True
    waits = False


@pytest.fixture
def traced(cluster):
    dectool.solve(Weigh(), x0=np.ones((8, 1)), steps=1, backend=cluster, check=False)  # imports
    cluster.run(lambda comm: tracemalloc.start())
    yield cluster
    cluster.run(lambda comm: tracemalloc.stop())


@pytest.mark.parametrize("kind", [Weigh, WeighAsynchronously])
def test_a_rank_holds_one_block_of_records(kind, traced):
    options = {"topology": topology.ring(2), "x0": np.ones(DIM), "check": False}
    history = dectool.solve(kind(), steps=60, backend=traced, **options)
    assert len(history) == 61
    assert history.state["most"][1] < 15


@pytest.mark.parametrize("start", ["common", "distinct", "resumed"])
def test_only_rank_0_holds_the_values_of_others(start, traced):
    x0 = np.ones(DIM) if start == "common" else np.arange(8.0)[:, None] * np.ones(DIM)
    options = {"topology": topology.ring(8), "x0": x0, "check": False}
    if start == "resumed":
        options |= {"resume": dectool.solve(Weigh(), steps=0, **options), "x0": None}
    history = dectool.solve(Weigh(), steps=1, backend=traced, **options)
    assert history.state["most"][1:].max() < 4
    np.testing.assert_array_equal(history.x, np.broadcast_to(x0, (8, DIM)))
    assert (history.x0.shape, history.x0.flags.writeable) == ((8, DIM), True)


# -- the clock -------------------------------------------------------------------------------------


@pytest.mark.parametrize("option", ["stop", "checkpoint", "state"])
def test_waits_for_stragglers_stay_in_the_recorded_time(option, cluster, tmp_path):
    options = {
        "stop": {"stop": {"objective": -1.0}},
        "checkpoint": {"checkpoint": tmp_path, "checkpoint_every": 1},
        "state": {"metrics": {"zero": lambda X, state: 0.0}},
    }
    facts.check_waits_are_recorded(cluster, **options[option])


@pytest.mark.parametrize("is_local", [False, True])
def test_stop_lets_asynchronous_ranks_run_ahead(is_local, cluster, tmp_path):
    problem = create(load_own if is_local else [*map(load, range(N))])
    facts.check_ranks_run_ahead(cluster, tmp_path, problem)


@pytest.mark.parametrize("waits", [False, True])
def test_asynchronous_ranks_pause_while_they_wait_for_each_other(waits, cluster):
    class Mix(facts.Descend):
        asynchronous = True

        def step(self, comm, s, grad):
            return algorithms.State(x=comm.allreduce(s.x - 0.1 * grad(s.x)))

    Mix.waits = waits
    options = {"steps": 10**9, "stop": lambda record: record["step"] >= 30}
    real = dectool.solve(Mix(), create(load_own), backend=cluster, **options)
    assert_as_simulated(
        real, dectool.solve(Mix(), create(), backend="sim", **options | {"steps": 40})
    )


@pytest.mark.parametrize("stop", [None, {"change": 0.0}], ids=["blocks", "live"])
def test_metrics_may_take_longer_than_the_timeout(stop, cluster):
    def slow(X):
        time.sleep(0.0 if X.any() else 2.5)
        return 0.0

    options = {"steps": 2, "metrics": {"slow": slow}, "timeout": 2.0, "stop": stop}
    assert len(dectool.solve(algorithms.DGD(0.1), create(), backend=cluster, **options)) == 3


# -- signals ---------------------------------------------------------------------------------------


@pytest.mark.sample(1)
@pytest.mark.parametrize(("is_local", "rank"), [(True, 2), (False, 0)])
def test_signals_save_the_step_that_the_ranks_have_reached(is_local, rank, tmp_path):
    problem = create(load_own if is_local else [*map(load, range(N))])
    facts.check_signals_save("mpi", tmp_path / "run.npz", problem, rank)


@pytest.mark.parametrize("exits", [False, True])
def test_a_users_handler_decides_what_follows_the_save(exits, tmp_path):
    file, calls = tmp_path / "run.npz", tmp_path / "calls"

    class Handled(facts.Signaled):
        def init(self, comm, x, grad):
            signal.signal(signal.SIGUSR1, lambda *_: calls.touch() or (exits and sys.exit(3)))
            return super().init(comm, x, grad)

    options = {"steps": 200, "record_every": 200, "metrics": {"saved": lambda X: file.exists()}}
    saving = {"checkpoint": file, "checkpoint_every": 200, "backend": "mpi"}
    method = Handled((3,), 1, signal.SIGUSR1)
    if exits:
        with pytest.raises(dectool.errors.BackendError, match=r"sys.exit\(3\)"):
            dectool.solve(method, create(load_own), **options, **saving)
        assert dectool.History.load(file).status == "unfinished"
    else:
        real = dectool.solve(method, create(load_own), **options, **saving)
        assert real.records.pop("saved").tolist() == [0.0, 1.0]
        options.pop("metrics")
        assert_as_simulated(
            real, dectool.solve(facts.Signaled(), create(), backend="sim", **options)
        )
    assert calls.exists()


# -- tasks that build the run themselves -----------------------------------------------------------


def test_tasks_refuse_what_they_have_built_differently(job):  # noqa: F811
    status, errors, told = job("""
        import numpy as np

        A, y = np.random.default_rng(0).normal(size=(40, 3)), np.arange(40) % 2
        order = np.random.default_rng(RANK).permutation(40)
        weight = 0.3 + 0.1 * RANK
        own = [np.full((2, 3), RANK + 1.0)] * 2
        changes = [
            {},
            {"algorithm": algorithms.DGD(lr=lambda k: 0.1)},
            {"algorithm": algorithms.DGD(lr=0.1 + 1e-16 * RANK)},
            {"seed": RANK, "check": False},
            {"algorithm": algorithms.DGD(lr=0.1 + 0.1 * RANK)},
            {"seed": RANK},
            {"x0": A[order[0]]},
            {"topology": np.array([[weight, 1 - weight], [1 - weight, weight]])},
            {"problem": problems.LogisticRegression(A[order], y[order], n=2, l2=0.1)},
            {"problem": problems.from_functions(
                lambda x, a: (a @ x).mean(), own, shape=3, grad=lambda x, a: a.mean(axis=0))},
        ]
        for change in changes:
            options = {"algorithm": algorithms.DGD(lr=0.1), "steps": 2, "backend": "mpi"}
            options["problem"] = problems.LogisticRegression(A, y, n=2, l2=0.1)
            try:
                dectool.solve(**options | change)
            except dectool.errors.ArgumentError as error:
                tell([text.split(";")[0] for text in str(error).split("rank 0 in ")[1:]])
            else:
                tell([])
    """)
    assert status == 0, errors
    names = ["algorithm", "seed", "x0", "topology", "data", "data"]
    assert told[0] == told[1] == [[]] * 4 + [[name] for name in names]


def test_tasks_resume_only_what_all_can_see(job, tmp_path):  # noqa: F811
    (tmp_path / "0" / "disk").mkdir(parents=True)
    (tmp_path / "1").mkdir()
    status, errors, told = job("""
        import numpy as np

        def run(steps, **options):
            problem = problems.Quadratic.random(2, 3, seed=0)
            options = {"steps": steps, "backend": "mpi", "x0": np.eye(2, 3), **options}
            try:
                history = dectool.solve(algorithms.EXTRA(lr=0.1), problem, **options)
            except dectool.errors.ArgumentError as error:
                return str(error)
            return [history.x0.tolist(), history.x.tolist(), history["change"][1:].tolist()]

        os.chdir(str(RANK))
        own = {"checkpoint": "disk/run.npz", "checkpoint_every": 2}
        tell(run(4, **own))
        tell(run(8, **own, resume="disk/run.npz"))
        tell(run(8, resume="disk/run.npz", x0=None))
        shared = {"checkpoint": "../run.npz", "checkpoint_every": 2, "resume": "../run.npz"}
        tell([run(4, **shared), run(8, **shared), run(8, backend="sim")])
    """)
    assert status == 0, errors
    assert told[0] == told[1]
    short, *refusals, (first, second, simulated) = told[0]
    assert (first, second) == (short, simulated)
    for refusal in refusals:
        assert "only some ranks can see resume='disk/run.npz': it is missing on rank 1" in refusal
