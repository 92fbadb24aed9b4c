"""At a branch the ranks go on in groups, if that is faster and no code can tell."""

import math
from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest

import dectool
from dectool import problems, sim, topology
from dectool._vectorizer._budget import FEWEST_ROWS
from dectool.algorithms import Algorithm, State
from tests.solving import same_bits, same_records

pytestmark = pytest.mark.filterwarnings("ignore:.*(outside its state|rank by rank)")

N = 40


@dataclass(frozen=True)
class Applies(Algorithm):
    update: Any

    def init(self, comm, x, grad):
        return State(x=x, y=-x)

    def step(self, comm, s, grad):
        x, y = self.update(comm, s.x, s.y, grad)
        return State(x=comm.neighbor_allreduce(x), y=y)


def solve(update, n=N, dim=3, steps=6, problem=None, **options):
    start = {} if "resume" in options else {"x0": np.random.default_rng(0).normal(size=(n, dim))}
    options = {"topology": topology.ring(n), **start, **options}
    return dectool.solve(Applies(update), problem, steps=steps, **options)


def check(update, **options):
    """Return the path of a run, after a comparison with "sim"."""
    found = solve(update, **options)
    expected = solve(update, backend="sim", **options)
    same_bits(found, expected)
    same_records(found, expected)
    return found.about["execution"]


def clip(comm, x, y, grad):
    return (x if x[0] > 0 else 0.5 * x), y


def divide_by_rank(count):
    def update(comm, x, y, grad):
        for _ in range(comm.rank % count):
            x = 0.9 * x
        return x, y

    return update


@pytest.mark.parametrize(
    ("update", "options", "path"),
    [
        pytest.param(clip, {}, "batched", id="usual"),
        pytest.param(clip, {"n": FEWEST_ROWS - 1}, "lockstep", id="few ranks"),
        pytest.param(clip, {"n": FEWEST_ROWS, "steps": 100}, "lockstep", id="too few to gain"),
        pytest.param(clip, {"dim": 500}, "batched", id="wide"),
        pytest.param(clip, {"dim": 20_000}, "lockstep", id="too wide to copy"),
        pytest.param(divide_by_rank(3), {}, "batched", id="few groups"),
        pytest.param(divide_by_rank(20), {}, "lockstep", id="many groups"),
    ],
)
def test_counts_decide_the_path(update, options, path):
    assert check(update, **options) == path


def test_repeated_products_count_against_groups():
    def create(rows):
        data = np.random.default_rng(0).normal(size=(N, rows, 3))
        return lambda comm, x, y, grad: clip(comm, x + (data[comm.rank] @ x).mean(), y, grad)

    assert check(create(10)) == "indexed"
    assert check(create(20_000)) == "lockstep"


def test_small_groups_near_the_end_do_not_start_the_run_over():
    def create(first):
        many = divide_by_rank(20)
        return lambda comm, x, y, grad: (many if grad.step >= first else clip)(comm, x, y, grad)

    assert check(create(37), steps=40) == "batched"
    assert check(create(1), steps=40) == "lockstep"


@pytest.mark.parametrize("kind", ["list", "dict", "array", "at", "output", "nested"])
def test_code_with_side_effects_is_called_once_for_each_rank_and_step(kind, capsys):
    log = []
    table = dict.fromkeys(range(N), 0)
    counts = np.zeros(N)
    nested = [[[]] for _ in range(N)]
    effects = {
        "list": lambda rank: log.append(1),
        "dict": lambda rank: table.update({rank: table[rank] + 1}),
        "array": lambda rank: np.add(counts[:1], 1, counts[:1]),
        "at": lambda rank: np.add.at(counts, 0, 1),
        "output": lambda rank: print("call"),
        "nested": lambda rank: nested[rank][0].append(1),
    }
    effect = effects[kind]

    def update(comm, x, y, grad):
        if comm.rank % 2:
            effect(comm.rank)
        return x, y

    assert solve(update).about["execution"] == "lockstep"
    printed = capsys.readouterr().out.count("call")
    inner = sum(len(own[0]) for own in nested)
    assert len(log) + sum(table.values()) + counts.sum() + printed + inner == 6 * N // 2
    assert counts.flags.writeable


