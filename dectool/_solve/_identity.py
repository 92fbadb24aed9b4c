"""The identity of a run, which its history stores and a resume compares.

Every history has probes of its graphs and shards, which tolerate rounding, and the keys of its
algorithm, regularizer and channel. A checkpoint has the keys of all parts: those of their variables
from before the run, without the ones that the run has changed itself. What either side lacks is not
compared.
"""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Collection, Mapping
from contextlib import suppress
from functools import cached_property
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, final

import numpy as np

from dectool._runtime._seeded_schedule import _SeededSteps
from dectool._solve._signatures import differ
from dectool._solve._variable_keys import (
    EMPTY,
    hash_variables,
    list_edited,
    list_unread,
)
from dectool._user_code._file_searches import SEPARATOR
from dectool._user_code._files import has_changed, is_data_file
from dectool._user_code._unread_variables import Uses
from dectool._utils._origin import is_builtin
from dectool.problems import Network, Problem

if TYPE_CHECKING:
    from dectool._solve._options import Options
    from dectool.history import History
    from dectool.topology import Schedule
from dectool.topology.schedules._links import find_links

METRIC = "metric "
"""How the name of a metric's part begins."""
RECORDS = "what is recorded"
"""The part with the options that change no iterate."""
ORDER = "the order of its samples"
"""The probe of a problem's minibatches."""
DEFINING = ("problem", "regularizer", ORDER, "topology", "channel")
"""The parts that a resumed run must share with its history."""
_OF_STEPS = ("algorithm", "network", "compute", "ranks_per_node")
"""The parts that may change only if steps remain."""
_GRAPHS = 32
"""Longest period of a schedule that counts by its graphs."""


@final
class Identity:
    """The keys of a run's parts; create it before the user's code runs.

    Args:
        parts: The result of :func:`list_parts`; without a checkpoint, of :func:`list_small_parts`.

    Attributes:
        mixed: The parts that have differed at a resume, so that no single call gives this run.
        probes: Those of the "topology" and of the "problem", as far as they are known.
        certain: The differences from a stored identity that rounding or a path cannot explain.
    """

    def __init__(self, parts: dict[str, Any]) -> None:
        self._parts = parts
        self._widens_x0 = parts.get("x0") is not None
        self._weights: list[Any] = []
        source = parts["problem"]._source if "problem" in parts else None
        if isinstance(source, Network):  # its initial weights are x0, and no part of the problem
            trained = [one for one in source._copies._model.parameters() if one.requires_grad]
            self._weights = [source._copies.start, *trained]
            if parts["x0"] is None:
                self._parts["x0"] = source._copies.start.copy()
        self._keys = {name: self._hash(name) for name in self._parts}
        self._coarse = {
            name: hash_variables(self._describe_part(name), self._weights, is_coarse=True)
            for name in (*DEFINING, *_OF_STEPS)
            if name in parts
        }
        self.probes: dict[str, list[Any]] = {}
        self.certain: set[str] = set()
        self._files: dict[str, str] = {}
        self._writes = 0
        self.mixed: set[str] = set()

    def __getstate__(self) -> dict[str, Any]:
        """Return the keys alone; another process cannot tell which empty containers are logs."""
        self._drop_own_changes()
        empty = (EMPTY, hash_variables([])[""])
        keys = {
            name: {path: key for path, key in own.items() if key not in empty}
            for name, own in self._keys.items()
        }
        return {**vars(self), "_parts": {}, "_weights": [], "_keys": keys}

    def _describe_part(self, name: str) -> Any:
        part = self._parts[name]
        if name == "x0" and self._widens_x0:
            with suppress(Exception):  # the check of x0 reports it
                return np.asarray(part, np.float64)
        return _describe_algorithm(part) if name == "algorithm" else part

    def _hash(self, name: str) -> dict[str, str]:
        return hash_variables(self._describe_part(name), self._weights)

    def _drop_own_changes(self) -> None:
        for name in self._parts:
            if keys := self._keys[name]:
                now = self._hash(name)
                self._keys[name] = {path: key for path, key in keys.items() if now.get(path) == key}

    def continue_from(
        self, stored: Mapping[str, Any], *, has_x0: bool, schedules: Collection[str]
    ) -> dict[str, str]:
        """Return the parts that differ from a stored identity, each with a variable or a file.

        Without ``has_x0``, the call cannot name the initial point. Its key stays the stored one.
        The hyperparameters in ``schedules`` may differ.
        """
        self._drop_own_changes()
        if not has_x0:
            self._parts.pop("x0", None)
            self._keys["x0"] = stored["keys"].get("x0", {})
        self.mixed = {*stored["mixed"]}
        differences = {}
        for name, keys in self._keys.items():
            edited = list_edited(stored["keys"].get(name, {}), keys)
            if name == "algorithm":
                edited = [path for path in edited if path[1:].partition("/")[0] not in schedules]
            if edited:
                unread = list_unread(self._describe_part(name), Uses(self._parts[name]))
                edited = [path for path in edited if path not in unread]
            if edited and name in self._coarse and (certain := self._confirm(stored, name, edited)):
                edited = certain
                self.certain.add(name)
            if edited:
                differences[name] = edited[0].rpartition("/")[2].partition("#")[0]
        for name, now in self.probes.items():
            before = stored.get("probes", {}).get(name, [])[: len(now)]  # of fewer steps, perhaps
            if differ(np.array(before), np.array(now[: len(before)])):
                differences.setdefault(name, "")
                self.certain.add(name)
        for path, known in stored["files"].items():
            with suppress(OSError):
                if os.path.exists(path) and has_changed(path, known):
                    differences["problem"] = f"the file {path}"
                    self.certain.add("problem")
                else:
                    self._files[path] = known
        return differences

    def _confirm(self, stored: Mapping[str, Any], name: str, edited: list[str]) -> list[str]:
        """Return the edited paths whose coarse keys differ too; all for version 0.11 or earlier."""
        if "coarse" not in stored:
            return edited
        coarse = list_edited(stored["coarse"].get(name, {}), self._coarse[name])
        if name not in DEFINING:  # no probe covers the other entries of a large array
            coarse += [path.partition("#array")[0] for path in edited if "#array" in path]
        # A large array has its own exact key, and the coarse one of its variable.
        return [path for path in edited if path.partition("#array")[0] in coarse]

    def describe(self, files: Mapping[str, str], *, is_last: bool) -> dict[str, Any]:
        """Return what a history stores, given the digests of the files that the run has read."""
        self._writes += 1
        if is_last or self._writes in (1, 10, 100):  # most code shows early what it changes
            self._drop_own_changes()
        # A listed folder may gain the checkpoint itself; the objective reveals new data there.
        # It also decides whether another value of a variable, such as a host's path, matters.
        paths = [path for path in files if is_data_file(path) and SEPARATOR not in path]
        files = self._files | {path: files[path] for path in paths}
        return {
            "keys": dict(self._keys),
            "coarse": self._coarse,
            "probes": self.probes,
            "files": files,
            "mixed": sorted(self.mixed),
        }


