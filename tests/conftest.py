"""Test tiers and scheduling, deterministic Hypothesis examples, and shared fixtures."""

from __future__ import annotations

import functools
import gc
import json
import logging
import os
import re
import sys
import tempfile
from collections.abc import Iterator
from logging.handlers import BufferingHandler
from pathlib import Path

import pytest
from hypothesis import settings

import dectool
from tests.clusters import import_module, shared_cluster, stop_shared_clusters
from tests.profiles import PROFILES
from tests.tiers import COSTLY, name_test, read_list

for name, percent in PROFILES.items():
    settings.register_profile(name, derandomize=True, deadline=None, max_examples=percent)
settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "repeatable"))

# The second is a script, whose imports raise deprecation warnings.
collect_ignore = ["startup", "optim/differential/unchanged_script.py"]

if "PYTEST_XDIST_WORKER" in os.environ:
    # All cores are in use, so MPICH's busy waiting would take CPU time from other work.
    os.environ["MPIR_CVAR_ENABLE_HEAVY_YIELD"] = "1"

_FOLDERS = tuple(
    Path(__file__).parent / name for name in ("mpi", "hosts", "devices", "elastic", "cuda")
)
"""Each has processes that its tests share."""

_CLUSTERS = frozenset({"cluster", "processes", "gpus", "servers"})
"""The fixtures that start such processes."""


_IMPLY_SLOW = ("timed", "large")
_SLOW_MODULE = re.compile(r"^pytestmark = [^#\n]*\bmark\.(slow|timed)\b", re.MULTILINE)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Do not import a file for the fast tier if it marks all its tests as slow."""
    is_fast_tier = config.option.markexpr.startswith("not slow and ")
    if is_fast_tier and collection_path.match("test_*.py"):
        return bool(_SLOW_MODULE.search(collection_path.read_text(encoding="utf-8"))) or None
    return None


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Iterator[None]:
    """Exempt modules and test items from garbage collection: they live as long as the process."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Add the implied markers, before ``-m`` selects tests."""
    costly = {} if config.getoption("with_costly") else read_list(COSTLY)
    for item in items:
        markers = {marker.name for marker in item.iter_markers()}
        fixtures = getattr(item, "fixturenames", ())
        has_processes = not _CLUSTERS.isdisjoint(fixtures)
        if has_processes or _find_folder(item.path):
            item.add_marker(pytest.mark.processes)
        compiles = "cuda_bodies" in fixtures
        test = name_test(item.nodeid)
        is_costly = test in costly and item.nodeid not in costly[test]
        if has_processes or compiles or is_costly or not markers.isdisjoint(_IMPLY_SLOW):
            item.add_marker(pytest.mark.slow)
    if path := getattr(config, "workerinput", {}).get("process_tests"):
        groups = {item.nodeid: group for item in items if (group := _process_group(item))}
        Path(path).write_text(json.dumps(groups), encoding="utf-8")


@functools.cache
def _find_folder(file: Path) -> str | None:
    """Return the name of a file's folder, if it is one of ``_FOLDERS``."""
    return file.parent.name if file.parent in _FOLDERS else None


def _process_group(item: pytest.Item | None) -> str | None:
    """Return the name of the tests that share this test's MPI processes, if it has any."""
    if item is None or not item.get_closest_marker("processes"):
        return None
    return _find_folder(item.path) or "mpi"


@pytest.hookimpl(trylast=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> None:
    """Stop the ranks after a worker's last test of a group: idle, eight take 5% of a core."""
    leaves_group = _process_group(item) not in (None, _process_group(nextitem))
    if leaves_group and "PYTEST_XDIST_WORKER" in os.environ:
        stop_shared_clusters()


@pytest.hookimpl(optionalhook=True)
def pytest_configure_node(node) -> None:
    """Give a pytest-xdist worker the file in which it lists process tests for the scheduler."""
    folder = tempfile.TemporaryDirectory()
    node.config.add_cleanup(folder.cleanup)
    node.workerinput["process_tests"] = str(Path(folder.name, "process_tests"))


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: object) -> object:
    """Choose the scheduler for ``--dist loadfile``."""
    from tests.scheduling import ByFileOrProcesses

    return ByFileOrProcesses(config, log) if config.getvalue("dist") == "loadfile" else None


