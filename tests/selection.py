"""A pytest plugin that names cases, deselects what cannot run here, and samples the rest."""

from __future__ import annotations

import doctest
import functools
import os
import random
import re
import shutil
import zlib
from collections import Counter, defaultdict
from collections.abc import Sequence
from importlib import metadata

import pytest

TURNS = 10
"""A run has one of this many consecutive cases marked ``rotating``."""

SLOW_DOCTESTS = ("dectool/algorithms/", "dectool/theory/claims/")
"""Their examples solve problems, and take two thirds of the time of all doctests."""

_tiers_by_file: dict[str, set[str]] = defaultdict(set)
"""The tiers in which each collected file has tests, whether they run or not."""


def has_gpu() -> bool:
    try:
        import cupy
        import torch

        cupy.cuda.runtime.getDeviceCount()
        return torch.cuda.is_available()
    except Exception:  # of an import, or of a missing driver
        return False


def has_cuda_build() -> bool:
    """Return whether this is the environment of ``make test-cuda``."""
    needed = ("nvidia-nccl-cu13", "nvidia-cuda-crt", "nvidia-cuda-cccl", "torchvision")
    return all(any(metadata.distributions(name=name)) for name in needed)


def has_large_memory() -> bool:
    return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") >= 14 << 30


REQUIREMENTS = {
    "cuda_build": has_cuda_build,
    "etcd": lambda: shutil.which("etcd"),
    "gpu": has_gpu,
    "large": has_large_memory,
    "slurm": lambda: shutil.which("slurmctld") and shutil.which("munged") and os.geteuid() == 0,
}
"""By marker, whether this machine can run its tests."""


@functools.cache
def unavailable() -> list[str]:
    return [marker for marker, is_met in REQUIREMENTS.items() if not is_met()]


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--sample",
        default="all",
        metavar="SEED",
        help="run only some cases of tests marked 'sample' or 'rotating', chosen by this "
        "number or commit hash (default: all)",
    )


def pytest_configure(config: pytest.Config) -> None:
    seed = config.getoption("sample")
    if not re.fullmatch("all|[0-9a-fA-F]+", seed):
        raise pytest.UsageError(f"--sample={seed} must be 'all', a number or a commit's hash")
    # pytest-xdist would run no test at all, with the status of an empty selection.
    for argument in config.args:
        if not (config.invocation_params.dir / argument.partition("::")[0]).exists():
            raise pytest.UsageError(f"file or directory not found: {argument}")


def pytest_make_parametrize_id(val: object, argname: str) -> str | None:
    """Name a long text, a file's contents or a path after its parameter; pytest numbers them.

    Such values may contain the time or the directory, and all workers must collect the same ids.
    """
    text = val.pattern if isinstance(val, re.Pattern) else val
    if isinstance(text, bytes):
        text = text.decode("latin-1")
    if isinstance(text, str) and (len(text) > 40 or not text.isprintable() or os.path.isabs(text)):
        return argname
    return None


def abbreviate(value: object) -> str:
    """Return the start of a value's text, for ``ids=``; pytest numbers those that are equal."""
    return getattr(value, "__name__", str(value))[:32]


def pytest_itemcollected(item: pytest.Item) -> None:
    if item.nodeid.startswith(SLOW_DOCTESTS):
        item.add_marker(pytest.mark.slow)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    if (seed := terminalreporter.config.getoption("sample")) != "all":
        terminalreporter.line(f"sampled with SAMPLE={seed}; SAMPLE=all runs every case")
    if unavailable():
        terminalreporter.line(f"not on this machine, so deselected: {', '.join(unavailable())}")


def pytest_deselected(items: Sequence[pytest.Item]) -> None:
    for item in items:
        if isinstance(item, pytest.Item):
            _tiers_by_file[name_file(item)].add(name_tier(item))


@pytest.hookimpl(trylast=True)  # after -m and -k
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    seed = config.getoption("sample")
    named = {arg.rpartition("::")[2] for arg in config.args if "::" in arg}
    dropped = set()
    drawn = []
    for item in items:
        missing = [marker for marker in unavailable() if item.get_closest_marker(marker)]
        if item.name in named or name_function(item) in named:
            if missing:
                item.add_marker(pytest.mark.skip(reason=f"needs {missing[0]}"))
        elif missing or is_display_only(item):
            dropped.add(item)
        elif seed != "all":
            drawn.append(item)
    if drawn:
        dropped |= find_unsampled(drawn, seed)
        sampled = [item for item in drawn if item not in dropped]
        dropped |= find_out_of_turn(drawn, seed)
        label_for_budgets(config, sampled, dropped)
    if dropped:
        config.hook.pytest_deselected(items=[item for item in items if item in dropped])
        items[:] = [item for item in items if item not in dropped]


