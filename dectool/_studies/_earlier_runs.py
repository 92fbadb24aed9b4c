"""Finds the runs that versions 0.3 and 0.4 have stored, for a user who reuses old runs.

Their keys are hashes of the version and the job, with functions by their bytecode and objects by
the order of their fields.
"""

from __future__ import annotations

import dataclasses
import itertools
import json
import os
from collections.abc import Callable, Container, Iterator, Mapping
from contextlib import suppress
from functools import partial
from types import CodeType, FunctionType
from typing import TYPE_CHECKING, Any, cast, final

import numpy as np

from dectool._user_code._code import names_in
from dectool._user_code.hashing._fingerprint import fingerprint
from dectool._user_code.hashing._hashing import (
    Hasher,
    is_users,
    list_contents,
    list_revision,
    list_state,
)
from dectool._utils._fields import list_fields
from dectool._utils._origin import is_dectool
from dectool.comparison._run import Run

if TYPE_CHECKING:
    from dectool._studies._execution import Execution
    from dectool._studies._trial import Outcome, Trial

_SOLVE = {
    "0.4": (
        "aef94711ea268f04507457074408f2f1a4c6a6486119f70eead24a17b261ffea",
        "d93739d8282bfcc70196feca24fbb4c2ffcb81f416fc8364c9458ed53fd7923f",
        "d500ff8f516e60962ee9e5109c8f67b10c0b3badb9583d81fc44fde8cee123b2",
        "f578aa2d66d0ac8b1a409c4129e7ac37f58f3f3c2877a629e88c82a8c5775d19",
    ),
    "0.3": (
        "e3b8d4f943832161dc354e4b43aa94a734887d528418ee590bcc8ab001150586",
        "091cb7166b469fe54bd958e08d76a7bb5568afc74205aa80f117dcc57b72c123",
        "c54304c9ee0bccab4648fa687cbaa98eed7a190385c689baeedfe6eb8bb45df4",
        "ccb64bc186b5f60148279ccf2ae1785eddda11c6561d14a2409ff03e1ab0f863",
    ),
}
"""The hash of the function that ran an algorithm, for each bytecode of Python 3.11 to 3.14."""

_TOLERANCE = {"gap": 1e-6}
"""The default of both versions."""

_BOOKKEEPING = ("__doc__", "__firstlineno__", "__slotnames__", "__dataclass_fields__", "_abc_impl")


def fingerprint_earlier(value: Any) -> str:
    """Return the hash that version 0.4 has for a value, without a root for its paths."""
    return Hasher(partial(_list_parts, "0.4"), None).digest(value).hex()


@final
class EarlierRuns:
    """Matches jobs with the runs of versions 0.3 and 0.4.

    Args:
        execution: Starts a training run to measure its model.
        models: The measurements of the study so far, to which it adds.
    """

    def __init__(self, execution: Execution, models: dict[str, Outcome]) -> None:
        self._execution = dataclasses.replace(execution, progress=False, directory=None)
        self._models = models

    def match(self, job: Callable[..., Any], keys: Container[str]) -> str | None:
        """Return which of some keys, of 12 digits, is that of a job."""
        if not isinstance(job, partial):
            return None
        for version, root in (("0.4", os.getcwd()), ("0.3", None)):
            hasher = Hasher(partial(_list_parts, version), root)
            for earlier in _list_forms(job, version, hasher):
                if (key := hasher.digest((f"{version}.0", earlier)).hex()[:12]) in keys:
                    return key
        return None

    def update(self, trial: Trial, outcome: Outcome) -> Outcome:
        """Return a stored outcome with the entries that this version has."""
        job = cast("partial[Any]", trial.job)  # no other has a match
        if _is_solve(job):
            return _update_solve(outcome, tolerance=job.args[-2])
        if "logs" not in outcome or not (model := self._measure_model(job, trial)):
            return outcome
        facts = {"shapes": json.loads(model["shapes"]), "model_bytes": model["bytes"]}
        return {**outcome, "facts": json.dumps(facts)}

    def _measure_model(self, job: partial[Any], trial: Trial) -> Outcome:
        """Return the "bytes" and "shapes" of a model from the start of a run, or nothing."""
        from dectool._studies._trial import Trial

        assert trial.measure_model is not None
        _, values, _ = job.args
        key = fingerprint({name: value for name, value in values.items() if name != "seed"})
        if key not in self._models:
            self._models[key] = {}

            def finish(run: Run, outcome: Outcome) -> Run:
                self._models[key] = outcome
                return run

            run = Run("model size", "", "", "", 0, "", training=True)
            start = Trial(run, trial.measure_model)
            self._execution.run([start], finish, {"train": job.func}, lambda run, error: run)
        return self._models[key]