def has_all_keys(history: History) -> bool:
    """Return whether a history has the keys of all parts, as a checkpoint does."""
    return history._identity is not None and "problem" in history._identity["keys"]


def list_small_parts(algorithm: Any, problem: Problem, options: Options) -> dict[str, Any]:
    """Return the parts that have no data, so that every run can afford their keys."""
    parts = {"algorithm": algorithm, "regularizer": problem.regularizer, "channel": options.channel}
    return {name: part for name, part in parts.items() if part is not None}


def list_parts(
    algorithm: Any,
    problem: Problem,
    schedule: Schedule,
    metrics: Mapping[str, Any],
    options: Options,
    backend: str,
) -> dict[str, Any]:
    """Return what decides a run, apart from the plain values in ``history.about``."""
    parts = {
        **list_small_parts(algorithm, problem, options),
        "problem": problem,
        "topology": _describe_schedule(schedule),
        "x0": options.x0,
        "channel": options.channel,
        RECORDS: (options.pick("stop", "record_every", "optimum"), sorted(metrics)),
    }
    if backend not in ("mpi", "elastic"):  # real processes need no models
        parts |= options.pick("network", "compute", "ranks_per_node")
    return parts | {METRIC + name: metric for name, metric in metrics.items()}


def _describe_schedule(schedule: Schedule) -> Any:
    """Return the graphs of a short period, or else the code that makes them."""
    if (links := find_links(schedule)) is not None:
        return links
    if isinstance(schedule._make, _SeededSteps):
        return schedule.period, schedule._make._make
    if schedule.period is not None and schedule.period <= _GRAPHS:
        return [schedule.at(k) for k in range(schedule.period)]
    return schedule


def _describe_algorithm(algorithm: Any) -> Any:
    """Return the class and the attributes, without the numbers that ``history.about`` has."""
    kind = type(algorithm)
    attributes = {
        name: value
        for name, value in vars(algorithm).items()
        if not isinstance(getattr(kind, name, None), cached_property)
    }
    parameters = algorithm.parameters()
    if not is_builtin(kind):  # its parameters() may leave out fields that do not matter
        for field in dataclasses.fields(algorithm):
            if field.name not in parameters:
                attributes.pop(field.name, None)
    for name, value in parameters.items():
        if isinstance(value, int | float | np.number) and not isinstance(value, bool):
            attributes[name] = "a number"
    return kind, SimpleNamespace(**attributes)