def name_function(item: pytest.Item) -> str:
    return item.name.partition("[")[0]


def name_file(item: pytest.Item) -> str:
    """Return the path of a test's file; all doctests count as the file ``dectool``."""
    return "dectool" if isinstance(item, pytest.DoctestItem) else item.nodeid.partition("::")[0]


def name_tier(item: pytest.Item) -> str:
    tier = next((name for name in ("timed", "slow") if item.get_closest_marker(name)), "fast")
    return f"{tier}-rotating" if item.get_closest_marker("rotating") else tier


def find_unsampled(items: Sequence[pytest.Item], seed: str) -> set[pytest.Item]:
    """Return the cases of tests marked ``sample`` that a seed does not draw."""
    matrices = defaultdict(list)
    for item in items:
        if item.get_closest_marker("sample") and hasattr(item, "callspec"):
            matrices[item.path, name_function(item)].append(item)
    unsampled = set()
    for (path, function), cases in matrices.items():
        # One generator per function: a new test does not change the samples of the others.
        rng = random.Random(f"{seed} {path.name} {function}")
        values = [case.callspec.params for case in cases]
        marker = cases[0].get_closest_marker("sample")
        kept = choose_cases(values, rng, *marker.args, **marker.kwargs)
        unsampled.update(case for index, case in enumerate(cases) if index not in kept)
    return unsampled


def find_out_of_turn(items: Sequence[pytest.Item], seed: str) -> set[pytest.Item]:
    """Return the cases marked ``rotating`` that belong to the turns of other seeds.

    The cases of a file take turns in order. Neighbors cost about the same, so all turns do too,
    which independent draws would not ensure. A sampled test takes one turn with all its cases.
    """
    turn = int(seed, 10 if seed.isdecimal() else 16) % TURNS
    positions: dict[str, dict[str, int]] = defaultdict(dict)
    out_of_turn = set()
    for item in items:
        if item.get_closest_marker("rotating"):
            file = name_file(item)
            unit = (
                item.nodeid.partition("[")[0] if item.get_closest_marker("sample") else item.nodeid
            )
            position = positions[file].setdefault(unit, len(positions[file]))
            if (zlib.crc32(file.encode()) + position) % TURNS != turn:
                out_of_turn.add(item)
    return out_of_turn


def label_for_budgets(
    config: pytest.Config, items: Sequence[pytest.Item], out_of_turn: set[pytest.Item]
) -> None:
    """Add what ``tests/durations.py`` reads to the report of each case that CI would run too.

    The weights turn the durations of a file's rotating cases into an estimate for the mean turn.
    """
    groups = defaultdict(list)
    for item in items:
        _tiers_by_file[name_file(item)].add(name_tier(item))
        # A part of a file would be recorded as all of it.
        is_whole = not config.option.keyword and (
            name_file(item) != "dectool" or "dectool" in config.args
        )
        if is_whole and not (
            item.get_closest_marker("nightly") or item.get_closest_marker("large")
        ):
            groups[name_file(item), name_tier(item)].append(item)
    for (file, tier), cases in groups.items():
        running = [case for case in cases if case not in out_of_turn]
        for case in running:
            weight = len(cases) / len(running) / TURNS if tier.endswith("rotating") else 1.0
            case.user_properties += [("file", file), ("tier", tier), ("weight", weight)]
            case.user_properties.append(("tiers", " ".join(sorted(_tiers_by_file[file]))))


def is_display_only(item: pytest.Item) -> bool:
    """Return whether the item is a doctest with +SKIP on every example."""
    return isinstance(item, pytest.DoctestItem) and all(
        example.options.get(doctest.SKIP) for example in item.dtest.examples
    )


def choose_cases(
    cases: Sequence[dict[str, object]], rng: random.Random, count: int | None = None
) -> set[int]:
    """Return the indices of a sample that uses each parameter's values about equally often.

    Args:
        cases: The parameters of each case, by name.
        rng: Breaks ties.
        count: Size of the sample; default: until every value of every parameter has occurred.
    """
    # By identity, since values may be arrays; the cases of a product share their objects.
    values = [[(name, id(value)) for name, value in case.items()] for case in cases]
    uses = Counter({value: 0 for case in values for value in case})
    left = rng.sample(range(len(cases)), len(cases))
    kept: set[int] = set()
    while left and (0 in uses.values() if count is None else len(kept) < max(count, 1)):
        best = min(left, key=lambda index: sorted(uses[value] for value in values[index]))
        left.remove(best)
        kept.add(best)
        uses.update(values[best])
    return kept
