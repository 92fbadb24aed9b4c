"""A run of a study that is yet to be made, and the form of its outcome."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from dectool._studies._retimed_runs import Retiming
from dectool.comparison._run import Run

Outcome = Mapping[str, Any]
"""Numbers, text, arrays and dicts of them. "inputs" has the ``digest`` of files by path."""
Stored = Outcome | str | None
"""A stored outcome, why it cannot be used, or ``None`` if there is none."""


class Group(NamedTuple):
    """Trials that are faster together; their jobs need no directory.

    Attributes:
        key: What they have in common.
        run: Takes some of their jobs by number, with their directories bound, and a function that
            claims a number. It yields each number that it could claim, with the job's outcome.
    """

    key: Hashable
    run: Callable[[Mapping[int, Any], Callable[[int], bool]], Iterator[tuple[int, Outcome]]]


class Trial(NamedTuple):
    """A run that is yet to be made.

    Attributes:
        run: Its names.
        job: Takes the run's directory, or ``None`` if nothing is stored. The code and the
            values that it refers to are the key under which its outcome is stored.
        detail: What tells it from other runs with the same names, for the name of its directory.
        retiming: Set if it may be timed from another run's log. It is then not stored itself.
        group: Set if it may run together with others.
        measure_model: Set for a training run: a job that returns its model's "bytes" and "shapes".
        optima: The result of ``hash_optima`` for a solve that is stored.
        cached: The hashes of the results that the user's caches hold, by name, and the names of
            those that no stored run has computed; see ``_cached_results.py``.
        given_results: In ``compare``, the hash of the cached results that no run has computed.
        shared: Large parts of the job that other trials have too, and that are hashed only once.
    """

    run: Run
    job: Callable[[Path | None], Outcome]
    detail: str = ""
    retiming: Retiming | None = None
    group: Group | None = None
    measure_model: Callable[[Path | None], Outcome] | None = None
    optima: str = ""
    cached: tuple[Mapping[str, str], Sequence[str]] = ({}, ())
    given_results: str = ""
    shared: Sequence[Any] = ()
