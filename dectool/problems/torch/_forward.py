"""The forward pass of a training loop: from a model and a batch to the loss and the outputs."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple, final

import torch

from dectool._user_code._global_generators import changed_since, global_states
from dectool.errors import ArgumentError
from dectool.problems.torch._batches import LABEL_KEYS, are_equal, copy_batch, is_pair
from dectool.problems.torch._gpu_memory import Footprint

Loss = Callable[[Any, Any], Any]
_UNKNOWN = Footprint(0, 0)
USE_COMPUTE_LOSS = "pass compute_loss=lambda model, batch: ..."


@final
@dataclass
class Findings:
    """What a pass on a real batch has shown.

    Attributes:
        padding: The labels other than -100 that the loss ignores.
        changes_parameters: Whether a pass changes the model's parameters in place.
        threshold: The value above which a single output stands for class 1, if the targets are two
            classes as a column or as floats.
        activations: The outputs of all layers for one sample.
    """

    padding: set[int] = field(default_factory=set)
    changes_parameters: bool = False
    threshold: float | None = None
    activations: Footprint = _UNKNOWN


class Forward(NamedTuple):
    """The user's loss. Each pass gets its own copy of the batch, as from a ``DataLoader``.

    Attributes:
        loss: Function of outputs and targets, if there is one.
        compute_loss: Function of the model and the batch, if there is one.
        device: The device of the model.
        findings: What the checks have found.
    """

    loss: Loss | None
    compute_loss: Loss | None
    device: torch.device
    findings: Findings

    def train(self, batch: Any, model: torch.nn.Module) -> Any:
        """Return the loss of a batch."""
        if self.compute_loss is None:
            return self._apply_model(batch, model)[0]
        return _check_loss(self.compute_loss(model, copy_batch(batch, self.device)))

    def evaluate(self, batch: Any, model: torch.nn.Module) -> tuple[torch.Tensor, Any]:
        """Return the loss of a batch without its graph, and the model's outputs or ``None``."""
        apply = self._apply_model if self.compute_loss is None else self._watch_model
        try:
            loss, outputs = apply(batch, model)
        except torch.OutOfMemoryError:
            raise
        except RuntimeError:  # a gradient penalty needs the graph; a mistake raises again
            with torch.enable_grad():
                loss, outputs = apply(batch, model)
        return loss.detach().reshape(()), outputs

    def predict(self, batch: Any, model: torch.nn.Module) -> Any:
        """Return the outputs for a mapping, or for the first item of a batch."""
        if isinstance(batch, Mapping):
            return model(**copy_batch(batch, self.device))
        return model(copy_batch(batch[0], self.device))

    def compare(self, outputs: Any, targets: Any) -> Any:
        """Return the loss of outputs and targets; PyTorch's own losses get the logits."""
        loss = self.loss or torch.nn.functional.cross_entropy
        is_builtin = str(getattr(loss, "__module__", "")).startswith("torch.")
        if is_builtin and (logits := read_field(outputs, "logits")) is not None:
            outputs = logits
        return _check_loss(loss(outputs, copy_batch(targets, self.device)))

    def _apply_model(self, batch: Any, model: torch.nn.Module) -> tuple[Any, Any]:
        if is_pair(batch):
            outputs = self.predict(batch, model)
            return self.compare(outputs, batch[1]), outputs
        if not isinstance(batch, Mapping):
            raise ArgumentError(
                "a sample of dataset must be a pair of input and target, or a mapping of the "
                f"model's arguments, and so must a batch; for any other, {USE_COMPUTE_LOSS}"
            )
        if self.loss is not None:
            key = next((key for key in LABEL_KEYS if key in batch), None)
            if key is None:
                raise ArgumentError(
                    f"loss= needs 'labels', but a batch has {[*batch]}; {USE_COMPUTE_LOSS}"
                )
            outputs = self.predict({name: batch[name] for name in batch if name != key}, model)
            return self.compare(outputs, batch[key]), outputs
        outputs = self.predict(batch, model)
        if (loss := find_loss(outputs)) is None:
            raise ArgumentError(
                f"model(**batch) returns no loss for a batch with {[*batch]}; add 'labels' to the "
                f"samples, or {USE_COMPUTE_LOSS}"
            )
        return loss, outputs

    def _watch_model(self, batch: Any, model: torch.nn.Module) -> tuple[Any, Any]:
        """Return the result of ``compute_loss``, and the outputs of its call of the model."""
        seen: list[tuple[Any, Any]] = []
        states = global_states()
        with model.register_forward_hook(lambda _, *call: seen.append(call)):
            loss = self.train(batch, model)
            if not seen or changed_since(states):  # as in mixup, whose inputs have other labels
                with suppress(Exception):  # only compute_loss may know how to call the model
                    return loss, self.predict(batch, model)
        if len(seen) > 1 and isinstance(batch, list | tuple):  # others may be on further views
            inputs = copy_batch(batch[:1], self.device)
            seen = [call for call in seen if are_equal(call[0][:1], inputs)] or seen
        return loss, seen[0][1] if seen else None


def read_field(outputs: Any, name: str) -> Any:
    """Return an item or an attribute of a model's outputs, or ``None``."""
    return outputs.get(name) if isinstance(outputs, Mapping) else getattr(outputs, name, None)


def find_loss(outputs: Any) -> torch.Tensor | None:
    """Return the loss that a model has computed itself: by its name, or the first output."""
    first = outputs[0] if isinstance(outputs, list | tuple) else outputs
    tensors = (one for one in (read_field(outputs, "loss"), first) if isinstance(one, torch.Tensor))
    return next((tensor for tensor in tensors if tensor.shape in ((), (1,))), None)


def find_logits(outputs: Any) -> torch.Tensor | None:
    """Return the first result of :func:`list_logits`, if there is one."""
    return next(iter(list_logits(outputs)), None)


def list_logits(outputs: Any) -> list[torch.Tensor]:
    """Return the scores of the classes by their name, or else the outputs that have axes."""
    items = outputs if isinstance(outputs, list | tuple) else [outputs]
    if isinstance(named := read_field(outputs, "logits"), torch.Tensor):
        items = [named]
    return [item.detach() for item in items if isinstance(item, torch.Tensor) and item.dim()]


def _check_loss(loss: Any) -> torch.Tensor:
    if not isinstance(loss, torch.Tensor):
        found = f"is a {type(loss).__name__}"
    elif loss.numel() != 1:
        found = f"has shape {tuple(loss.shape)}"
    else:
        return loss
    raise ArgumentError(
        f"the loss of a batch {found}; loss and compute_loss must return a tensor with one number"
    )
