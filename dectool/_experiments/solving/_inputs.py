"""What the result of a solve depends on besides its arguments: files, and a checkpoint."""

from __future__ import annotations

import functools
import io
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from pathlib import Path
from types import ModuleType
from typing import Any, final

from dectool._user_code._caches import get_cache_files
from dectool._user_code._files import MOST_FILES, ReadFiles
from dectool._user_code._searches import SEPARATOR
from dectool._user_code._walk import find_reachable, list_names
from dectool._utils._warnings import warn
from dectool.problems import Network, Problem
from dectool.problems.objectives._on_demand import get_loader
from dectool.topology import Schedule

_NATIVE = frozenset({
    "h5py", "netCDF4", "xarray", "pyarrow", "polars", "duckdb", "lmdb", "cv2", "safetensors",
    "soundfile", "torchaudio", "rasterio", "ctypes", "cffi", "subprocess",
    "read_hdf", "read_parquet", "read_image", "decode_image", "read_video", "load_from_disk",
})  # fmt: skip
"""Packages and functions that read files without Python's ``open``."""
_READING = frozenset({
    "open", "load", "loadtxt", "genfromtxt", "fromfile", "loadmat", "load_npz", "read_csv",
    "read_pickle", "read_text", "read_bytes",
})  # fmt: skip
"""Common functions that read a file."""
_CACHED_FUNCTION = type(functools.cache(len))


@final
@dataclass
class InputFiles:
    """The files that the user's code has read.

    Attributes:
        digests: The digest of each file, by path.
        unchecked: Why an edit of some files would go unnoticed; else empty.
    """

    digests: dict[str, str] = field(default_factory=dict)
    unchecked: str = ""

    def add(self, other: InputFiles) -> None:
        """Add the files of another rank or solve."""
        self.unchecked = self.unchecked or other.unchecked
        for path, digest in other.digests.items():
            known = self.digests.setdefault(path, digest)
            if SEPARATOR not in path and known.partition("@")[0] != digest.partition("@")[0]:
                self.unchecked = f"{path} differs between ranks or solves"


@final
@dataclass
class Sources:
    """What the solves of one run of a study have read.

    Attributes:
        is_keyed: Whether the run's key covers its problem, with the samples that are in memory.
        is_stored: Whether the run has a directory.
        inputs: Their files.
        checkpoints: The checkpoints that they write.
        differences: The parts in which a resumed checkpoint is that of another run.
    """

    is_keyed: bool
    is_stored: bool
    inputs: InputFiles = field(default_factory=InputFiles)
    checkpoints: set[Path] = field(default_factory=set)
    differences: set[str] = field(default_factory=set)


current_sources: ContextVar[Sources | None] = ContextVar("current_sources", default=None)


@contextmanager
def collect_sources(*, is_keyed: bool, is_stored: bool) -> Iterator[Sources]:
    """Yield what the solves of the block have read; it is complete after the block."""
    sources = Sources(is_keyed, is_stored)
    files = ReadFiles(only_users=True)
    token = current_sources.set(sources)
    try:
        with files.watch() if is_stored else nullcontext():
            yield sources
    finally:
        current_sources.reset(token)
        for path in sources.checkpoints:
            files.digests.pop(str(path), None)
        sources.inputs.add(merge_files([files]))


def list_files(problem: Problem, *, with_read_once: bool = False) -> list[ReadFiles]:
    """Return what a problem has read in this process; optionally, also to fill its arrays."""
    loader = get_loader(problem)
    loaded = [] if loader is None else loader.files.values()
    return [*loaded, *_list_dataset_files(problem._source, with_read_once=with_read_once)]


def _list_dataset_files(source: Problem, *, with_read_once: bool) -> list[ReadFiles]:
    """Return what a network has read of the datasets that it cannot load again."""
    if not isinstance(source, Network):
        return []
    found = [reader.files for reader in source._list_readers()]
    if with_read_once:
        found.append(source._files)
    return [files for files in found if files is not None]


def find_inputs(problem: Problem, *, with_read_once: bool = False) -> InputFiles:
    """Return the digests of :func:`list_files`."""
    return merge_files(list_files(problem, with_read_once=with_read_once))


def merge_files(blocks: Iterable[ReadFiles]) -> InputFiles:
    """Return the digests of what some blocks have read."""
    inputs = InputFiles()
    for files in blocks:
        inputs.digests |= files.complete_digests()
        if files.is_partial:
            inputs.unchecked = f"only the first {MOST_FILES} files are checked"
    return inputs


def find_cached_inputs(problem: Problem, code: list[Any], *, has_files: bool) -> InputFiles:
    """Return the files that a run may have used without opening them.

    Args:
        problem: The problem.
        code: The schedule, and the other parts that may have functions of the user.
        has_files: Whether the problem's loader was seen to read files; it then keeps their digests.
    """
    loader = get_loader(problem)
    loading = None if loader is None or has_files else loader.function
    inputs = InputFiles()
    with suppress(Exception):  # a check must not fail the run
        for value in find_reachable([problem, loading, code]):
            if type(value) is Schedule and (files := get_cache_files(value)):
                inputs.add(merge_files([files]))
            elif _caches_a_file(value):
                inputs.unchecked = f"the cache of {value.__name__} hides what that function reads"
    return inputs


def _caches_a_file(value: Any) -> bool:
    if type(value) is not _CACHED_FUNCTION or not value.cache_info().hits:
        return False
    return any(_READING & list_names(part) for part in find_reachable(value))


def explain_hidden_reads(problem: Problem) -> str:
    """Return why a problem's loader or dataset may read files unseen, or nothing."""
    source = problem._source
    code: list[Any] = []
    if (loader := get_loader(problem)) is not None:
        code.append(loader.function)
    if isinstance(source, Network):
        code += [reader._dataset for reader in source._list_readers()]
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
        for files in _list_dataset_files(problem._source, with_read_once=True):
            if path := files.find_changed():
                warn(
                    f"the file {path} has changed since {problem.name} read its dataset, so the "
                    "samples that it keeps in memory are the old ones; create the Network again"
                )
                return
