"""Starts Lightning's ``fit`` at a peer's step, after the hooks of that epoch's start."""

from __future__ import annotations

import itertools
from collections.abc import Collection, Iterator
from contextlib import ExitStack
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


@final
@dataclass(eq=False)
class _SkippingSampler:
    """A sampler without its first ``count`` items."""

    sampler: Collection[object]
    count: int

    def __iter__(self) -> Iterator[object]:
        return itertools.islice(self.sampler, self.count, None)

    def __len__(self) -> int:
        return len(self.sampler)


def _restart_fetcher(fetcher: Any, count: int) -> None:
    """Restart Lightning's data fetcher at batch ``count`` of the epoch.

    Plain map-style loaders skip indices in their samplers, so the skipped batches are never loaded.
    With any other loader, they are loaded and discarded.
    """
    combined = fetcher.combined_loader
    data = torch.utils.data
    is_indexed = all(
        type(loader).__iter__ is data.DataLoader.__iter__
        and not isinstance(loader.dataset, data.IterableDataset)
        for loader in combined.flattened
    )
    combined.reset()  # shuts down persistent workers, whose iterator would keep the old sampler
    with ExitStack() as stack:
        for loader in combined.flattened if is_indexed else ():
            name = "sampler" if loader.batch_sampler is None else "batch_sampler"
            attributes = vars(loader)
            # In this mode, a loader that is shorter than the epoch starts over.
            cycles = combined._mode == "max_size_cycle" and fetcher.length
            skipping = _SkippingSampler(attributes[name], count % len(loader) if cycles else count)
            # Afterwards, restore the sampler. The iterator of persistent workers keeps ours, and
            # must not skip in later passes.
            stack.callback(attributes.__setitem__, name, attributes[name])
            stack.callback(setattr, skipping, "count", 0)
            attributes[name] = skipping  # a DataLoader refuses the assignment of an attribute
        iter(fetcher)
    if is_indexed:
        # The fetcher ends the epoch by this count, which must include the skipped batches.
        fetcher.fetched += count
    else:
        for _ in range(count):
            next(fetcher)


def _set_progress(progress: Any, total: int, current: int) -> None:
    """Set all counters of a Lightning progress object: those of the run, and of the epoch."""
    for tracker, count in ((progress.total, total), (progress.current, current)):
        vars(tracker).update(dict.fromkeys(vars(tracker), count))


