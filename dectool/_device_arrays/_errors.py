"""Tells the failures of a GPU and its libraries from the errors of the code that uses them."""

from __future__ import annotations

import re
import traceback

import torch

_TYPES = (torch.OutOfMemoryError, torch.cuda.CudaError, torch.AcceleratorError)
_MESSAGE = re.compile(
    r"\b(cuda|hip|nvrtc|miopen|cu(blas|dnn|fft|rand|solver|sparse))"
    r"(( driver| runtime| frontend)?:? error|_status_|_error_)"
    r"|unable to find (a valid cudnn algorithm|an engine)",
    re.IGNORECASE,
)
"""The libraries' failures are plain ``RuntimeError``s, from the same calls as a wrong shape."""


def is_cuda_error(error: BaseException) -> bool:
    """Return whether an error is that of CUDA, one of its libraries, or dectool's kernels."""
    if isinstance(error, _TYPES):
        return True
    if not isinstance(error, RuntimeError):
        return False
    frames = traceback.walk_tb(error.__traceback__)
    modules = (frame.f_globals.get("__name__", "") for frame, _ in frames)
    is_of_kernel = any(name.startswith("dectool.backends.devices.") for name in modules)
    return is_of_kernel or _MESSAGE.search(str(error)) is not None


def find_cuda_error(error: BaseException | None) -> BaseException | None:
    """Return the first error of CUDA in a chain of causes, if there is one."""
    while error is not None and not is_cuda_error(error):
        error = error.__cause__
    return error
