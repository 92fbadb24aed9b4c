"""Starts Lightning's ``fit`` at a peer's step, after the hooks of that epoch's start."""

from __future__ import annotations

import itertools
from collections.abc import Collection, Iterator
from contextlib import ExitStack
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
class _SkippingSampler:
    """A sampler without its first ``count`` items."""

    def __init__(self, sampler: Collection[object], count: int) -> None:
        self._sampler = sampler
        self.count = count

    def __iter__(self) -> Iterator[object]:
        return itertools.islice(self._sampler, self.count, None)

    def __len__(self) -> int:
        return len(self._sampler)


def _restart_fetcher(fetcher: Any, count: int) -> None:
    """Begin a pass of Lightning's fetcher after some batches, without loading them if possible."""
    combined = fetcher.combined_loader
    data = torch.utils.data
    is_indexed = all(
        type(loader).__iter__ is data.DataLoader.__iter__
        and not isinstance(loader.dataset, data.IterableDataset)
        for loader in combined.flattened
    )
    combined.reset()  # persistent workers would keep their sampler
    with ExitStack() as stack:
        for loader in combined.flattened if is_indexed else ():
            name = "sampler" if loader.batch_sampler is None else "batch_sampler"
            attributes = vars(loader)
            cycles = combined._mode == "max_size_cycle" and fetcher.length
            skipping = _SkippingSampler(attributes[name], count % len(loader) if cycles else count)
            stack.callback(attributes.__setitem__, name, attributes[name])
            stack.callback(setattr, skipping, "count", 0)
            attributes[name] = skipping  # a DataLoader refuses the assignment of an attribute
        iter(fetcher)
    if is_indexed:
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
        """Return whether the trainer trains with the expected loops, and is not followed yet."""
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
        """Wrap the methods of the trainer's loops."""
        fit = self._trainer.fit_loop
        self._wrap(fit, "run", self._run)
        self._wrap(fit, "on_advance_end", self._report)
        self._wrap(fit.epoch_loop.val_loop, "run", self._report)
        self._wrap(fit.epoch_loop, "on_run_start", self._start_epoch)
        self._target: State | None = None

    def _run(self, method: Method) -> object:
        """Run the ``fit`` loop, from the start of a peer's epoch if this rank rejoins."""
        fit = self._trainer.fit_loop
        fit.setup_data()
        self._can_skip = self._is_skippable()
        if (target := self._follow()) is not None:
            self._target = target
            epochs = fit.epoch_loop
            self._wrap(self._trainer.strategy, "broadcast", self._broadcast)
            if hasattr(epochs, "_broadcast_sigterm_tensor"):
                self._wrap(epochs, "_broadcast_sigterm_tensor", self._broadcast)
            for loop in (fit, epochs, epochs.val_loop):  # forget a checkpoint of the script's
                loop.on_iteration_done()
            _set_progress(fit.epoch_progress, target["epoch"], target["epoch"])
            _set_progress(self._optimizer_progress, target["step"], 0)
            epochs._batches_that_stepped = target["logged"]
            fit._last_train_dl_reload_epoch = float("-inf")
        return method()

    def _broadcast(self, method: Method, *args: object, **kwargs: object) -> object:
        """Keep a dry rank's own value; the run's are recorded by a count that the skip shifts."""
        if self._recovery.awaits_state:
            return args[0] if args else kwargs.get("obj")
        return method(*args, **kwargs)

    def _is_skippable(self) -> bool:
        """Return whether the counters alone determine the next batch and step."""
        trainer = self._trainer
        fetcher = self._trainer.fit_loop._data_fetcher
        return (
            trainer.lightning_module.automatic_optimization
            and hasattr(fetcher, "prefetch_batches")  # or training_step takes the iterator
            and not any(
                hasattr(loader, "state_dict") for loader in fetcher.combined_loader.flattened
            )
            # StochasticWeightAveraging loads the number of its models only before it starts.
            and not any(hasattr(callback, "swa_start") for callback in trainer.callbacks)
        )

    @property
    def _optimizer_progress(self) -> Any:
        loop = self._trainer.fit_loop.epoch_loop.automatic_optimization
        return loop.optim_progress.optimizer.step

    def _start_epoch(self, method: Method, fetcher: Any) -> None:
        """Start an epoch, and move on to the peer's batch if this rank rejoins in it."""
        fit = self._trainer.fit_loop
        batches = self._trainer.fit_loop.epoch_loop.batch_progress
        method(fetcher)
        # After a checkpoint from within an epoch, Lightning reads its loader from the start.
        self._unread = batches.current.ready
        if (target := self._target) is not None:
            self._target = None
            self._unread = target["unread"]
            _restart_fetcher(fetcher, target["batch"] - self._unread)
            fetcher.fetched += self._unread
            _set_progress(batches, target["batches"], target["batch"])
            fit._last_train_dl_reload_epoch = target["reloaded"]

    def _report(self, method: Method) -> object:
        """Run validation or an epoch's end, after keeping the state of the last step."""
        if self._trainer.sanity_checking:
            return method()
        self._freeze_state()
        result = method()
        if self._has_skipped and self._recovery.awaits_state:
            self._trainer.should_stop = False  # the metrics are not those of the run's model
        return result

    def _list_optimizers(self) -> list[torch.optim.Optimizer]:
        return [*self._trainer.optimizers]

    def _read_counters(self) -> State | None:
        fit = self._trainer.fit_loop
        if not self._can_skip:
            return None
        # Of a step's batches only the last is repeated, as the gradients of a dry step are unused.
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
        states = {name: holder.state_dict() for name, holder in self._list_stateful().items()}
        # Callbacks decide by these metrics whether to communicate. The trainer's property of that
        # name would compute them, which is collective.
        metrics = getattr(self._trainer._logger_connector, "_callback_metrics", {})
        return {"callbacks": {k: pack(v) for k, v in states.items()}, "metrics": {**metrics}}

    def _write_state(self, state: State) -> None:
        for name, holder in self._list_stateful().items():
            if saved := unpack(state["callbacks"].get(name)):
                holder.load_state_dict(saved)
        metrics = getattr(self._trainer._logger_connector, "_callback_metrics", {})
        device = self._trainer.strategy.root_device
        metrics.update({name: x.to(device) for name, x in state["metrics"].items()})
