"""One run of a comparison, and its form in JSON."""

from __future__ import annotations

import base64
import math
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np

from dectool._history_columns import ALIASES, KEYS, KNOWN, read_error, select_numbers
from dectool._utils._fields import OPTIONAL
from dectool._utils._grouping import group_by
from dectool._utils._text import listing
from dectool.errors import DataError
from dectool.metrics import COLUMNS

REACHED = {"steps_to": "step", "time_to": "time", "bytes_to": "bytes", "messages_to": "messages"}
"""Columns of the cost to meet the tolerance, and the columns of a record they come from."""

CONTROL = "no communication"
"""Name of the control."""

COSTS = ("step", "time", "bytes", "exposed")
"""Columns of a training run that are no metrics."""

_WINDOWS = 20
"""A training loss is averaged over one of so many equal parts of the run."""


@dataclass(frozen=True)
class Run:
    """One run of a comparison.

    Attributes:
        algorithm: Name of the algorithm or strategy in the comparison.
        topology: Name of the topology.
        network: Name of the network model; "real" for training on processes.
        compute: Name of the compute-time model.
        seed: Seed of the run.
        status: "completed", "stopped" or "diverged", as in :class:`dectool.History`; "refused" for
            an invalid combination; "failed" for training that raised an exception or crashed.
        error: Error message if the status is "refused" or "failed", otherwise empty.
        rate: Measured contraction per step; see :meth:`dectool.History.rate`.
        reached: The first record that met the tolerance or the target, or ``None``. A training run
            must also end at the target or better.
        records: One array per column of :data:`dectool.metrics.COLUMNS`; ``None`` after an error.
            Training has "step", "time" [s], "bytes", "exposed" (communication, mean over ranks
            [s]) and its metrics, which are NaN where not logged, and infinite where not finite.
        settings: The swept values.
        training: Whether it ran a training function or a script, and not an algorithm on a problem.
        output: What a script printed on rank 0; of long output, the beginning and the end.
        directory: Where the run is stored, within the directory of the study.
        length: The ``steps`` that a training run was given, or the value of the script's own option
            if the study has lengthened it; otherwise ``None``.
        across: The values of the run's column in :func:`dectool.study`, or their labels.
        stop: The thresholds at which the run was to stop, if it had any.
        x: The final iterates of a run of :func:`dectool.study`, shape ``(n, *shape)``. If those
            of all runs exceed a quarter of the free memory, a study with ``directory`` warns, and
            each access reads a new, writable copy from there.
    """

    algorithm: str
    topology: str
    network: str
    compute: str
    seed: int
    status: str
    error: str = ""
    rate: float = math.nan
    reached: Mapping[str, float] | None = None
    records: Mapping[str, Any] | None = None
    settings: Mapping[str, Any] = field(default_factory=dict)
    training: bool = False
    output: str = field(default="", repr=False)
    directory: str = ""
    length: int | None = field(default=None, metadata=OPTIONAL)
    across: Mapping[str, Any] = field(default_factory=dict, metadata=OPTIONAL)
    stop: Mapping[str, float] | None = field(default=None, metadata=OPTIONAL)
    x: np.ndarray[Any, Any] | None = field(
        default=None, repr=False, compare=False, metadata=OPTIONAL
    )

    def __setstate__(self, state: dict[str, Any]) -> None:
        """Load a pickle, which may be of a version without ``across``."""
        vars(self).update({"across": {}, **state})

    @property
    def key(self) -> tuple[str, ...]:
        """Names of algorithm, topology, network and compute model, and any swept values."""
        swept = (f"{name}={value}" for name, value in get_values(self).items())
        return (*(getattr(self, name) for name in KEYS), *swept)

    def row(self) -> dict[str, Any]:
        """Return the run as a row of the table."""
        first = self.reached or {}
        ends = select_numbers(self.records or {})
        row = {
            **dict(zip(KEYS, self.key, strict=False)),
            **get_values(self),
            "seed": self.seed,
            "status": self.status,
            **{name: first.get(column, math.nan) for name, column in REACHED.items()},
        }
        if self.training:
            del row["messages_to"]
            finals = {name: final(self, name) for name in (*COSTS, *ends)}
            return {**row, **finals, "error": self.error, "directory": self.directory}
        return {
            **row,
            **{name: ends[name][-1].item() if name in ends else math.nan for name in COLUMNS},
            "rate": self.rate,
            "error": self.error,
            **{name: ends[name][-1].item() for name in ends if name not in COLUMNS},
        }


