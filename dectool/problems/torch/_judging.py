"""Tells a `Network` during a record which buffers and attributes the evaluated model has."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

judged_model: ContextVar[Any] = ContextVar("judged_model", default=None)
"""The ``JudgedModel`` of a ``TorchAlgorithm``, or ``None`` for the original model."""


@contextmanager
def use_model(model: Any) -> Iterator[None]:
    """Set `judged_model` for a block."""
    token = judged_model.set(model)
    try:
        yield
    finally:
        judged_model.reset(token)
