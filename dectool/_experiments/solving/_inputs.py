"""What the result of a solve depends on besides its arguments: files, and a checkpoint."""

from __future__ import annotations

import io
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from pathlib import Path
from types import ModuleType
from typing import Any, final

from dectool._user_code._files import MOST_FILES, ReadFiles
from dectool._user_code._walk import find_reachable, list_names
from dectool._utils._warnings import warn
from dectool.problems import Network, Problem
from dectool.problems.objectives._on_demand import OnDemand

_NATIVE = frozenset({
    "h5py", "netCDF4", "xarray", "pyarrow", "polars", "duckdb", "lmdb", "cv2", "safetensors",
    "soundfile", "torchaudio", "rasterio", "ctypes", "cffi", "subprocess",
    "read_hdf", "read_parquet", "read_image", "decode_image", "read_video", "load_from_disk",
})  # fmt: skip
"""Packages and functions that read files without Python's ``open``."""


@final
@dataclass
class Inputs:
    """The files that loaders and datasets have read.

    Attributes:
        digests: The digest of each file, by path.
        unchecked: Why an edit of some files would go unnoticed; else empty.
    """

    digests: dict[str, str] = field(default_factory=dict)
    unchecked: str = ""

    def add(self, other: Inputs) -> None:
        """Add the files of another rank or solve."""
        self.unchecked = self.unchecked or other.unchecked
        for path, digest in other.digests.items():
            if self.digests.setdefault(path, digest).partition("@")[0] != digest.partition("@")[0]:
                self.unchecked = f"{path} differs between ranks or solves"


@final
@dataclass
class Sources:
    """What the solves of one run of a study have read.

    Attributes:
        is_keyed: Whether the run's key covers its problem, with the samples that are in memory.
        inputs: Their files.
        checkpoints: The checkpoints that they write.
        differences: The parts in which a resumed checkpoint is that of another run.
    """

    is_keyed: bool
    inputs: Inputs = field(default_factory=Inputs)
    checkpoints: set[Path] = field(default_factory=set)
    differences: set[str] = field(default_factory=set)


current_sources: ContextVar[Sources | None] = ContextVar("current_sources", default=None)


@contextmanager
def collect_sources(*, is_keyed: bool) -> Iterator[Sources]:
    """Yield what the solves of the block have read; it is complete after the block."""
    sources = Sources(is_keyed)
    token = current_sources.set(sources)
    try:
        yield sources
    finally:
        current_sources.reset(token)


def list_files(problem: Problem, *, with_read_once: bool = False) -> list[ReadFiles]:
    """Return what a problem has read in this process; optionally, also to fill its arrays."""
    source = problem._source
    if isinstance(source, OnDemand):
        return [*source._loader.files.values()]
    if not isinstance(source, Network):
        return []
    found = [reader.files for reader in source._list_readers()]
    if with_read_once:
        found.append(source._files)
    return [files for files in found if files is not None]


def find_inputs(problem: Problem, *, with_read_once: bool = False) -> Inputs:
    """Return the digests of :func:`list_files`."""
    inputs = Inputs()
    for files in list_files(problem, with_read_once=with_read_once):
        inputs.digests |= files.complete_digests()
        if files.is_partial:
            inputs.unchecked = f"only the first {MOST_FILES} files are checked"
    return inputs


def explain_hidden_reads(problem: Problem) -> str:
    """Return why a problem's loader or dataset may read files unseen, or nothing."""
    source = problem._source
    code: list[Any] = []
    if isinstance(source, OnDemand):
        code = [source._loader.function]
    elif isinstance(source, Network):
        code = [reader._dataset for reader in source._list_readers()]
    with suppress(Exception):  # a check must not fail the run
        for value in find_reachable(code):
            if type(value) is io.BufferedReader and not value.closed:
                return f"{value.name} was opened before the run"
            module = getattr(value, "__name__" if type(value) is ModuleType else "__module__", "")
            if names := _NATIVE & {str(module).partition(".")[0], *list_names(value)}:
                return f"{min(names)} opens files outside Python"
    return ""


def warn_of_old_samples(problem: Problem) -> None:
    """Warn if a network holds samples of a file that has been edited since."""
    if isinstance(problem._source, Network):
        for files in list_files(problem, with_read_once=True):
            if path := files.find_changed():
                warn(
                    f"the file {path} has changed since {problem.name} read its dataset, so the "
                    "samples that it keeps in memory are the old ones; create the Network again"
                )
                return