@dataclass(frozen=True)
class StoredIterates:
    """Stands for ``Run.x`` while that is in a file."""

    path: Path
    dtype: str

    def load(self) -> Any:
        """Return the array, or raise a ``DataError``."""
        try:
            return np.load(self.path, allow_pickle=False)
        except (OSError, ValueError, EOFError) as error:
            raise DataError(
                f"Run.x cannot be read from {self.path}, which has been moved or changed; delete "
                "the file if it exists, and call the study again"
            ) from error

    def __reduce__(self) -> Any:
        """Pickle the array itself, since the receiver may not see the file."""
        return self.load().__reduce__()


def peek_x(run: Run) -> Any:
    """Return ``run.x``, or what stands for it, without reading a file."""
    return vars(run).get("x")


def _load_x(run: Run) -> Any:
    x = peek_x(run)
    return x.load() if isinstance(x, StoredIterates) else x


# A field cannot have both a property and options in the body of a dataclass.
Run.x = property(_load_x, lambda run, x: vars(run).update(x=x))  # type: ignore[assignment]


def amend(run: Run, **changes: Any) -> Run:
    """Return ``dataclasses.replace(run, **changes)``, without reading ``run.x``."""
    return replace(run, x=peek_x(run), **changes)


def get_values(run: Run) -> dict[str, Any]:
    """Return the values of a run's column, and then its swept ones."""
    return {**run.across, **run.settings}


def get_cell(run: Run) -> tuple[str, ...]:
    """Return what the runs of a method share whose settings compete with each other."""
    return run.key[: len(KEYS) + len(run.across)]


def label(run: Run) -> str:
    """Return the strategy, the swept values and the seed of a run."""
    return ", ".join([run.algorithm, *run.key[len(KEYS) :], f"seed {run.seed}"])


def spell(column: str) -> str:
    """Return the name of a column in words."""
    return {"grad_norm": "gradient norm"}.get(column, column.replace("_", " "))


def list_columns(runs: Sequence[Run]) -> list[str]:
    """Return the columns of numbers that any of some runs has, in order of appearance."""
    columns = [item for run in runs for item in (run.records or {}).items()]
    arrays = {name for name, column in columns if getattr(column, "ndim", 1) > 1}
    return list(dict.fromkeys(name for name, _ in columns if name not in arrays))


def count_steps(runs: Sequence[Run]) -> int:
    """Return the median number of steps of some runs."""
    return int(median(max(run.records["step"], default=0) if run.records else 0 for run in runs))


def with_sizes_apart(runs: Sequence[Run]) -> list[Run]:
    """Return the runs with a swept number of ranks moved to the name of the topology.

    Unlike a hyperparameter, it has no best value to choose.
    """
    return [
        amend(
            run,
            topology=f"{run.topology}, n={run.settings['n']}",
            settings={name: value for name, value in run.settings.items() if name != "n"},
        )
        if "n" in run.settings and not run.training
        else run
        for run in runs
    ]


def with_aliases_filled(runs: Sequence[Run]) -> list[Run]:
    """Return the runs with a column such as "rounds" in all, if some have a metric of that name.

    In the others, the name stands for the built-in cost, as it does in their histories.
    """
    own = [name for name in ALIASES if any(name in (run.records or {}) for run in runs)]
    filled = []
    for run in runs:
        records = run.records or {}
        built_in = {name: records[ALIASES[name]] for name in own if ALIASES[name] in records}
        lacks_some = not run.training and built_in.keys() - records.keys()
        filled.append(amend(run, records={**built_in, **records}) if lacks_some else run)
    return filled


def distinguishing(runs: Sequence[Run]) -> list[str]:
    """Return as many of "topology", "network" and "compute" as tell a strategy's runs apart."""

    def count(*names: str) -> int:
        return len({(r.algorithm, *r.across.items(), *map(vars(r).get, names)) for r in runs})

    chosen: list[str] = []
    for name in KEYS[1:]:
        if count(*chosen, name) > count(*chosen):
            chosen.append(name)
    return chosen


def is_training_loss(run: Run, metric: str) -> bool:
    """Return whether a metric is taken to be each rank's loss on its own batches."""
    return run.training and bool(re.fullmatch(r"(train(ing)?[_ /]?)?loss", metric, re.IGNORECASE))


