"""The events of a training step, in the same order for every strategy.

Invariant: all ranks issue the collectives of a step in the order below. Inside ``join()`` each is
announced first, so that idle ranks can take part.

backward pass -> synchronize -> unscale and vote on overflows -> step or skip -> share buffers

A gradient takes this way to the wire: ``BackwardPasses.record`` (its hook),
``StrategyStepper.on_gradient_ready``, ``GradientSync.send``, ``GradientBuckets.mark_ready``,
``Exchange.post``. Buckets that have not started by the end of the pass follow ``on_pass_end``,
``GradientSync.average`` and the strategy's ``synchronize``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any, final

import torch

from dectool._gpu_work import StepLaunches
from dectool._training._torch_compat import foreach, is_compiled
from dectool._utils._scopes import set_attribute
from dectool.communicator import Communicator, _ambient
from dectool.communicator.arrays._devices import device_arrays
from dectool.errors import UnsupportedOperation
from dectool.optim._engine import _dcp, _serialization
from dectool.optim._engine._buffers import BufferSync
from dectool.optim._engine._checks import check_topology
from dectool.optim._engine._first_batch import FirstBatch
from dectool.optim._engine._fsdp import unwrap, warn_of_small_tiles
from dectool.optim._engine._host_copies import warn_of_host_copies
from dectool.optim._engine._join import Join, JoinEvent
from dectool.optim._engine._launch_counts import count_launches
from dectool.optim._engine._lifecycle import Lifecycle
from dectool.optim._engine._model import ModelTensors
from dectool.optim._engine._overlap import GraphSplits
from dectool.optim._engine._scaling import LossScale, flag_overflow
from dectool.optim._engine._sync import GradientSync
from dectool.optim._engine._trainable import StepperState
from dectool.optim._params._collectives import allreduce_survivors
from dectool.optim._params._hooks import bind_weakly
from dectool.optim._params._parameters import parameters_of
from dectool.optim._pipeline._deferred import finish_averages
from dectool.optim._pipeline._exchange import has_native_collectives
from dectool.optim._recovery._recovery import get_recovery
from dectool.optim._replica import Replica, schedule_of
from dectool.optim._strategy import averages_gradients

FoundInf = dict[torch.device, torch.Tensor]


@final
class StrategyStepper:
    """Runs a strategy for either wrapper; call its methods under ``no_grad``.

    Creating it is collective.

    Args:
        model: The tensors, with their optimizer, communicator and strategy.
        flops: See ``DistributedOptimizer``, as for ``check`` and ``sync``.
        follows_module: Whether it serves ``DistributedDataParallel``. Then gradients are averaged
            only in a backward pass, buffers are shared only when ranks meet anyway, and a strategy
            that needs an optimizer waits for :meth:`start`.
        loaded: The strategy's state, if the optimizer has loaded one before it was wrapped.

    Attributes:
        r: The replica.
        averages: Whether the strategy replaces the gradients before its step.
        replicas: The ranks that apply the same update as this one, if any.
    """

    def __init__(
        self,
        model: ModelTensors,
        *,
        flops: float | None = None,
        check: bool = True,
        sync: str | None,
        follows_module: bool = False,
        loaded: Mapping[str, Any] | None = None,
    ) -> None:
        """Check that the ranks agree, and build the parts that run a strategy; collective."""
        optimizer = model.optimizer
        comm = model.comm
        strategy = model.strategy
        self.model = model
        self.strategy = strategy
        if model.module is not None:
            # An earlier wrapper of this model may have left an average to the next forward pass.
            finish_averages(model.module)
        if check:
            check_topology(strategy, comm)
        shards = model.shards
        # Lets ranks rejoin and runs resume; None if this run does neither.
        self._recovery = get_recovery(comm, strategy, shards and shards.workers)
        identity = _serialization.describe(_serialization.identity(strategy))
        refuses_edits = sync is None
        sync = sync or "step"
        # Descriptions that all ranks must have in common, or the check below raises.
        settings = [f"strategy {identity}", f"sync={sync!r}"]
        # A DistributedDataParallel module has no optimizer yet that could be compared.
        if not follows_module:
            inner = model.list_optimizers()[0]
            settings.insert(
                1, f"{type(inner).__name__} with the state of {len(inner.state)} parameters"
            )
        # The same exchange tells whether all ranks have loaded a strategy's state.
        all_loaded = model.check_and_broadcast(settings, vote=loaded is not None)
        # A strategy that declares its state fields (`kinds`) gets aligned, padded flat buffers.
        declared = strategy.kinds is not None
        r = Replica(
            comm, optimizer, model.names, flops, declared=declared, sync=sync, _blocks=model.blocks
        )
        self.r = r
        # Whether this serves DistributedDataParallel, and not DistributedOptimizer.
        self._follows_module = follows_module
        # The number, from 1, of the step in progress; 0 between steps.
        self._running_step = 0
        # Whether the strategy averages gradients, whether that ends each backward pass, and whether
        # that is all it does, so that a step never averages.
        self.averages = averages_gradients(strategy)
        self._after_backward = self.averages and r.sync == "backward"
        self._only_in_backward = follows_module and strategy.only_averages_gradients
        # A script may freeze parts in turn, as for a GAN; a new layout each time would cost more.
        r.parameters.keeps_frozen = self._only_in_backward
        if self._recovery is not None:
            # Register this stepper's state for checkpoints and rejoins; `number` is its index.
            self._trainable = StepperState(self)
            r.number = self._recovery.add(self._trainable)
            # A rank that rejoins or resumes needs its weights before the strategy starts from them.
            self._recovery.joiner.restore_model(r.number)
        self.lifecycle = Lifecycle(
            r, strategy, model.module, follows_module=follows_module, check=check
        )
        # Under DistributedDataParallel, other strategies need the optimizer, and wait for start().
        if self.averages or not follows_module:
            self.lifecycle.start(equal=model.broadcast)
        # The ranks that apply the same update as this one in every step, if any.
        self.replicas = strategy.replica_group(r)
        # The helpers of a step: mixed precision, the gradient average, ranks that run out of
        # batches, and the warning that all ranks read the same data.
        self.loss_scale = LossScale()
        self.sync = GradientSync(
            r, strategy, self.lifecycle, self.loss_scale, refuses_edits=refuses_edits
        )
        self.join = Join(self)
        self.first_batch = FirstBatch(model.module, strategy, comm.size)
        self.buffer_sync: BufferSync | None = None
        if self._only_in_backward and model._buffers == "first" and model.module is not None:
            self.buffer_sync = BufferSync(self, model.module)
        # Receive the events of each backward pass, including its end if the average runs there.
        r.passes.report_to(self, end=self._after_backward)
        warn_of_host_copies(strategy, r)
        # Cut a compiled graph at the buckets, so that gradients are ready during the pass.
        self._splits = None
        if not follows_module and r.has_buckets and is_compiled(model.module) and r.overlaps:
            assert model.module is not None
            self._splits = GraphSplits(r, model.module)
        if self.differs_between_ranks:
            # A checkpoint has the shapes of whole parameters, not of their shards.
            _dcp.save_from_lowest_rank([*model.names, *parameters_of(unwrap(optimizer))])
        # A state that only some ranks have loaded is dropped: resuming from it is collective.
        if loaded is not None and all_loaded and self.lifecycle.accepts(loaded):
            self.load_state_dict(loaded)
        # Under FSDP the strategy works on plain copies of the shards. Connect those to the hooks,
        # and pass the broadcast or restored weights on to the model.
        if shards is not None:
            shards.on_gradient_ready = bind_weakly(r.passes.record)
            shards.before_read = bind_weakly(self.lifecycle.overlap.wait_for_transfers)
            shards.write_shards()
            if comm.rank == 0:
                warn_of_small_tiles(strategy, shards.list_parameters())

    def start(self, *, resumes: bool) -> None:
        """Start a strategy that has waited for its optimizer; collective.

        Args:
            resumes: Whether saved state follows, whose weights the model already has.
        """
        self.resume_from_newest_state()
        with self.shards_synced():
            self.adopt_parameters()
            # The program may have reassigned or frozen parameters since, so rebuild the flat
            # buffers.
            self.r.parameters.take_back()
            self.r.lay_out(self.r.parameters.trainable())
            if self._recovery is not None:
                self._recovery.joiner.restore_model(self.r.number)
            # Starting may change the weights, since an algorithm may average the models before it
            # asks for its first gradient. Those of a checkpoint are put back.
            loaded = self.r.x.copy() if resumes else None
            # `equal=False`: the ranks' models are not known to be equal any more.
            self.lifecycle.start(equal=False)
            if loaded is not None:
                self.r.x = loaded

    def resume_from_newest_state(self) -> None:
        """See :class:`Recovery`; call it before a rank's values first reach the others."""
        if self._recovery is not None:
            self._recovery.resume_from_newest_state()

    def begin_step(self) -> None:
        """Decide whether the step that begins is taken; see :meth:`Recovery.begin_step`."""
        if self._recovery is not None:
            self._recovery.begin_step(self.r.number)

    @property
    def is_dry(self) -> bool:
        """Whether steps do nothing, because the rank is catching up after a restart."""
        return self._recovery is not None and self._recovery.is_dry

    @property
    def can_skip_computing(self) -> bool:
        """Whether it is dry, and so far behind that its passes need not compute."""
        return self._recovery is not None and self._recovery.can_skip_computing

    @property
    def differs_between_ranks(self) -> bool:
        """Whether the ranks' models may differ between two steps."""
        return bool((1 if self.replicas is None else self.replicas.size) < self.r.comm.size)

    # -- the backward pass -----------------------------------------------------------------------

    def on_pass_start(self, first: torch.Tensor) -> None:
        """Note that the gradients are no longer those that were averaged."""
        if self.averages:
            self.sync.begin_pass(first)
        if self.buffer_sync is not None:
            self.buffer_sync.on_pass_start()

    def on_gradient_ready(self, parameter: torch.Tensor, backward: object) -> None:
        """Start the messages that can overlap with the rest of the pass."""
        self.lifecycle.overlap.begin()
        self.sync.send(parameter, backward)

    def on_pass_end(self) -> None:
        """Complete the average of the gradients."""
        if self.averages and not (self.r.passes.in_no_sync or self.lifecycle.overlap.paused):
            with torch.no_grad():
                self.synchronize()

    # -- the step --------------------------------------------------------------------------------

    def shards_synced(self) -> AbstractContextManager[None]:
        """Return a block in which the replica holds the shards of a model that FSDP manages."""
        return nullcontext() if self.model.shards is None else self.model.shards.shards_synced()

    def _synced_step(self) -> AbstractContextManager[None]:
        """Return :meth:`shards_synced` for a step, which copies no shards if it is local.

        A local step is one without communication, in which the strategy only calls the optimizer.
        New or unfrozen parameters need the copies even then.
        """
        r = self.r
        shards = self.model.shards
        if shards is None:
            return nullcontext()
        # When the copies later receive the progress of local steps, that is no load of weights.
        shards.on_caught_up = bind_weakly(self.lifecycle.accept_weights)
        is_local = self.strategy._is_local_step(r.k)
        changed = r.parameters.outdated() or self.model.has_new_parameters()
        return shards.shards_synced(step=True, local_step=is_local and not changed)

    def read_shards(self) -> None:
        """Read the shards of a model that FSDP manages."""
        if self.model.shards is not None:
            self.model.shards.read_shards()

    def adopt_parameters(self) -> None:
        """Check and broadcast the parameters that were added to the optimizer; collective."""
        if self.model.has_new_parameters():
            self.model.check_and_broadcast()
            self.r.watch_gradients()

    def prepare(self) -> None:
        """Apply what user code has changed in the model and the optimizer; collective if any.

        It runs before gradients are averaged and before a step, and covers added parameters, loaded
        weights and loaded state.
        """
        r = self.r
        if self.lifecycle.overlap.paused:
            raise UnsupportedOperation(
                "a step inside averaged() would be undone when it ends; train after the block"
            )
        # The program may be recording this step into a CUDA graph.
        if r.on_device and device_arrays().is_capturing("torch"):
            self._check_capture()
        self.adopt_parameters()
        # Take the gradient hooks back from another optimizer that shares parameters.
        r.passes.claim()
        if self.lifecycle.update():
            # An average from before the change belongs to the old state.
            self.sync.discard()

    def _check_capture(self) -> None:
        """Raise if replaying a CUDA graph would differ from taking the next steps."""
        r = self.r
        strategy = self.strategy
        if not strategy.capturable or r.passes.joining or schedule_of(r.comm) is not None:
            raise UnsupportedOperation(
                f"a CUDA graph repeats one step, and the steps of {strategy.name} differ here; use "
                "AllReduce, ATC or AWC on a fixed topology and outside of join(), or call step() "
                "outside of the graph"
            )

    def synchronize(self, *, again: bool = False) -> None:
        """Average the gradients, unless they are averaged and ``again`` is false.

        If every backward pass ends with an average, ``again`` has no effect. A rank that is
        catching up after a restart (``is_dry``) sends nothing.
        """
        # Bring the weights up to date first: complete an average that the last step has left in
        # flight, and load the newest state if this run resumes.
        self.lifecycle.finish_average()
        self.resume_from_newest_state()
        if self.is_dry:
            return
        if self.averages and (not self.sync.done or (again and not self._after_backward)):
            with self.r.timing.strategy(), self.shards_synced():
                # Inside join(), ranks without batches must take part in the average.
                self.join.announce(JoinEvent.SYNCHRONIZE)
                self.prepare()
                self.sync.average()
                if self.buffer_sync is not None:
                    self.buffer_sync.after_average()
                elif self._shares_buffers_with_gradients:
                    self.model.share_buffers(integers=True)

    @property
    def _shares_buffers_with_gradients(self) -> bool:
        return self._follows_module and self.averages and self.strategy.round_length is None

    def share_buffers_again(self) -> None:
        """Share the buffers between two forward passes that have no backward pass in between."""
        if self._shares_buffers_with_gradients and not self.r.passes.joining:
            with torch.no_grad():
                self.model.share_buffers(integers=True)

    def spread_overflow(self) -> None:
        """Make all replicas' gradients NaN if any is not finite, so that they all skip the step.

        Replicas are ranks that must apply the same update. Without them nothing happens, nor with
        averaged gradients, whose mean spreads an overflow anyway.
        """
        r = self.r
        voters = self.replicas
        # A single rank has nobody to agree with, and meta tensors have no values to check.
        if self.averages or voters is None or voters.size == 1 or r.trained[0].is_meta:
            return
        gradients = [p.grad for p in r.trained if p.grad is not None and p.numel()]
        speculation = r.pipeline.speculation
        unnoticed = speculation.ignoring(range(len(r.trained))) if speculation else nullcontext()
        with torch.no_grad(), unnoticed:
            flag = flag_overflow(gradients, r.trained[0].device)
            # NCCL spreads a NaN without a wait for the GPU.
            if not r.passes.joining and has_native_collectives(r, voters):
                factor = 1.0 + voters.allreduce(flag)
                if gradients:
                    foreach.mul_(gradients, factor.to(gradients[0].dtype))
                return
            # Inside join(), ranks without batches must take part in the vote.
            self.join.announce(JoinEvent.VOTE_OF_REPLICAS)
            if self.loss_scale.vote(voters, bool(flag.isnan()), averaged=False):
                for gradient in gradients:
                    gradient.fill_(float("nan"))

    def unscale(self, scaler: torch.amp.GradScaler, unscale: Callable[[], FoundInf]) -> FoundInf:
        """Let a scaler unscale or check the gradients; return the overflow that ranks agree on.

        ``unscale`` is the scaler's own operation, and returns its overflow flag for each device.
        The flags are overwritten with the result of a vote, so that ranks that apply the same
        update skip the step together.
        """
        self.loss_scale.scaler = scaler
        # These gradients are sent while scaled, so the average must end before unscaling.
        if (self._after_backward or self.r.has_buckets) and not self._only_in_backward:
            self.synchronize()
        # Check for the program's edits of the gradients so far; unscaling must not count as one.
        self.sync.check_edits()
        found_inf = unscale()
        self.sync.accept_edits()
        if not found_inf:  # this rank has no gradients
            device = self.r.trained[0].device
            found_inf[device] = torch.zeros((), dtype=torch.float32, device=device)
        # Only dectool's GradScaler has a communicator, on which all ranks vote.
        everyone: Communicator | None = getattr(scaler, "_comm", None)
        voters = everyone or self.replicas
        self.loss_scale.voters = voters
        if voters is not None:
            self.join.announce(JoinEvent.VOTE_OF_ALL if everyone else JoinEvent.VOTE_OF_REPLICAS)
            skip = self.loss_scale.vote(voters, any(found_inf.values()), averaged=self.sync.done)
            for flag in found_inf.values():
                flag.fill_(float(skip))
        return found_inf

    def scaled_step(self, overflow: bool, scale: torch.Tensor | None) -> bool:
        """Step with gradients that are multiplied by ``scale``; return whether a step was taken.

        After an ``overflow``, the step is skipped only if all ranks skip it. Otherwise this rank
        steps without gradients. ``scale`` is ``None`` if the gradients are unscaled already.
        """
        r = self.r
        voters = self.loss_scale.voters
        if overflow:
            # If all ranks have voted, they all skip, and nobody waits for a message.
            if r.comm.size == 1 or (voters is not None and voters.size >= r.comm.size):
                self.sync.discard()
                # A simulated clock still advances by the time of the backward pass.
                r.compute()
                return False
            r.optimizer.zero_grad()  # other ranks step, and wait for this one's messages
        elif scale is not None:
            # The reciprocal is taken in float64, as GradScaler does.
            inverse = scale.double().reciprocal().float()
            # Only the gradients that this step uses; another optimizer unscales those it trains.
            for optimizer in self.model.list_optimizers():
                self.sync.scale(inverse, optimizer)
            # Unscaling is no edit by the program, so it must not cause an error.
            self.sync.accept_edits()
        self.step()
        return True

    def step(self) -> None:
        """Take a step together with the other ranks; call :meth:`end_step` after it."""
        self.begin_step()
        # A restarted rank runs its loop without effect until it reaches the step of its peers.
        if self.is_dry:
            self.sync.discard()
            self.lifecycle.overlap.forget()
            # A simulated clock still advances by the time of the backward pass.
            self.r.compute()
            return
        self._running_step = self.r.k + 1
        try:
            with self.r.timing.strategy(), self._synced_step():
                self._step()
        finally:
            self._running_step = 0
        # Once, warn if all ranks had the same first batch.
        # The comparison is a collective that join() does not announce to idle ranks.
        if not self.first_batch.is_compared and not self.r.passes.joining:
            self.first_batch.compare(self.r.comm)
        self.r.timing.stepped()

    @property
    def steps_begun(self) -> int:
        """Number of steps, including one in which the rank waits."""
        return self._running_step or self.r.k

    def end_step(self) -> None:
        """Let ranks rejoin after a step, taken or skipped, once the optimizer is done with it."""
        for notify in _ambient.after_update:
            notify(self.r)
        if (recovery := self._recovery) is None:
            return
        r = self.r
        # A restarted rank catches up in dry steps, which have no effect. At the end of one it may
        # jump to a peer's step (its `position`), which its timing must follow.
        if r.comm._operations.rejoining:
            with r.timing.ending_dry_step(lambda: recovery.progress.positions[r.number]):
                recovery.end_step(r.number)
        else:
            recovery.end_step(r.number)

    def forget_step(self) -> None:
        """End a step that the program has taken without an optimizer."""
        if self._recovery is not None:
            self._recovery.forget_step()

    def _step(self) -> None:
        """Issue the collectives of a step, in the order that all ranks share."""
        self.r.comm._operations.check_devices()  # after an abort, the weights are not valid
        # Inside join(), ranks without batches take part in the step, with the same options.
        self.join.announce(JoinEvent.STEP)
        self.prepare()
        self.join.before_step()
        # Average the gradients unless that has happened, or is left to the backward pass alone.
        if self.averages and not (self.sync.done or self._only_in_backward):
            self.sync.average()
        # The state from that average, such as error feedback, counts only now that the step is
        # taken.
        self.sync.commit()
        self.r.select_graph(self.r.k)
        # Under DistributedDataParallel (`_follows_module`), buffers are shared at the end of a
        # round of local steps; under DistributedOptimizer, after every step.
        length = self.strategy.round_length
        if self._follows_module and length is not None and (self.r.k + 1) % length == 0:
            # Before the step, so that they do not wait behind a model that stays in flight.
            self.model.share_buffers(integers=True)
        self.lifecycle.step()
        self.r.comm._clock._charge_launches(self.count_launches)
        if not self._follows_module:
            self.model.share_buffers()

    def count_launches(self) -> StepLaunches:
        """Return what the last step would have cost the host of a GPU."""
        return count_launches(self.strategy, self.r, self.r.k - 1)

    def drop_gradients(self, set_to_none: bool = True) -> None:
        """Reset the gradients, and forget that they were averaged."""
        self.sync.discard()
        # Take the gradient hooks back from another optimizer that shares parameters.
        self.r.passes.claim()
        if set_to_none:  # not every optimizer takes the argument
            self.r.optimizer.zero_grad()
        else:
            self.r.optimizer.zero_grad(set_to_none=False)

    # -- the mean model --------------------------------------------------------------------------

    @contextmanager
    def averaged(self) -> Iterator[None]:
        """Replace the parameters and buffers by their mean within the block; collective."""
        with torch.no_grad():
            self.lifecycle.finish_average()  # counts as a cost of training, unlike the rest
        with self.r.timing.costs.paused(), self._average_temporarily():
            yield

    @contextmanager
    def _average_temporarily(self) -> Iterator[None]:
        """Set the model to the mean over ranks, and restore this rank's own after the block."""
        with torch.no_grad(), self.shards_synced():
            # The iterate is the strategy's estimate of the solution, which may differ from the
            # model.
            iterate = self.lifecycle.iterate()
            tensors = [*self.r.trained, *self.model.buffers()]
            originals = [tensor.clone() for tensor in tensors]
            self.r.vector = allreduce_survivors(self.r.comm, iterate)
            self.model.share_buffers("mean")
        try:
            # Passes inside the block must not send the mean as if it were this rank's model.
            with set_attribute(self.lifecycle.overlap, "paused", True):
                yield
        finally:
            with torch.no_grad(), self.shards_synced():
                for tensor, before in zip(tensors, originals, strict=True):
                    if tensor.shape != before.shape:  # a quantization observer has resized it
                        tensor.resize_(before.shape)
                    tensor.copy_(before)

    def keep_average(self) -> None:
        """Replace the parameters and buffers by their mean; collective."""
        self.lifecycle.connectivity.has_averaged = True
        with torch.no_grad(), self.shards_synced():
            self.r.vector = allreduce_survivors(self.r.comm, self.lifecycle.iterate())
            self.model.share_buffers("mean")

    def sum_squared_deviation(self) -> float:
        """Return the squared distance of this rank's parameters from the mean; collective."""
        with torch.no_grad(), self.shards_synced():
            self.lifecycle.finish_average()
            # Move reassigned parameters back into the flat buffers. After a cast or a move that
            # would raise, and the buffers still hold what training has left.
            if not self.r.parameters.is_converted():
                self.r.parameters.take_back()
            x = self.r.position()
            mean = allreduce_survivors(self.r.comm, x)
            # In parts, since the squares in float64 would take several copies of the model.
            parts = (
                pair
                for local_part, mean_part in zip(x.flats, mean.flats, strict=True)
                for pair in zip(local_part.split(1 << 22), mean_part.split(1 << 22), strict=True)
            )
            return sum(
                float((local_part - mean_part).abs().double().square().sum())
                for local_part, mean_part in parts
            )

    # -- saving and loading ----------------------------------------------------------------------

    def state_dict(self, *, copy: bool = True) -> dict[str, Any]:
        """Return everything but the wrapped optimizer's state; without ``copy``, live tensors."""
        # Under FSDP, refresh the copies of the shards, on which the strategy works.
        self.read_shards()
        recovery = self._recovery
        # The position also counts skipped steps, and is saved only if it differs from `r.k`.
        position = self.r.k if recovery is None else recovery.progress.positions[self.r.number]
        return {
            **({} if position == self.r.k else {"position": position}),
            **self.lifecycle.state_dict(copy=copy),
            **self.loss_scale.state_dict(),
            # The steps in which this rank was idle, and whether any scheduler has missed steps.
            "join": (self.join.missed, self.join.lagging),
        }

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        """Load a result of :meth:`state_dict`."""
        # Under FSDP, refresh the copies of the shards, since the model may have been loaded too.
        self.read_shards()
        self.sync.discard()
        if self._recovery is not None:
            # The position counts skipped steps too, and is saved only if it differs from the step.
            self._recovery.joiner.set_position(self.r.number, saved.get("position", saved["step"]))
            # The rank will get a newer state, from a peer or from the run's checkpoint.
            if self._recovery.awaits_state:
                return
        self.lifecycle.load_state_dict(saved)
        self.loss_scale.load_state_dict(saved)
        self.join.missed, self.join.lagging = saved.get("join", (0, False))
