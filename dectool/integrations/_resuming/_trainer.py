"""Starts Hugging Face's ``Trainer`` at a peer's step, as if it resumed from a checkpoint there."""

from __future__ import annotations

import copy
import inspect
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, final

import torch

from dectool.integrations._resuming._loop import (
    FrameworkLoop,
    Method,
    State,
    has_attributes,
    pack,
    unpack,
)

_HISTORY = (
    "best_metric",
    "best_global_step",
    "best_model_checkpoint",
    "num_input_tokens_seen",
    "total_flos",
)
"""Fields of ``TrainerState`` that depend on earlier steps, besides its log and its counters."""

_SUMS = "_globalstep_last_logged", "_initial_global_step", "_total_loss_scalar"
"""Attributes of ``Trainer`` from which it computes the loss that it reports."""


def _read_numbers(owner: object) -> State:
    """Return copies of the attributes that are numbers, or small lists and dicts of them.

    This finds the running statistics that a subclass of ``Trainer`` keeps, without knowing their
    names. The inner function raises ``TypeError`` for any other value, which omits the attribute.
    """

    def read(value: object) -> object:
        if type(value) in (int, float):
            return value
        # The size limits leave out large tables, which would be copied with each snapshot.
        if isinstance(value, dict) and len(value) < 1000 and all(type(k) is str for k in value):
            return {key: read(item) for key, item in value.items()}
        if type(value) is list and len(value) < 100_000:
            return [*map(read, value)]
        raise TypeError

    numbers = {}
    for name, value in vars(owner).items():
        with suppress(TypeError, RecursionError):
            numbers[name] = read(value)
    return numbers


def _refill(own: object, value: object) -> object:
    """Return ``value``, written into the existing dict ``own`` if both are dicts, recursively.

    Reusing the dicts keeps their type: a ``defaultdict`` must not become a plain ``dict``.
    """
    if not (isinstance(own, dict) and isinstance(value, dict)):
        return value
    items = {key: _refill(own.get(key), item) for key, item in value.items()}
    own.clear()
    own.update(items)
    return own


@final
@dataclass(eq=False)
class _FirstEpoch:
    """The start of a ``range`` of epochs; Trainer asks for it before it wraps the model."""

    epoch: int

    def __index__(self) -> int:
        return self.epoch

    def __str__(self) -> str:
        return str(self.epoch)