def window(run: Run, metric: str) -> int:
    """Return the number of values of a metric that :func:`curve` averages."""
    if not is_training_loss(run, metric) or metric not in (run.records or {}):
        return 1
    return max(1, int(np.count_nonzero(~np.isnan((run.records or {})[metric]))) // _WINDOWS)


def curve(run: Run, metric: str, *, is_alone: bool = False) -> dict[str, Any]:
    """Return the records that have a metric, or it alone; a training loss as its trailing mean."""
    if not run.records or metric not in run.records:
        return {name: np.empty(0) for name in (*COSTS, metric)}
    logged = ~np.isnan(run.records[metric])
    numbers = select_numbers({metric: run.records[metric]} if is_alone else run.records)
    records = {name: np.asarray(column)[logged] for name, column in numbers.items()}
    if (width := window(run, metric)) > 1:
        count = len(records[metric])
        sums = np.convolve(records[metric], np.ones(width))[:count]
        records[metric] = sums / np.minimum(np.arange(1, count + 1), width)
    return records


def final(run: Run, metric: str) -> float:
    """Return the last value of a metric's :func:`curve`; NaN if it has none."""
    values = curve(run, metric, is_alone=True)[metric]
    return values[-1].item() if len(values) else math.nan


def first_reaching(run: Run, metric: str, target: float, sign: int) -> dict[str, float] | None:
    """Return the first record at or below a target (``sign`` -1: above), if the last is too.

    Those in between may miss it: the last crossing of a noisy plateau is near the end of the run.
    """
    hits = find_hits(run, metric, target, sign)
    if run.status == "diverged" or not hits[-1:].any():
        return None
    return {name: column[hits.argmax()].item() for name, column in curve(run, metric).items()}


def find_hits(run: Run, metric: str, target: float, sign: int) -> Any:
    """Return for each value of a metric's :func:`curve` whether it meets a target."""
    records = curve(run, metric)
    values = records[metric] if run.training else read_error(records, metric)
    return (sign * values <= sign * target) & np.isfinite(values)


def to_json(value: Any) -> Any:
    """Return the value for JSON, with NaN and infinity as strings."""
    if isinstance(value, Mapping):
        return {name: to_json(part) for name, part in value.items()}
    if isinstance(value, np.ndarray) and value.ndim > 1 and value.dtype.kind in "biufc":
        return _encode_array(value)
    if isinstance(value, np.ndarray):
        return [to_json(part) for part in value.tolist()]
    if isinstance(value, float) and not math.isfinite(value):
        return {"float": repr(value)}
    return value


def _encode_array(x: np.ndarray[Any, Any]) -> dict[str, Any]:
    data = base64.b64encode(x.tobytes()).decode()
    return {"dtype": x.dtype.str, "shape": list(x.shape), "base64": data}


_STORED_TYPES: dict[str, Any] = {
    **dict.fromkeys((*KEYS, "status", "error", "output", "directory"), str),
    **dict.fromkeys(("settings", "across"), Mapping),
    **dict.fromkeys(("reached", "records", "stop"), Mapping | None),
    "seed": int,
    "rate": int | float,
    "length": int | None,
    "x": np.ndarray | StoredIterates | None,
}


def check_stored(stored: Mapping[str, Any]) -> None:
    """Raise a ``TypeError`` that names the first field of a loaded run that is damaged."""
    for name, kind in _STORED_TYPES.items():
        if name in stored and not isinstance(stored[name], kind):
            raise TypeError(f"a run's {name!r} is {stored[name]!r:.40}")
    for name, ndim in (("records", 1), ("reached", 0), ("stop", 0)):
        for column, values in (stored.get(name) or {}).items():
            is_array = name == "records" and column not in KNOWN and np.ndim(values) > 2
            if (
                not (is_array or np.ndim(values) == ndim)
                or np.asarray(values).dtype.kind not in "biuf"
            ):
                raise TypeError(f"{column!r} in a run's {name!r} has other values than numbers")


def from_json(value: Any) -> Any:
    """Return what :func:`to_json` was given."""
    if isinstance(value, dict):
        if set(value) == {"float"}:
            return float(value["float"])
        if set(value) == {"dtype", "shape", "base64"}:
            flat = np.frombuffer(base64.b64decode(value["base64"]), value["dtype"])
            return flat.reshape(value["shape"]).copy()
        return {name: from_json(part) for name, part in value.items()}
    if isinstance(value, list):
        is_flat = {dict, list}.isdisjoint(map(type, value))
        return np.array(value if is_flat else [from_json(part) for part in value])
    return value


def list_failures(runs: Sequence[Run]) -> Iterator[str]:
    """Yield a note for the diverged runs, and one for each error."""
    failed = (run for run in runs if run.error or run.status == "diverged")
    for (status, error), group in group_by(failed, lambda run: (run.status, run.error)).items():
        names = [f"({label(run)})" for run in group]
        yield f"{status.capitalize()}: {listing(names, most=4)}{f': {error}' if error else '.'}"
