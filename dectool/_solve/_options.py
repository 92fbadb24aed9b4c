"""The keyword arguments of :func:`dectool.solve` as one value."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, fields
from typing import TYPE_CHECKING, Any, Self, final

if TYPE_CHECKING:
    from dectool._runtime._pool import BaseCluster
    from dectool.fault_report import FaultReport
    from dectool.history import History
    from dectool.metrics import Metrics
    from dectool.sim import ComputeModel, Fault, NetworkModel


@final
@dataclass(frozen=True, eq=False)
class Options:
    """The options as the caller has given them; :func:`dectool.solve` documents each.

    ``compare`` passes on every one of them that it does not name itself.
    """

    topology: Any
    steps: int | None
    duration: float | None
    backend: str | BaseCluster | None
    device: Any
    offload: bool | None
    network: NetworkModel | None
    compute: ComputeModel | None
    faults: Sequence[Fault] | FaultReport
    detection: float
    missing: str
    channel: Callable[..., Any] | None
    seed: int
    x0: Any
    batch_size: int | None
    sampler: str | None
    metrics: Metrics | None
    among: Collection[int] | None
    optimum: bool | None
    record_every: int | None
    record_interval: float | None
    stop: Any
    on_record: Callable[[dict[str, Any]], object] | None
    trace: bool
    check: bool
    progress: bool | None
    resume: History | str | os.PathLike[str] | None
    checkpoint: str | os.PathLike[str] | None
    checkpoint_every: int | None
    gather: bool
    ranks_per_node: int | None
    timeout: float
    env: Mapping[str, str] | None
    hosts: Sequence[str] | None
    launcher: str | Sequence[str] | None

    @classmethod
    def select(cls, arguments: Mapping[str, Any]) -> Self:
        """Return the options among the arguments of a call."""
        return cls(**{field.name: arguments[field.name] for field in fields(cls)})

    def pick(self, *names: str) -> dict[str, Any]:
        """Return some options by name."""
        return {name: getattr(self, name) for name in names}
