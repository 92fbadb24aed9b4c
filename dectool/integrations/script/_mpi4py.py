"""Keeps a script that asks mpi4py for its rank from taking every rank for rank 0 of 1.

The script reads the rank and size of its job, or gets an error. Libraries always see the real
``COMM_WORLD``.
"""

from __future__ import annotations

from types import FrameType, ModuleType
from typing import TYPE_CHECKING, NoReturn, final

from dectool._training._script_patches import MPI_WORLD
from dectool.errors import UnsupportedOperation
from dectool.integrations.script import _state
from dectool.integrations.script._user_lines import is_scripts, serve_by_caller

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm


@final
class _World:
    """What the script sees as ``MPI.COMM_WORLD``, where MPI has not started its ranks."""

    def __init__(self, rank: int, size: int) -> None:
        self.rank = rank
        self.size = size
        self.Get_rank = lambda: rank
        self.Get_size = lambda: size

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):  # copy, pickle and debuggers probe for such names
            raise AttributeError(name)
        raise UnsupportedOperation(
            f"the script uses mpi4py's COMM_WORLD.{name}, but these {self.size} ranks are no MPI "
            "job, so it can only read its rank and size there; use torch.distributed, or run it "
            "with --backend mpi"
        )


def guard_world(module: ModuleType) -> None:
    """Give the script an ``MPI.COMM_WORLD`` with its job's rank and size, if the real one differs.

    Unless MPI has started the ranks, each would see itself as rank 0 of 1. Libraries still get the
    real communicator.
    """

    def choose(frame: FrameType, real: Intracomm) -> Intracomm | _World:
        rank = _state.rank
        if rank is None or rank.comm.size == 1 or not is_scripts(frame):
            return real
        place = rank.comm.rank, rank.comm.size
        matches_job = module.Is_initialized() and (real.rank, real.size) == place
        return real if matches_job else _World(*place)

    serve_by_caller(MPI_WORLD, module, {"COMM_WORLD": choose})
