"""Notes where a script reads the simulated clock, and decides whether it may act on that.

The simulator's log cannot see these readings, as a rank's process predicts its own clock.
"""

from __future__ import annotations

import itertools
import linecache
import os
import re
import sys
from collections.abc import Iterable, Mapping, Sequence
from types import CodeType, FrameType
from typing import NamedTuple, final

from dectool._training.retiming._recording import SIMULATOR_PACKAGES
from dectool._utils._installed import is_installed
from dectool.communicator import Clock
from dectool.comparison.verdict._bandwidths import LIBRARY_CLOCK
from dectool.integrations.script._user_lines import is_scripts
from dectool.integrations.script.clock._printed_values import find_printed

_PASSING = (*SIMULATOR_PACKAGES, "dectool.integrations.script.clock._clock")
"""Modules through which a reading passes on its way to the reader."""

_TIME_OF_DAY = r"(\d+:\d\d:\d\d\S*)"
_OWN_COLUMNS = r"(?:time|bytes_sent)\W+(\S+)"

_HARMLESS = {
    # The time also decides whether a bar is redrawn, and so which other values it shows.
    "tqdm": r"^(.*\[[\d:]+[<,].*)",
    "rich.progress": r"(.+)",
    "rich.live": r"(.+)",
    "rich": _TIME_OF_DAY,
    "logging": _TIME_OF_DAY,
    "dectool.integrations.transformers": _OWN_COLUMNS,
    "dectool.integrations.lightning": _OWN_COLUMNS,
    "dectool.integrations.script": "",
    **dict.fromkeys(("tensorboard", "tensorboardX", "torch", "gzip", "tarfile", "zipfile"), ""),
    **dict.fromkeys(("dateutil", "_strptime", "uuid", "matplotlib", "wandb", "mlflow"), ""),
}
"""Modules that only show or store the time, each with a pattern of where it is in the output."""

_OWN_DISPLAYS = r"def (debug|info|warning|error|critical|add_scalar|set_postfix|set_description)"
_READ_BACK = {
    "tqdm": r"format_dict|last_print_|\.start_t\b|class \w+\(.*tqdm\)",
    "rich": r"\.(elapsed|speed|time_remaining|finished_time)\b",
    "logging": r"\.(created|relativeCreated|msecs)\b|class \w+\(.*(Handler|Filter)\)|addFilter",
}
"""For each of those modules, code by which a script gets at the time that it has read."""


class Readings(NamedTuple):
    """What a rank has done with the time.

    Attributes:
        obstacle: Why its calls depend on the network; empty if they do not.
        doubt: What it does that may make them depend on it; empty if nothing.
        printed: Regular expressions whose groups cover the times in its output.
    """

    obstacle: str = ""
    doubt: str = ""
    printed: Sequence[str] = ()


