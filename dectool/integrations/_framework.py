"""What the Hugging Face and Lightning integrations share.

The functions that a framework may call in inference mode leave it, since a buffer that is created
there could not be updated in training.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from importlib import metadata
from pathlib import Path
from typing import Any

import torch

from dectool import optim
from dectool.algorithms import Algorithm
from dectool.communicator import Communicator, _ambient
from dectool.errors import ArgumentError, MissingDependencyError
from dectool.optim import checkpoint
from dectool.optim._engine._step import StrategyStepper
from dectool.optim._engine._wrapping import find_innermost, is_sharded_optimizer
from dectool.optim._params._chunks import in_parts
from dectool.optim._params._collectives import allreduce_survivors
from dectool.optim.strategies._from_algorithm import as_strategy


def choose_strategy(strategy: optim.Strategy | Algorithm | None) -> optim.Strategy:
    """Return the strategy of ``dectool run --strategy``, else the given one, else ``AllReduce``."""
    flag = _ambient.script and _ambient.script.strategy
    return as_strategy(flag or strategy or optim.AllReduce())


SUPPORTED = {"transformers": ">=5.27,<5.28", "lightning": ">=2.4,<2.7"}
"""The versions for which the subclasses are written; the extras allow more, for other scripts."""


def check_version(base: type, methods: Sequence[str], package: str) -> None:
    """Raise unless a framework's class has the methods that an integration overrides.

    An override of a method that a version lacks is never called, and training is silently wrong.

    Raises:
        MissingDependencyError: One of the methods is missing.
    """
    if missing := [name for name in methods if not hasattr(base, name)]:
        raise MissingDependencyError(
            f"dectool.integrations.{package} overrides {base.__name__}.{missing[0]}, which "
            f"{package} {metadata.version(package)} does not have; install a supported version "
            f"with: pip install '{package}{SUPPORTED[package]}', or keep the framework's own class "
            "and pass --strategy to dectool run"
        )


def check_ranks(comm: Communicator, seen: int, advice: str) -> None:
    """Raise an ``ArgumentError`` unless the framework sees all ranks."""
    if seen != comm.size:
        raise ArgumentError(
            f"the framework sees {seen} of {comm.size} ranks, so it would not shard the data; "
            f"{advice}, and run the code as a script rather than as program(comm)"
        )


def _list_diverging(model: object) -> list[StrategyStepper]:
    """Return the parts of a wrapped model that differ between ranks; none for any other object."""
    steppers = model._steppers if isinstance(model, optim.DistributedDataParallel) else []
    return [stepper for stepper in steppers if stepper.differs_between_ranks]


@contextmanager
def averaged(model: object) -> Iterator[None]:
    """Replace each rank's model by the mean of all ranks within the block; collective.

    The block may be nested. It does nothing unless ``model`` is dectool's DDP wrapper.
    """
    with ExitStack() as stack:
        # A buffer that is created in inference mode could not be updated in training.
        with torch.inference_mode(False):
            for stepper in _list_diverging(model):
                # Overlap is paused while an enclosing block has already swapped in the mean.
                if not stepper.lifecycle.overlap.paused:
                    stack.enter_context(stepper.averaged())
        yield


def keep_average(model: object) -> None:
    """Replace each rank's model by the mean; collective."""
    for stepper in _list_diverging(model):
        stepper.keep_average()


def average_copies(model: object, copies: Sequence[torch.nn.Module]) -> None:
    """Replace each rank's moving averages of the weights by their mean; collective.

    ``copies`` are the modules that hold them, and ``model`` is the wrapped model that trains.

    They are linear in the weights, so the result is the moving average of the mean model.
    """
    if steppers := _list_diverging(model):
        tensors = [x for copy in copies for x in (*copy.parameters(), *copy.buffers())]
        with torch.inference_mode(False), torch.no_grad():
            # The all-reduce works on copies on the training device; parts limit their memory.
            for part in in_parts([x for x in tensors if x.is_floating_point()]):
                # The default reduction is the mean over the live ranks.
                means = allreduce_survivors(
                    steppers[0].r.comm,
                    [x.to(steppers[0].r.trained[0].device, copy=True) for x in part],
                )
                for x, mean in zip(part, means, strict=True):
                    x.copy_(mean)


def consensus_distance(model: object) -> float:
    """Return the root mean square distance of the ranks' models from their mean; collective."""
    with torch.inference_mode(False):
        # The all-reduce returns the mean over the ranks. Each stepper (an instance of the strategy)
        # covers a part of the parameters, so their squares add up.
        squares = (
            allreduce_survivors(stepper.r.comm, stepper.sum_squared_deviation())
            for stepper in _list_diverging(model)
        )
        return float(sum(squares) ** 0.5)


def can_save_ranks(path: str | Path, optimizers: Sequence[torch.optim.Optimizer]) -> bool:
    """Return whether each rank's state can be stored beside a framework's checkpoint."""
    inner = (leaf for optimizer in optimizers for leaf in find_innermost(optimizer))
    return "://" not in str(path) and not any(map(is_sharded_optimizer, inner))


def _find_handles(
    model: optim.DistributedDataParallel, optimizers: Sequence[torch.optim.Optimizer]
) -> tuple[optim.DistributedOptimizer, dict[str, optim.DistributedOptimizer]]:
    """Return the ``DistributedOptimizer`` of each of a framework's optimizers; collective.

    ``optim.save`` and ``optim.load`` take one optimizer by position and the others by keyword, so
    the result is the first one and a dict of the others.
    """
    first, *others = (
        handle for optimizer in optimizers for handle in model._register_optimizer(optimizer)
    )
    return first, {f"optimizer{k}": handle for k, handle in enumerate(others, 1)}


def save_ranks(
    path: Path,
    model: optim.DistributedDataParallel,
    optimizers: Sequence[torch.optim.Optimizer],
    owner: str | None = None,
    **more: Any,
) -> None:
    """Save each rank's state, without the frozen weights that the framework restores.

    ``owner`` identifies the framework's checkpoint that this state belongs to, and ``more`` has
    other objects to save, such as a scheduler. All ranks must call it.
    """
    with torch.inference_mode(False):
        first, others = _find_handles(model, optimizers)
        checkpoint._save(path, first, {**others, **more}, base_model=False, owner=owner)


def load_ranks(
    path: Path,
    model: optim.DistributedDataParallel,
    optimizers: Sequence[torch.optim.Optimizer],
    **more: Any,
) -> None:
    """Load what :func:`save_ranks` has saved."""
    with torch.inference_mode(False):
        first, others = _find_handles(model, optimizers)
        optim.load(path, first, **others, **more)
