"""Tells the script's code from that of libraries, and finds its line behind a call or an error.

A frame belongs to the script if its file is outside the installed packages. Without such a frame,
as for an installed module, calls are attributed to the innermost framework.
"""

from __future__ import annotations

import linecache
import os
import re
import sys
import traceback
import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from types import CodeType, FrameType, ModuleType
from typing import Any

from dectool._display._tracebacks import LIBRARIES as _INSTALLED
from dectool._training._script_patches import COMPILER_MODULES, MODULE_ATTRIBUTES, WARNINGS
from dectool._utils._patches import Patch
from dectool._utils._torch_versions import note_untested_torch
from dectool.backends.devices._visibility import has_device
from dectool.compat import LIBRARIES
from dectool.errors import DectoolError
from dectool.integrations.script._state import Options

_MACHINERY = frozenset({"torch", "dectool", "contextlib", "functools", "runpy", "importlib"})
_MAIN = str(Path(__file__).parents[2] / "__main__.py")
"""The file of ``python -m dectool``, whose module is not named after its package."""

_GPU_PACKAGES = (
    *("apex", "bitsandbytes", "cupy", "deepspeed", "flash_attn", "liger_kernel", "mamba_ssm"),
    *("pynvml", "transformer_engine", "triton", "xformers"),
)
_NEEDS_CUDA = (
    *("not compiled with CUDA", "not linked with support for cuda", "'CUDA' backend", "libcud"),
    *("NVIDIA driver", "CUDA_HOME", "dummy base class", "CUDA tensor", "active driver"),
)
"""Parts of the errors of code that needs a real GPU."""


def package(frame: FrameType) -> str:
    """Return the top-level package of a frame's code."""
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def is_scripts(frame: FrameType) -> bool:
    """Return whether a frame has the user's own code."""
    file = frame.f_code.co_filename
    return package(frame) not in _MACHINERY and not (
        file.startswith(("<", _MAIN, *_INSTALLED)) or "site-packages" in file
    )


def serve_by_caller(
    patch: Patch, module: ModuleType, choices: Mapping[str, Callable[[FrameType, Any], object]]
) -> None:
    """Make some attributes of a module depend on which code reads them.

    Reading ``name`` then returns ``choices[name](frame, original_value)``, where ``frame`` is the
    reader's. So a script can see another value than a library does. ``patch`` must list the names.
    """
    patch.check(*choices)
    # Python calls a module's __getattr__ only for names that its dict lacks.
    values = {name: vars(module).pop(name) for name in choices}
    fallback = vars(module).get("__getattr__")

    def find(wanted: str) -> object:
        if wanted in values:
            return choices[wanted](sys._getframe(1), values[wanted])
        if fallback is None:
            raise AttributeError(f"module {module.__name__!r} has no attribute {wanted!r}")
        return fallback(wanted)

    MODULE_ATTRIBUTES.set(module, "__getattr__", find)


def is_in_source(pattern: str) -> bool:
    """Return whether a file of the script that is on the stack matches a regular expression."""
    files = {f.f_code.co_filename for f, _ in traceback.walk_stack(None) if is_scripts(f)}
    return any(re.search(pattern, "".join(linecache.getlines(file))) for file in files)


def _named(frame: FrameType, line: int) -> str:
    """Return "file, line n", with the file relative to the working directory or the path.

    An installed file keeps its package in the name, since a root above ``site-packages`` is
    skipped.
    """
    file = frame.f_code.co_filename
    for root in (os.getcwd(), *sorted(sys.path, key=len, reverse=True)):
        prefix = os.path.join(root, "")
        if file.startswith(prefix) and "site-packages" not in (rest := file.removeprefix(prefix)):
            return f"{rest}, line {line}"
    return f"{file}, line {line}"


_names: dict[tuple[CodeType, int, CodeType | None], str] = {}

THROUGH = ", through "
"""Separates the script's line from the function of a framework that has made a call."""

IN_BATCH_NORM = ", in SyncBatchNorm"
"""Follows the line of a call that such a layer has made, in the forward or the backward pass."""


def innermost_line() -> str:
    """Return the innermost line on the stack that is neither PyTorch's nor dectool's."""
    frame = sys._getframe(1)
    while frame.f_back is not None and package(frame) in _MACHINERY:
        frame = frame.f_back
    key = frame.f_code, frame.f_lineno, None
    if key not in _names:
        _names[key] = _named(frame, frame.f_lineno)
    return _names[key]


def calling_line() -> str:
    """Return the script's innermost line on the stack, such as "train.py, line 40".

    If a framework lies between that line and the caller, its function is appended, as in ", through
    transformers's Trainer.log". The texts are cached, since this runs in every collective.
    """
    frame = sys._getframe(1)
    framework_frame = None
    layer = ""
    while frame.f_back is not None and not is_scripts(frame):
        if frame.f_code.co_qualname.startswith("SyncBatchNorm"):
            layer = IN_BATCH_NORM
        # Accelerate only passes calls on; its caller is what a user can override.
        if package(frame) not in _MACHINERY and (
            not framework_frame or package(framework_frame) == "accelerate"
        ):
            framework_frame = frame
        frame = frame.f_back
    if framework_frame is not None and not is_scripts(frame):  # the script is an installed module
        frame = framework_frame
        framework_frame = None
    key = frame.f_code, frame.f_lineno, framework_frame.f_code if framework_frame else None
    if key not in _names:
        _names[key] = _named(frame, frame.f_lineno)
        if framework_frame is not None:
            _names[key] += (
                f"{THROUGH}{package(framework_frame)}'s {framework_frame.f_code.co_qualname}"
            )
    return _names[key] + layer


