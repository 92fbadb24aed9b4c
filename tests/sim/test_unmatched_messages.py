"""A deadlock report names a message that waits on another channel."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

import dectool
from dectool import sim
from dectool.errors import DeadlockError

Call = Callable[[Any], Any]


def report(first: Call, second: Call, **options: Any) -> str:
    with pytest.raises(DeadlockError) as caught:
        dectool.run(lambda comm: (second if comm.rank else first)(comm), 2, **options)
    return str(caught.value)


@pytest.mark.parametrize(
    "options", [{}, {"faults": [sim.SlowLink(2.0)]}, {"network": sim.LogGP(1e-3, 1e-4, 1e-4, 1e-6)}]
)
@pytest.mark.parametrize(
    ("sends", "waits", "operation"),
    [
        (lambda comm: comm.exchange({1: 1.0}, []), lambda comm: comm.recv(0), "exchange(tag=0)"),
        (lambda comm: comm.send(1.0, 1), lambda comm: comm.exchange({}, [0]), "send(tag=0)"),
        (lambda comm: comm.send(1.0, 1, tag=3), lambda comm: comm.recv(0, tag=4), "send(tag=3)"),
    ],
)
def test_the_message_is_named(
    sends: Call, waits: Call, operation: str, options: dict[str, Any]
) -> None:
    def send_and_wait(comm: Any) -> None:
        sends(comm)
        comm.recv(1)

    text = report(send_and_wait, waits, **options)
    assert f"Rank 0 has sent rank 1 a message by {operation}, which does not match" in text
    assert "Rank 1 has sent" not in text


def test_a_message_on_another_communicator_is_named() -> None:
    def receive_in_world(comm: Any) -> None:
        comm.split(0)
        comm.recv(0)

    text = report(lambda comm: comm.split(0).send(1.0, 1), receive_in_world)
    assert "by send(tag=0) on another communicator" in text


def test_a_receive_from_any_rank_names_a_message_with_another_tag() -> None:
    text = report(lambda comm: comm.send(1.0, 1, tag=3), lambda comm: comm.recv_any())
    assert "Rank 0 has sent rank 1 a message by send(tag=3)" in text
