"""Notes what a rank of a study shows besides its output: options, parameters and logged scalars.

Invariant: noting changes neither the results nor the simulated time of a script.
"""

from __future__ import annotations

import argparse
import math
import weakref
from collections.abc import Mapping
from contextlib import suppress
from types import ModuleType
from typing import Any, final

import torch

from dectool._training._script_patches import LOGGED_SCALARS, PARSED_OPTIONS
from dectool.communicator import when_imported
from dectool.integrations import _loss_scale
from dectool.integrations.script import _losses, _state
from dectool.integrations.script._loss_curve import CurveRecorder
from dectool.integrations.script.clock import _clock


@final
class FactRecorder:
    """The facts of one rank, whose steps a :class:`CurveRecorder` counts."""

    def __init__(self, curve: CurveRecorder) -> None:
        """Collect what a study needs to know of a script: options, model size, logged values."""
        self._curve = curve
        self._options: dict[tuple[str, ...], float] = {}  # values by an option's spellings
        self._scalars: dict[str, list[tuple[int, float]]] = {}  # by tag, pairs of step and value
        self._optimizers = weakref.WeakSet[torch.optim.Optimizer]()  # those that are already noted
        self._parameters: dict[int, tuple[list[int], int]] = {}  # shape and bytes, by identity

    def record_losses(self, losses: list[torch.Tensor]) -> None:
        """Ignore the losses."""

    def restart(self, position: int) -> None:
        """Forget the scalars of dry steps."""
        self._scalars.clear()

    def end_step(self, optimizer: torch.optim.Optimizer | None) -> None:
        """Note the parameters of an optimizer at its first step."""
        if optimizer is None or optimizer in self._optimizers:
            return
        with _clock.pause_timing():
            self._optimizers.add(optimizer)
            for x in (x for group in optimizer.param_groups for x in group["params"]):
                if x.requires_grad:
                    self._parameters[id(x)] = [*x.shape], x.numel() * x.element_size()

    def note_options(self, parser: argparse.ArgumentParser, values: object) -> None:
        """Note the numeric options that a parser has parsed, including its defaults."""
        for action in parser._actions:
            value: Any = getattr(values, action.dest, None)
            if action.option_strings and type(value) in (int, float) and math.isfinite(value):
                self._options[tuple(action.option_strings)] = value

    def note_scalars(self, scalars: Mapping[str, Any]) -> None:
        """Note values by their tags, as those of the last step."""
        with _clock.pause_timing():
            for tag, value in scalars.items():
                # What is no number is for the logger to accept or refuse.
                with suppress(TypeError, ValueError, RuntimeError):
                    number = float(value.item() if hasattr(value, "item") else value)
                    self._scalars.setdefault(str(tag), []).append((self._curve.steps, number))

    def collect(self) -> dict[str, Any]:
        """Return the facts in a form for JSON."""
        return {
            "uses_gpu": _state.has_used_gpu,
            "shapes": [shape for shape, _ in self._parameters.values()],
            "model_bytes": sum(size for _, size in self._parameters.values()),
            "options": [*self._options.items()],
            "scalars": self._scalars,
            "loss_scale": _loss_scale.applied_factor,
        }


active: FactRecorder | None = None
"""Set when a script of a study starts."""


def start(curve: CurveRecorder) -> None:
    """Record the script's ``argparse`` options, trained parameters and logged scalars, for a study.

    ``curve`` supplies the step numbers. The patches are never undone, so this process must end
    after the script.
    """
    global active
    recorder = FactRecorder(curve)
    active = recorder
    _state.has_used_gpu = False  # a framework may have probed it while it was imported
    _losses.readers.append(recorder)
    parse = argparse.ArgumentParser.parse_known_args

    @PARSED_OPTIONS.replace(argparse.ArgumentParser, "parse_known_args")
    def parse_known_args(self: argparse.ArgumentParser, *args: Any, **named: Any) -> Any:
        result = parse(self, *args, **named)
        recorder.note_options(self, result[0])
        return result

    for name in ("torch.utils.tensorboard.writer", "tensorboardX.writer"):
        when_imported(name, lambda module: _watch_writer(module, recorder))
    for package in ("lightning.pytorch", "pytorch_lightning"):
        name = f"{package}.trainer.connectors.logger_connector.logger_connector"
        when_imported(name, lambda module: _watch_lightning(module, recorder))


def _watch_writer(module: ModuleType, recorder: FactRecorder) -> None:
    """Note the scalars that a ``SummaryWriter`` gets."""
    writer = module.SummaryWriter
    add_one = writer.add_scalar
    add_many = writer.add_scalars

    @LOGGED_SCALARS.replace(writer, "add_scalar")
    def add_scalar(self: object, tag: str, scalar_value: Any, *args: Any, **named: Any) -> Any:
        recorder.note_scalars({tag: scalar_value})
        return add_one(self, tag, scalar_value, *args, **named)

    @LOGGED_SCALARS.replace(writer, "add_scalars")
    def add_scalars(
        self: object, main_tag: str, tag_scalar_dict: Mapping[str, Any], *args: Any, **named: Any
    ) -> Any:
        recorder.note_scalars({f"{main_tag}/{tag}": x for tag, x in tag_scalar_dict.items()})
        return add_many(self, main_tag, tag_scalar_dict, *args, **named)


def _watch_lightning(module: ModuleType, recorder: FactRecorder) -> None:
    """Note what ``self.log`` has for the loggers, of which there may be none."""
    log = module._LoggerConnector.log_metrics

    @LOGGED_SCALARS.replace(module._LoggerConnector, "log_metrics")
    def log_metrics(self: object, metrics: Mapping[str, Any], *args: Any, **named: Any) -> Any:
        recorder.note_scalars(metrics)
        return log(self, metrics, *args, **named)
