"""Tracebacks of programs: the user's lines, the rank, and no more than a screen."""

from __future__ import annotations

import copy
import pickle
import traceback
from concurrent.futures import Future
from concurrent.futures.process import _RemoteTraceback
from typing import Any

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems, topology
from dectool._display import _ipython_errors
from dectool._display._users_traceback import UsersTraceback
from dectool.backends._jobs._failure import error_of, failure_of
from dectool.errors import ContractError

RING = topology.ring(4)


@pytest.fixture(autouse=True)
def _as_by_default(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("DECTOOL_TRACEBACK", raising=False)


def ratio(x: float) -> float:
    return 1 / x


def divides(comm: Any) -> float:
    comm.barrier()
    return ratio(0)


def shown(error: BaseException) -> list[str]:
    """Return what Python prints."""
    return "".join(traceback.format_exception(error)).splitlines()


def functions(error: BaseException) -> list[str]:
    return [frame.name for frame in traceback.extract_tb(error.__traceback__)]


@pytest.mark.parametrize("backend", ["stacked", "sim"])
def test_only_lines_of_the_user_are_shown(backend: str) -> None:
    with pytest.raises(ZeroDivisionError) as caught:
        dectool.run(divides, backend=backend, topology=RING)
    here = "test_only_lines_of_the_user_are_shown"
    assert functions(caught.value) == [here, "divides", "ratio"]
    assert len(shown(caught.value)) <= 25


def test_everything_is_in_an_attribute() -> None:
    with pytest.raises(ZeroDivisionError) as caught:
        dectool.run(divides, topology=RING)
    full = caught.value.full_traceback
    assert "_scheduler.py" in full
    assert "return 1 / x" in full
    assert "_scheduler.py" not in "\n".join(shown(caught.value))


def test_nothing_is_left_out_on_request(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DECTOOL_TRACEBACK", "full")
    with pytest.raises(ZeroDivisionError) as caught:
        dectool.run(divides, topology=RING)
    assert "run_sim" in functions(caught.value)


def test_a_wrong_call_is_shown_where_the_user_made_it() -> None:
    def program(comm: Any) -> Any:
        return comm.neighbor_allreduce(np.zeros(3 + (comm.rank == 2)))

    with pytest.raises(ContractError) as caught:
        dectool.run(program, topology=RING)
    assert functions(caught.value)[1:] == ["program"]


@pytest.mark.parametrize("kind", [ValueError, KeyboardInterrupt])
def test_a_notebook_blames_a_library_for_an_error_but_not_for_an_interrupt(
    kind: type[BaseException], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_ipython_errors, "_file", str)
    future: Future[None] = Future()
    future.set_exception(kind())
    with pytest.raises(kind) as caught:
        future.result()
    lines = _ipython_errors.Rendering(caught.value)()
    assert lines[1] == "    future.result()"
    assert any("which failed in" in line for line in lines) == (kind is ValueError)


def test_a_function_that_solve_and_compare_call() -> None:
    quadratic = problems.Quadratic(h=np.ones((4, 1)), b=np.ones((4, 1)))
    method = algorithms.DGD(lr=0.1)

    def stop(record: dict[str, float]) -> bool:
        return record["nothing"] > 0

    with pytest.raises(KeyError) as caught:
        dectool.solve(method, quadratic, topology=RING, steps=3, stop=stop)
    assert functions(caught.value)[1:] == ["stop"]
    with pytest.raises(KeyError) as caught:
        dectool.compare([method], quadratic, topologies=[RING], steps=3, stop=stop, processes=1)
    assert functions(caught.value)[1:] == ["stop"]


def test_a_failure_inside_of_dectool_keeps_its_place(monkeypatch: pytest.MonkeyPatch) -> None:
    inside: dict[str, Any] = {"__name__": "dectool.inside"}
    exec("def outer(comm):\n    return inner()\ndef inner():\n    return 1 / 0", inside)
    monkeypatch.setattr(dectool.Communicator, "barrier", inside["outer"])
    with pytest.raises(ZeroDivisionError) as caught:
        dectool.run(divides, topology=RING)
    assert functions(caught.value)[1:] == ["divides", "inner"]


def test_many_calls_fit_a_screen() -> None:
    def sink(depth: int) -> int:
        return 1 // depth + (sink(depth - 1) if depth % 2 else swim(depth - 1))

    def swim(depth: int) -> int:
        return 1 // depth + sink(depth - 1)

    with pytest.raises(ZeroDivisionError) as caught:
        dectool.run(lambda comm: sink(50), n=2)
    assert functions(caught.value)[1:3] == ["<lambda>", "sink"]
    assert len(shown(caught.value)) <= 25
    assert caught.value.full_traceback.count(", in sink") > 20


def test_a_deadlock_says_nothing_of_the_event_loop() -> None:
    with pytest.raises(dectool.DeadlockError) as caught:
        dectool.run(lambda comm: comm.recv(0), n=2)
    text = "\n".join(shown(caught.value))
    assert text.count("Traceback") == 1
    assert "simpy" not in text


def test_the_error_can_be_copied_and_sent() -> None:
    with pytest.raises(ZeroDivisionError) as caught:
        dectool.run(divides, topology=RING)
    for other in (copy.copy(caught.value), pickle.loads(pickle.dumps(caught.value))):
        assert other.__notes__ == caught.value.__notes__
        assert other.full_traceback == caught.value.full_traceback


def failed(call: Any) -> Any:
    """Return the failure that a process would send."""
    try:
        call()
    except Exception as error:
        return failure_of(error)


def test_ranks_that_fail_alike_are_named_together() -> None:
    failures = {rank: failed(lambda: ratio(0)) for rank in (1, 2, 3, 5, 7)}
    failures[4] = failed(lambda: ratio("a"))
    error = error_of(failures, 8, {})
    assert isinstance(error, ZeroDivisionError)
    (note,) = error.__notes__
    head, *lines = note.splitlines()
    assert head == "raised by rank 1 of 8 (ranks 2-3, 5, 7 failed with the same error):"
    assert lines[-1].strip() == "return 1 / x"
    assert "Traceback" not in note


def test_an_error_from_another_process_has_its_lines(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ZeroDivisionError) as caught:
        dectool.run(divides, topology=RING)
    sent = pickle.loads(pickle.dumps(caught.value))
    # This is what process pools add.
    sent.__cause__ = _RemoteTraceback("a long text")
    monkeypatch.setattr("dectool._display._users_traceback._process", lambda: ("elsewhere", 1))
    with pytest.raises(ZeroDivisionError) as caught, UsersTraceback():
        raise sent
    assert "RemoteTraceback" not in "\n".join(shown(sent))
    head, *lines = shown(sent)[-5:]
    assert head == "raised by rank 3 of 4 at t = 0 s of virtual time:"
    assert lines[-1].strip() == "return 1 / x"
