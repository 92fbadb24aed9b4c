"""Overlap of a step's average with the next forward pass."""

from __future__ import annotations

import functools
import itertools
import weakref
from collections.abc import Callable
from typing import Any, final

import torch

from dectool._training import _torch_compat
from dectool.communicator import _ambient
from dectool.optim._params._checksums import ChangeGuard, sum_of_bits
from dectool.optim._params._hooks import ModuleHook, bind_weakly
from dectool.optim._pipeline._exchange import Exchange, FlatModel
from dectool.optim.flops import FORWARD

_existing: weakref.WeakSet[DeferredAverage] = weakref.WeakSet()


def finish_averages(module: torch.nn.Module) -> None:
    """Complete the averages that a module or its submodules wait for, whoever started them."""
    for deferred in list(_existing):
        if deferred.pending and not deferred._modules.isdisjoint(module.modules()):
            deferred.finish()


@final
class DeferredAverage:
    """Applies each bucket of an exchange just before the first module that needs it runs.

    A module needs its own parameters, and those of the submodules that the previous forward passes
    did not call, such as ``out_proj`` of ``MultiheadAttention``. A module with other
    forward pre-hooks needs those of all its submodules. ``state_dict``, ``load_state_dict``, casts
    and moves of any module need all.

    Args:
        r: The replica.
        model: The model.
    """

    def __init__(self, r: FlatModel, model: torch.nn.Module) -> None:
        """Hook each module with parameters, so that it gets their average before it uses them."""
        self._r = r
        self._model = model
        # The average that the last step has left in flight, and a checksum of each of its buckets,
        # by which the guard detects edits of the parameters meanwhile.
        self._exchange: Exchange | None = None
        self._sums: list[Any] = []
        self._guard = ChangeGuard()
        # The modules whose forward() has run, and for each the number of buckets that it needs.
        self._called: set[torch.nn.Module] = set()
        self._needs: dict[torch.nn.Module, int] = {}
        # The buckets and the number of called modules for which `_needs` was computed.
        self._planned: Any = None
        # Called once, when the exchange is complete.
        self.done: Callable[[], None] | None = None
        # A compiled model calls this hook too, between its graphs.
        forward = torch.compiler.disable(bind_weakly(self._before_forward))  # type: ignore[no-untyped-call]
        # This hook completes the whole average before a state_dict is read or loaded.
        self._access = ModuleHook(bind_weakly(self._before_access))
        self._modules = {m for m in model.modules() if next(m.parameters(), None) is not None}
        for module in self._modules:
            # First, since pruning and spectral normalization read the weight in their own hook.
            module.register_forward_pre_hook(ModuleHook(forward), prepend=True)
            module.register_state_dict_pre_hook(self._access)  # type: ignore[no-untyped-call]
            _torch_compat.before_load_state_dict(module, self._access)
        # Let finish_averages() find this object, and call it when a module is cast or moved.
        _existing.add(self)
        _torch_compat.report_conversions(finish_averages)

    @property
    def pending(self) -> bool:
        """Whether the parameters lack a part of the last step's average."""
        return self._exchange is not None

    def begin(self, exchange: Exchange) -> None:
        """Start all buckets of an exchange, and leave their results to the next forward pass.

        A blocking exchange cannot stay in flight, and is completed at once.
        """
        if exchange.blocking:
            exchange.wait()
            return
        self._exchange = exchange.post_all()
        # The model may outlive its optimizer or wrapper, so its hook keeps this object alive.
        self._access.keeps = self
        # Checksums, with which finish() detects edits of parameters that are in flight.
        self._sums = [sum_of_bits(span.read(self._r.x)) for span in exchange.spans]
        # Plan again if the buckets have changed, or further modules have been called.
        if self._planned != (planned := (exchange.spans, len(self._called))):
            self._planned = planned
            self._plan(exchange)

    def _plan(self, exchange: Exchange) -> None:
        """Work out for each module how many buckets must be applied before it runs.

        Buckets are applied in order, so a count is enough. The result is stored in ``_needs``.
        """
        buckets_until = {
            self._r.trained[part.parameter]: k + 1
            for k, span in enumerate(exchange.spans)
            for part in span.parts
        }

        @functools.cache
        def needs(module: torch.nn.Module) -> int:
            # Another pre-hook may read the parameters of any submodule.
            hooked = _torch_compat.has_forward_pre_hooks(module, besides=ModuleHook)
            of_parameters = (buckets_until.get(p, 0) for p in module.parameters(recurse=hooked))
            # A child that is never called has its parameters used by this module's forward().
            of_uncalled = (needs(child) for child in module.children() if child not in self._called)
            return max(itertools.chain(of_parameters, of_uncalled), default=0)

        # No hook would apply the parameters of an uncalled root, or those outside the model.
        outside = buckets_until.keys() - set(self._model.parameters())
        minimum = max((buckets_until[p] for p in outside), default=0)
        if self._model not in self._called:
            minimum = max(minimum, needs(self._model))
        self._needs = {module: max(minimum, needs(module)) for module in self._called}

    def _before_forward(self, module: torch.nn.Module, *inputs: Any) -> None:
        """Apply the buckets that a module needs, or all if it has not been called before."""
        self._called.add(module)
        if self._exchange is not None:
            training = module.training and torch.is_grad_enabled()
            self.finish(self._needs.get(module), computing=training)

    def _before_access(self, *arguments: Any) -> None:
        self.finish()

    def finish(self, count: int | None = None, *, computing: bool = False) -> None:
        """Apply the first ``count`` buckets; default: all.

        Args:
            count: Number of buckets.
            computing: Whether a simulated forward pass advances meanwhile, as far as it can.

        Raises:
            UnsupportedOperation: Parameters were changed since they were sent.
        """
        r = self._r
        exchange = self._exchange
        if exchange is None:
            return
        error_message = (
            f"the parameters were changed after step {r.k - 1}, while overlap=True was still "
            "averaging them; call optimizer.synchronize() before changing them"
        )
        while exchange.in_flight and (count is None or exchange.in_flight[0].bucket < count):
            k = exchange.in_flight[0].bucket
            if computing:
                # Advance a simulated clock through the part of the pass that precedes bucket k.
                r.passes.begin_next(FORWARD * k / len(exchange.spans))
            with torch.no_grad():
                self._guard.check(
                    [self._sums[k]], [exchange.spans[k].read(r.x)], lambda _: error_message
                )
                exchange.complete()
        if not exchange.in_flight:
            self._exchange = None
            on_done = self.done
            self.done = None
            # Nothing is in flight, so the model need not keep this object alive any more.
            self._access.keeps = None
            if on_done is not None:
                on_done()
            for notify in _ambient.after_update:
                notify(r)
