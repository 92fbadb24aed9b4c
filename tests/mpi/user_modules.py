"""What the tests of a user's modules on the ranks share."""

from __future__ import annotations

from collections.abc import Callable
from types import ModuleType
from typing import Any

import dectool

SETTINGS = """
import enum, os
from dataclasses import dataclass, field
from types import SimpleNamespace

LR = 2 * 0.05
SIZES = [1, 2]
PROCESS = os.getpid()
if PROCESS > 0:
    BRANCH = 1
else:
    BRANCH = 2
_ready = False

class Config:
    depth = 3

class Color(enum.IntEnum):
    RED = 1

@dataclass
class Options:
    name: str = "a"
    tags: list = field(default_factory=list)

options = Options(name="b")
loose = SimpleNamespace(x=1)

def double(x):
    return 2 * x

def state():
    return (LR, SIZES, Config.depth, options.name, options.tags, loose.x, double(1), _ready,
            globals().get("ADDED"))
"""
Load = Callable[[str, str], ModuleType]


def both(program: Any, cluster: dectool.Cluster) -> tuple[Any, Any]:
    """Return what a rank gets in the caller's process, and in one of its own."""
    here = dectool.run(program, 2, backend="sim").values[1]
    return here, cluster.run(program, 2).values[1]
