"""The order in which subscribers hear of backward passes and optimizer steps."""

import contextlib

import pytest
import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.checkpoint import checkpoint

from dectool._training import _training_events as events


@pytest.fixture
def log(monkeypatch):
    """Drop a test's subscribers afterwards."""
    for name in ("_backward_subscribers", "_before_step", "_after_step"):
        monkeypatch.setattr(events, name, [*getattr(events, name)])
    return []


def test_later_subscribers_enclose_a_pass_with_its_recomputations(log):
    def follow(name):
        @contextlib.contextmanager
        def block(backward):
            log.append((name, backward.accumulates))
            yield
            log.append(name)

        return block

    events.subscribe_to_backward(follow("first"))
    events.subscribe_to_backward(follow("second"))
    x = torch.ones((), requires_grad=True)
    loss = checkpoint(torch.sin, x, use_reentrant=True)
    loss.backward()
    assert log == [("second", True), ("first", True), "first", "second"]
    with pytest.raises(RuntimeError):
        torch.autograd.grad(loss, x)
    assert log[4:] == [("second", False), ("first", False)]


def test_subscribers_hear_of_a_step_once_and_after_earlier_hooks(log):
    def add_closure(optimizer, arguments):
        log.append("before")
        return arguments[0], {"closure": lambda: log.append("step")}

    events.subscribe_to_steps(after=lambda optimizer: log.append("first"))
    with register_optimizer_step_pre_hook(lambda *_: log.append("hook")):
        events.subscribe_to_steps(before=add_closure, after=lambda optimizer: log.append("second"))
        torch.optim.SGD([torch.zeros(1)]).step()
    assert log == ["hook", "before", "step", "first", "second"]
