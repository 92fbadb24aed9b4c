"""Moves the steps that optimizers take inside a backward pass to the end of that pass.

Invariant: such a step runs once, with the gradients and options that it had in the pass, and the
script's hook finds afterwards what it would have found without a strategy, except the new weights.

A strategy cannot act inside the pass: the gradients are not averaged yet, simulated ranks cannot
wait inside the autograd engine, and FSDP still needs the parameters that it has gathered. A hook
cannot cancel a step either, so that call runs without gradients, which optimizers skip.
"""

from __future__ import annotations

from types import FrameType
from typing import Any, final

import torch

from dectool._training import _torch_compat
from dectool.errors import UnsupportedOperation
from dectool.optim._params._parameters import parameters_of

_Options = list[dict[str, Any]]


def _set_options(optimizer: torch.optim.Optimizer, options: _Options) -> None:
    for group, values in zip(optimizer.param_groups, options, strict=True):
        group.clear()
        group.update(values)


@final
class BackwardSteps:
    """The postponed steps of the optimizers of one module.

    Attributes:
        has_occurred: Whether any step was ever postponed.
    """

    def __init__(self) -> None:
        """Track ``step()`` calls inside a backward pass, which are postponed to its end."""
        self.has_occurred = False  # whether any step was ever postponed
        self.forget()

    def forget(self) -> None:
        """Drop the steps, as after a pass that has raised an exception."""
        # The optimizers with a postponed step, and their group options at the first call.
        self._options: dict[torch.optim.Optimizer, _Options] = {}
        # The parameters that each has stepped in this pass, to refuse a second step.
        self._stepped: dict[torch.optim.Optimizer, set[torch.Tensor]] = {}
        self._gradients: dict[torch.Tensor, torch.Tensor] = {}  # for the postponed steps
        # What the script's hooks have left in ``grad``, to be put back after those steps.
        self._left_by_script: dict[torch.Tensor, torch.Tensor | None] = {}
        self._hidden: dict[torch.Tensor, torch.Tensor] = {}  # gradients taken from the running call
        # The stack frame of the running no-op step(), and the group options before it.
        self._call: tuple[FrameType | None, _Options] | None = None

    @property
    def is_in_call(self) -> bool:
        """Whether a call of ``step`` is running without its gradients."""
        return self._call is not None

    def begin_call(self, optimizer: torch.optim.Optimizer) -> None:
        """Turn a ``step()`` inside a backward pass into a no-op, and remember it for later.

        A hook cannot cancel the call, but optimizers skip parameters without gradients. So the
        gradients are hidden until :meth:`end_call`. They and the group options are kept for the
        real step in :meth:`take`.

        Raises:
            UnsupportedOperation: It has stepped a parameter before in this pass.
        """
        hidden: dict[torch.Tensor, torch.Tensor] = {
            p: p.grad for p in parameters_of(optimizer) if p.grad is not None
        }
        stepped = self._stepped.setdefault(optimizer, set())
        if not stepped.isdisjoint(hidden):
            raise UnsupportedOperation(
                f"{type(optimizer).__name__} steps a parameter twice inside one backward pass, but "
                "a strategy communicates once, after the pass; call step() after backward()"
            )
        stepped.update(hidden)
        options = [dict(group) for group in optimizer.param_groups]
        self.has_occurred = True
        self._hidden = hidden
        # The frame tells the end of this call from that of a nested super().step().
        self._call = next(_torch_compat.optimizer_step_frames(), None), options
        # The postponed step uses the options of the optimizer's first call in this pass.
        self._options.setdefault(optimizer, options)
        for parameter, gradient in hidden.items():
            self._gradients.setdefault(parameter, gradient)
            parameter.grad = None

    def end_call(self, optimizer: torch.optim.Optimizer) -> None:
        """Restore the options and gradients after the no-op step that :meth:`begin_call` prepared.

        It does nothing if only a nested ``super().step()`` has ended.
        """
        assert self._call is not None
        frame, options = self._call
        if frame is next(_torch_compat.optimizer_step_frames(), None):
            _set_options(optimizer, options)  # some optimizers count their steps there
            for parameter, gradient in self._hidden.items():
                parameter.grad = gradient.clone()  # the script may zero it in place
            self._hidden = {}
            self._call = None

    def restore_gradients(self) -> None:
        """After the pass, put back the gradients that the postponed steps are to use.

        What the script's hook has left in ``grad``, usually ``None``, is kept for :meth:`take` to
        restore after those steps.
        """
        for parameter, gradient in self._gradients.items():
            self._left_by_script[parameter] = parameter.grad
            parameter.grad = gradient
        self._gradients = {}

    def take(self, *, synchronized: bool) -> None:
        """Run the optimizer steps that were postponed from inside a backward pass.

        Each runs with the gradients and options that it had then. Afterwards ``grad`` is what the
        script's hook had left. Unless the pass was ``synchronized``, that is, outside of
        ``no_sync()``, the steps are dropped and the gradients stay, to accumulate.
        """
        self.restore_gradients()
        options_by_optimizer = self._options
        left_by_script = self._left_by_script
        self.forget()
        if not synchronized:
            return
        for optimizer, options in options_by_optimizer.items():
            # A scheduler may have stepped in the hook, after the optimizer. Its changes must take
            # effect only after this step.
            changes = [
                {name: value for name, value in group.items() if value is not before.get(name)}
                for group, before in zip(optimizer.param_groups, options, strict=True)
            ]
            _set_options(optimizer, options)
            optimizer.step()
            for group, changed in zip(optimizer.param_groups, changes, strict=True):
                group.update(changed)
        for parameter, gradient in left_by_script.items():
            parameter.grad = gradient
