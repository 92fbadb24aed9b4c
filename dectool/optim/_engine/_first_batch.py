"""Checks for two silent mistakes with training frameworks: unsharded data, and leftover DDP.

Invariant: the end of the first step removes the hooks, and the comparison costs at most one
all-gather.
"""

from __future__ import annotations

import sys
import traceback
import warnings
from collections.abc import Iterable, Sequence
from typing import Any, final

import numpy as np
import torch
from torch.utils.hooks import RemovableHandle

from dectool._training._tensors import find_tensors, hash_sample, map_tensors
from dectool._utils._warnings import Advice, warn
from dectool.communicator import Communicator, _ambient
from dectool.errors import UnsupportedOperation
from dectool.optim._params._hooks import ModuleHook, bind_weakly
from dectool.optim._strategy import Strategy

_FRAMEWORKS = ("accelerate", "lightning", "pytorch_lightning", "transformers")
_MOST_CALLS = 100
"""Calls of a model and its children that are watched; one that never steps keeps its hooks."""


def check_for_ddp(modules: Iterable[Any], strategy: Strategy, size: int) -> None:
    """Look for PyTorch's ``DistributedDataParallel`` among some objects.

    Raises:
        UnsupportedOperation: It averages the gradients of all ``size`` ranks, so that the strategy
            has no effect. Otherwise it may be intended, or only cost time, which gives advice.
    """
    for module in modules:
        # dectool's wrapper inherits from that class, but has no reducer in its __dict__.
        if isinstance(module, torch.nn.Module) and "reducer" in vars(module):
            message = (
                "the model is inside PyTorch's DistributedDataParallel, which averages gradients "
                "in every step, whatever the strategy; remove it, or use "
                "optim.DistributedDataParallel or dectool.integrations"
            )
            group = getattr(module, "process_group", None)
            spans_all = group is not None and group.size() >= size > 1
            if spans_all and not strategy.only_averages_gradients:
                raise UnsupportedOperation(message)
            warn(Advice(message))


def warn_of_same_batches(digests: Sequence[int]) -> None:
    """Warn if all of several ranks have the same result of :func:`combine_digests`."""
    # A digest of 0 means that the batch is unknown.
    if len(digests) > 1 and len(set(digests)) == 1 and digests[0]:
        warnings.warn(
            f"all {len(digests)} ranks got the same first batch; shard the data, for "
            "example with DistributedSampler or optim.loader. Trainer, Accelerate and Lightning do "
            "that in a script under dectool run or torchrun, but not in program(comm)",
            RuntimeWarning,
            stacklevel=2,
        )


def combine_digests(optimizers: Iterable[Any]) -> int:
    """Return a checksum of the first data of all models; a GAN's noise may rightly be equal."""
    return sum(optimizer._stepper.first_batch.digest for optimizer in optimizers)


def _has_dropout(module: torch.nn.Module) -> bool:
    """Return whether a layer has a dropout rate, by the names that PyTorch's layers use."""
    rate = vars(module).get("p" if "Dropout" in type(module).__name__ else "dropout")
    return isinstance(rate, float) and rate > 0