def test_a_gradient_that_reads_a_stream_starts_over_with_the_run():
    def solve_with_stream(backend):
        positions = [0] * N

        class Streaming(problems.Problem):
            def value(self, x, rank):
                return 0.0

            def grad(self, x, rank):
                return x

            def sample_grad(self, x, rank, rng, batch_size):
                positions[rank] += 1
                return x + positions[rank]

        def update(comm, x, y, grad):
            x = x - 0.1 * grad(x) if comm.rank % 2 else x
            return (comm.sendrecv(x, comm.rank ^ 1, comm.rank ^ 1) if grad.step == 3 else x), y

        return solve(update, problem=Streaming(N, (3,), "stream"), batch_size=1, backend=backend)

    same_bits(solve_with_stream("stacked"), solve_with_stream("sim"))


@pytest.mark.parametrize("callback", ["metric", "on_record"])
@pytest.mark.parametrize("changed_at", [0, 3, None])
def test_a_callback_may_change_the_data_of_the_step(changed_at, callback):
    targets = [np.full(3, float(rank)) for rank in range(N)]
    calls = []

    def change(_):
        if len(calls) == changed_at:
            targets[1] += 100
        calls.append(0)
        return 0.0

    def update(comm, x, y, grad):
        return clip(comm, x + targets[comm.rank], y, grad)

    options = {"metrics": {"own": change}} if callback == "metric" else {"on_record": change}
    history = solve(update, **options)
    X = history.x0
    for k in range(6):
        X = X + np.arange(N)[:, None]
        X[1] += 100 * (changed_at is not None and k >= changed_at)
        X = topology.ring(N).W @ np.where(X[:, :1] > 0, X, 0.5 * X)
    np.testing.assert_allclose(history.x, X, atol=1e-12)
    assert len(calls) == 7
    assert history.about["execution"] == ("indexed" if changed_at is None else "lockstep")