@pytest.fixture
def small_suite(monkeypatch: pytest.MonkeyPatch) -> None:
    """Run the conformance checks on 1 to 4 ranks: more ranks are slow on a few cores."""
    for name, module in list(sys.modules.items()):
        if name.startswith("dectool.testing.") and hasattr(module, "SIZES"):
            monkeypatch.setattr(module, "SIZES", (1, 2, 3, 4))


@pytest.fixture
def no_user_modules(monkeypatch: pytest.MonkeyPatch) -> None:
    """For many short jobs of dectool's own code: do not search the tests' helpers for edits.

    A worker has imported about a hundred of them, and the search takes most of such a job's time.
    """
    monkeypatch.setattr("dectool._user_code._modules._user_modules", lambda among=None: iter(()))


@pytest.fixture
def no_torch_in_workers(monkeypatch: pytest.MonkeyPatch) -> None:
    """For ``backend="elastic"`` without PyTorch: do not preload what other tests have imported."""
    from dectool.backends._jobs._forkserver import _import_modules

    def preload_libraries(*modules: str) -> object:
        return functools.partial(_import_modules, [*modules, "dectool.algorithms", "dectool.sim"])

    for module in ("_launcher", "_site"):
        monkeypatch.setattr(
            f"dectool.backends.elastic.{module}.preload_libraries", preload_libraries
        )


@pytest.fixture(scope="session")
def cuda_bodies(tmp_path_factory: pytest.TempPathFactory):
    """The CUDA kernels, compiled for the CPU."""
    from tests.kernels.cuda_on_cpu import compiled

    return compiled(tmp_path_factory.mktemp("cuda"))


@pytest.fixture
def cuda(cuda_bodies, monkeypatch: pytest.MonkeyPatch, tmp_path: Path):
    """The CUDA device, on a fake CuPy."""
    from dectool.backends.devices._cuda import CudaDevice
    from tests.devices import fake_cupy
    from tests.kernels.cuda_on_cpu import install

    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setitem(sys.modules, "cupy", fake_cupy.module())
    install(cuda_bodies, monkeypatch)
    return CudaDevice()


@pytest.fixture(scope="session")
def cluster() -> Iterator[dectool.Cluster]:
    """Eight MPI processes for all tests, so that start-up and imports happen once."""
    with shared_cluster() as cluster:
        yield cluster


@pytest.fixture(autouse=True)
def _no_hidden_faults() -> Iterator[None]:
    """Fail a test in which a fallback has hidden an error of dectool's own code."""
    log, handler = logging.getLogger("dectool.fallbacks"), BufferingHandler(100)
    log.setLevel(logging.DEBUG)
    log.propagate = False
    log.addHandler(handler)
    yield
    log.removeHandler(handler)
    for record in handler.buffer:
        raise AssertionError(record.getMessage()) from record.args[0]


@pytest.fixture(autouse=True)
def _warm_up(request: pytest.FixtureRequest) -> None:
    """Start the ranks and import the test module there before a timed test starts its clock."""
    if "cluster" in request.fixturenames and request.node.get_closest_marker("timed"):
        cluster = request.getfixturevalue("cluster")
        cluster.run(import_module, n=min(cluster.n, 4), args=[request.module.__name__])


@pytest.fixture
def _long_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let every run count as long enough for the advice to vectorize its step."""
    monkeypatch.setattr("dectool._solve.execution._execute._NOTICEABLE", 0.0)


@pytest.fixture
def _always_groups(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the ranks go on in groups at a branch, however small these are."""
    budget = "dectool._vectorizer._budget.Budget"
    monkeypatch.setattr(f"{budget}._goes_on", lambda *_: True)
