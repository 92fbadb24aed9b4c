"""The parameters and buffers on which the ranks must agree.

Invariant: the ranks compare the shape, dtype and strides of each tensor before it is first
broadcast or averaged, so a mismatch raises an error that names it.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import final

import torch

from dectool._training._torch_compat import list_tensors
from dectool.communicator import Communicator
from dectool.errors import ArgumentError
from dectool.optim._engine._checks import check_parameters, collect_tensors, describe_tensor
from dectool.optim._engine._fsdp import ShardOptimizer, unwrap
from dectool.optim._engine._module_optimizer import ModuleOptimizer
from dectool.optim._params._collectives import broadcast_model, check_agreement, run_among_survivors
from dectool.optim._params._parameters import parameters_of, same
from dectool.optim._params._recurrent import WeightBlock, find_blocks
from dectool.optim._strategy import Strategy


@final
class ModelTensors:
    """The tensors of a wrapped optimizer and of its module; see ``DistributedOptimizer``.

    Attributes:
        module: The module, if known.
        names: The names of its parameters, except for the ``ignored``.
        blocks: cuDNN's weight buffers among the optimizer's parameters, if all ranks have them.
    """

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        comm: Communicator,
        strategy: Strategy,
        module: torch.nn.Module | None,
        *,
        broadcast: bool,
        buffers: str,
        ignored: Collection[str] = (),
    ) -> None:
        """Describe the tensors that a wrapper keeps consistent across ranks; no communication."""
        if buffers not in ("own", "mean", "first"):
            raise ArgumentError(f"buffers={buffers!r} must be 'own', 'mean' or 'first'")
        if buffers != "own" and module is None:
            raise ArgumentError(f"buffers={buffers!r} needs the model; pass model=model")
        self.module = module
        # Filled by check_and_broadcast(), without the parameters whose names are `ignored`.
        self.names: dict[torch.nn.Parameter, str] = {}
        self.blocks: list[WeightBlock] = []
        self.optimizer = optimizer
        self.comm = comm
        self.strategy = strategy
        # Whether new tensors are overwritten with those of the first rank.
        self.broadcast = broadcast
        # Whether buffers stay local ("own"), are averaged ("mean") or are broadcast ("first").
        self._buffers = buffers
        self._ignored = ignored
        # The optimizer's parameters at the last check, to notice when it gains some.
        self._optimized: list[torch.nn.Parameter] = []

    @property
    def shards(self) -> ShardOptimizer | None:
        """The optimizer, if its parameters are copies of shards."""
        return self.optimizer if isinstance(self.optimizer, ShardOptimizer) else None

    def list_optimizers(self) -> list[torch.optim.Optimizer]:
        """Return the program's optimizers that are known to train the parameters."""
        real = unwrap(self.optimizer)
        return real.optimizers if isinstance(real, ModuleOptimizer) else [real]

    def has_new_parameters(self) -> bool:
        """Return whether the optimizer's parameters have changed since the last check."""
        return not same(parameters_of(self.optimizer), self._optimized)

    def check_and_broadcast(self, lines: Sequence[str] = (), *, vote: bool = False) -> bool:
        """Check that all ranks have the same tensors, and broadcast the new ones; collective.

        It is called at construction and when the optimizer gains parameters. ``lines`` describe
        further settings that must be equal on all ranks, and ``vote`` is a flag that is reduced in
        the same exchange.

        Returns:
            Whether ``vote`` is true on all ranks.
        """
        optimizer = self.optimizer
        # The tensors that an earlier call has handled, which are not broadcast again.
        known = {*self._optimized, *self.names}
        # Buffers are checked and broadcast only in the first call.
        buffers = {} if known else self.named_buffers()
        if self.module is not None:
            named = self.module.named_parameters()
            self.names.update({p: name for name, p in named if name not in self._ignored})
        check_parameters(optimizer, self.names)
        for real in self.list_optimizers():
            self.strategy.check(real)
        tensors = collect_tensors(optimizer, buffers, self.names)
        optimized = set(self._optimized)
        new = [p for p in parameters_of(optimizer) if p not in optimized]
        blocks = find_blocks(new)
        offsets = [(block.elements, [*map(block.offsets.get, new)]) for block in blocks]

        # A function, so that it can be repeated among the survivors if a rank fails meanwhile.
        def exchange(group: Communicator) -> tuple[bool, bool]:
            described_all = [*lines, *(describe_tensor(*item) for item in tensors.items())]
            agreed = check_agreement(group, described_all, vote=vote, proposal=offsets)
            if self.broadcast:
                broadcast_model(
                    group, [tensor for tensor in tensors.values() if tensor not in known]
                )
            return agreed

        unanimous, has_same_blocks = run_among_survivors(self.comm, exchange)
        # Flat buffers are sent as they are, so all ranks must lay them out alike.
        if has_same_blocks:
            self.blocks += blocks
        self._optimized = parameters_of(optimizer)
        return bool(unanimous)

    def check_not_replaced(self) -> None:
        """Raise an ``ArgumentError`` if the module has parameters that were never wrapped."""
        for name, parameter in () if self.module is None else self.module.named_parameters():
            if parameter.requires_grad and parameter not in self.names:
                raise ArgumentError(
                    f"parameter {name!r} of the model is not the one that was wrapped; call "
                    "load_state_dict(assign=True) before creating the optimizer, or omit assign"
                )

    def named_buffers(self) -> dict[str, torch.Tensor]:
        """Return the buffers that are not ignored, by name."""
        if self.module is None or not list_tensors(self.module, "buffers"):
            return {}
        named = self.module.named_buffers()
        return {name: buffer for name, buffer in named if name not in self._ignored}

    def buffers(self) -> list[torch.Tensor]:
        """Return all buffers that are not ignored."""
        return list(self.named_buffers().values())

    def share_buffers(self, policy: str | None = None, *, integers: bool = False) -> None:
        """Average ("mean") or broadcast ("first") the floating-point buffers; collective.

        Args:
            policy: Default: the constructor's ``buffers``.
            integers: Whether the other buffers are broadcast too.
        """
        policy = policy or self._buffers
        # With "own", each rank keeps its buffers.
        if policy == "own":
            return
        chosen = [b for b in self.buffers() if integers or b.is_floating_point() or b.is_complex()]
        for buffer, values in zip(chosen, exchange_buffers(self.comm, chosen, policy), strict=True):
            # Through .data, since a graph that is still to be differentiated may hold it.
            buffer.data.copy_(values)


def exchange_buffers(
    comm: Communicator, buffers: list[torch.Tensor], policy: str
) -> list[torch.Tensor]:
    """Return the mean ("mean") or rank 0's values ("first") of some buffers; collective."""
    if not buffers:
        return []
    copies = [buffer.clone() for buffer in buffers]  # sending a buffer would fix its size
    shared: list[torch.Tensor] = run_among_survivors(
        comm,
        lambda group: (group.allreduce if policy == "mean" else group.broadcast)(copies),
    )
    return shared
