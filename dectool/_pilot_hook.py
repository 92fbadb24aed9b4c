"""The pilot run of ``Algorithm.for_problem``.

It runs ``solve``, which imports the algorithms, so the package hands it in here.
"""

from collections.abc import Callable
from typing import Any

build_converging: Callable[..., Any]
