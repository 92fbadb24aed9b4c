"""The processes that a script starts with :mod:`multiprocessing`, such as a loader's workers.

They are forked by default where that is safe, whatever Python's default is. One that starts as a
new interpreter gets the rank's patches and clock. It imports the script again only if the script
is written for that; else it receives the script's classes and functions by value.
"""

from __future__ import annotations

import multiprocessing
import multiprocessing.spawn
import sys
from collections.abc import Callable
from multiprocessing.context import get_spawning_popen
from pathlib import Path
from types import FunctionType
from typing import final

from dectool._training._script_patches import CHILD_PROCESSES
from dectool._utils._processes import start_method
from dectool.backends._jobs._definitions import send_definitions_to_children
from dectool.integrations.script import _source


@final
class CallOnLoad:
    """Becomes the result of a call in the process that unpickles it."""

    def __init__(self, function: Callable[..., object], *args: object) -> None:
        self._call = function, args

    def __reduce__(self) -> tuple[object, ...]:
        return self._call


def install(preparation: Callable[[], CallOnLoad]) -> None:
    """Patch :mod:`multiprocessing`, so that the script's children get dectool's patches too.

    This sets the default start method. A forked child inherits the patches; a new interpreter
    applies them while it unpickles its preparation data.

    Args:
        preparation: Returns the call with which a new interpreter begins.
    """
    default = vars(multiprocessing.context)["_default_context"]
    CHILD_PROCESSES.set(default, "_default_context", multiprocessing.get_context(start_method()))
    default.set_start_method(None, force=True)  # the script can still choose one
    describe = multiprocessing.spawn.get_preparation_data

    def get_preparation_data(name: str) -> dict[str, object]:
        """Return what a new interpreter unpickles first, with the calls that patch it.

        A script that is not safe to import is not imported by the child. Its classes and functions
        are then pickled by value, as local functions and lambdas are.
        """
        data = describe(name)
        file = getattr(sys.modules["__main__"], "__file__", None)
        imports_script = file is not None and _source.is_safe_to_import(Path(file))
        if not imports_script:  # these keys make the child import the main module
            data = {key: value for key, value in data.items() if not key.startswith("init_main_")}

        def goes_by_value(value: type | FunctionType) -> bool:
            is_local = "<" in value.__qualname__ and get_spawning_popen() is not None
            return is_local or (not imports_script and value.__module__ == "__main__")

        send_definitions_to_children(goes_by_value)
        # The child finds dectool only once it has the path.
        set_path = CallOnLoad(multiprocessing.spawn.prepare, {"sys_path": data["sys_path"]})
        return {**data, "dectool": (set_path, preparation())}

    CHILD_PROCESSES.set(multiprocessing.spawn, "get_preparation_data", get_preparation_data)
    # By default the server would import the script, unpatched.
    multiprocessing.set_forkserver_preload([])
