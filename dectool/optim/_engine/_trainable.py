"""A stepper as the :class:`Trainable` that a recovery captures, saves and restores."""

from __future__ import annotations

import weakref
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, cast, final

import torch

from dectool._training._torch_compat import unwrap_compiled
from dectool.errors import BackendError
from dectool.optim._engine import _initial_options, _non_finite, _serialization, _snapshot
from dectool.optim._engine._fsdp import local
from dectool.optim._params._parameters import parameters_of
from dectool.optim._recovery._run_state import SavedStepper, Setup, logger

if TYPE_CHECKING:
    from dectool.optim._engine._step import StrategyStepper

_MAX_SKIPS = 10
"""Steps in a row that are skipped for non-finite gradients before the run fails."""

_WATCHED_PARAMETERS = 4
_WATCHED_ELEMENTS = 32
"""Size of the sample that shows whether a program has changed the weights after a step."""


class _StepEnd(NamedTuple):
    """What a program may change or drop after a step, and before it ends.

    Attributes:
        kept: Keeps the stepper, its optimizers and its schedulers alive.
    """

    schedules: dict[str, Any]
    sample: list[torch.Tensor]
    kept: object


@final
class StepperState:
    """See :class:`Trainable` for the methods; the stepper owns this object."""

    def __init__(self, stepper: StrategyStepper) -> None:
        """Give recovery access to a stepper's state, for checkpoints and ranks that rejoin."""
        self._reference = weakref.ref(stepper)
        # The number of steps in a row that were skipped for a non-finite mean gradient.
        self._consecutive_skips = 0
        self._step_end: _StepEnd | None = None

    @property
    def _stepper(self) -> StrategyStepper:
        return cast("StrategyStepper", self._reference())

    @property
    def awaits_step(self) -> bool:
        """Whether the gradients are averaged already."""
        return self._stepper.sync.done

    @property
    def is_in_join(self) -> bool:
        """Whether the program is inside ``join()``."""
        return bool(self._stepper.r.passes.joining)

    @property
    def device(self) -> torch.device:
        """Where the parameters are."""
        return self._stepper.r.trained[0].device

    def count_optimizers(self) -> int:
        """Return the number of the program's optimizers for these parameters."""
        return len(self._stepper.model.list_optimizers())

    def describe(self) -> Setup:
        """Return what must be equal on ranks that train together."""
        return _snapshot.describe(self._stepper)

    def list_tensors(self) -> tuple[Sequence[torch.Tensor], Sequence[torch.Tensor]]:
        """Return the trained parameters, and all parameters and buffers.

        They serve the search for copies of the model, which leaves out sharded models.
        """
        stepper = self._stepper
        if stepper.model.shards is not None:
            return (), ()
        return stepper.r.trained, [*_snapshot.list_tensors(stepper).values()]

    # -- values that are not finite --------------------------------------------------------------

    def check_finite(self) -> None:
        """Raise a ``BackendError`` if the parameters are not finite."""
        _non_finite.check_finite(self._stepper.r)

    def should_skip_step(self) -> bool:
        """Return whether the mean gradient is not finite; raise if a local value is not.

        All ranks see the same mean, so they can skip the step together. A rank whose own values are
        not finite raises a ``BackendError`` instead, before it sends them to the others.
        """
        stepper = self._stepper
        r = stepper.r
        # A single rank has nobody to protect, and behaves like plain PyTorch.
        if r.comm.size == 1:
            return False
        # There is no mean gradient to look at, so check what this step would send.
        if not (stepper.averages and stepper.sync.done):
            if not stepper.strategy._is_local_step(r.k):
                stepper.read_shards()
                _non_finite.check_finite(r, gradients=not stepper.averages)
            return False
        is_skipped = not _non_finite.are_finite(p.grad for p in r.trained)
        self._consecutive_skips = self._consecutive_skips + 1 if is_skipped else 0
        if is_skipped:
            # Raise if the weights are the cause, or if too many steps in a row were skipped.
            _non_finite.check_finite(r, gradients=self._consecutive_skips > _MAX_SKIPS)
            # Only the lowest live rank logs it: the one for which all lower ranks are gone.
            if set(range(r.comm.rank)) <= set(r.comm.gone):
                logger.warning("step %d is skipped, since its mean gradient is not finite", r.k)
        return is_skipped

    # -- for a rank that rejoins -----------------------------------------------------------------

    def capture_shown(self) -> dict[str, Any] | None:
        """Return what a rejoining rank needs before it is admitted, or ``None``.

        That is the model if the strategy has one-sided windows: the rank opens them with its
        weights, and neighbors read them at once.
        """
        stepper = self._stepper
        if not stepper.r.windows:
            return None
        stepper.lifecycle.finish_average()
        return {"tensors": _snapshot.list_tensors(stepper)}

    def capture(self) -> dict[str, Any]:
        """Return the training state for a rank that rejoins.

        Of the strategy's state it has what ``hand_over`` selects, or nothing if the strategy has
        not started yet.
        """
        stepper = self._stepper
        lifecycle = stepper.lifecycle
        state = _snapshot.capture(stepper)
        with torch.no_grad():
            given = (
                stepper.strategy.hand_over(stepper.r, lifecycle.state) if lifecycle.started else {}
            )
        return {**state, "strategy": _serialization.encode(given, "strategy", copy=False)}

    # -- for the run's checkpoint ----------------------------------------------------------------

    def note_step_end(self) -> None:
        """Record the schedules, which change after a step, and a sample of the weights."""
        stepper = self._stepper
        optimizers = stepper.model.list_optimizers()
        # A checkpoint may be written as the program exits, so keep these objects alive for it.
        kept = stepper, optimizers, _snapshot.find_schedulers(stepper.r)
        self._step_end = _StepEnd(_snapshot.capture_schedules(stepper), self._sample(), kept)

    def release(self) -> None:
        """Let the program drop the stepper and its optimizers."""
        self._step_end = None

    def _sample(self) -> list[torch.Tensor]:
        """Return a copy of a few weights, without waiting for their device.

        :meth:`save` compares two samples to tell whether the weights have changed since a step. A
        sample is the first elements, in memory order, of a few evenly spaced parameters.
        """
        stepper = self._stepper
        shards = stepper.model.shards
        trained = stepper.r.trained if shards is None else shards.list_parameters()
        chosen = trained[:: 1 + len(trained) // _WATCHED_PARAMETERS]
        weights = [local(p).detach() for p in chosen if not p.is_meta]
        return [x.as_strided([min(x.numel(), _WATCHED_ELEMENTS)], [1]).clone() for x in weights]

    def save(self, *, is_late: bool) -> SavedStepper:
        """Return this rank's whole state at the end of the last step.

        ``is_late`` means that the program has run on since that step, as when it exits. If it has
        changed the weights meanwhile, they no longer match the rest, and a ``BackendError`` is
        raised.
        """
        stepper = self._stepper
        # A sample of the weights, and the schedulers' state, from the end of the last step.
        step_end = self._step_end
        if is_late and step_end is not None:
            now = self._sample()
            if len(now) != len(step_end.sample) or not all(
                map(torch.equal, now, step_end.sample, strict=True)
            ):
                raise BackendError("the program has changed the weights after that step")
        # Schedulers may have stepped since, so use their state from the end of the step.
        state = _snapshot.capture(stepper) | ({} if step_end is None else step_end.schedules)
        # Never save diverged weights.
        self.check_finite()
        strategy_entry = stepper.state_dict(copy=False)
        # Ranks save without a fence, so messages to windows may be in flight. No rank is -1, so a
        # resume takes this for another rank's state, and starts the windows anew from the mean.
        if stepper.r.windows:
            strategy_entry |= {"rank": -1, "windows": {}}
        # Refer to FSDP's shards instead of their equal copies, so that they are stored only once.
        if (shards := stepper.model.shards) is not None:
            originals = shards.map_to_shards()
            state["tensors"] = {n: originals.get(x, x) for n, x in state["tensors"].items()}
        optimizers = stepper.model.list_optimizers()
        state["saved"] = strategy_entry
        state["initial_options"] = [*map(_initial_options.read, optimizers)]
        # One part per optimizer, in the form that optim.load reads.
        parts = [
            {
                **self._read_model(),
                "parameters": {str(i): local(p) for i, p in enumerate(parameters_of(optimizer))},
                "optimizer": {**optimizer_state, _serialization.KEY: strategy_entry},
            }
            for optimizer, optimizer_state in zip(optimizers, state["optimizers"], strict=True)
        ]
        return SavedStepper(state, parts, strategy_entry["strategy"])

    def _read_model(self) -> dict[str, Any]:
        """Return the model's ``state_dict`` under its key, unless it is unknown or sharded."""
        model = self._stepper.model
        if model.module is None or model.shards is not None:
            return {}
        return {"model": unwrap_compiled(model.module).state_dict()}

    def export(self, path: Path) -> None:
        """Write a plain PyTorch checkpoint."""
        _snapshot.save(self._stepper, path)

    def list_differences(self, saved: Mapping[str, Any]) -> list[str]:
        """Describe the options and the strategy of a saved state that differ from this run's."""
        stepper = self._stepper
        # A checkpoint has the options with which each optimizer was created, and under "saved" the
        # state_dict of the strategy.
        pairs = zip(stepper.model.list_optimizers(), saved["initial_options"], strict=False)
        changes = [change for pair in pairs for change in _initial_options.list_changes(*pair)]
        # Several parameter groups may have the same change, which is listed once.
        texts = [*dict.fromkeys(f"{c.name}={c.old!r} instead of {c.new!r}" for c in changes)]
        if _serialization.mismatch(strategy := saved["saved"]["strategy"], stepper.strategy):
            texts.append(_serialization.describe(strategy))
        return texts

    # -- restoring -------------------------------------------------------------------------------

    def restore_model(self, saved: Mapping[str, Any]) -> None:
        """Write the parameters and buffers of a state."""
        _snapshot.restore_model(self._stepper, saved)

    def restore(self, saved: Mapping[str, Any]) -> None:
        """Load a peer's :meth:`capture` or a checkpoint's :meth:`save`.

        Only a peer's has the key "strategy", which is applied at once. The strategy's state in a
        checkpoint waits for :meth:`resume`, which is collective.
        """
        stepper = self._stepper
        with stepper.shards_synced():
            _snapshot.restore(stepper, saved)
            if "strategy" in saved:
                to_host = stepper.strategy._state_on_host
                given = _serialization.decode(saved["strategy"], stepper.r, to_host=to_host)
                stepper.lifecycle.rejoin(given)
                self._restore_bucket_order(saved)
        # Options that the script has changed since the checkpoint override the restored ones.
        schedulers = _snapshot.find_schedulers(stepper.r)
        # A peer's state has none, and the loop is then empty.
        initial = saved.get("initial_options", ())
        for optimizer, options in zip(stepper.model.list_optimizers(), initial, strict=False):
            _initial_options.apply_changes(optimizer, options, schedulers)

    def resume(self, saved: Mapping[str, Any] | None) -> None:
        """Continue the strategy from a saved state, or from one that the program has loaded.

        It is collective. ``saved`` is a result of :meth:`save`, or ``None`` for what the program
        has loaded. If it is of another strategy, this one starts anew from the mean model.
        """
        stepper = self._stepper
        if saved is None:
            stepper.lifecycle.resume()
            return
        with torch.no_grad(), stepper.shards_synced():
            if _serialization.mismatch(saved["saved"]["strategy"], stepper.strategy):
                stepper.lifecycle.restart()
                return
            stepper.load_state_dict(saved["saved"])
            stepper.lifecycle.resume()
            self._restore_bucket_order(saved)

    def _restore_bucket_order(self, saved: Mapping[str, Any]) -> None:
        if (buckets := self._stepper.r.pipeline.buckets) is not None and saved["buckets"]:
            buckets.restore_order(*saved["buckets"])