_COLLECTIVES = tuple(
    f"torch.distributed.{name}"
    for name in ("distributed_c10d", "c10d_logger", "nn.functional", "_functional_collectives")
)
"""The modules whose functions a script calls to communicate."""


def is_scripts_collective() -> bool:
    """Return whether the user's own code makes this collective, and not a layer or a framework."""
    frame = sys._getframe(1)
    entry = _COLLECTIVES[0]  # the outermost module of PyTorch below that code
    while frame.f_back is not None and package(frame) in _MACHINERY:
        # Wrappers of functions, such as decorators, do not count.
        name = frame.f_globals["__name__"]
        if package(frame) == "torch" and not name.startswith(COMPILER_MODULES):
            entry = name
        frame = frame.f_back
    return is_scripts(frame) and entry in _COLLECTIVES


_markers: dict[tuple[CodeType, int], str | None] = {}


def read_marker() -> str | None:
    """Return "gradient" or "metric" if a calling line has a comment like ``# dectool: gradient``.

    With it, users declare what a collective reduces. The innermost line of the script that has one
    counts, and the result is cached for each instruction.
    """
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        key = frame.f_code, frame.f_lasti
        if key not in _markers:
            _markers[key] = _parse_marker(frame) if is_scripts(frame) else None
        if marker := _markers[key]:
            return marker
        frame = frame.f_back
    return None


def _parse_marker(frame: FrameType) -> str | None:
    """Return the word after ``# dectool:`` on any line of the call that a frame is executing."""
    # f_lasti counts bytes, and co_positions() has an entry for every two.
    first, last, *_ = [*frame.f_code.co_positions()][frame.f_lasti // 2]
    call = linecache.getlines(frame.f_code.co_filename)[(first or 1) - 1 : last or 0]
    match = re.search(r"#\s*dectool:\s*(gradient|metric)", "".join(call))
    return match[1] if match else None


@contextmanager
def locate_warnings() -> Iterator[None]:
    """Show each warning once, and dectool's own at the script's line that has led to them."""
    show = warnings.showwarning
    seen = set[tuple[str, str, int]]()

    def locate(
        message: Warning | str, category: type[Warning], file: str, line: int, *a: Any, **k: Any
    ) -> None:
        """Show a warning once; one that points into PyTorch or dectool gets the script's line."""
        stack = [*traceback.walk_stack(None)]
        if any(f.f_code.co_filename == file and package(f) in _MACHINERY for f, _ in stack):
            script_lines = ((f.f_code.co_filename, number) for f, number in stack if is_scripts(f))
            file, line = next(script_lines, (file, line))
        if (str(message), file, line) not in seen:
            seen.add((str(message), file, line))
            show(message, category, file, line, *a, **k)

    WARNINGS.set(warnings, "showwarning", locate)
    try:
        yield
    finally:
        warnings.showwarning = show


def explain(error: Exception, options: Options) -> None:
    """Add notes to an error of a script: the line that raised it, and what may help."""
    frames = list(traceback.walk_tb(error.__traceback__))
    script_frames = [entry for entry in frames if is_scripts(entry[0])]
    if script_frames:
        frame, line = script_frames[-1]
        source = linecache.getline(frame.f_code.co_filename, line).strip()
        error.add_note(f"{_named(frame, line)}: {source}")
    # dectool's own messages already name the fix.
    if isinstance(error, DectoolError):
        return
    # If a library has raised it, name that line too.
    if frames[-1] not in script_frames and package(frames[-1][0]) not in (
        "dectool",
        "importlib",
        "runpy",
    ):
        error.add_note(f"in {_named(*frames[-1])}")
    if advice := _advice(error, options):
        error.add_note(advice)
    else:
        note_untested_torch(error)


def _has_started_cuda() -> bool:
    return "torch" in sys.modules and bool(sys.modules["torch"].cuda.is_initialized())


def _advice(error: Exception, options: Options) -> str | None:
    """Return the fix for an error about a missing library or GPU, if it is one."""
    # The path of a missing file may have any words.
    text = str(error.strerror if isinstance(error, OSError) and error.filename else error)
    missing = (error.name or "").partition(".")[0] if isinstance(error, ImportError) else None
    if missing in LIBRARIES and missing != options.compat:
        return f"run the script with --compat {missing}"
    if options.cuda_is_cpu:
        if missing in _GPU_PACKAGES or any(part in text for part in _NEEDS_CUDA):
            return (
                "this needs a real GPU: the virtual GPU cannot run CUDA kernels or extensions, so "
                "turn the feature off in the script's options"
            )
    # An out-of-memory error also names CUDA, but means that there is a GPU.
    elif "memory" not in text and (re.search("(?i)cuda|gpu|nccl", text) or _has_started_cuda()):
        if not has_device():
            return "without a GPU, run a script with --cuda-is-cpu"
        # A failed kernel is a fault of the script, which no other GPU would mend.
        if options.simulated and not options.device and "device-side" not in text:
            return (
                "simulated ranks use this machine's GPU with --device cuda, and a virtual one with "
                "--cuda-is-cpu; real ranks run with --backend mpi"
            )
    return None
