"""The real GPU on which simulated ranks compute: when it is used, its clock and its memory."""

from __future__ import annotations

import functools
import os
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

from dectool._solve.arguments._device import DeviceError, find_gpu, name_device
from dectool._utils._text import format_size
from dectool.backends.devices._visibility import visible
from dectool.errors import ArgumentError
from dectool.integrations.script._state import SIMULATED, Options

if TYPE_CHECKING:
    from dectool.sim import GPU

LACKS_GPU = "lacks_gpu"
HAS_TRAINED = "has_trained"
"""The facts that ``_gpu_requests.py`` notes: the names of files, and of attributes of an error."""


def select_device(
    device: object, options: Options, backend: object, settings: dict[str, Any]
) -> tuple[Options, dict[str, Any]]:
    """Return the options and the settings of a run on a device, with a GPU's default clock.

    Raises:
        ArgumentError: The device is unknown or absent, or does not suit the others.
    """
    name = name_device(device)
    if backend not in SIMULATED and device is not None and name != "cuda":
        raise ArgumentError(
            f"device={name!r} (--device) applies to simulated ranks, but real ones use the GPUs "
            "that they see; omit it, and set CUDA_VISIBLE_DEVICES"
        )
    if name.startswith("cpu") or backend not in SIMULATED:
        return options, settings
    options = options._replace(device=name)
    _check_card(options, settings)
    if settings.get("compute") is not None:
        return options, settings
    return options._replace(assumes_preset=True), {**settings, "compute": find_preset(name)}


def _check_card(options: Options, settings: Mapping[str, Any]) -> None:
    """Raise an ``ArgumentError`` if a simulation cannot run on the GPU that the options name."""
    given = f"device={options.device!r} (--device)"
    if options.cuda_is_cpu:
        raise ArgumentError(f"{given} and cuda_is_cpu (--cuda-is-cpu) exclude each other; omit one")
    if settings.get("faults"):
        raise ArgumentError(f"{given} does not support faults (--fault); use --cuda-is-cpu instead")
    count = len(visible(os.environ))
    if get_index(options) >= count:
        raise DeviceError(
            f"{given}, but this process sees {count} GPUs; check that with `dectool doctor`, or "
            "use --cuda-is-cpu instead"
        )


def get_index(options: Options) -> int:
    """Return the index of the options' GPU among the visible ones."""
    return int(str(options.device).partition(":")[2] or 0)


def _read_name(device: str) -> str:
    import torch

    return torch.cuda.get_device_name(find_gpu(device))


@functools.cache
def find_preset(device: str) -> GPU:
    """Return the compute model that times operators on the GPU of a name, such as "cuda".

    Raises:
        ArgumentError: PyTorch finds no such GPU, or it has no preset.
    """
    from dectool.backends._jobs._workers import call_afresh
    from dectool.sim.gpu import GPU, _presets

    # This process may fork the ranks, which then could not start CUDA.
    name = call_afresh(functools.partial(_read_name, device))
    if (preset := _presets.recognize(name)) is None:
        raise ArgumentError(
            f"the GPU {name!r} has no preset for the simulated clock; add a similar GPU, as in "
            "--device cuda --gpu a100, or the time of a pass, as in --compute constant:80ms"
        )
    return GPU.preset(preset)


@contextmanager
def marking_errors(directory: str | None) -> Iterator[None]:
    """Give an error of the run in the block what the ranks have noted in their directory."""
    try:
        yield
    except Exception as error:
        for fact in (LACKS_GPU, HAS_TRAINED):
            if directory and Path(directory, fact).exists():
                vars(error)[fact] = True
        raise


def lacks_gpu(error: Exception) -> bool:
    """Return whether a simulated script has failed with this error for the lack of a GPU."""
    return LACKS_GPU in vars(error)


def has_trained(error: Exception) -> bool:
    """Return whether any rank of a simulated script had trained before this error."""
    return HAS_TRAINED in vars(error)


def refuse_full_card(error: Exception, size: int) -> None:
    """Raise a ``DeviceError`` with the sizes if the error of a rank says that the GPU is full."""
    if not re.search("(?i)(cuda|gpu|hip).* out of memory|_ALLOC_FAILED", str(error)):
        return
    import torch

    card = torch.cuda.get_device_properties(0)
    reserved = torch.cuda.memory_reserved()
    refusal = DeviceError(
        f"n={size} does not fit on the {card.name}: its {format_size(card.total_memory)} leave at "
        f"most {format_size(card.total_memory / size)} for each rank, and a rank has reserved "
        f"{format_size(reserved)} and needs more; use fewer ranks, or a smaller batch or model"
    )
    refusal.add_note(str(error).partition("\n")[0][:300])
    vars(refusal)["bytes_needed"] = size * reserved  # a study then runs fewer at a time
    raise refusal from error
