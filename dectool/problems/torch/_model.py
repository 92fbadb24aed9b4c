"""Validation and copies of a PyTorch model whose parameters are the variable of a problem."""

from __future__ import annotations

import copy
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch

from dectool._user_code._walk import find_reachable
from dectool._utils._torch_compat import NormBase, has_gradient_hooks
from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.problems.torch._batches import IGNORED


def check_and_copy_model(model: Any) -> torch.nn.Module:
    """Return a CPU copy of a model.

    Raises:
        ArgumentError: No parameter is trainable, or the parameters are on neither the CPU nor a
            GPU, or do not share one dtype.
        ArgumentTypeError: ``model`` is not a ``torch.nn.Module``.
    """
    if not isinstance(model, torch.nn.Module):
        raise ArgumentTypeError(
            f"model is {model!r}; expected an instance of torch.nn.Module, such as "
            "torch.nn.Linear(64, 10)"
        )
    trained = [(name, p) for name, p in model.named_parameters() if p.requires_grad]
    if not trained:
        raise ArgumentError(
            "model has no parameter with requires_grad=True, so there is nothing to train"
        )
    for name, p in trained:
        if isinstance(p, torch.nn.parameter.UninitializedParameter):
            raise ArgumentError(f"model: {name} is uninitialized; run one forward pass first")
        if p.device.type not in ("cpu", "cuda"):
            raise ArgumentError(f"model: {name} is on {p.device}; pass model.cpu()")
        if p.dtype not in (torch.float32, torch.float64) or p.dtype != trained[0][1].dtype:
            raise ArgumentError(
                f"model: {name} is {p.dtype}; all parameters must be float32, or all float64: "
                "pass model.float()"
            )
    # A model that has been called may keep results, which deepcopy refuses with their graph.
    values = [value for layer in model.modules() for value in vars(layer).values()]
    results = [one for one in values if isinstance(one, torch.Tensor) and not one.is_leaf]
    memo = {id(result): result.detach().clone() for result in results}
    return copy.deepcopy(model, memo | _move_frozen(model, torch.device("cpu"))).cpu()


def list_trained(model: torch.nn.Module) -> list[torch.nn.Parameter]:
    """Return the parameters that make up x."""
    return [p for p in model.parameters() if p.requires_grad]


def copy_trained(
    model: torch.nn.Module,
    device: torch.device,
    *,
    shares_buffers: bool = True,
    memo: dict[int, Any] | None = None,
) -> torch.nn.Module:
    """Return a copy on a device, which shares the frozen weights that are already there.

    ``memo`` has tensors to use in place of others, by the ids of those.
    """
    shared: list[torch.Tensor] = [p for p in model.parameters() if not p.requires_grad]
    for layer in model.modules():
        if shares_buffers and not isinstance(layer, NormBase):
            shared += layer.buffers(recurse=False)
    memo = {id(tensor): tensor for tensor in shared if tensor.device == device} | (memo or {})
    # `to` also packs recurrent weights for cuDNN.
    return copy.deepcopy(model, memo | _move_frozen(model, device)).to(device)


def _move_frozen(model: torch.nn.Module, device: torch.device) -> dict[int, Any]:
    """Return a memo for ``deepcopy``, which would copy frozen weights on their old device first."""
    return {
        id(p): torch.nn.Parameter(p.to(device), requires_grad=False)
        for p in model.parameters()
        if type(p) is torch.nn.Parameter and not p.requires_grad and p.device != device
    }


def find_original(
    model: torch.nn.Module, template: torch.nn.Module, losses: Any, *, is_sent: bool = False
) -> Any:
    """Return the user's model if its copy may train otherwise, through closures or hooks.

    If it ``is_sent`` to a process that imports the user's module, closures hold another like it.
    """
    reached = find_reachable((template, losses))
    parts = {*map(id, model.modules()), *map(id, model.parameters())}
    has_hooks = any(map(has_gradient_hooks, model.parameters()))
    if has_hooks or not parts.isdisjoint(map(id, reached)):
        return model
    shapes = [p.shape for p in list_trained(template)]
    for other in reached if is_sent else ():
        is_alike = type(other) is type(model) and other is not template
        if is_alike and [p.shape for p in list_trained(other)] == shapes:
            return other
    return None


@contextmanager
def borrow_model(
    model: torch.nn.Module, template: torch.nn.Module, trained: Iterable[torch.Tensor]
) -> Iterator[None]:
    """Give the user's model the state of its copy and other parameters; undo all afterwards.

    The parameters stay the same objects, since closures may hold them.
    """
    values = dict(zip(map(id, list_trained(template)), trained, strict=True))
    with ExitStack() as undo:

        def replace(owner: Any, name: str, value: Any) -> None:
            undo.callback(setattr, owner, name, getattr(owner, name))
            setattr(owner, name, value)

        for layer, copied in zip(model.modules(), template.modules(), strict=False):
            for value in (vars(layer), *vars(layer).values(), *layer.buffers(recurse=False)):
                if isinstance(value, dict | list | set):
                    undo.callback(_refill, value, copy.copy(value))
                elif type(value) is torch.Tensor:
                    replace(value, "data", value.detach().to("cpu", copy=True))
            layer.training = copied.training
        for p, own in zip(model.parameters(), template.parameters(), strict=False):
            replace(p, "grad", None)
            replace(p, "data", values[id(own)].clone() if own.requires_grad else own.data)
            replace(p, "requires_grad", own.requires_grad)
        yield


def _refill(container: Any, items: Any) -> None:
    container.clear()
    if isinstance(container, list):
        container.extend(items)
    else:
        container.update(items)


def check_classes(outputs: torch.Tensor, targets: torch.Tensor, name: str = "dataset") -> None:
    """Check that targets are class indices or probabilities for the model's outputs.

    Args:
        outputs: The model's outputs for some samples, (b, classes, ...).
        targets: The targets of all samples.
        name: Name of the argument, for messages.

    Raises:
        ArgumentError: They are not; the message gives the reason and the fix.
    """
    if targets.is_floating_point():
        has_classes = targets.dim() > 1 and targets.shape[1:] == outputs.shape[1:] != (1,)
        if has_classes and targets.min() >= 0 and (targets.sum(1) - 1).abs().max() < 1e-3:
            return
        raise ArgumentError(
            "targets are not integers, so they are not class labels: pass loss=, such as "
            "torch.nn.functional.mse_loss, or cross_entropy for class probabilities"
        )
    classes = outputs.shape[1] if outputs.dim() > 1 else 0
    labels = targets.masked_fill(targets == IGNORED, 0)
    low, high = int(labels.min()), int(labels.max())
    if low < 0 or high >= classes:
        raise ArgumentError(
            f"{name} has labels from {low} to {high}, but outputs of the model have shape "
            f"{tuple(outputs.shape[1:])}: {classes} classes, numbered from 0. Renumber the "
            "labels, change the number of outputs, or pass another loss= if they are no classes"
        )
