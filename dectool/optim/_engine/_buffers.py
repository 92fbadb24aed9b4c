"""When a wrapped module gets rank 0's buffers, under a strategy that only averages gradients.

PyTorch's DDP broadcasts before a forward pass, also that of an evaluation. Here a rank may evaluate
alone, so what a pass writes must arrive with the average, and what the program writes before the
next training pass. Running statistics need only the first of these broadcasts. Other buffers always
get the second, and the first once a probe finds that passes change them.

Invariant: between two averages, all ranks issue the same collectives, whatever their modes.
"""

from __future__ import annotations

import weakref
from collections.abc import Mapping
from functools import cached_property
from typing import TYPE_CHECKING, final

import torch

from dectool._utils._torch_compat import graph_task_id
from dectool.communicator import Communicator
from dectool.communicator._wait_report import EARLY
from dectool.communicator.arrays._devices import device_arrays
from dectool.errors import UnsupportedOperation
from dectool.optim._engine._model import exchange_buffers
from dectool.optim._params._collectives import find_differing
from dectool.optim._params._passes import BEFORE_FLUSH

if TYPE_CHECKING:
    from dectool.optim._engine._step import StrategyStepper

_STATISTICS = ("running_mean", "running_var", "num_batches_tracked")
"""The buffers of normalization layers, which have no effect on a pass in training mode."""


def _find_statistics(module: torch.nn.Module) -> set[str]:
    return {
        name
        for prefix, layer in module.named_modules()
        if getattr(layer, "track_running_stats", False)
        for name, _ in layer.named_buffers(prefix, recurse=False)
        if name.rpartition(".")[2] in _STATISTICS
    }


def copy_inputs(module: torch.nn.Module) -> dict[str, torch.Tensor]:
    """Return copies of the buffers on which a training pass may depend."""
    statistics = _find_statistics(module)
    return {name: x.clone() for name, x in module.named_buffers() if name not in statistics}


def _overwrite_unless_changed(
    buffer: torch.Tensor, values: torch.Tensor, earlier: torch.Tensor | None
) -> None:
    if earlier is not None and earlier.shape == buffer.shape:
        values = torch.where((buffer != earlier.to(buffer)).any(), buffer, values)
    buffer.data.copy_(values)  # a graph that is still to be differentiated may hold it


