"""The runs of :func:`dectool.study`: calls of the user's function, which returns a history."""

from __future__ import annotations

import inspect
import random
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import FunctionType
from typing import Any

import numpy as np

from dectool._display._progress import hide_progress
from dectool._history_columns import KEYS
from dectool._solve._inputs import Sources, collect_sources
from dectool._solve.arguments._device import DeviceError
from dectool._studies._cached_files import follow_cached_files
from dectool._studies._cached_results import (
    Kept,
    describe_conflict,
    find_conflict,
    follow_caches,
    use_kept_results,
)
from dectool._studies._execution import Execution
from dectool._studies._grids import Method, Setting
from dectool._studies._solves import (
    describe_sources,
    record_warnings,
    run_solves,
    summarize,
)
from dectool._studies._storage import CACHED, DOUBT, hash_optima, load_iterates
from dectool._studies._trial import Outcome, Trial
from dectool._user_code._annotations import read_signature
from dectool._user_code._code import is_user_module
from dectool._user_code.hashing._fingerprint import Variable, list_own_parts
from dectool._user_code.hashing._hashing import Hasher, Unkeyed, list_closure
from dectool._utils._grouping import group_by
from dectool.backends._jobs._manifest import find_used, name_variables
from dectool.communicator import seeded_process
from dectool.comparison import Comparison, Run, _run
from dectool.errors import ArgumentTypeError, BackendError, DectoolError
from dectool.history import History
from dectool.topology._study_seed import use_study_seeds

_SAMPLED = 10_000
"""Number of an array's elements that are compared before and after a run."""
_WATCHED = ("builtins", "collections", "functools", "itertools", "types", "argparse", "numpy")
"""Packages whose objects change only if the user changes them; others fill caches."""
_NOTHING_KEPT = Unkeyed(Kept({}))


def run_experiment(
    experiment: Callable[..., History],
    methods: Sequence[Method],
    columns: Sequence[Setting],
    seeds: Sequence[int],
    execution: Execution,
) -> Comparison:
    """Call a function with every combination; see :func:`dectool.study`."""
    # In one process and without storage, a study is the user's own loop, whatever that changes.
    is_loop = execution.processes == 1 and not execution.directory
    is_stored = execution.directory is not None
    if not is_loop:
        execution = replace(execution, joins_job=None)
    settings = [
        (method, column, tuned) for method in methods for column in columns for tuned in method.grid
    ]
    firsts = [_bind(experiment, one, 0, a.values | b.values) for one, a, b in settings]
    errors = []

    def list_trials(kept_by_setting: Sequence[Kept]) -> Iterator[Trial]:
        run_call = _run_call if is_loop else _run_watched
        pairs = zip(firsts, kept_by_setting, strict=True)
        for (method, column, tuned), (first, kept) in zip(settings, pairs, strict=True):
            names = Run(method.name, "", "", "", 0, "", settings=tuned.labels, across=column.labels)
            optima = hash_optima(first) if is_stored else ""
            options: dict[str, Any] = {"kept": Unkeyed(kept)} if kept.results else {}
            cached = kept.list_hashes(), kept.list_given()
            for seed in seeds:
                call = _bind(experiment, method, seed, column.values | tuned.values)
                job = partial(run_call, call, seed, **options)
                yield Trial(replace(names, seed=seed), job, optima=optima, cached=cached)

    def refuse(run: Run, error: Exception) -> Run:
        error.add_note(f"in the run ({_run.label(run)})")
        if not isinstance(error, DectoolError) or isinstance(error, BackendError | DeviceError):
            raise error
        errors.append(error)
        return replace(run, status="refused", error=str(error))

    def conclude(runs: list[Run], warned: list[str], noted: dict[str, Any]) -> Comparison:
        name = getattr(getattr(experiment, "func", experiment), "__name__", "an experiment")
        about = {"problem": name, "across": [*columns[0].labels], **noted}
        about["assumptions"] = [f"Warning: {text}." for text in warned]
        return Comparison(load_iterates(_unify_names(runs)), about)

    parts = {"experiment": experiment, "tune": methods, "across": columns}
    with follow_caches(
        firsts,
        is_stored=is_stored,
        is_loop=is_loop,
        variables=lambda: _list_variables(firsts).values(),
    ) as kept:
        comparison = run_solves(execution, [*list_trials(kept)], parts, conclude, refuse)
    if errors and all(run.status == "refused" for run in comparison.runs):
        raise errors[0]
    return comparison


