"""Observes whether a simulated script has failed for the lack of a GPU, and whether it has trained.

The ranks leave both facts as files in their common directory: a rank that has trained need not be
the one that fails, and an exception may not survive its way to the launcher.
"""

from __future__ import annotations

import sys
import traceback
from pathlib import Path
from types import CodeType, FrameType
from typing import TYPE_CHECKING

from dectool._training.replay._file_routes import _real_files
from dectool.errors import DectoolError
from dectool.integrations.script import _state
from dectool.integrations.script._real_gpu import HAS_TRAINED, LACKS_GPU
from dectool.integrations.script._user_lines import package

if TYPE_CHECKING:
    from dectool._training._training_events import BackwardPass

_UNRELATED = OSError, ImportError, LookupError, NameError, AttributeError, TypeError, SyntaxError
"""Errors that no GPU would mend, unless PyTorch's interface to CUDA raises them."""

_TOOL_IDS = 3, 4
"""Those of ``sys.monitoring`` that are not meant for debuggers, profilers and the like."""

_noted: set[str] = set()
_has_too_few = False
"""Whether the script or a framework has been told of fewer GPUs than the node has ranks."""
_passes_on_cpu = 0


def install() -> None:
    """Follow the script's queries for GPUs, and its training."""
    import torch

    from dectool._training._training_events import subscribe_to_backward, subscribe_to_steps

    subscribe_to_backward(_count_pass)
    subscribe_to_steps(after=lambda optimizer: _note(HAS_TRAINED))
    # The functions are not replaced, since torch.compile recognizes them by their identity.
    monitoring = sys.monitoring
    if tool := next((tool for tool in _TOOL_IDS if monitoring.get_tool(tool) is None), None):
        monitoring.use_tool_id(tool, "dectool")
        monitoring.register_callback(tool, monitoring.events.PY_RETURN, _note_answer)
        for module in (torch.cuda, torch.accelerator):
            for query in (module.is_available, module.device_count):
                monitoring.set_local_events(tool, query.__code__, monitoring.events.PY_RETURN)


def _note(fact: str) -> None:
    if fact not in _noted and _state.rank and _state.rank.directory:
        _noted.add(fact)
        with _real_files():  # a study would divert it
            Path(_state.rank.directory, fact).touch()


def _count_pass(backward: BackwardPass) -> None:
    """Notice training without an optimizer.

    A single pass may only test the model. Passes on a GPU lead up to the first reduction, which is
    where a script without DDP fails.
    """
    global _passes_on_cpu
    _passes_on_cpu += not any(getattr(root, "is_cuda", False) for root in backward.roots)
    if _passes_on_cpu > 1:
        _note(HAS_TRAINED)


def _is_in_cuda(frame: FrameType) -> bool:
    return f"{frame.f_globals.get('__name__')}.".startswith(("torch.cuda.", "torch.accelerator."))


def _note_answer(code: CodeType, offset: int, answer: int) -> None:
    """Note if ``is_available`` or ``device_count`` returns less than a simulated GPU would."""
    global _has_too_few
    if _state.rank is None:
        return
    is_count = code.co_name == "device_count"
    if answer >= (_state.rank.local_size if is_count else 1):
        return
    caller = sys._getframe(2)  # the frame in between is that of the query
    # Other queries pass the lack of any GPU on, whereas CUDA's start counts them for itself.
    while not is_count and caller.f_back and _is_in_cuda(caller):
        caller = caller.f_back
    # PyTorch asks for its own purposes, except where it loads tensors onto a GPU.
    is_loading = caller.f_globals.get("__name__") == "torch.serialization"
    _has_too_few |= is_loading or package(caller) not in ("torch", "dectool")


def note_fallback() -> None:
    """Note that the run is about to fail because its ranks do not train together."""
    if _has_too_few:
        _note(LACKS_GPU)


def note_failure(error: Exception) -> None:
    """Note if the error that ends a rank's script follows from a request for CUDA."""
    if "torch" in sys.modules and _follows_request(error):
        _note(LACKS_GPU)


def _follows_request(error: Exception) -> bool:
    """Return whether CUDA has refused a call, has the script's tensors, or has too few GPUs."""
    import torch

    # An error that the script has handled, and then left behind, is not in this chain.
    chain: list[BaseException] = []
    link: BaseException | None = error
    while link is not None and link not in chain:
        frames = (frame for frame, _ in traceback.walk_tb(link.__traceback__))
        if isinstance(link, torch.AcceleratorError) or any(map(_is_in_cuda, frames)):
            return True
        if isinstance(link, (*_UNRELATED, torch.OutOfMemoryError)):
            return False
        chain.append(link)
        link = link.__cause__ or link.__context__
    gpus = range(torch.cuda.device_count()) if torch.cuda.is_initialized() else ()  # type: ignore[no-untyped-call]
    if any(map(torch.cuda.memory_allocated, gpus)):
        return True
    # A script that has trained after the answer could do without the GPUs.
    is_own = not isinstance(error, DectoolError) or isinstance(error.__context__, SystemExit)
    return _has_too_few and is_own and HAS_TRAINED not in _noted
