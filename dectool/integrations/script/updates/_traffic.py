"""Counts what a script's own collectives send between workers, and checks that it is no model."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, final

import torch

from dectool._training._tensors import find_tensors
from dectool._training._training_events import (
    BackwardPass,
    subscribe_to_backward,
    subscribe_to_steps,
)
from dectool.errors import ContractError
from dectool.integrations.script import _state
from dectool.integrations.script._user_lines import is_in_source, read_marker
from dectool.integrations.script.findings._findings import SUMMED_SHARDS
from dectool.integrations.script.updates._reduction import ASK, own
from dectool.integrations.script.updates._workers import list_worker_ranks
from dectool.optim._ddp._module import wrapped_modules
from dectool.optim._engine._fsdp import local
from dectool.optim._strategy import averages_gradients

_CHECKED_STEPS = 32
_REPEATS = 3
"""Consecutive steps in which a line must send the model; a script may do so for an evaluation."""

_streaks: dict[tuple[str, bool], tuple[int, int]] = {}
"""By line and certainty, the last step in which it sent the model, and the steps in a row."""

_checked_for_norms = set[tuple[str, str]]()


@final
class _UpdateWindow:
    """The time from the end of a backward pass to the next step."""

    is_open = False

    @contextmanager
    def on_backward(self, backward: BackwardPass) -> Iterator[None]:
        self.is_open = False
        yield
        self.is_open = backward.accumulates

    def after_step(self, optimizer: torch.optim.Optimizer) -> None:
        self.is_open = False


_window = _UpdateWindow()


def install() -> None:
    """Follow the calls of dectool's process groups, and the updates."""
    _state.on_call = note_call
    subscribe_to_backward(_window.on_backward)
    subscribe_to_steps(after=_window.after_step)


def note_call(
    rank: _state.RankContext, site: tuple[str, str], ranks: Collection[int], args: Sequence[Any]
) -> None:
    """Count and check a call of ``torch.distributed`` among some ranks.

    Only calls that leave this worker (the ranks of one model replica) count. ``site`` is the
    operation and the script's line. The check covers the first steps of a strategy that does not
    average gradients, and skips lines marked ``# dectool: metric``.

    Raises:
        ContractError: It carries parameters or gradients between workers in every step.
    """
    # Outputs come first among the arguments, so the last one with tensors is what is sent.
    tensors = next(filter(None, map(find_tensors, reversed(args))), [])
    if not tensors or set(list_worker_ranks(rank)).issuperset(ranks):
        return
    rank.crossing_bytes[site] += sum(x.numel() * x.element_size() for x in tensors)
    if read_marker() == "metric":
        return
    if _window.is_open and rank.sharded is not None and site not in _checked_for_norms:
        _checked_for_norms.add(site)
        if _may_sum_shard_norms(rank, site[0], ranks, tensors):
            rank.doubts[f"{site[1]} {SUMMED_SHARDS}"] = None
    # `own` follows the script's own gradient reduction. If it finds none for some parameters, it
    # checks whether calls like this one could have carried their gradients.
    if own.is_watching and not own.holds_gradients(tensors):
        own.note_unexplained(site[1], tensors)
    if rank.optimizers and not averages_gradients(rank.options.strategy):
        # The latest optimizer's step count. Integer tensors cannot be parameters or gradients.
        step = rank.optimizers[-1]._replica.timing.steps
        if step < _CHECKED_STEPS and any(x.is_floating_point() for x in tensors):
            _check(rank, site, step, find_tensors(args))


def _may_sum_shard_norms(
    rank: _state.RankContext, operation: str, ranks: Collection[int], tensors: list[torch.Tensor]
) -> bool:
    """Return whether a call combines numbers of several shards, in code that reads gradients."""
    return (
        ("reduce" in operation or "gather" in operation)
        and len(set(list_worker_ranks(rank)).intersection(ranks)) > 1
        and all(x.is_floating_point() and x.ndim <= 1 for x in tensors)
        and is_in_source(r"\.grad\b")
    )


def _check(
    rank: _state.RankContext, site: tuple[str, str], step: int, tensors: list[torch.Tensor]
) -> None:
    """Detect a line of the script that sends the model between workers in consecutive steps.

    Such a call would synchronize the workers behind the strategy's back. It raises a
    ``ContractError`` if the tensors share memory with parameters or gradients. If they only look
    like gradients, by size and by timing, it adds a warning to ``rank.doubts``.
    """
    operation, line = site
    modules = [*wrapped_modules.values()]
    parameters = [p for module in modules for p in module.parameters if p.requires_grad]
    sizes = [p.numel() for p in parameters]
    largest = max(x.numel() for x in tensors)
    # Anything smaller than one rank's shard of the smallest parameter is taken for a metric.
    if not parameters or largest < min(sizes) // rank.comm.size:
        return
    # The address 0 stands for tensors without ordinary storage.
    model_addresses = {
        _find_address(x) for p in parameters for x in (p, p.grad) if x is not None
    } - {0}
    is_model = not model_addresses.isdisjoint(map(_find_address, tensors))
    # The window is open from the end of a backward pass to the optimizer's step.
    may_be_reduction = _window.is_open and ("reduce" in operation or operation == "broadcast")
    # A suspect must be as large as the largest parameter, and is never a scalar.
    if not (is_model or (may_be_reduction and largest >= max(2, *sizes))):
        return
    # An occasional call, such as an initial broadcast, is allowed.
    if not _repeats(line, step, is_certain=is_model):
        return
    if is_model:
        raise ContractError(
            f"{line} sends parameters or gradients to other workers in every step ({operation}), "
            f"so {rank.options.strategy.name} is not what runs. Remove the call or use --strategy "
            f"allreduce; for an all_reduce, {ASK}"
        )
    # The dictionary is an ordered set of warnings.
    rank.doubts[
        f"{line} sends a tensor as large as the largest parameter to other workers, between every "
        f"backward pass and its step. If it holds gradients, the strategy is not what ran; {ASK}"
    ] = None


def _find_address(tensor: torch.Tensor) -> int:
    values = local(tensor)
    return values.untyped_storage().data_ptr() if values.layout == torch.strided else 0


def _repeats(line: str, step: int, *, is_certain: bool) -> bool:
    """Note that a line sent the model in ``step``; return whether it has in enough steps in a row.

    Certain and suspected cases are counted separately.
    """
    # The default -2 is not adjacent to any step, so a new line starts at 1.
    last_step, streak = _streaks.get((line, is_certain), (-2, 0))
    # Another call in the same step adds nothing, the next step adds one, and a gap starts over.
    streak = streak + step - last_step if step - last_step in (0, 1) else 1
    _streaks[line, is_certain] = step, streak
    return streak >= _REPEATS