def _is_solve(job: partial[Any]) -> bool:
    return bool(job.args) and isinstance(job.args[0], Run)


def _list_forms(job: partial[Any], version: str, hasher: Hasher) -> Iterator[partial[Any]]:
    """Yield the jobs that a version may have had in place of one."""
    if not _is_solve(job):
        yield job
        return
    *solved, tolerance, options = job.args
    options = {name: value for name, value in options.items() if name != "sampler"}
    for text, limits in itertools.product(_SOLVE[version], (tolerance, _TOLERANCE)):

        def solve(*arguments: Any) -> None:
            """Stand for the function, of which only the hash is known."""

        hasher.known[id(solve)] = solve, bytes.fromhex(text)
        yield partial(solve, *solved, limits, options)


def _update_solve(outcome: Outcome, tolerance: Mapping[str, float]) -> Outcome:
    """Return an outcome with all of today's columns, and the first record within a tolerance."""
    records = dict(outcome["records"])
    records.setdefault("gradients", np.full(len(records["step"]), np.nan))
    is_within = [records[name] <= limit for name, limit in tolerance.items()]
    hits: Any = np.flatnonzero(np.all(is_within, axis=0)) if tolerance else []
    reached = None
    if len(hits):
        reached = {name: column[hits[0]].item() for name, column in records.items()}
    return {**outcome, "records": records, "reached": reached}


def _list_parts(version: str, value: Any) -> Iterator[Any]:
    """Yield what determines a value in a version's keys."""
    kind = type(value)
    own_name = kind.__qualname__ if is_dectool(kind.__module__) else ""
    yield kind.__qualname__
    if (contents := list_contents(value)) is not None:
        yield from contents
    elif isinstance(value, (CodeType, FunctionType, type)):
        yield from _list_code(value)
    elif own_name and dataclasses.is_dataclass(value):
        yield from list_revision(kind)
        yield from (getattr(value, field.name) for field in list_fields(value) if field.init)
    elif own_name == "_FromFile":
        key = Hasher(partial(_list_parts, version), None).digest(value.__wrapped__).hex()
        yield from (kind, (value.__reduce__()[1][0], key), None, [], [])
    else:
        yield kind
        for part in list_state(value):
            if version == "0.3" and own_name and type(part) is dict:
                yield {name: item for name, item in part.items() if name != "_shard_sizes"}
            else:
                yield part


def _list_code(value: Any) -> Iterator[Any]:
    if isinstance(value, CodeType):
        yield from (value.co_code, value.co_consts, value.co_names, value.co_varnames)
    elif isinstance(value, type):
        yield value.__qualname__
        if is_users(value):
            yield value.__bases__
            yield {name: item for name, item in vars(value).items() if name not in _BOOKKEEPING}
    else:
        yield from (value.__qualname__, value.__code__, value.__defaults__, value.__kwdefaults__)
        for cell in value.__closure__ or ():
            with suppress(ValueError):  # it is empty
                yield cell.cell_contents
        if is_users(value):
            names = names_in(value.__code__)
            yield {name: value.__globals__[name] for name in names if name in value.__globals__}
