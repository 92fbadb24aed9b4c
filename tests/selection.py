"""A pytest plugin that names cases, deselects what cannot run here, and samples the rest.

Nightly cases are deselected after the sample is drawn, so every tier sees the same sample.
"""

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
from importlib.util import find_spec
from pathlib import Path

import psutil
import pytest

from tests.tiers import read_nightly

SHARES = 40
"""The number of parts of the nightly tier, of which a CI run has one."""

SLOW_DOCTESTS = (
    "dectool/_frontend/_planner.py",
    "dectool/algorithms/",
    "dectool/problems/torch/_network.py::dectool.problems.torch._network.Network.local_accuracy",
    "dectool/theory/_stability.py::dectool.theory._stability.largest_stable_lr",
    "dectool/theory/_transient.py::dectool.theory._transient.transient_time",
    "dectool/theory/claims/",
    "dectool/theory/proofs/_certificate.py::dectool.theory.proofs._certificate.Certificate",
    "dectool/topology/weights/_fastest.py::dectool.topology.weights._fastest.fastest",
)
"""Prefixes of the ids of doctests that solve problems; a docstring cannot have a marker."""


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


def has_slurm() -> bool:
    """Return whether ``.ci/slurm`` has unpacked Slurm, and this user can start its hosts."""
    return (Path(__file__).parents[1] / ".slurm/root").is_dir() and os.geteuid() == 0


def has_large_memory() -> bool:
    return psutil.virtual_memory().total >= 14 << 30


REQUIREMENTS = {
    "cuda_build": has_cuda_build,
    "cvxpy": lambda: find_spec("cvxpy"),
    "etcd": lambda: shutil.which("etcd"),
    "gpu": has_gpu,
    "large": has_large_memory,
    "slurm": has_slurm,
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
        help="run only some cases of tests marked 'sample', chosen by this number (default: all)",
    )
    parser.addoption("--shard", default="1/1", metavar="K/N", help="run one of N disjoint parts")
    parser.addoption("--reverse", action="store_true", help="run the files in reverse order")
    parser.addoption(
        "--with-costly", action="store_true", help="leave tests/costly.txt in the fast tier"
    )
    parser.addoption(
        "--nightly",
        choices=["all", "none", "share", "only-share"],
        default="all",
        help="which cases of tests/nightly.txt run; only-share runs no other test (default: all)",
    )
    parser.addoption("--commit", default="0", metavar="HASH", help="chooses the nightly share")


def pytest_configure(config: pytest.Config) -> None:
    seed = config.getoption("sample")
    if not re.fullmatch(r"all|\d+", seed):
        raise pytest.UsageError(f"--sample={seed} must be 'all' or a number")
    shard = re.fullmatch(r"(\d+)/(\d+)", config.getoption("shard"))
    if not (shard and 1 <= int(shard[1]) <= int(shard[2])):
        raise pytest.UsageError(f"--shard={config.getoption('shard')} must be K/N, with K in 1..N")
    commit = config.getoption("commit")
    if not re.fullmatch(r"[0-9a-f]+", commit):
        raise pytest.UsageError(f"--commit={commit} must be a hash, as git rev-parse prints it")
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


def pytest_sessionfinish(session: pytest.Session, exitstatus: int) -> None:
    """Accept that a share has no case among the tests of one session."""
    is_empty = exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED
    if is_empty and session.config.getoption("nightly") == "only-share":
        session.exitstatus = pytest.ExitCode.OK


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    if (seed := terminalreporter.config.getoption("sample")) != "all":
        terminalreporter.line(f"sampled with SAMPLE={seed}; SAMPLE=all runs every case")
    if terminalreporter.config.getoption("nightly").endswith("share"):
        commit = terminalreporter.config.getoption("commit")
        share = choose_share(commit)
        terminalreporter.line(f"nightly share {share}; make test-share COMMIT={commit} runs it")
    if unavailable():
        terminalreporter.line(f"not on this machine, so deselected: {', '.join(unavailable())}")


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
        else:
            drawn.append(item)
    if seed != "all":
        dropped |= find_unsampled(drawn, seed)
    mode = config.getoption("nightly")
    if mode != "all":
        listed = read_nightly()
        slow = (item for item in drawn if item.get_closest_marker("slow"))
        nightly = {item for item in slow if item.nodeid in listed}
        share = choose_share(config.getoption("commit"))
        added = {item for item in nightly if mode != "none" and is_in_shard(item, share)}
        dropped |= (set(items) if mode == "only-share" else nightly) - added
    dropped |= {item for item in items if not is_in_shard(item, config.getoption("shard"))}
    if dropped:
        config.hook.pytest_deselected(items=[item for item in items if item in dropped])
        items[:] = [item for item in items if item not in dropped]
    if config.getoption("reverse"):
        positions = {item.path: index for index, item in enumerate(items)}
        items.sort(key=lambda item: -positions[item.path])


def name_function(item: pytest.Item) -> str:
    return item.name.partition("[")[0]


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


def choose_share(commit: str) -> str:
    """Return the shard "K/N" of the nightly tier for a commit's hash, also an abbreviated one."""
    return f"{int(commit[:7], 16) % SHARES + 1}/{SHARES}"


def is_in_shard(item: pytest.Item, shard: str) -> bool:
    """Return whether a case is in shard "K/N"; its id decides, so all machines agree."""
    index, count = map(int, shard.split("/"))
    return zlib.crc32(item.nodeid.encode()) % count == index - 1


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
