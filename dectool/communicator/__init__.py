"""The Communicator: the interface of programs and algorithms to all backends."""

from __future__ import annotations

from dectool._seeds._process_seeds import (
    process_seed as process_seed,
    seeded_process as seeded_process,
    when_imported as when_imported,
)
from dectool.communicator._communicator import Communicator
from dectool.communicator._job import (
    Observation as Observation,
    Observer as Observer,
    Outcome as Outcome,
    Settings as Settings,
    StopRun as StopRun,
)
from dectool.communicator._random import (
    entry_for_each as entry_for_each,
    generator as generator,
    has_entry_for_each as has_entry_for_each,
)
from dectool.communicator._request import Request
from dectool.communicator._wait_report import (
    EARLY as EARLY,
    describe_channel as describe_channel,
    left_by_exit as left_by_exit,
    source_line as source_line,
)
from dectool.communicator.arrays._packing import Message as Message
from dectool.communicator.operations import (
    ByMessages as ByMessages,
    Channel as Channel,
    Clock as Clock,
    NeighborPlan as NeighborPlan,
    Operations as Operations,
    Pending as Pending,
)
from dectool.communicator.windows._window import Window

__all__ = ["Communicator", "Request", "Window"]
