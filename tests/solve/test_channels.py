"""``solve(channel=...)``: every operation, every algorithm, randomness and bad input."""

from __future__ import annotations

import functools
import warnings
from contextlib import nullcontext

import numpy as np
import pytest

import dectool
from dectool import Communicator, Window, algorithms, problems, sim, topology
from dectool.communicator import Operations
from dectool.communicator.altered import _store
from dectool.communicator.windows._cells import Store
from dectool.errors import ArgumentError, ArgumentTypeError, UnsupportedOperation
from tests.channels import (
    GRAPH,
    OPERATIONS,
    TIMED,
    N,
    X,
    all_operations,
    assert_as_simulated,
    biased,
    call,
    identity,
    noisy,
    noisy_by_numpy,
    noisy_by_random,
    on_window,
)
from tests.solving import same_bits, same_records

# -- every operation -------------------------------------------------------------------------------

SEND_NO_VALUES = {
    Communicator: "backend barrier bytes_sent computing differentiable elapse gone ibarrier "
    "local_rank local_size members missing mix node_rank now num_nodes per_rank rank rejoining "
    "restarts rng schedule size steps topology windows",
    Window: "age collect debiased fence flush free load_state_dict lock set slot staleness "
    "state_dict update value version wait weight",
}


def public(kind):
    return {name for name in dir(kind) if not name.startswith("_")}


def test_the_cases_cover_every_public_method() -> None:
    covered = {word for name in OPERATIONS for word in name.split(", ")}
    for kind, local in SEND_NO_VALUES.items():
        assert public(kind) - covered == set(local.split())


def test_an_operation_of_a_backend_is_altered_or_local_or_raises() -> None:
    assert public(Store) <= public(_store.AlteredStore) | _store.UNCHANGED
    assert "run_rounds" in public(Operations)
    with pytest.raises(UnsupportedOperation, match=r"identity cannot alter .* 'run_rounds'"):
        call(lambda comm, x: comm._operations.run_rounds, identity)


@pytest.fixture(scope="module")
def under_bias():
    return call(all_operations, biased, **TIMED)


@pytest.mark.parametrize("name", OPERATIONS)
def test_a_rank_gets_the_altered_values_of_others_and_its_own(name, under_bias) -> None:
    for i in range(N):
        R = np.array([X[j] if j == i else biased(X[j].copy(), j, i, 1) for j in range(N)])
        expected = OPERATIONS[name][1](R, i)
        np.testing.assert_allclose(under_bias.state["got"][name][i], expected, rtol=1e-14)


def test_costs_are_those_of_the_honest_messages_and_senders_keep_their_arrays(under_bias) -> None:
    honest = call(all_operations, None, **TIMED)
    same_records(under_bias, honest)
    assert under_bias.last["bytes"] > 0
    np.testing.assert_array_equal(under_bias.x, X)


@pytest.mark.slow
def test_simulated_processes_equal_the_simulator() -> None:
    assert_as_simulated("sim-processes")


def test_a_reduction_does_not_depend_on_its_algorithm() -> None:
    names = ["auto", "flat", "hierarchical", "ring", "recursive_doubling", "rabenseifner", "tree"]
    history = call(lambda c, x: np.array([c.allreduce(x / 7, algorithm=a) for a in names]), biased)
    assert (history.state["got"] == history.state["got"][:, :1]).all()


