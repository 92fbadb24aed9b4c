"""Registration of a third party's backend: its name in every entry point, and the suite."""

from __future__ import annotations

import contextlib
import unittest
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest

import dectool
from dectool import backends, sim, topology
from dectool.communicator import NeighborPlan, Operations, Outcome
from dectool.communicator.operations import ByMessages
from dectool.communicator.operations._by_messages import FOR_SPEED
from dectool.communicator.operations._group import GroupMember
from dectool.errors import ArgumentError, ArgumentTypeError, BackendError, UnsupportedOperation
from dectool.testing import CHECKS, BackendRunner
from tests.backends import threads
from tests.clusters import TIMEOUT


@pytest.fixture(autouse=True)
def registered() -> Iterator[None]:
    backends.register("threads", threads.start)
    yield
    backends.unregister("threads")


THREADS = BackendRunner("threads", unsupported=["window"])
(SOLVES,) = (check for check in CHECKS if check.name.startswith("solve"))


@pytest.mark.slow
@pytest.mark.usefixtures("small_suite")
@pytest.mark.sample(24)
@pytest.mark.parametrize(
    "check",
    CHECKS,
    ids=lambda check: check.name,
)
def test_a_backend_of_messages_alone_conforms(check: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    if not check.name.startswith(("ranks_that_disagree", "sends_that_nobody")):  # deadlocks
        monkeypatch.setattr(threads, "PATIENCE", TIMEOUT)
    # SkipTest says that the backend has refused a window, as it must.
    with np.errstate(all="ignore"), contextlib.suppress(unittest.SkipTest):
        check(THREADS)


@pytest.mark.parametrize("name", ["post", "expect", "ready"])
def test_a_missing_operation_fails_the_suite_by_name(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    lacking = type("Lacking", (threads.ThreadOperations,), {name: getattr(ByMessages, name)})
    monkeypatch.setattr(threads, "ThreadOperations", lacking)
    with pytest.raises((TypeError, UnsupportedOperation), match=rf"(implement|method) '?{name}"):
        SOLVES(THREADS)


def test_a_clock_without_records_fails_the_suite_by_name(monkeypatch: pytest.MonkeyPatch) -> None:
    def observe(self: Any, step: int, value: Any) -> None:
        raise NotImplementedError

    monkeypatch.setattr(threads.ThreadClock, "observe", observe)
    with pytest.raises(AssertionError, match="the backend does not implement observe"):
        SOLVES(THREADS)
    monkeypatch.setattr(threads.ThreadClock, "observe", lambda *args: None)
    with pytest.raises(BackendError, match=r"no records; its Clock\.observe must"):
        SOLVES(THREADS)


def test_every_way_in_knows_a_registered_backend() -> None:
    def program(comm: Any) -> Any:
        return comm.backend, float(comm.neighbor_allreduce(float(comm.rank)))

    assert backends.names()[-1] == "threads"
    result = dectool.run(program, topology=topology.complete(4), backend="threads")
    assert result.values == [("threads", 1.5)] * 4
    assert result.messages == 12


def test_what_a_backend_does_not_offer_is_refused_by_name() -> None:
    model = sim.AlphaBeta(latency=1e-3, bandwidth=1e6)
    with pytest.raises(UnsupportedOperation, match="use backend='stacked' or 'sim'"):
        dectool.run(len, n=2, backend="threads", network=model)
    with pytest.raises(UnsupportedOperation, match=r"trace=True .*; use backend='sim'"):
        dectool.run(len, n=2, backend="threads", trace=True)


def test_wrong_registrations_are_refused() -> None:
    with pytest.raises(ArgumentError, match="backend 'sim' is already registered"):
        backends.register("sim", threads.start)
    with pytest.raises(ArgumentError, match="did you mean 'windows'"):
        backends.register("other", threads.start, offers=["window"])
    with pytest.raises(ArgumentTypeError, match="start is None"):
        backends.register("other", None)  # type: ignore[arg-type]
    with pytest.raises(ArgumentError, match="did you mean 'threads'"):
        dectool.run(len, n=2, backend="thread")


def subclasses(kind: type) -> Iterator[type]:
    for one in kind.__subclasses__():
        yield one
        yield from subclasses(one)


def test_backends_override_operations_and_nothing_else() -> None:
    from dectool._training.retiming._recording import LoggingOperations
    from dectool.backends.bulk._operations import StreamingOperations
    from dectool.backends.mpi.operations import _operations as mpi
    from dectool.communicator.operations._membership import Membership
    from dectool.sim.stacked._operations import ByRows

    assert {mpi.MPIOperations, ByRows, LoggingOperations} <= set(subclasses(Operations))
    contract = {name for name in vars(Operations) if not name.startswith("_")}
    for kind in subclasses(ByMessages):
        if not kind.__module__.startswith("dectool."):
            continue
        own = {name for name in vars(kind) if not name.startswith("__")} - {"_abc_impl"}
        inherited = {name for base in kind.__mro__[1:] for name in vars(base)}
        # What the contract leaves to a backend, and what it may do faster.
        left = contract - {*vars(ByMessages), *vars(GroupMember)}
        abstract = Membership.__abstractmethods__ | StreamingOperations.__abstractmethods__
        with_defaults = {"loses", "needs_state", "reach_step", "shares_memory"}
        with_defaults |= {"hold_shards", "list_joiners", "allow_joiners"}
        # The simulator's hooks for a scaled network.
        with_defaults |= {"_selecting_bytes", "_bookkeeping", "_run_scaled", "_post"}
        with_defaults |= {"_pack_message"}  # its ranks may share a GPU
        changed = own & inherited - left - FOR_SPEED - abstract - with_defaults
        assert not changed, f"{kind.__name__} overrides {sorted(changed)}"


def test_no_backend_has_a_communicator_of_its_own() -> None:
    for kind in subclasses(dectool.Communicator):
        if kind.__module__.startswith("dectool."):
            assert not {n for n in vars(kind) if not n.startswith("_")} - {"backend"}, kind


def test_every_public_method_stands_in_the_class() -> None:
    public = {name for name in dir(dectool.Communicator) if not name.startswith("_")}
    assert public <= vars(dectool.Communicator).keys()


def test_an_outcome_needs_values_and_times() -> None:
    assert Outcome([1], [0.0]).messages == 0
    assert NeighborPlan((), (), (1.0,), 0).factors == ()
