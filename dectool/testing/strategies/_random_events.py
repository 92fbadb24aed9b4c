"""A seeded stateful property test: random sequences of the events of a training loop."""

from __future__ import annotations

import tempfile
from collections.abc import Sequence

import numpy as np

from dectool import optim
from dectool.testing.strategies._case import StrategyCase
from dectool.testing.strategies._loop import MLP, TrainingLoop, deserialize, serialize

_TRAINING = ("step", "step", "step", "accumulate", "clip", "clamp", "load", "freeze", "unfreeze")
_INTERRUPTIONS = ("skip", "evaluate", "state_dict", "checkpoint")


def check_random_events(case: StrategyCase, seed: int = 0, length: int = 26) -> None:
    """Check a random sequence of steps, accumulation, clipping, edits, loads and (un)freezing.

    One run is also interrupted by skipped steps, evaluations, and restarts from a ``state_dict()``
    or a checkpoint. It must be bitwise identical to the uninterrupted run. If the strategy averages
    gradients exactly, both must also equal a single process with a plain optimizer.

    Args:
        case: The strategy under test.
        seed: Seed of the sequence. Odd seeds use ``sync="backward"``.
        length: Number of events.

    Raises:
        AssertionError: The runs differ. A note on this and any other error lists the events.
    """
    deck = np.resize([*_TRAINING, *_INTERRUPTIONS], length)
    events: list[str] = np.random.default_rng(seed).permutation(deck).tolist()
    events += ["step"] * case.period
    t, sync = case._trial, "backward" if seed % 2 else "step"
    try:
        with tempfile.TemporaryDirectory() as directory:
            interrupted = t.weights(_play, events, sync, directory)
        whole = t.weights(_play, [event for event in events if event in _TRAINING], sync, "")
        t.same(interrupted, whole, "interruptions change the run", 0.0, retimed=True)
    except Exception as error:
        error.add_note(f"{seed=}, {sync=}, events: {' '.join(events)}")
        raise


def _play(loop: TrainingLoop, events: Sequence[str], sync: str, directory: str) -> None:
    loop.model.hidden.requires_grad_(False)
    loop.wrap(sync=sync)
    for event in events:
        if event in _TRAINING:
            _train(loop, event, sync)
        elif loop.comm is not None:
            _interrupt(loop, event, sync, directory)


def _train(loop: TrainingLoop, event: str, sync: str) -> None:
    if event == "step":
        loop.train(1)
    elif event == "accumulate":
        loop.accumulate()
        loop.step()
    elif event == "clip":
        loop.loss().backward()
        loop.clip(by_torch=sync == "backward")
        loop.step()
    elif event == "clamp":
        loop.train(1).model.head.detach().clamp_(-0.5, 0.5)
    elif event == "load":
        loop.model.load_state_dict(MLP(2 + loop.k).state_dict())
    elif event == "freeze":
        loop.model.bias.requires_grad_(False)
        loop.train(1)
    else:
        loop.model.requires_grad_(True)


def _interrupt(loop: TrainingLoop, event: str, sync: str, directory: str) -> None:
    if event == "skip":
        (3 * loop.loss()).backward()
        loop.optimizer.synchronize()
        loop.optimizer.zero_grad()
    elif event == "evaluate":
        loop.test_loss()
    elif event == "checkpoint":
        optim.save(directory, loop.optimizer)
        optim.load(directory, _restart(loop, sync).optimizer)
    else:
        saved = deserialize(serialize((loop.model.state_dict(), loop.optimizer.state_dict())))
        _restart(loop, sync).model.load_state_dict(saved[0])
        loop.optimizer.load_state_dict(saved[1])


def _restart(loop: TrainingLoop, sync: str) -> TrainingLoop:
    """Replace the model and the optimizer by new ones with the same frozen parameters."""
    old, loop.model = loop.model, MLP(1)
    for new, previous in zip(loop.model.parameters(), old.parameters(), strict=True):
        new.requires_grad_(previous.requires_grad)
    return loop.wrap(sync=sync)