@pytest.mark.parametrize("is_view", [False, True])
def test_fields_that_share_memory_on_some_ranks_change_together(is_view):
    class Aliased(Algorithm):
        def init(self, comm, x, grad):
            same = x[:] if is_view else x
            return State(x=x, y=same if comm.rank % 2 else x.copy())

        def step(self, comm, s, grad):
            s.y[0] += 1
            return s

    history = dectool.solve(Aliased(), x0=np.zeros((N, 2)), steps=3)
    assert history.x[:, 0].tolist() == [0, 3] * (N // 2)


@pytest.mark.parametrize("backend", ["stacked", "sim"])
def test_fields_that_are_one_array_only_on_rank_0_resume_as_two_elsewhere(backend):
    class Triggered(Algorithm):
        def init(self, comm, x, grad):
            return State(x=x, sent=x)

        def step(self, comm, s, grad):
            x = 0.5 * s.x + comm.neighbor_allreduce(s.sent)
            return State(x=x, sent=x if comm.rank == 0 else s.sent)

    options = {"topology": topology.ring(4), "backend": backend}
    half = dectool.solve(Triggered(), x0=np.eye(4), steps=2, **options | {"backend": "sim"})
    whole = dectool.solve(Triggered(), x0=np.eye(4), steps=4, **options)
    same_bits(dectool.solve(Triggered(), resume=half, steps=4, **options), whole)


def test_a_handler_cannot_hide_a_branch():
    def update(comm, x, y, grad):
        try:
            x = x if x[0] > 0 else -x
        except:  # noqa: E722
            x = 0 * x
        finally:
            x = comm.allreduce(x) + x
        return x, y

    assert check(update) == "lockstep"


def test_an_error_in_a_branch_is_that_of_its_rank():
    def update(comm, x, y, grad):
        return (x if comm.rank != 7 else x + math.sqrt(-1 - grad.step)), y

    with pytest.raises(ValueError, match=r"math domain|nonnegative"):
        solve(update)


@pytest.mark.parametrize("name", ["channel", "losses", "duration", "stop"])
def test_groups_serve_the_options_of_a_batched_run(name):
    options = {
        "channel": {"channel": lambda x, source, dest, step: x + (source == 1)},
        "losses": {"faults": [sim.MessageLoss(0.2)], "missing": "self", "backend": "sim"},
        "duration": {"steps": None, "duration": 5.0, "compute": sim.Exponential(0.2)},
        "stop": {"stop": lambda record: record["step"] == 15, "steps": 50},
    }[name]

    def update(comm, x, y, grad):
        with comm.computing():
            return clip(comm, x, y, grad)

    def update_with_effect(comm, x, y, grad):
        print(end="")
        return update(comm, x, y, grad)

    found = solve(update, **options)
    expected = solve(update_with_effect, **options | {"backend": "sim"})
    assert (found.about["execution"], expected.about["execution"]) == ("batched", "per rank")
    same_bits(found, expected)
    same_records(found, expected)


@pytest.mark.parametrize("name", ["beta", "gamma", "laplace", "normal", "poisson", "uniform"])
@pytest.mark.parametrize("dim", [1, 20, 21])
def test_draws_with_each_ranks_parameters_have_its_bits(dim, name):
    def update(comm, x, y, grad):
        parameters = (0.1 + x**2, 9 + x**2 + np.arange(dim))[: 1 if name == "poisson" else 2]
        drawn = getattr(comm.rng("a"), name)(*parameters)
        return np.tanh(drawn), y + comm.rng("a").random()

    assert check(update, n=4, dim=dim) == "batched"


@pytest.mark.parametrize("dtype", [np.float64, np.float32])
@pytest.mark.parametrize("kind", ["logistic", "squares"])
def test_shards_of_any_sizes_and_subsets_have_the_bits_of_each_rank(kind, dtype):
    rng = np.random.default_rng(0)
    create = problems.LogisticRegression if kind == "logistic" else problems.LeastSquares
    # Small shards are joined or copied, and large ones are evaluated in place.
    for sizes, d in ((np.arange(1, 13), 5), (np.full(12, 7), 5), (1000 + np.arange(12), 120)):
        parts = np.split(np.arange(sizes.sum()), sizes.cumsum()[:-1])
        A = rng.normal(size=(sizes.sum(), d))
        problem = create(A, np.arange(len(A)) % 2, partition=parts, l2=0.1)
        every = np.arange(12)
        for ranks in (every, every[:1], every[1::3], every[1:], np.tile(every, 3)[5:]):
            for batch in (1, 2):
                X = rng.normal(size=(len(ranks), batch, d)).astype(dtype)
                for method in (problem.grad, problem.value):
                    each = [method(x, int(rank)) for x, rank in zip(X, ranks, strict=True)]
                    assert method(X, ranks).tobytes() == np.array(each).tobytes()


ATTACKS = [rank % 7 == 0 for rank in range(N)]
SETTINGS = [{"attacks": attacks} for attacks in ATTACKS]


def match_flag(comm, x, y, grad):
    match ATTACKS[comm.rank]:
        case True:
            return -x, y
    return x, y


def keep_flag(comm, x, y, grad):
    return (0.5 * x if y is True else x), bool(x[0] > 0)


def compare_rank(comm, x, y, grad):
    return clip(comm, -x if (comm.rank < 3) is True else x, y, grad) if x[1] > 0 else (x, y)


@pytest.mark.usefixtures("_always_groups")
@pytest.mark.parametrize(
    "update",
    [
        lambda comm, x, y, grad: (-x if ATTACKS[comm.rank] is True else x, y),
        lambda comm, x, y, grad: (x if SETTINGS[comm.rank]["attacks"] is False else -x, y),
        match_flag,
        keep_flag,
        compare_rank,
    ],
)
def test_a_bool_is_true_or_false_itself(update):
    assert check(update) != "lockstep"


@pytest.mark.usefixtures("_always_groups")
def test_fields_are_one_array_only_on_the_ranks_that_made_them_so():
    class Aliases(Algorithm):
        def init(self, comm, x, grad):
            return State(x=x, y=x)

        def step(self, comm, s, grad):
            x = s.x + (1.0 if s.x is s.y else 0.0)
            return State(x=x, y=x if x[0] > 0 else s.y)

    history = dectool.solve(Aliases(), x0=[[1.0], [-9.0]] * 6, topology=topology.ring(12), steps=4)
    assert history.about["execution"] == "lockstep"
    assert history.x[:2, 0].tolist() == [5.0, -8.0]