def _bind(
    experiment: Callable[..., History], method: Method, seed: int, values: Mapping[str, Any]
) -> Callable[[], History]:
    """Return the call of one run: by name, or with method and seed as the first arguments."""
    signature = read_signature(experiment)
    kinds = {name: parameter.kind for name, parameter in signature.parameters.items()}
    named = dict(sorted(values.items()))  # the order of a grid's names changes no key
    unnamed = []
    for name, value in (("method", method.value), ("seed", seed)):
        is_keyword = kinds.get(name) not in (None, inspect.Parameter.POSITIONAL_ONLY)
        places = [kind for kind in kinds.values() if kind < inspect.Parameter.KEYWORD_ONLY]
        if is_keyword or "method" in named or not places:
            named[name] = value
        else:
            unnamed.append(value)
    try:
        signature.bind(*unnamed, **named)
    except TypeError as error:
        raise ArgumentTypeError(
            f"experiment cannot be called for {method.name} with "
            f"({', '.join(['method', 'seed', *values])}): {error}. Give it these parameters, and a "
            "default for each that only some methods tune"
        ) from None
    return partial(experiment, *unnamed, **named)


def _run_call(
    call: Callable[[], History], seed: int, place: Path | None, kept: Unkeyed = _NOTHING_KEPT
) -> Outcome:
    """Return the outcome of one call."""
    sources = Sources(is_keyed=False, is_stored=place is not None)
    with (
        seeded_process(seed, 0),
        use_study_seeds([seed]),
        hide_progress(),
        record_warnings() as warned,
        use_kept_results(call, kept.value, is_stored=sources.is_stored) as cached,
        follow_cached_files(call, sources.inputs) if sources.is_stored else nullcontext(),
        collect_sources(sources),
    ):
        history: Any = call()
    if not isinstance(history, History):
        raise ArgumentTypeError(
            f"experiment returned {history!r:.60}; it must return the History of dectool.solve"
        )
    if function := find_conflict(cached, kept.value.list_hashes()):
        warned.append(describe_conflict(function))
    about = history.about
    network, compute = (about.get(name, "None") for name in ("network", "compute"))
    return {
        **summarize(history, about.get("stop", {}), warned),
        **describe_sources(sources),
        "topology": about.get("topology", ""),
        "network": "ideal" if network == "None" else network,
        "compute": "none" if compute == "None" else compute,
        "stop": about.get("stop"),
        "x": history.x if history._has_state else history.mean[None],
        **({CACHED: cached} if cached else {}),
    }


def _run_watched(
    call: Callable[[], History], seed: int, place: Path | None, kept: Unkeyed = _NOTHING_KEPT
) -> Outcome:
    """Return the outcome of one call, which must leave the variables that it uses as they are."""
    before = _hash_variables(call)
    outcome = _run_call(call, seed, place, kept)
    after = _hash_variables(call)
    if not (changed := [name for name in before if after.get(name, before[name]) != before[name]]):
        return outcome
    doubt = (
        f"experiment changes {name_variables(changed)}, so a run may depend on those before it in "
        "its process, and the runs are not stored. Create a generator from the seed inside the "
        "function, restore a setting before returning, and cache with functools.cache"
    )
    return {**outcome, DOUBT: doubt}


def _list_variables(code: Any) -> dict[Variable, Any]:
    """Return the globals and the variables of closures that some code uses."""
    used = find_used(code)
    values = dict(used.variables)
    for function in used.functions:
        values |= {("__main__", name): value for name, value in list_closure(function)}
    return values


def _hash_variables(call: Callable[[], History]) -> dict[Variable, bytes]:
    hashes = {}
    for name, value in _list_variables(call).items():
        with suppress(Exception):  # a check must not fail the run
            hashes[name] = Hasher(_list_watched_parts, None).digest(value)
    return hashes


def _list_watched_parts(value: Any) -> Iterator[Any]:
    module = type(value).__module__
    is_watched = module.partition(".")[0] in _WATCHED or is_user_module(module)
    if isinstance(value, np.ndarray):
        yield value.flat[:: 1 + value.size // _SAMPLED].tobytes()
    elif isinstance(value, FunctionType):
        yield value.__code__
    elif is_watched or isinstance(value, type | random.Random):
        yield from list_own_parts(value)


def _unify_names(runs: Sequence[Run]) -> list[Run]:
    """Give the runs of a method in a column one topology, network and compute model by name.

    These may depend on the seed or on a tuned value, which must not split the runs into groups.
    """
    unified = []
    for cell in group_by(runs, lambda run: (run.algorithm, *run.across.items())).values():
        names: dict[str, Any] = {}
        for field in KEYS[1:]:
            known = {getattr(run, field) for run in cell if run.records} or {"unknown"}
            names[field] = known.pop() if len(known) == 1 else "various"
        unified += [_run.amend(run, **names) for run in cell]
    return unified