@final
class LightningLoop(FrameworkLoop):
    """Lightning's ``fit`` loop.

    Loading a checkpoint from within an epoch would neither call the hooks of its start nor skip its
    batches. So the loop begins that epoch as usual, and moves on to the batch after those hooks.
    """

    @staticmethod
    def can_follow(trainer: Any) -> bool:
        """Return whether the trainer is fitting, and has the private members that this class uses.

        It is false if the trainer is already hooked: :meth:`attach` puts ``on_advance_end`` into
        the instance dict of the loop.
        """
        fit = trainer.fit_loop
        return (
            trainer.training
            and has_attributes(
                fit, "setup_data", "on_iteration_done", "_last_train_dl_reload_epoch"
            )
            and has_attributes(
                fit, "on_advance_end", "_data_fetcher", "epoch_progress", "epoch_loop"
            )
            and has_attributes(fit.epoch_loop, "on_run_start", "automatic_optimization", "val_loop")
            and has_attributes(fit.epoch_loop, "batch_progress", "_batches_that_stepped")
            and "on_advance_end" not in vars(fit)
        )

    def attach(self) -> None:
        """Hook into the trainer's loops, to record their position and to resume at a peer's."""
        fit = self._trainer.fit_loop
        self._wrap(fit, "run", self._run)
        self._wrap(fit, "on_advance_end", self._report)
        self._wrap(fit.epoch_loop.val_loop, "run", self._report)
        self._wrap(fit.epoch_loop, "on_run_start", self._start_epoch_at_batch)
        # The peer's counters, from when a restarted rank gets them until its first epoch starts.
        self._target: State | None = None

    def _run(self, method: Method) -> object:
        """Run the ``fit`` loop, from the start of a peer's epoch if this rank rejoins.

        ``method`` is the loop's original ``run``. This sets the counters of epochs and steps;
        :meth:`_start_epoch_at_batch` later skips the batches within the epoch.
        """
        fit = self._trainer.fit_loop
        # Create the loaders and the fetcher early, since _is_skippable inspects them.
        fit.setup_data()
        # Whether a restarted rank may jump to a peer's step, instead of replaying all steps.
        self._can_skip = self._is_skippable()
        if (target := self._follow()) is not None:
            self._target = target
            epoch_loop = fit.epoch_loop
            # Until it has caught up, this rank must use its own values in place of broadcast ones.
            self._wrap(self._trainer.strategy, "broadcast", self._broadcast)
            if hasattr(epoch_loop, "_broadcast_sigterm_tensor"):
                self._wrap(epoch_loop, "_broadcast_sigterm_tensor", self._broadcast)
            # Reset the restart flags, in case the script has loaded a checkpoint of its own.
            for loop in (fit, epoch_loop, epoch_loop.val_loop):
                loop.on_iteration_done()
            _set_progress(fit.epoch_progress, target["epoch"], target["epoch"])
            _set_progress(self._optimizer_progress, target["step"], 0)
            epoch_loop._batches_that_stepped = target["logged"]
            # With reload_dataloaders_every_n_epochs, this forces a reload for the new epoch.
            fit._last_train_dl_reload_epoch = float("-inf")
        return method()

    def _broadcast(self, method: Method, *args: object, **kwargs: object) -> object:
        """Call Lightning's broadcast, or return the local value until this rank has caught up.

        A restarted rank normally replays recorded broadcasts, which are identified by their count.
        Skipping steps has shifted that count, so it would get the value of another broadcast.
        """
        if self._recovery.awaits_state:
            return args[0] if args else kwargs.get("obj")
        return method(*args, **kwargs)

    def _is_skippable(self) -> bool:
        """Return whether the counters alone determine the next batch and step.

        Only then may a restarted rank jump to a peer's step; otherwise it replays the loop from the
        start. Manual optimization and stateful loaders have state that the counters do not capture.
        """
        trainer = self._trainer
        fetcher = self._trainer.fit_loop._data_fetcher
        return (
            trainer.lightning_module.automatic_optimization
            and hasattr(fetcher, "prefetch_batches")  # absent if training_step takes the iterator
            and not any(
                hasattr(loader, "state_dict") for loader in fetcher.combined_loader.flattened
            )
            # StochasticWeightAveraging ignores a loaded n_averaged once it has begun averaging.
            and not any(hasattr(callback, "swa_start") for callback in trainer.callbacks)
        )

    @property
    def _optimizer_progress(self) -> Any:
        loop = self._trainer.fit_loop.epoch_loop.automatic_optimization
        return loop.optim_progress.optimizer.step

    def _start_epoch_at_batch(self, method: Method, fetcher: Any) -> None:
        """Start an epoch; a restarted rank then skips to the batch that the running ranks are at.

        ``_target`` has the counters that such a rank has received from a running one, its peer.
        ``_unread`` is the number of batches that Lightning counts as done in this epoch but has not
        taken from the loader. The rank copies the peer's, so both get the same next batch.

        Args:
            method: Lightning's ``on_run_start`` of the epoch loop, which this method wraps.
            fetcher: Lightning's iterator over the training loader.
        """
        fit = self._trainer.fit_loop
        batches = self._trainer.fit_loop.epoch_loop.batch_progress
        method(fetcher)
        # After a checkpoint from within an epoch, Lightning reads its loader from the start.
        self._unread = batches.current.ready
        if (target := self._target) is not None:
            self._target = None
            self._unread = target["unread"]
            _restart_fetcher(fetcher, target["batch"] - self._unread)
            # Lightning adds these too, and ends the epoch when the count reaches its length.
            fetcher.fetched += self._unread
            _set_progress(batches, target["batches"], target["batch"])
            # Undo the forced reload of _run, so that later ones come in the peers' epochs.
            fit._last_train_dl_reload_epoch = target["reloaded"]

    def _report(self, method: Method) -> object:
        """Run validation or the end of an epoch (``method``), after taking a snapshot of the state.

        A rank that resumes from the last step repeats this call, so it needs the state from before
        it.
        """
        if self._trainer.sanity_checking:
            return method()
        self._freeze_state()
        result = method()
        if self._has_skipped and self._recovery.awaits_state:
            # This rank lacks the peers' weights so far, so its metrics must not stop the training.
            self._trainer.should_stop = False
        return result

    def _list_optimizers(self) -> list[torch.optim.Optimizer]:
        return [*self._trainer.optimizers]

    def _read_counters(self) -> State | None:
        """Return Lightning's position at the start of this step; ``None`` forbids skipping.

        "batch" counts within the epoch and "batches" over the run. "logged" is the loggers' step,
        and "reloaded" the epoch in which the training loaders were last created. For "unread", see
        :meth:`_start_epoch_at_batch`.
        """
        fit = self._trainer.fit_loop
        if not self._can_skip:
            return None
        # "ready" already includes the running batch, which a rank that rejoins repeats. With
        # gradient accumulation it repeats only that one, since it discards the step's gradients.
        return {
            "epoch": fit.epoch_progress.current.processed,
            "step": self._optimizer_progress.total.completed,
            "batch": fit.epoch_loop.batch_progress.current.ready - 1,
            "batches": fit.epoch_loop.batch_progress.total.ready - 1,
            "unread": self._unread,
            "logged": fit.epoch_loop._batches_that_stepped,
            "reloaded": fit._last_train_dl_reload_epoch,
        }

    def _list_stateful(self) -> State:
        """Return the data module, the callbacks, and their averages of the weights."""
        stateful = {} if (data := self._trainer.datamodule) is None else {"datamodule": data}
        for callback in self._trainer.callbacks:
            stateful[callback.state_key] = callback
            for name, value in vars(callback).items():
                if isinstance(value, torch.optim.swa_utils.AveragedModel):
                    stateful[f"{callback.state_key}.{name}"] = value
        return stateful

    def _read_state(self) -> State:
        """Return the state of the callbacks and the data module, and the logged metrics."""
        states = {name: holder.state_dict() for name, holder in self._list_stateful().items()}
        # Callbacks decide by these metrics whether to communicate. The trainer's property of that
        # name would compute them, which is collective.
        metrics = getattr(self._trainer._logger_connector, "_callback_metrics", {})
        return {"callbacks": {k: pack(v) for k, v in states.items()}, "metrics": {**metrics}}

    def _write_state(self, state: State) -> None:
        """Load a peer's result of :meth:`_read_state` into the callbacks and the data module."""
        for name, holder in self._list_stateful().items():
            if saved := unpack(state["callbacks"].get(name)):
                holder.load_state_dict(saved)
        metrics = getattr(self._trainer._logger_connector, "_callback_metrics", {})
        device = self._trainer.strategy.root_device
        metrics.update({name: x.to(device) for name, x in state["metrics"].items()})
