"""A script's optimizers, seen as one optimizer of a module's parameters.

Invariant: it holds only weak references to them, and an option that a strategy writes lands in the
script's own parameter group.
"""

from __future__ import annotations

import itertools
import weakref
from collections import ChainMap
from collections.abc import Callable, Sequence
from typing import Any

import torch

from dectool.optim._params._parameters import parameters_of

stepping: set[int] = set()
"""The ids of the optimizers whose ``step`` a strategy is calling."""


class ModuleOptimizer(torch.optim.Optimizer):
    """The optimizer that a strategy sees when its parameters are chosen by a module.

    Its groups have these parameters only, with the options of the optimizers that train them. It
    does not keep those alive. Attributes that it lacks are those of the latest.

    Args:
        parameters: The parameters.
    """

    def __init__(self, parameters: Sequence[torch.nn.Parameter]) -> None:
        """Stand for the script's optimizers of these parameters, which :meth:`bind` adds."""
        # If set, the next step() calls this once instead of the optimizers.
        self.take_step: Callable[[], None] | None = None
        # The script's optimizers, held weakly so that the script can drop them.
        self._bound: list[weakref.ref[torch.optim.Optimizer]] = []
        # For each parameter, the script's parameter group that has trained it last.
        self._options: dict[torch.Tensor, dict[str, Any]] = {}
        # The cached result of `param_groups`.
        self._groups: list[Any] = []
        self.select(list(parameters))

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or not self.optimizers:
            raise AttributeError(name)
        return getattr(self.optimizers[-1], name)

    @property
    def optimizers(self) -> list[torch.optim.Optimizer]:
        """The optimizers that train the parameters, and still exist."""
        return [optimizer for reference in self._bound if (optimizer := reference()) is not None]

    def select(self, parameters: list[torch.nn.Parameter]) -> None:
        """Replace the parameters."""
        self.parameters = parameters
        self._layout: list[tuple[int, int]] | None = None

    def bind(self, optimizer: torch.optim.Optimizer) -> None:
        """Follow an optimizer, in place of earlier ones that train the same parameters."""
        if optimizer not in (earlier := self.optimizers):
            trained = set(parameters_of(optimizer)).intersection(self.parameters)
            kept = [other for other in earlier if trained.isdisjoint(parameters_of(other))]
            self._bound = [weakref.ref(member) for member in (*kept, optimizer)]

    @property
    def param_groups(self) -> list[dict[str, Any]]:  # type: ignore[override]
        """The module's parameters in groups that share their options with the script's groups.

        The groups are cached, and rebuilt when those of the script's optimizers change.
        """
        groups = [group for optimizer in self.optimizers for group in optimizer.param_groups]
        # load_state_dict replaces the groups, and add_param_group appends one.
        layout = [(id(group), len(group["params"])) for group in groups]
        if layout != self._layout:
            self._regroup(groups)
            self._layout = layout
            self._identified = groups  # keeps their ids from being reused
        return self._groups

    def _regroup(self, groups: list[dict[str, Any]]) -> None:
        """Rebuild ``_groups`` from consecutive parameters that share one of the script's groups.

        This keeps the module's order of parameters. One that no optimizer trains any more keeps its
        last options, and one that was never trained has none.
        """
        self._options.update({p: group for group in groups for p in group["params"]})
        self._options = {p: self._options[p] for p in self.parameters if p in self._options}
        self._groups = []
        for _, run in itertools.groupby(self.parameters, lambda p: id(self._options.get(p))):
            members = list(run)
            self._groups.append(
                _ChainedParamGroup({"params": members}, self._options.get(members[0], {}))
            )

    def step(self, closure: None = None) -> None:  # type: ignore[override]
        """Step the script's optimizers, or call ``take_step`` once in their place if it is set."""
        # Clear it before the call, so that it applies to one step only.
        take_step = self.take_step
        self.take_step = None
        if take_step is not None:
            take_step()
            return
        for optimizer in self.optimizers:
            # Tell the step hooks that the strategy makes this call, and not the script.
            stepping.add(id(optimizer))
            try:
                optimizer.step()
            finally:
                stepping.discard(id(optimizer))

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Reset the gradients of the parameters."""
        for parameter in self.parameters:
            if set_to_none:
                parameter.grad = None
            elif parameter.grad is not None:
                parameter.grad.zero_()


class _ChainedParamGroup(ChainMap[str, Any]):
    """A parameter group whose options are read from, and written to, the script's group."""

    def __setitem__(self, name: str, value: object) -> None:
        self.maps[1][name] = value