@final
class TrainerLoop(FrameworkLoop):
    """The loop of Hugging Face's ``Trainer``."""

    @staticmethod
    def can_follow(trainer: Any) -> bool:
        """Return whether the trainer has the private methods that this class wraps.

        It is false if the trainer is already hooked: :meth:`attach` puts ``_run_epoch`` into its
        instance dict.
        """
        methods = "_init_training_state", "_prepare_for_training", "_maybe_log_save_evaluate"
        if not has_attributes(trainer, "_run_epoch", "_load_rng_state", *methods):
            return False
        needed_parameters = {
            "epochs_trained",
            "steps_trained_in_current_epoch",
            "resume_from_checkpoint",
        }
        # Inspect the base class's definition, since an override may take only **kwargs.
        definitions = (vars(kind).get("_run_epoch") for kind in type(trainer).__mro__[::-1])
        base = next(filter(None, definitions), None)
        is_known = base is not None and needed_parameters <= {*inspect.signature(base).parameters}
        return is_known and "_run_epoch" not in vars(trainer)

    def attach(self) -> None:
        """Hook into the trainer's methods, to record its position and to resume at a peer's."""
        self._wrap(self._trainer, "_init_training_state", self._init_state)
        self._wrap(self._trainer, "_prepare_for_training", self._prepare)
        self._wrap(self._trainer, "_run_epoch", self._run_epoch)
        self._wrap(self._trainer, "_maybe_log_save_evaluate", self._report)
        # The peer's counters, from when a restarted rank gets them until its first epoch starts.
        self._target: State | None = None

    def _init_state(self, method: Method, *args: object, **kwargs: object) -> object:
        """Return Trainer's first epoch as a mutable object, which :meth:`_prepare` may move."""
        epoch, batches = method(*args, **kwargs)
        self._first = _FirstEpoch(epoch)
        return self._first, batches

    def _prepare(self, method: Method, *args: object, **kwargs: object) -> object:
        """Let the trainer wrap its model; a rank that rejoins then takes a peer's counters."""
        result = method(*args, **kwargs)
        # The baseline from which _find_changes tells what training has changed.
        self._initial = _read_numbers(self._trainer)
        if (target := self._follow()) is not None:
            state = self._trainer.state
            self._target = target
            self._first.epoch = target["epoch"]
            state.global_step = target["step"]
            # "epochs" is Trainer's fractional progress, and "epoch" the index of the loop.
            state.epoch = target["epochs"]
        return result

    def _run_epoch(self, method: Method, **kwargs: Any) -> object:
        """Run an epoch; a rank that rejoins skips the batches before the peer's step.

        ``_target`` has the peer's counters, until they are used here. The "origin" is the global
        step at which the epoch began; every rank records it for peers that restart later.
        """
        trainer = self._trainer
        args = self._trainer.args
        # Trainer tests `epoch == epochs_trained`, so it needs the int, not the _FirstEpoch.
        kwargs["epochs_trained"] = self._first.epoch
        if (target := self._target) is not None:
            self._target = None
            steps_in_epoch = target["step"] - target["origin"]
            kwargs["steps_trained_in_current_epoch"] = (
                steps_in_epoch * args.gradient_accumulation_steps
            )
            # Trainer skips batches only if it resumes from a checkpoint, and is told to skip.
            kwargs["resume_from_checkpoint"] = args.output_dir
            saved_ignore_data_skip = args.ignore_data_skip
            args.ignore_data_skip = False

            def end_skip(load: Method, checkpoint: str) -> None:  # there is no file to load
                args.ignore_data_skip = saved_ignore_data_skip

            # Trainer calls this to load the checkpoint's RNG state, after it has read
            # ignore_data_skip and skipped the batches. The option can be restored then.
            self._wrap(trainer, "_load_rng_state", end_skip)
        # Only the first epoch may begin in the middle; its origin lies before the skipped steps.
        skips = kwargs["epoch"] == self._first.epoch and not args.ignore_data_skip
        batches = kwargs["steps_trained_in_current_epoch"] if skips else 0
        steps_in_epoch = batches // args.gradient_accumulation_steps
        self._epoch = kwargs["epoch"]
        self._origin = trainer.state.global_step - steps_in_epoch
        return method(**kwargs)

    def _report(self, method: Method, *args: object, **kwargs: object) -> object:
        """Call Trainer's ``_maybe_log_save_evaluate``, with nothing due while a rank catches up.

        Such a rank has skipped to a peer's step, but has not received the peer's weights yet.
        """
        control = self._trainer.control
        if self._has_skipped and self._recovery.awaits_state:
            # The model is not the run's, so its metrics might end the training early.
            control.should_log = False
            control.should_evaluate = False
            control.should_save = False
        if control.should_log or control.should_evaluate or control.should_save:
            # A rank that resumes from this step repeats the call, so it needs the prior state.
            self._freeze_state()
        return method(*args, **kwargs)

    def _list_optimizers(self) -> list[torch.optim.Optimizer]:
        return [self._trainer.optimizer]

    def _read_counters(self) -> State:
        """Return the global step, the fractional and the whole epoch, and the epoch's start."""
        state = self._trainer.state
        return {
            "step": state.global_step,
            "epochs": state.epoch,
            "epoch": self._epoch,
            "origin": self._origin,
        }

    def _list_callbacks(self) -> State:
        """Return the callbacks that have a state, by class name and number."""
        callbacks = {}
        seen = Counter[str]()
        for callback in self._trainer.callback_handler.callbacks:
            if has_attributes(callback, "state", "from_state"):
                seen[name := type(callback).__name__] += 1
                callbacks[f"{name} {seen[name]}"] = callback
        return callbacks

    def _find_changes(self) -> State:
        """Return the numbers that the loop has changed, such as the metrics that TRL collects."""
        now = _read_numbers(self._trainer).items()
        return {name: value for name, value in now if self._initial.get(name, value) != value}

    def _read_state(self) -> State:
        """Return what a restarted peer needs besides the model and the optimizer.

        That is the log, the best metrics so far, the running loss, the numeric attributes that
        training has changed, and the state of the callbacks.
        """
        trainer = self._trainer
        fields = vars(self._trainer.state)
        callbacks = self._list_callbacks().items()
        return {
            "log": [*trainer.state.log_history],
            "history": {name: fields[name] for name in _HISTORY if name in fields},
            "sums": {name: getattr(trainer, name) for name in _SUMS if hasattr(trainer, name)},
            "numbers": pack(self._find_changes()),
            "loss": trainer._tr_loss.clone() if hasattr(trainer, "_tr_loss") else None,
            "callbacks": {
                k: pack(callback.state().get("attributes", {})) for k, callback in callbacks
            },
        }

    def _write_state(self, state: State) -> None:
        """Load a peer's result of :meth:`_read_state` into the trainer and its callbacks."""
        trainer = self._trainer
        vars(trainer.state).update(state["history"], log_history=state["log"])
        # The peer sends only what it has changed, so reset what only this rank has changed.
        initial_values = {name: self._initial[name] for name in self._find_changes()}
        for name, value in (initial_values | unpack(state["numbers"])).items():
            vars(trainer)[name] = _refill(vars(trainer).get(name), copy.deepcopy(value))
        vars(trainer).update(state["sums"])
        if state["loss"] is not None:
            trainer._tr_loss.copy_(state["loss"])
        for name, callback in self._list_callbacks().items():
            for key, value in (unpack(state["callbacks"].get(name)) or {}).items():
                setattr(callback, key, value)