def test_a_hierarchical_average_has_the_weights_of_its_nodes() -> None:
    W = np.array([[0.0, 1.0], [0.25, 0.75]])
    graph = topology.from_matrix(W)
    got = call(lambda c, x: c.hierarchical_neighbor_allreduce(x, graph), biased).state["got"]
    for i in range(N):
        R = [X[j] if j == i else biased(X[j].copy(), j, i, 1) for j in range(N)]
        np.testing.assert_allclose(got[i], np.repeat(W[i // 2], 2) / 2 @ R, rtol=1e-14)


def test_the_weight_of_push_sum_is_altered_like_its_value() -> None:
    def collect(window, i):
        window.collect()
        return np.append(window.value, window.weight)

    operation = on_window(lambda w, i, x: w.accumulate(), collect, push_sum=True)
    got = call(operation, lambda x, source, *_: 0.0 if source == 0 else x).state["got"]
    np.testing.assert_array_equal(got[0], [*X.mean(axis=0), 1.0])
    np.testing.assert_array_equal(got[1], [*X[1:].sum(axis=0) / N, 0.75])


def test_an_operation_has_the_step_in_which_it_started() -> None:
    requests = {}

    def late(comm, x):
        started = [comm.iallreduce(x), comm.ineighbor_allreduce(x)]
        earlier, requests[comm.rank] = requests.get(comm.rank, started), started
        return np.array([request.wait() for request in earlier])

    got = call(late, lambda x, source, dest, step: step, steps=3).state["got"]
    np.testing.assert_allclose(got, np.stack([(X + N - 1) / N] * 2, axis=1))


@pytest.mark.slow
def test_survivors_reduce_altered_values_and_a_substitute_is_not_altered() -> None:
    def operation(comm, x):
        comm.elapse(1.0)
        return np.array([comm.allreduce(x), comm.neighbor_allreduce(x)])

    faulty = {"faults": [sim.Crash(0, 0.5)], "missing": "self", "ranks_per_node": None}
    history = call(operation, lambda *_: 0.0, **faulty)
    np.testing.assert_allclose(history.state["got"][3], [X[3] / 3, X[3] / 2])
    same_records(history, call(operation, None, **faulty))


# -- every algorithm -------------------------------------------------------------------------------


def solve(name, **options):
    kind = algorithms.ALGORITHMS[name]
    method = algorithms.get(name, **({"lr": 0.05} if "lr" in kind.__dataclass_fields__ else {}))
    if "warmup" in kind.__dataclass_fields__:
        method = algorithms.get(name, lr=0.05, warmup=6)
    H, b = np.random.default_rng(0).uniform(1, 2, (2, N, 5))
    problem = problems.Quadratic(h=H, b=b) if method.uses_gradient else problems.Averaging(b)
    graph = topology.path(N) if method.needs.tree else topology.ring(N).lazy()
    options = {"topology": graph, "steps": 12, "backend": "sim", **options}
    return dectool.solve(method, problem, **options)


@pytest.mark.slow
@pytest.mark.sample(8)
@pytest.mark.parametrize("name", algorithms.ALGORITHMS)
def test_every_algorithm_is_unchanged_by_the_identity_and_changed_by_noise(name) -> None:
    honest, same = solve(name, **TIMED), solve(name, channel=identity, **TIMED)
    same_bits(same, honest)
    same_records(same, honest)
    assert not np.array_equal(solve(name, channel=noisy, **TIMED).x, honest.x)


@pytest.mark.parametrize(
    "name", ["DGD", "DIGing", "BRIDGE", "CHOCO", "RelaySGD", "BroadcastGossip", "BoundedStaleness"]
)
def test_a_channel_sees_every_message(name) -> None:
    seen = []

    def record(x, source, dest, step):
        seen.append((source, dest, step, x.nbytes))
        return x

    history = solve(name, channel=record, steps=3)
    if name not in ("CHOCO", "BroadcastGossip", "BoundedStaleness"):
        assert sum(nbytes for *_, nbytes in seen) == history.last["bytes"]
    else:  # payloads are smaller than their values; the seed is no value
        control = {"CHOCO": 0, "BroadcastGossip": N - 1, "BoundedStaleness": 0}[name]
        assert len(seen) == history.last["messages"] - control
    assert {step for _, _, step, _ in seen} == {0, 1, 2}


def test_a_bias_moves_gossip_by_its_closed_form() -> None:
    ring, B = topology.ring(N), np.arange(N * N).reshape(N, N) / 8
    W, expected = ring.to_dense(), X
    for k in range(5):
        expected = W @ expected + k * ((W - np.diag(np.diag(W))) * B).sum(axis=1, keepdims=True)
    history = dectool.solve(
        algorithms.Gossip(),
        problems.Averaging(X),
        topology=ring,
        steps=5,
        channel=lambda x, source, dest, step: x + step * B[dest, source],
    )
    np.testing.assert_allclose(history.x, expected, rtol=1e-14)
    assert (history.about["backend"], history.about["channel"]) == ("stacked", "<lambda>")


def test_the_bytes_of_error_feedback_are_altered_as_values() -> None:
    dtypes = set()
    solve("OneBitAdam", steps=8, channel=lambda x, *_: dtypes.add(x.dtype) or x)
    assert dtypes == {np.dtype(float)}


@pytest.mark.slow
def test_a_fault_at_a_step_happens_in_a_timed_run() -> None:
    options = {"steps": None, "duration": 10.0, "missing": "self", **TIMED}
    options["faults"] = [sim.Crash(1, sim.Steps(2))]
    altered = solve("ADPSGD", channel=identity, **options)
    same_records(altered, solve("ADPSGD", **options))
    assert np.isnan(altered.x[1]).all()


# -- randomness ------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("channel", [noisy, noisy_by_numpy, noisy_by_random])
def test_draws_differ_between_messages_and_seeds_and_resume(channel, tmp_path) -> None:
    def noise(comm, x):
        return np.array([comm.neighbor_allgather(0.0 * x[:1]) for _ in range(2)])

    runs = [call(noise, channel, steps=k, seed=seed) for k in (1, 2) for seed in (0, 1)]
    draws = np.ravel([run.state["got"] for run in runs])
    assert len(set(draws)) == len(draws) == 4 * N * 2 * (N - 1)
    solve("EXTRA", channel=channel, steps=2).save(tmp_path / "run.npz")
    resumed = solve("EXTRA", channel=channel, steps=4, resume=tmp_path / "run.npz")
    same_bits(resumed, solve("EXTRA", channel=channel, steps=4))


def test_an_own_generator_gives_each_message_and_seed_its_own_draw() -> None:
    own = np.random.default_rng(0)

    def gather(comm, x):
        return comm.neighbor_allgather(0.0 * x[:1])

    runs = [call(gather, lambda x, *_: x + own.random(), seed=seed) for seed in (0, 1, 0)]
    first, second, again = (np.ravel(run.state["got"]).tolist() for run in runs)
    assert len({*first, *second}) == 2 * N * (N - 1)
    assert again == first


def test_a_generator_that_is_only_held_is_accepted() -> None:
    class Attack:
        def __init__(self):
            self.rng = np.random.default_rng(0)
            self.attacker = self.rng.integers(N)

        def __call__(self, x, source, dest, step):
            return -x if source == self.attacker else x

    assert solve("DGD", channel=Attack(), steps=2).about["channel"] == "Attack"


def test_a_new_generator_is_warned_of() -> None:
    with pytest.warns(RuntimeWarning, match=r"creates a random generator.*named rng") as caught:
        solve("DGD", channel=lambda x, *_: x + np.random.default_rng(0).random(), steps=1)
    assert caught[0].filename == __file__


# -- arguments -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("channel", "kind", "text"),
    [
        ("noise", ArgumentTypeError, r"channel is 'noise'; expected a function \(x, source"),
        (lambda x: x, ArgumentTypeError, r"has the parameters \(x\); expected a function"),
        (lambda x, *_: None, ArgumentTypeError, "returned a NoneType .* or x itself"),
        (lambda x, *_: x[:1], ArgumentError, r"shape \(1,\) for x of shape \(5,\) .* in step 0"),
        (lambda x, *_: 1j * x, ArgumentTypeError, r"dtype complex128 .*astype\(x.dtype\)"),
    ],
)
def test_a_bad_channel_raises(channel, kind, text) -> None:
    with pytest.raises(kind, match=text):
        solve("DGD", channel=channel)


def test_each_array_of_a_container_keeps_its_shape_and_dtype() -> None:
    def operation(comm, x):
        sent = {"matrix": np.ones((2, 3), np.float32), "count": np.uint8([3]), "number": 1.5}
        return comm.sendrecv(sent, comm.rank ^ 1, comm.rank ^ 1)

    got = call(operation, lambda x, *_: np.full(x.shape, x.ndim + 7)).state["got"]
    assert (got["matrix"].dtype, got["count"].dtype) == (np.float32, np.uint8)
    assert (got["matrix"][0, 1, 2], got["count"][0, 0], got["number"]) == (9, 8, 7)
    with pytest.raises(ArgumentTypeError, match=r"returned dtype float64 for .* dtype uint8"):
        call(operation, lambda x, *_: x + 0.5)


def test_what_cannot_be_altered_raises() -> None:
    bfloat16 = pytest.importorskip("ml_dtypes", reason="needs the extra dev").bfloat16
    with pytest.raises(UnsupportedOperation, match=r"takes NumPy arrays, but rank . sent bfloat16"):
        call(lambda comm, x: comm.allreduce(x.astype(bfloat16)), identity)
    operation, _ = OPERATIONS["hierarchical_neighbor_allreduce"]
    with pytest.raises(UnsupportedOperation, match=r"hierarchical.* with missing='self'"):
        call(operation, identity, faults=[sim.Crash(0, 9.0)], missing="self")


def scaled(x, source, dest, step, factor):
    return factor * x


@pytest.mark.parametrize("other", [None, identity, functools.partial(scaled, factor=0.9)])
def test_a_resumed_run_refuses_another_channel(other) -> None:
    first = solve("DGD", channel=functools.partial(scaled, factor=0.5), steps=1)
    with pytest.raises(
        dectool.errors.ArgumentError, match=r"resume has channel=scaled\(factor=0.5\), but this"
    ):
        solve("DGD", channel=other, resume=first, steps=2)
    with warnings.catch_warnings(action="error"):
        resumed = solve("DGD", channel=other, resume=first, steps=2, check=False)
    assert ("channel" in resumed.about) == (other is not None)


@pytest.mark.slow
def test_compare_passes_the_channel_to_every_run(tmp_path) -> None:
    method, problem = algorithms.Gossip(), problems.Averaging(X)
    options = {"topology": GRAPH, "steps": 2}
    files = {"checkpoint": tmp_path, "resume": tmp_path, "checkpoint_every": 2, "processes": 1}
    for channel in None, noisy, biased:
        with pytest.warns(RuntimeWarning, match="channel changed") if channel else nullcontext():
            (run,) = dectool.compare([method], problem, channel=channel, **options, **files)
        expected = dectool.solve(method, problem, channel=channel, **options)
        np.testing.assert_array_equal(run.records["objective"], expected["objective"])
    with pytest.raises(ArgumentTypeError, match="channel is 3"):
        dectool.compare([method], problem, channel=3, **options)
