"""The data that plots read, as protocols, so that plotting imports none of what it draws."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Protocol, runtime_checkable


class MetricColumns(Protocol):
    """Metrics by name, with one value per recorded step."""

    @property
    def records(self) -> Mapping[str, Any]:
        """All columns."""

    def __getitem__(self, name: str, /) -> Any:
        """Return one column."""


class HistoryData(MetricColumns, Protocol):
    """A :class:`dectool.History`."""

    @property
    def about(self) -> Mapping[str, Any]:
        """Settings of the run, with "algorithm" and "topology"."""


class TrainingData(MetricColumns, Protocol):
    """A :class:`dectool.optim.Curves`."""

    @property
    def name(self) -> str:
        """Label in the legend."""


class ComparisonData(Protocol):
    """A :class:`dectool.Comparison`."""

    @property
    def about(self) -> Mapping[str, Any]:
        """Its metadata."""

    def __iter__(self) -> Iterator[Any]:
        """Iterate over runs with ``status``, ``records`` and ``settings``."""

    def groups(self) -> Mapping[tuple[str, ...], Sequence[Any]]:
        """Return the runs of each configuration, one per seed."""


class EvidenceData(Protocol):
    """A :class:`dectool.theory.Evidence`."""

    @property
    def claim(self) -> str:
        """Title."""

    @property
    def x(self) -> str:
        """Label of the x axis."""

    @property
    def y(self) -> str:
        """Label of the y axis."""

    @property
    def scale(self) -> str:
        """Which axes are logarithmic."""

    @property
    def curves(self) -> Sequence[Any]:
        """Curves with ``label``, ``x``, ``measured`` and ``predicted``."""


class TopologyData(Protocol):
    """A :class:`dectool.topology.Topology`."""

    @property
    def name(self) -> str:
        """Title."""

    @property
    def W(self) -> Any:
        """Sparse mixing matrix, shape (n, n)."""

    @property
    def weights(self) -> str:
        """Name of the weight rule."""

    @property
    def spectral_gap(self) -> float:
        """Spectral gap of ``W``."""

    @property
    def positions(self) -> Any:
        """Coordinates of the ranks, shape (n, 2), or None."""


@runtime_checkable
class ScheduleData(Protocol):
    """A :class:`dectool.topology.Schedule`."""

    @property
    def name(self) -> str:
        """Title."""

    @property
    def period(self) -> int | None:
        """Number of steps after which the schedule repeats."""

    @property
    def positions(self) -> Any:
        """Coordinates of the ranks, shape (n, 2), or None."""

    def at(self, step: int, /) -> TopologyData:
        """Return the topology of a step."""