@final
class BufferSync:
    """Broadcasts the buffers around a stepper's passes."""

    def __init__(self, stepper: StrategyStepper, module: torch.nn.Module) -> None:
        self._stepper: StrategyStepper = weakref.proxy(stepper)
        self._module = module
        self._statistics = _find_statistics(module)
        self._trains_in_eval_mode = not module.training
        self._averages = 0  # of those at which the model had other buffers than statistics
        self._needs_both = False  # whether a probe has found a difference
        self._has_fetched = False  # since the last average
        self._sent_in_eval_mode: dict[str, torch.Tensor] = {}
        # Whether the broadcast waits for the end of the backward pass, and so its buckets must too.
        self.is_late = False

    def before_forward(self, evaluated: Mapping[str, torch.Tensor]) -> None:
        """Take rank 0's buffers, if a forward pass that records gradients is one of training.

        ``evaluated`` has the buffers at the start of a preceding evaluation. DDP broadcasts there
        instead of here, so a buffer that has changed since keeps its value.
        """
        if graph_task_id() != -1:
            return
        if self._module.training or self._trains_in_eval_mode:
            self._check_sent()
            self._fetch(evaluated)
        elif self._stepper.r.comm.rank == 0 and self._may_send_in_vain:
            self._send_in_eval_mode()

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _send_in_eval_mode(self) -> None:
        """Send the buffers, for which the others wait if this pass only lacks a ``train()``."""
        if self._find_due():
            self._fetch({})
            self._sent_in_eval_mode = copy_inputs(self._module)

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _check_sent(self) -> None:
        """Raise if buffers have changed since rank 0 has sent them in an evaluation."""
        sent, self._sent_in_eval_mode = self._sent_in_eval_mode, {}
        now = self._find_inputs() if sent else {}
        changed = [name for name in now if name in sent and not torch.equal(sent[name], now[name])]
        if changed:
            raise UnsupportedOperation(
                f"the buffer {changed[0]!r} has changed since rank 0 has broadcast it in an "
                "evaluation that recorded gradients, so other ranks would train this step with the "
                "earlier value; evaluate under torch.no_grad()"
            )

    def on_pass_start(self) -> None:
        """Catch up after this backward pass, if its forward pass was taken for an evaluation."""
        passes = self._stepper.r.passes
        self._trains_in_eval_mode &= not self._module.training
        self.is_late = not passes.in_no_sync and bool(self._find_due())
        if self.is_late:
            passes.call_at_end(lambda: self._fetch({}), BEFORE_FLUSH)

    def after_average(self) -> None:
        """Broadcast the buffers, if passes change them; collective."""
        has_inputs = bool(self._find_inputs())
        if self._statistics or self._stepper.r.passes.joining or (has_inputs and self._probe()):
            self._stepper.model.share_buffers(integers=True)
        self._averages += has_inputs
        self._has_fetched = False
        self._sent_in_eval_mode = {}

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _fetch(self, evaluated: Mapping[str, torch.Tensor]) -> None:
        """Take those of rank 0's buffers that are due; collective if there are any."""
        stepper = self._stepper
        if not (buffers := self._find_due()):
            return
        stepper.resume_from_newest_state()
        if stepper.is_dry:
            return
        self._has_fetched = True
        __deadlock_hint__ = (  # noqa: F841 (read by the deadlock report)
            f"rank {stepper.r.comm.rank} waits for the buffers of a training pass; call train() on "
            "all ranks, or pass broadcast_buffers=False if the buffers are constant"
        )
        with torch.no_grad(), stepper.r.timing.strategy():
            fetched = exchange_buffers(self._comm, [*buffers.values()], "first")
            for (name, buffer), values in zip(buffers.items(), fetched, strict=True):
                _overwrite_unless_changed(buffer, values, evaluated.get(name))

    @property
    def _may_send_in_vain(self) -> bool:
        """Neither NCCL nor the agreement of survivors can leave a collective open."""
        r = self._stepper.r
        return not (r.on_device or r.comm._operations.survives)

    @cached_property
    def _comm(self) -> Communicator:
        """A communicator on which rank 0 may end with a broadcast that nobody receives."""
        r = self._stepper.r
        return r.comm._dup("buffers", r.number)._dup(EARLY, 0) if self._may_send_in_vain else r.comm

    def _find_due(self) -> dict[str, torch.Tensor]:
        """Return the buffers that must be broadcast before the next average."""
        stepper = self._stepper
        # Inside join(), idle ranks take part only in the average.
        if self._has_fetched or stepper.r.passes.joining or stepper.lifecycle.overlap.paused:
            return {}
        return self._find_inputs()

    def _find_inputs(self) -> dict[str, torch.Tensor]:
        """Return the buffers on which a training pass may depend."""
        buffers = self._stepper.model.named_buffers()
        return {name: buffer for name, buffer in buffers.items() if name not in self._statistics}

    def _is_probe_due(self) -> bool:
        """Return whether there were 0, 1, 2, 4, ... averages, and the host can read the buffers."""
        return self._averages.bit_count() <= 1 and not (
            self._stepper.r.on_device and device_arrays().is_capturing("torch")
        )

    def _probe(self) -> bool:
        """Return whether the model needs both broadcasts; collective if a probe is due."""
        if not self._needs_both and self._is_probe_due():
            differing = find_differing(self._stepper.r.comm, [*self._find_inputs().values()])
            self._needs_both = bool(differing)
        return self._needs_both

    def capture(self) -> tuple[int, bool, bool]:
        """Return what decides the next collectives, for a rank that rejoins or resumes."""
        return self._averages, self._needs_both, self._has_fetched

    def restore(self, state: tuple[int, bool, bool] | None) -> None:
        """Load a result of :meth:`capture`; ``None`` stands for the initial one."""
        self._averages, self._needs_both, self._has_fetched = state or (0, False, False)
