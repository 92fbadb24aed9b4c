"""A pytest plugin that measures each case's time and the functions that it enters.

``--measure=FOLDER`` stores both, also for child processes, which ``tests/startup`` must be on the
``PYTHONPATH`` for. A fixture that several tests share is measured apart from them, since a run pays
for it once. Each process appends to a file of its own, so a measurement can be made in parts.
"""

from __future__ import annotations

import inspect
import json
import mmap
import os
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from types import CodeType

import numpy as np
import pytest

ROOT = Path(__file__).parents[1]
COLLECTION = "collection"
"""The name under which the import of the tests is stored, like a fixture of every case."""


@dataclass(frozen=True)
class Measurement:
    """What a case, or a shared fixture, has cost and covered."""

    seconds: float
    functions: int
    """Bit k is set if it has entered function k."""
    fixtures: list[str] = field(default_factory=list)
    """The shared fixtures of a case."""
    markers: list[str] = field(default_factory=list)


@dataclass(frozen=True)
class Measurements:
    """The latest measurement of each case and shared fixture."""

    functions: list[str]
    """The names of the functions, as ``path::name``, in the order of the bits."""
    cases: dict[str, Measurement]
    fixtures: dict[str, Measurement]


def list_sources() -> list[Path]:
    return sorted(
        file for top in ("dectool", "sim", "backends") for file in (ROOT / top).rglob("*.py")
    )


def list_functions(file: Path) -> dict[str, int]:
    """Return the first line of each function and method of a file, by its name."""

    def walk(code: CodeType) -> Iterator[CodeType]:
        for constant in code.co_consts:
            if isinstance(constant, CodeType):
                yield constant
                yield from walk(constant)

    path = file.relative_to(ROOT).as_posix()
    # Of overloads with one name, the implementation comes last.
    return {
        f"{path}::{code.co_qualname}": code.co_firstlineno
        for code in walk(compile(file.read_bytes(), file, "exec", dont_inherit=True))
        if code.co_flags & inspect.CO_OPTIMIZED
        and not code.co_name.startswith(("<", "__annotate__"))
    }


def pack(flags: np.ndarray) -> int:
    return int.from_bytes(np.packbits(flags, bitorder="little").tobytes(), "little")


def unpack(bits: int, count: int) -> np.ndarray:
    packed = np.frombuffer(bits.to_bytes(count // 8 + 1, "little"), np.uint8)
    return np.unpackbits(packed, count=count, bitorder="little")


def load(folder: Path) -> Measurements:
    """Read the measurements in a folder, for the functions that the source has now."""
    names = [name for file in list_sources() for name in list_functions(file)]
    measured = Measurements(names, {}, {})
    for path in sorted(folder.glob("*.jsonl")):
        stored, *rows = map(json.loads, path.read_text("utf-8").splitlines())
        positions = {name: position for position, name in enumerate(stored)}
        # A function that is new since then gets the bit after the last, which is never set.
        order = np.array([positions.get(name, len(stored)) for name in names])
        for row in rows:
            flags = unpack(int(row.pop("functions"), 16), len(stored) + 1)
            table = measured.cases if "markers" in row else measured.fixtures
            name = row.pop("name")
            functions = pack(flags[order])
            if name == COLLECTION and name in table:
                functions |= table[name].functions
            table[name] = Measurement(functions=functions, **row)
    return measured


class Meter:
    """Reads the flags that this process and its descendants set in ``sitecustomize``."""

    def __init__(self, config: pytest.Config, output: Path) -> None:
        from sitecustomize import flag_functions

        offsets = []
        positions = {}
        size = 1  # the first byte counts the readings
        for file in list_sources():
            offsets.append(f"{size} {file}\n")
            offsets.append(f"{size} {ROOT / 'dectool' / file.relative_to(ROOT)}\n")  # by a link
            positions |= {name: size + line for name, line in list_functions(file).items()}
            size += file.read_bytes().count(b"\n") + 1
        folder = tempfile.TemporaryDirectory()
        config.add_cleanup(folder.cleanup)
        Path(folder.name, "offsets").write_text("".join(offsets), "utf-8")
        with open(Path(folder.name, "flags"), "w+b") as file:
            file.truncate(size)
            self._flags = np.frombuffer(mmap.mmap(file.fileno(), 0, trackfd=False), np.uint8)
        self._positions = np.array([*positions.values()])
        self._shared: dict[str, str] = {}
        """By the name of a shared fixture, the name of its latest measurement."""
        self._start = time.perf_counter()

        output.mkdir(parents=True, exist_ok=True)
        self._file = output / f"{time.time_ns()}-{os.getpid()}.jsonl"
        self._file.write_text(json.dumps([*positions]) + "\n", "utf-8")
        os.environ["TIERS_FLAGS"] = folder.name
        flag_functions(folder.name)

    def _store(self, name: str, **details: list[str]) -> None:
        """Store the time and the functions since the last call, and start over."""
        seconds = time.perf_counter() - self._start
        functions = pack(self._flags[self._positions])
        row = {"name": name, "seconds": seconds, "functions": f"{functions:x}", **details}
        with self._file.open("a", encoding="utf-8") as file:
            print(json.dumps(row), file=file)
        self._flags[self._positions] = 0
        self._flags[:1] += 1
        sys.monitoring.restart_events()
        self._start = time.perf_counter()

    def pytest_collection_finish(self) -> None:
        self._store(COLLECTION)

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(
        self, fixturedef: pytest.FixtureDef, request: pytest.FixtureRequest
    ) -> Iterator[None]:
        if fixturedef.scope == "function":
            self._shared.pop(fixturedef.argname, None)
            return (yield)
        name = f"{request.node.nodeid}::{fixturedef.argname}[{request.param_index}]"
        self._shared[fixturedef.argname] = name
        try:
            return (yield)
        finally:
            self._store(name)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Iterator[None]:
        self._start = time.perf_counter()
        try:
            return (yield)
        finally:
            fixtures = [self._shared[name] for name in item.fixturenames if name in self._shared]
            markers = sorted({marker.name for marker in item.iter_markers()})
            self._store(item.nodeid, fixtures=fixtures, markers=markers)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--measure", type=Path, metavar="FOLDER", help="store each case's time and functions there"
    )


@pytest.hookimpl(tryfirst=True)
def pytest_sessionstart(session: pytest.Session) -> None:
    config = session.config
    runs_tests = not config.pluginmanager.has_plugin("dsession")  # pytest-xdist's controller
    if config.getoption("measure") and runs_tests:
        config.pluginmanager.register(Meter(config, config.getoption("measure").absolute()))
