"""Ranks and sizes. Scripts ask for them before ``init_process_group``, so each joins the job."""

from __future__ import annotations

import functools
import os

from dectool._runtime._init import init as _join
from dectool.communicator import Communicator
from dectool.compat import _common

_by_machines = functools.lru_cache(maxsize=1)(_common.by_machines)


def _world() -> Communicator:
    return _by_machines(_join(), "bagua")


def get_rank() -> int:
    """Return this rank."""
    return int(_world().rank)


def get_world_size() -> int:
    """Return the number of ranks."""
    return _world().size


def get_local_rank() -> int:
    """Return this rank's index on its node."""
    return int(_world().local_rank)


def get_local_size() -> int:
    """Return the number of ranks per node."""
    return _world().local_size


def get_node_rank() -> int:
    """Return the index of this rank's node."""
    return int(_world().node_rank)


def get_default_bucket_size() -> int:
    """Return ``BAGUA_DEFAULT_BUCKET_SIZE``, by default 10 MiB [byte]."""
    return int(os.environ.get("BAGUA_DEFAULT_BUCKET_SIZE", 10 << 20))
