"""Starts the loop of Hugging Face's ``Trainer`` or of Lightning at the step of the run.

A rank that rejoins, or a run that resumes from its own checkpoint, sets the framework's counters to
those of a peer, skips the batches before them, and runs that one step dry. At its end it takes over
the state, with that of the framework's callbacks.

This relies on private methods. With a version that lacks them, the rank replays the loop instead.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from types import ModuleType
from typing import TYPE_CHECKING

from dectool._utils._script_patches import FRAMEWORK_LOOPS
from dectool.communicator import Communicator, _ambient, when_imported
from dectool.integrations._resuming._lightning import LightningLoop
from dectool.integrations._resuming._trainer import TrainerLoop

if TYPE_CHECKING:
    import lightning
    import transformers


__all__: list[str] = []


def install() -> None:
    """Follow the loops of a script, if it imports one of the frameworks."""

    def patch(
        module: ModuleType, name: str, follow: Callable[..., AbstractContextManager[None]]
    ) -> None:
        if (original := getattr(module.Trainer, name, None)) is None:
            return

        @FRAMEWORK_LOOPS.replace(module.Trainer, name)
        def run(trainer: object, *args: object, **kwargs: object) -> object:
            with follow(trainer, _ambient.script and _ambient.script.comm):
                return original(trainer, *args, **kwargs)

    when_imported("transformers.trainer", lambda one: patch(one, "train", follow_trainer))
    for package in ("lightning.pytorch", "pytorch_lightning"):
        when_imported(
            f"{package}.trainer.trainer", lambda one: patch(one, "_run_stage", follow_lightning)
        )


@contextmanager
def follow_trainer(trainer: transformers.Trainer, comm: Communicator | None) -> Iterator[None]:
    """Follow Hugging Face's ``Trainer.train`` within the block, which may be nested."""
    with ExitStack() as stack:
        if comm and comm._operations.survivors is not None and TrainerLoop.can_follow(trainer):
            TrainerLoop(trainer, comm, stack).attach()
        yield


@contextmanager
def follow_lightning(trainer: lightning.Trainer, comm: Communicator | None) -> Iterator[None]:
    """Follow Lightning's ``Trainer.fit`` within the block, which may be nested."""
    with ExitStack() as stack:
        if comm and comm._operations.survivors is not None and LightningLoop.can_follow(trainer):
            LightningLoop(trainer, comm, stack).attach()
        yield