@final
class ClockWatch:
    """The instructions at which a rank's code has read the clock, or waited by it."""

    def __init__(self) -> None:
        """Track a rank's use of the clock, to tell if the run can be timed for other networks."""
        # By code object and instruction offset: the reader's module, and what it has read.
        self._instructions: dict[tuple[CodeType, int], tuple[str, str]] = {}
        self._obstacle = ""  # why the run certainly depends on the network, if it does
        self._doubt = ""  # why it may depend on it

    def note_reading(self, what: str = "the clock") -> None:
        """Record which code is reading ``what``: the innermost caller outside of dectool's clocks.

        Only the instruction is stored. :meth:`judge` analyzes it after the script, when that takes
        no simulated time.
        """
        frame = sys._getframe(1)
        while frame.f_back and (module := str(frame.f_globals.get("__name__"))):
            # The virtual GPU's Event.elapsed_time also only passes a reading on.
            is_event = frame.f_code.co_name == "elapsed_time" and module.startswith("dectool.")
            if not (is_event or module.startswith(_PASSING)):
                break
            frame = frame.f_back
        instruction = frame.f_code, frame.f_lasti
        if instruction in self._instructions or not _is_importing_library(frame):
            self._instructions[instruction] = str(frame.f_globals.get("__name__")), what

    def note_sleep(self, code: CodeType | None, position: int) -> None:
        """Note a sleep, since a script that polls may behave differently on another network.

        ``code`` and ``position`` locate the instruction. Without ``code``, dectool itself is
        polling on behalf of the script, so the run is certain to depend on the timing.
        """
        if code is None:
            self._obstacle = "the script uses a store, spawns its ranks or receives from any rank"
        elif not self._doubt:
            self._doubt = f"{_locate(code, position)[0]} sleeps, and may be polling"

    def note_loader(self) -> None:
        """Note that the rank waits for a loader's workers, which go on while it communicates."""
        self._doubt = self._doubt or "the wait for a DataLoader's workers may depend on the network"

    def note_background_operator(self) -> None:
        """Note an operator whose time depends on its position among the program's operators."""
        self._doubt = self._doubt or "a background operation runs PyTorch's operators on the GPU"

    def judge(self, files: Iterable[str]) -> Readings:
        """Decide whether the script's behavior may depend on the times that it has read.

        If not, the run can be timed for other networks without running it again. A reading is
        harmless if a known library only displays it, or if the source proves that it is only
        printed. ``files`` are the script's own source files.
        """
        sources = {file: "".join(linecache.getlines(file)) for file in sorted(files)}
        obstacle = self._obstacle
        warnings = []
        library_warning = ""
        printed: list[str] = []
        # Each entry is an instruction that has read a quantity (`what`). An obstacle rules out
        # another timing, a warning may do so, and `printed` has patterns for the printed times.
        for (code, position), (module, what) in list(self._instructions.items()):
            line, end = _locate(code, position)
            known = (p for name, p in _HARMLESS.items() if f"{module}.".startswith(f"{name}."))
            if (pattern := next(known, None)) is not None:
                printed.append(pattern)
                library = module.partition(".")[0]
                # The script may get the time back from the library that displays it.
                if location := _search(_READ_BACK.get(library), sources):
                    warnings.append(f"{location} may act on the time that {library} reads")
            # dectool acts on what it reads, and other quantities are not traced through the source.
            elif module.startswith("dectool.") or what not in ("the clock", "the bytes sent"):
                obstacle = f"{line} reads {what}"
            else:
                source = "".join(linecache.getlines(code.co_filename))
                patterns = find_printed(source, end, is_main=module == "__main__")
                # A method that is named like a logger's may be the script's own.
                if patterns is None or _search(_OWN_DISPLAYS, sources):
                    if is_installed(code.co_filename) and module != "__main__":
                        library_warning = f"{LIBRARY_CLOCK} ({module}), and may act on it"
                    else:
                        warnings.append(f"{line} reads {what}, and may act on it")
                printed += patterns or ()
        warning = next(iter(warnings), self._doubt or library_warning)
        return Readings(obstacle, warning, [*dict.fromkeys(filter(None, printed))])


def _is_importing_library(frame: FrameType | None) -> bool:
    """Return whether a frame serves a library's import; to act on a time, it must read another."""
    while frame is not None and not is_scripts(frame):
        if frame.f_code.co_name == "<module>":
            return frame.f_globals.get("__name__") != "__main__"
        frame = frame.f_back
    return False


def _search(pattern: str | None, sources: Mapping[str, str]) -> str:
    """Return the first line of some files that matches a pattern, as "train.py:12", or nothing."""
    for file, source in sources.items():
        if pattern is not None and (match := re.search(pattern, source)):
            line = source.count("\n", 0, match.start()) + 1
            return f"{os.path.basename(file)}:{line}"
    return ""


def _locate(code: CodeType, position: int) -> tuple[str, tuple[int, int]]:
    """Return an instruction's location, as "train.py:12", and the line and column of its end."""
    positions = itertools.islice(code.co_positions(), position // 2, None)
    line, end_line, _, end_column = next(positions, (None, None, None, None))
    return f"{os.path.basename(code.co_filename)}:{line}", (end_line or 0, end_column or 0)


active: ClockWatch | None = None
"""Set when a simulated script of a study starts."""


def start(clock: Clock) -> None:
    """Record which code reads a rank's clock, to decide whether the run can be timed again."""
    global active
    active = ClockWatch()
    clock.on_read = active.note_reading
    if clock.timeline is not None:
        # Record dectool's own arithmetic on times, so that it can be repeated for another network.
        clock.timeline.keeps_tape = True
