"""Step sizes that change during a run: the limit is that of the last step size."""

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems, sim, topology

QUADRATIC = problems.Quadratic(
    h=np.array([[1.0], [2.0], [3.0], [2.0]]), b=np.array([[0.0], [1.0], [2.0], [5.0]])
)
FIRST, LAST, CHANGE = 0.1, 0.05, 8
TAKE_A_FUNCTION = [
    name for name, kind in algorithms.ALGORITHMS.items() if "lr" in kind.__dataclass_fields__
]
COMPOSITE = [name for name in TAKE_A_FUNCTION if algorithms.ALGORITHMS[name].composite]
# For EXTRA and its kin the last gradient has another step size than the newest.
KEEP_A_GRADIENT = ["EXTRA", "PGEXTRA", "Mudag"]


def changing(k):
    return FIRST if k < CHANGE else LAST


def made(name, lr):
    """Return an algorithm without the errors of compression, which depend on the way."""
    kind = algorithms.ALGORITHMS[name]
    exact = {"compressor": "identity"} if "compressor" in kind.__dataclass_fields__ else {}
    if name in ("SSDA", "MSDA"):  # without, they take thousands of steps
        exact = {"momentum": 0.8}
    if name == "Moniqua":  # neighbors must stay within theta, as its theory asks
        exact = {"theta": 3.0, "bits": 16}
    return kind(lr=lr, **exact)


def solve(algorithm, problem=QUADRATIC, **options):
    graph = topology.path(4) if algorithm.needs.tree else topology.ring(4).lazy()
    if algorithm.asynchronous:
        options = {"backend": "sim", "compute": sim.Constant(1.0), **options}
    steps = 300 if algorithm.asynchronous else 800
    return dectool.solve(
        algorithm, problem, topology=graph, **{"steps": steps, "record_every": 3000, **options}
    )


@pytest.mark.slow
@pytest.mark.sample(3)
@pytest.mark.parametrize("name", TAKE_A_FUNCTION)
def test_a_function_leads_where_its_last_value_does(name):
    end = solve(made(name, changing)).x
    near = 1e-3 if name == "Moniqua" else 1e-6  # 16 bits for a range of 6
    np.testing.assert_allclose(end, solve(made(name, LAST)).x, rtol=0, atol=near)
    if algorithms.ALGORITHMS[name].exact:
        np.testing.assert_allclose(end, np.ones((4, 1)), rtol=0, atol=1e-6)


@pytest.mark.slow
@pytest.mark.sample(11)
@pytest.mark.parametrize(
    "name", [n for n in TAKE_A_FUNCTION if not algorithms.ALGORITHMS[n].asynchronous]
)
def test_going_on_with_another_step_size_is_the_function(name):
    begun = solve(made(name, FIRST), steps=CHANGE)
    resumed = solve(made(name, LAST), steps=40, resume=begun)
    assert resumed.x.tobytes() == solve(made(name, changing), steps=40).x.tobytes()


@pytest.mark.parametrize("name", COMPOSITE)
def test_a_common_term_with_corners_too(name):
    problem = problems.Composite(QUADRATIC, problems.L1(0.4))
    end = solve(made(name, changing), problem).x
    np.testing.assert_allclose(end, np.full((4, 1), 0.8), rtol=0, atol=1e-6)


def stored_before(history, lr):
    """Return a history as one was stored whose state does not have the last step size."""
    state = {name: value for name, value in history.state.items() if name != "lr_prev"}
    about = {**history.about, "parameters": {**history.about["parameters"], "lr": lr}}
    return dectool.History(history.records, state, history.x0, history.status, about)


@pytest.mark.parametrize("name", KEEP_A_GRADIENT)
def test_a_state_without_the_last_step_size_has_that_of_the_parameters(name, tmp_path):
    begun = solve(made(name, FIRST), steps=CHANGE)
    file = stored_before(begun, FIRST).save(tmp_path / "begun.npz")
    resumed = solve(made(name, LAST), steps=40, resume=file)
    assert resumed.x.tobytes() == solve(made(name, changing), steps=40).x.tobytes()


@pytest.mark.parametrize("name", KEEP_A_GRADIENT)
def test_a_state_made_with_a_function_goes_on_with_it(name):
    begun = stored_before(solve(made(name, changing), steps=CHANGE), repr(changing))
    resumed = solve(made(name, changing), steps=40, resume=begun)
    assert resumed.x.tobytes() == solve(made(name, changing), steps=40).x.tobytes()
    with pytest.raises(dectool.errors.ArgumentError, match="does not store its value at step 7"):
        solve(made(name, LAST), steps=40, resume=begun)


def test_a_loop_of_ones_own_takes_states_without_the_last_step_size():
    """What was made by hand for a constant step size goes on as it did."""
    extra = algorithms.EXTRA(lr=FIRST)

    def program(comm):
        def grad(x):
            return QUADRATIC.grad(x, comm.rank)

        state = extra.init(comm, np.zeros((4, 1)), grad)
        for _ in range(5):
            state = algorithms.State(**{n: v for n, v in state.items() if n != "lr_prev"})
            state = extra.step(comm, state, grad)
        return state.x

    ring = topology.ring(4).lazy()
    x = dectool.run(program, topology=ring, backend="stacked").values
    np.testing.assert_allclose(x, solve(extra, steps=5).x, rtol=0, atol=1e-15)