@final
class FirstBatch:
    """Watches the passes of the first step, in scripts and where a framework is imported.

    Attributes:
        pending: Whether the first step has yet to end.
        is_compared: Whether :meth:`compare` needs no further call.
        digest: Checksum of the inputs, and of the gradient of an output, which depends on the
            targets; 0 if unknown.
    """

    def __init__(self, model: torch.nn.Module | None, strategy: Strategy, size: int) -> None:
        """Hook the forward pass in a script, or if a training framework is imported."""
        self._strategy = strategy
        self._size = size
        self.pending = True
        self.is_compared = False
        # A hash of this rank's first batch; 0 while it is unknown.
        self.digest = 0
        self._handles: list[RemovableHandle] = []
        # With dropout, gradients differ between ranks even if their data are equal.
        self._is_deterministic = model is not None and not any(map(_has_dropout, model.modules()))
        self._needs_gradient = False
        self._calls = 0
        watched = _ambient.script is not None or not sys.modules.keys().isdisjoint(_FRAMEWORKS)
        if model is not None and watched:
            hook = ModuleHook(bind_weakly(self._record), optional=True)
            after = ModuleHook(bind_weakly(self._watch_output), optional=True)
            # A LightningModule may call only its children.
            for module in (model, *model.children()):
                # TorchScript modules refuse hooks.
                if not isinstance(module, torch.jit.ScriptModule):
                    self._handles.append(module.register_forward_pre_hook(hook, with_kwargs=True))
                    self._handles.append(module.register_forward_hook(after))

    def _add(self, tensors: Iterable[torch.Tensor | None]) -> None:
        """Include the tensors that have dense data in the digest."""
        dense = (x for x in tensors if type(x) is torch.Tensor and x.layout == torch.strided)
        if batch := [x for x in dense if not x.is_meta]:
            self.digest += int(hash_sample(batch, 4096)[:8], 16)

    def _watch_output(self, module: torch.nn.Module, inputs: object, output: object) -> None:
        """Wait for the first gradient that reaches an output of this pass; a forward hook."""
        self._needs_gradient = self._is_deterministic and self._calls < _MOST_CALLS
        for x in find_tensors(output) if self._needs_gradient else ():
            if type(x) is torch.Tensor and x.grad_fn is not None:
                self._handles.append(x.register_hook(bind_weakly(self._record_gradient)))  # type: ignore[no-untyped-call]

    def _record_gradient(self, gradient: torch.Tensor | None) -> None:
        if self._needs_gradient and self.digest:
            self._needs_gradient = False
            self._add([gradient])

    def _record(self, module: torch.nn.Module, *inputs: object) -> None:
        """Hash the inputs of a forward pass that trains, and look for PyTorch's DDP.

        It is a forward pre-hook. The hash goes into ``digest``, by which :meth:`compare` detects
        ranks that train on the same data.
        """
        if not torch.is_grad_enabled() or self._calls >= _MOST_CALLS:
            return
        self._calls += 1
        tensors: list[torch.Tensor] = []
        map_tensors(tensors.append, inputs)  # which also looks into dataclasses
        is_first = not self.digest
        # Later inputs with a graph are activations, which depend on the rank's random numbers.
        self._add(x for x in tensors if is_first or x.grad_fn is None)
        if not is_first:
            return
        # A DDP wrapper around the model is visible only as `self` of a calling forward().
        frames = [frame for frame, _ in traceback.walk_stack(None)]
        callers = (f.f_locals.get("self") for f in frames if f.f_code.co_name == "forward")
        check_for_ddp(callers, self._strategy, self._size)

    def compare(self, comm: Communicator) -> None:
        """Remove the hooks, and warn if all ranks had the same first batch; collective.

        It is called after each step until ``is_compared``. The ranks compare their batches only in
        a script (``dectool run`` or ``dectool.init``), or if a training framework has called the
        step.
        """
        optimizers = (_ambient.script and _ambient.script.optimizers) or []
        # A script's other models get their optimizers and data only after this one's first step.
        self.is_compared = not (self.pending and optimizers)
        self.pending = False
        for handle in self._handles:
            handle.remove()
        # `_ambient.script` is set by `dectool run` and by `dectool.init`.
        if _ambient.script is not None:
            # A simulation compares them in its report, where that takes no virtual time.
            should_compare = not comm._clock.virtual
        else:
            modules = (f.f_globals.get("__name__", "") for f, _ in traceback.walk_stack(None))
            should_compare = any(name.partition(".")[0] in _FRAMEWORKS for name in modules)
        # The check is skipped in a run that may lose messages or ranks.
        loses = getattr(comm._operations, "loses", False)
        if self.is_compared and should_compare and comm.size > 1 and not loses:
            digests = comm.allgather(np.array(combine_digests(optimizers) or self.digest))
            if comm.rank == 0:
                warn_of_same_batches(digests.tolist())
