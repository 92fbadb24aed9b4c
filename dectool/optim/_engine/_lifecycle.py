"""Keeps a strategy's state valid when weights, parameters or saved state are loaded or added.

Invariant: loading and saving never communicate, since a script may do either on one rank. What was
loaded takes effect at the next collective call, where the ranks first agree on what has changed.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, final

import numpy as np
import torch

from dectool._utils._warnings import Advice, warn
from dectool.algorithms import State
from dectool.communicator.arrays._buckets import Buckets
from dectool.errors import ArgumentError, ContractError, DataError, MessageLostError
from dectool.optim._checkpoint._round_trip import restore_aliases
from dectool.optim._engine import _serialization
from dectool.optim._engine._connectivity import ConnectivityCheck
from dectool.optim._engine._overlap import Overlap
from dectool.optim._engine._weight_loads import LoadDetector, WeightLoad, fingerprint
from dectool.optim._params._collectives import allreduce_survivors, run_among_survivors
from dectool.optim._params._parameters import parameters_of
from dectool.optim._pipeline._deferred import DeferredAverage
from dectool.optim._recovery._newest_state import share_state
from dectool.optim._replica import Replica
from dectool.optim._strategy import (
    Strategy,
    check_kinds,
    find_flights,
    finish,
    has_state,
    start_from_mean,
)
from dectool.optim._window_means import load_unsharded, settle_means


@final
class Lifecycle:
    """Owns the state of a strategy.

    User code may load weights and state in any order, and those calls never communicate. They take
    effect together in :meth:`update`, before the next gradients are used.

    Args:
        r: The replica.
        strategy: The strategy.
        model: The model, if known.
        follows_module: See :class:`StrategyStepper`.

    Attributes:
        state: The state after the last step.
        started: Whether :meth:`start` has been called.
        overlap: Sends the strategy's messages before the step.
        connectivity: Checks that the strategy's graphs connect the workers.
    """

    def __init__(
        self,
        r: Replica,
        strategy: Strategy,
        model: torch.nn.Module | None,
        *,
        follows_module: bool,
        check: bool,
    ) -> None:
        """Hold a strategy's state, which is empty until :meth:`start` creates it."""
        self._r = r
        self._model = model
        self._follows_module = follows_module
        # Whether the optimizer's update happens within the strategy's step. It comes afterwards if
        # DistributedDataParallel only averages gradients, so changed weights then imply no load.
        self._sees_updates = not (follows_module and strategy.only_averages_gradients)
        self._strategy = strategy
        check_kinds(strategy)
        if strategy.defers:
            if model is None:
                raise ArgumentError(
                    f"{strategy!r} completes its average in the forward pass, so it needs the "
                    "model; pass model=model to DistributedOptimizer, or omit overlap=True"
                )
            r.pipeline.deferred = DeferredAverage(r, model)
        self.state = State()
        self.started = False
        self.connectivity = ConnectivityCheck(r.comm, strategy, check=check)
        hooked = None if follows_module else model  # a wrapper reports its forward passes
        # Sends the strategy's messages ahead of the step, while gradients are computed.
        self.overlap = Overlap(r, hooked, strategy, lambda: strategy.send_early(r, self.state))
        # Notices when the program loads weights; only a strategy with state has one.
        self._loads: LoadDetector | None = None
        # A loaded state_dict that waits for resume(), which is collective.
        self._loaded: dict[str, Any] | None = None
        # Whether the model had the weights of that state_dict when it was loaded.
        self._has_its_weights = False

    def start(self, *, equal: bool) -> None:
        """Create the first state; collective.

        Args:
            equal: Whether the ranks are known to have the same weights.
        """
        r = self._r
        strategy = self._strategy
        # If the weights may differ, fields that hold the start of a round are averaged over ranks.
        self.state = r.start(strategy.init) if equal else start_from_mean(strategy, r)
        # Only a strategy with state must be reset when the program loads weights.
        if has_state(strategy, r, self.state):
            self._loads = LoadDetector(r, self._model, by_value=self._sees_updates)
        self.started = True

    @property
    def awaits_resume(self) -> bool:
        """Whether a loaded state is yet to replace :attr:`state`."""
        return self._loaded is not None

    def update(self) -> bool:
        """Apply what user code has changed since the last step; return whether it changed any.

        That is a loaded optimizer state, loaded weights, which reset the strategy's state, or
        another set of trained parameters. Each is collective, so all ranks must make it.
        """
        r = self._r
        changed = self._loaded is not None
        self.resume()
        # Whether the set of trained parameters differs from that in the flat buffers.
        outdated = r.parameters.outdated()
        load = WeightLoad.NONE if self._loads is None else self._loads.poll()
        # Rank 0 may load its own weights, which are new only to the others.
        if (
            load is not WeightLoad.NONE
            and self._any_rank("weights", load is WeightLoad.NEW_VALUES)[0]
        ):
            # Reset the fields that depend on the old weights, such as the start of a round.
            self.state = self._strategy.reanchored(r, self.state)
            changed = True
        if outdated:
            # Rebuild the flat buffers for the new set of parameters, and adapt the state to them.
            r.refresh()
            self.state = self._strategy.resized(r, self.state)
            changed = True
        # The next load must be detected relative to the new weights and state.
        if changed:
            self._reset_tracking()
        return changed

    def step(self) -> None:
        """Take the strategy's step, count it, and sample the weights to detect later loads."""
        r = self._r
        # The strategy waits for the messages that were sent early, instead of sending again.
        r.started = self.overlap.take_request()
        try:
            with self.connectivity.follow(r):
                self.state = self._strategy.step(r, self.state)
        except MessageLostError as error:
            # The user has asked to tolerate lost messages, so explain why this one is fatal.
            if r.comm.missing != "error":
                error.add_note(
                    f"{self._strategy!r} cannot continue without this message, whatever missing= "
                    "says; use a fault-tolerant strategy, such as AWC() or NoLoCo"
                )
            raise
        r.parameters.clear_absent_biases()
        r.k += 1
        if self._loads is not None and r.deferred is not None and r.deferred.pending:
            # The weights are not final until the next forward pass has averaged them.
            r.deferred.done = self._loads.record_step
        else:
            self.accept_weights()

    def accept_weights(self) -> None:
        """Record the current weights as the result of a step, so that they are no load."""
        if self._loads is not None:
            self._loads.record_step()

    def finish_average(self) -> None:
        """Complete an average that the last step has left to the forward pass; not collective."""
        if self._r.deferred is not None:
            self._r.deferred.finish()

    def iterate(self) -> Buckets:
        """Return this rank's iterate; collective if state was loaded."""
        self.resume()
        self._r.parameters.take_back()
        return self._strategy.iterate(self._r, self.state) if self.started else self._r.x

    def fence(self) -> None:
        """Wait until no message to the strategy's windows is in flight; collective."""
        windows = [*self._r.windows.values()]
        for window in windows:
            window.flush()
        if windows:  # not Window.fence, which also waits for neighbors that rejoin at a later step
            # Under PerNode, only the first rank of each node has windows.
            run_among_survivors(windows[0]._comm, lambda group: group.barrier())
        settle_means(self._r)

    def rejoin(self, received: dict[str, Any]) -> None:
        """Rebuild the strategy's state on a rank that rejoins a running job.

        The model already holds a peer's weights, and ``received`` is the result of that peer's
        ``Strategy.hand_over``. It supersedes any state that the program has loaded.
        """
        r = self._r
        strategy = self._strategy
        if self.started:
            r.select_graph(r.k)
            # Windows were opened from the same model, and to open them again is collective.
            initial = self.state if r.windows else strategy.init(r)
            self.state = strategy.take_over(r, initial, received)
        self._loaded = None
        self._reset_tracking()

    def restart(self) -> None:
        """Begin the strategy anew from the mean of the present models; collective."""
        finish(self.state)
        self.state = start_from_mean(self._strategy, self._r)
        self._reset_tracking()

    def _reset_tracking(self) -> None:
        self.overlap.forget()
        if self._loads is not None:
            self._loads.restart()

    def _any_rank(self, loaded: str, *flags: bool) -> list[bool]:
        """Return for each flag whether any rank has set it; collective.

        ``loaded`` names what this rank has loaded, for the error if other ranks have not, and so do
        not make this call. Deadlock reports read ``__deadlock_hint__`` from the stack.
        """
        __deadlock_hint__ = (
            f"rank {self._r.comm.rank} loaded {loaded} before step {self._r.k}, but another "
            f"rank did not; with {self._strategy.name}, load on all ranks at the same step"
        )
        try:
            return [
                bool(flag)
                for flag in allreduce_survivors(self._r.comm, np.array(flags, np.int8), "max")
            ]
        except ContractError as error:
            raise ContractError(__deadlock_hint__) from error

    # -- saving and loading ----------------------------------------------------------------------

    def state_dict(self, *, copy: bool = True) -> dict[str, Any]:
        """Return the state, without communication; without ``copy``, it shares the tensors.

        Raises:
            ArgumentTypeError: The strategy's state would not be restored as it is.
        """
        self.finish_average()
        # A loaded state that has not taken effect yet is returned as it is.
        if self._loaded is not None:
            self._notice_later_load()
            return dict(_serialization.encode(self._loaded, "strategy"))
        r = self._r
        trained = set(self._r.trained)
        # Make the names in comm.windows refer to this strategy's windows, not another optimizer's.
        r.show_windows()
        # Inside averaged(), the weights are replaced only temporarily, which is no load.
        detects_loads = self._loads is not None and not self.overlap.paused
        # Only look: the next step must still see the load, and reset the state for it.
        load = self._loads.poll(consume=False) if self._loads and detects_loads else WeightLoad.NONE
        windows = {
            name: _serialization.read_window(window, r) for name, window in r.windows.items()
        }
        encoded = {
            **_serialization.encode_state(self._strategy.saved(r, self.state), copy=copy),
            "windows": _serialization.encode(windows, "windows"),
        }
        # A rank that has rejoined holds a peer's message in flight. Sent again after a resume, it
        # would count twice, so the result of that exchange is saved too.
        flights = find_flights(self.state).items()
        if results := {name: flight.finished() for name, flight in flights if flight.is_copy}:
            encoded["results"] = _serialization.encode(results, "strategy", copy=copy)
        return {
            "format": _serialization.find_format(encoded),
            "strategy": _serialization.identity(self._strategy),
            "step": r.k,
            "rank": int(r.comm.rank),
            "world_size": int(r.comm.size),
            "trained": {i: p.numel() for i, p in enumerate(r.parameters.all) if p in trained},
            "auto_bytes": r.auto_bytes,
            # These tell a resume whether the model has the weights that this state belongs to.
            "weights": fingerprint(r.parameters.all) if detects_loads else None,
            "weights_replaced": load is WeightLoad.NEW_VALUES,
            **encoded,
        }

    def accepts(self, saved: Mapping[str, Any]) -> bool:
        """Return whether a result of :meth:`state_dict` is of this strategy; advise if it is not.

        Raises:
            ArgumentError: It was saved for other parameters, or a ``DistributedOptimizer`` would
                drop the state of another strategy.
            DataError: It has a later format.
        """
        if saved["format"] > _serialization.FORMAT:
            raise DataError(
                f"state_dict has format {saved['format']}, but this version reads formats up to "
                f"{_serialization.FORMAT}; upgrade dectool"
            )
        if difference := _serialization.mismatch(saved["strategy"], self._strategy):
            # A DistributedDataParallel script cannot know of the entry, and may be fine-tuning.
            if saved["step"] and saved["state"] and not self._follows_module:
                raise ArgumentError(
                    f"state_dict was {difference}; use the same strategy, or delete "
                    f"state_dict[{_serialization.KEY!r}] to load only the wrapped optimizer's state"
                )
            warn(Advice(f"state_dict was {difference}, so the strategy starts anew"))
            return False
        sizes = dict(enumerate(p.numel() for p in parameters_of(self._r.optimizer)))
        # The sizes matter only to a strategy with state, which has a load detector.
        for index, size in saved.get("trained", {}).items() if self._loads else ():
            if sizes.get(index) != size:
                raise ArgumentError(
                    f"parameter {index} has {size} elements in state_dict, but "
                    f"{sizes.get(index, 'none')} in the optimizer; create the same model and "
                    "parameter groups before loading"
                )
        return True

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        """Keep a copy of saved state for :meth:`resume`, without communication."""
        self.finish_average()
        self._r.k = saved["step"]
        # Messages that were sent ahead of the next step belong to the old state.
        self.overlap.forget()
        # A strategy that is stateless on all ranks has nothing to resume, and needs no collective.
        # One that does not declare its state fields (`kinds` is None) may have state elsewhere.
        if self._loads is not None or self._strategy.kinds is None or saved["state"] or self.state:
            self._loaded = _serialization.encode(dict(saved), "strategy")
        if self._loads is not None:
            # Consume an earlier load of weights: it belongs to this state, and must not reset it.
            self._loads.poll()
            self._has_its_weights = saved.get("weights") == fingerprint(self._r.parameters.all)

    def _notice_later_load(self) -> None:
        """Mark a loaded state as stale if other weights were loaded after it.

        This applies only if the model already had the state's own weights. Otherwise the later load
        is taken to supply them, since a script may load the optimizer before the model.
        """
        if self._loaded is not None and self._loads is not None and self._has_its_weights:
            self._loaded["weights_replaced"] |= self._loads.poll() is WeightLoad.NEW_VALUES
            self._loaded["weights"] = fingerprint(self._r.parameters.all)

    def resume(self) -> None:
        """Continue from loaded state, if there is any, with the current weights; collective."""
        self.finish_average()
        # Make the names in comm.windows refer to this strategy's windows, not another optimizer's.
        self._r.show_windows()
        # Weights that were loaded after the state make its weight-dependent fields stale.
        self._notice_later_load()
        saved = self._loaded
        self._loaded = None
        if saved is not None:
            with torch.no_grad():
                self._resume(saved)
                self._reset_tracking()

    def _resume(self, saved: dict[str, Any]) -> None:
        """Make loaded state the strategy's, resharded or reanchored as needed; collective.

        If any rank has loaded the state of another rank or world size, only the fields that ranks
        share are kept (``resharded``). If the weights were replaced since the state was saved, the
        fields that depend on them are reset (``reanchored``).
        """
        r = self._r
        strategy = self._strategy
        is_from_other_rank, weights_replaced, has_stepped, has_results = self._any_rank(
            "optimizer state",
            (saved["rank"], saved["world_size"]) != (r.comm.rank, r.comm.size),
            saved.get("weights_replaced", False),
            saved["step"] > 0,
            "results" in saved,
        )
        # Wait for the messages that the old state has in flight, and move reassigned parameters
        # back into the flat buffers.
        finish(self.state)
        r.parameters.take_back()
        # The state has the layout of the parameters that were trained when it was saved.
        parameters = parameters_of(r.optimizer)
        indices = saved.get("trained") or [i for i, p in enumerate(parameters) if p.requires_grad]
        layout_changed = r.lay_out([parameters[i] for i in indices])
        # A state from before the first step holds no progress, so the strategy starts anew.
        if not has_stepped:
            self.state = start_from_mean(strategy, r)
            return
        # Continue with the saved automatic bucket size.
        r.keep_buckets(saved)
        # Reopen the strategy's windows, if any, in the size of the new layout.
        # An algorithm that begins at the loop's first step has not opened its own yet.
        if layout_changed or (not is_from_other_rank and saved["windows"] and not r.windows):
            self.state = r.start(strategy.init)
        state = _serialization.decode(saved["state"], r, to_host=strategy._state_on_host)
        state = restore_aliases(state, saved.get("aliases"))
        if is_from_other_rank:
            self.state = strategy.resharded(r, state)
        else:
            # No earlier message may arrive in a window after its content is restored.
            self.fence()
            for name, content in load_unsharded(r, saved["windows"], _serialization.decode).items():
                window = r.windows[name]
                window.load_state_dict(_serialization.decode_window(content, window.value, r))
            # A restored algorithm may write to its neighbors' windows at once.
            run_among_survivors(r.comm, lambda group: group.barrier())
            settle_means(r)
            r.select_graph(r.k)
            self.state = strategy.restored(r, state)
            # Results of exchanges in flight, which a rejoined rank has saved; see state_dict().
            if has_results:
                self._restore_results(saved.get("results"))
        if weights_replaced:
            self.state = strategy.reanchored(r, self.state)

    def _restore_results(self, saved: Any) -> None:
        """Replace the results of resent exchanges by those in a checkpoint; collective.

        A resume resends the messages that were in flight. If a rank had rejoined with a peer's
        message, that would give another result, so this rank has saved the original one. ``saved``
        is that on such a rank, and ``None`` on the others.
        """
        r = self._r
        shared = run_among_survivors(r.comm, lambda group: share_state(group, saved))
        results = _serialization.decode(shared or {}, r, to_host=self._strategy._state_on_host)
        for name, flight in find_flights(self.state).items():
            if name in results:
                flight.wait()
                flight.take_result(**results[name])
