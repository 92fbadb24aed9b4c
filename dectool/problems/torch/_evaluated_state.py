"""Tells a `Network` during a record which buffers and attributes the evaluated model has."""

from __future__ import annotations

from contextvars import ContextVar
from typing import Any

judged_model: ContextVar[Any] = ContextVar("judged_model", default=None)
"""The ``JudgedModel`` of a ``TorchAlgorithm``, or ``None`` for the original model."""
