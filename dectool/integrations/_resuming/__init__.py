"""Starts the loop of Hugging Face's ``Trainer`` or of Lightning at the step of the run.

A rank that rejoins, or a run that resumes from its own checkpoint, sets the framework's counters to
those of a peer, skips the batches before them, and runs that one step dry. At its end it takes over
the state, with that of the framework's callbacks.

This relies on private methods. With a version that lacks them, the rank replays the loop instead.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from types import ModuleType

from dectool._training._script_patches import FRAMEWORK_LOOPS
from dectool.communicator import Communicator, _ambient, when_imported
from dectool.integrations._resuming._lightning import LightningLoop
from dectool.integrations._resuming._trainer import TrainerLoop

__all__: list[str] = []


def install() -> None:
    """Patch Hugging Face's and Lightning's trainers, on import, to train within :func:`follow`."""

    def patch(module: ModuleType, name: str, kind: type[TrainerLoop | LightningLoop]) -> None:
        """Make ``Trainer``'s method ``name`` run within :func:`follow`, if it exists."""
        if (original := getattr(module.Trainer, name, None)) is None:
            return

        @FRAMEWORK_LOOPS.replace(module.Trainer, name)
        def run(trainer: object, *args: object, **kwargs: object) -> object:
            with follow(kind, trainer, _ambient.script.comm if _ambient.script else None):
                return original(trainer, *args, **kwargs)

    when_imported("transformers.trainer", lambda module: patch(module, "train", TrainerLoop))
    for package in ("lightning.pytorch", "pytorch_lightning"):
        when_imported(
            f"{package}.trainer.trainer", lambda module: patch(module, "_run_stage", LightningLoop)
        )


@contextmanager
def follow(
    kind: type[TrainerLoop | LightningLoop], trainer: object, comm: Communicator | None
) -> Iterator[None]:
    """Hook into a framework's training loop, so that a restarted rank can skip to a peer's step.

    The block encloses Hugging Face's ``train`` or Lightning's ``fit``. It does nothing if the
    backend has no recovery, if the framework's version is unknown, or within another such block.
    """
    with ExitStack() as stack:
        if comm and comm._operations.training is not None and kind.can_follow(trainer):
            kind(trainer, comm, stack).attach()
        yield
