"""The random generators that a checkpoint has: global ones, the communicator's and the device's."""

from __future__ import annotations

from typing import Any

import torch

from dectool.communicator import Communicator
from dectool.optim._data import _rng
from dectool.optim._engine._registry import get_registry


def capture_rng(comm: Communicator, device: torch.device) -> dict[str, Any]:
    """Return the states of a rank's random generators, for a checkpoint.

    These are the global ones of PyTorch, NumPy and Python, those of ``comm.rng`` by purpose, those
    that the user has registered, and that of ``device`` if it is an accelerator.
    """
    state = _rng.get_state()
    numpy_state = state["numpy"]["state"]
    if "key" in numpy_state:  # older versions of safetensors lack uint32
        numpy_state["key"] = numpy_state["key"].tolist()
    generators = comm._clock._generators
    state["comm"] = {
        purpose: generator.bit_generator.state for purpose, generator in generators.items()
    }
    state["registered"] = get_registry(comm).capture_generators()
    on_host = device.type in ("cpu", "meta")
    state["device"] = None if on_host else getattr(torch, device.type).get_rng_state(device)
    return state


def restore_rng(comm: Communicator, device: torch.device, state: dict[str, Any]) -> None:
    """Restore a result of :func:`capture_rng`, except for the generators that were registered."""
    # Format 1 has only PyTorch's generator, so the others keep their present state.
    _rng.set_state({**_rng.get_state(), **state})
    for purpose, saved in state["comm"].items():
        comm.rng(purpose).bit_generator.state = saved
    if state["device"] is not None and device.type not in ("cpu", "meta"):
        getattr(torch, device.type).set_rng_state(state["device"], device)
