"""What the result of a solve depends on besides its arguments: files, and a checkpoint."""

from __future__ import annotations

import functools
import io
import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from pathlib import Path, PurePath
from types import ModuleType
from typing import Any, final

from dectool._user_code._caches import get_cache_files
from dectool._user_code._code import list_codes
from dectool._user_code._file_searches import SEPARATOR
from dectool._user_code._files import MOST_FILES, ReadFiles, is_data_file
from dectool._user_code._imported_inputs import find_function_inputs
from dectool._user_code._walk import find_reachable, list_names
from dectool.errors import ArgumentError
from dectool.problems import Network, Problem
from dectool.problems.objectives._on_demand import get_loader
from dectool.topology import Schedule

_NATIVE = frozenset({
    "h5py", "netCDF4", "xarray", "pyarrow", "polars", "duckdb", "lmdb", "cv2", "safetensors",
    "soundfile", "torchaudio", "rasterio", "ctypes", "cffi", "subprocess",
    "read_hdf", "read_parquet", "read_image", "decode_image", "read_video", "load_from_disk",
})  # fmt: skip
"""Packages and functions that read files without Python's ``open``."""
READERS = _NATIVE - {"ctypes", "cffi", "subprocess"}
"""Those of them that are mostly used for that."""
_READING = frozenset({
    "open", "load", "loadtxt", "genfromtxt", "fromfile", "loadmat", "load_npz", "read_csv",
    "read_pickle", "read_text", "read_bytes", "load_svmlight_file", "load_libsvm", "load_csv",
    "load_data", "environ", "getenv", "import_module",
})  # fmt: skip
"""Common names by which code reads a file, an environment variable or a module."""
CACHED_FUNCTION = type(functools.cache(len))


@final
@dataclass
class InputFiles:
    """The files that the user's code has read.

    Attributes:
        digests: The digest of each file, by path.
        unchecked: Why an edit of some files would go unnoticed; else empty.
        named: The result of :func:`list_named_files`; a run adds those that it has not written.
    """

    digests: dict[str, str] = field(default_factory=dict)
    unchecked: str = ""
    named: set[str] = field(default_factory=set)

    def add(self, other: InputFiles) -> None:
        """Add the files of another rank or solve."""
        self.unchecked = self.unchecked or other.unchecked
        self.named |= other.named
        for path, digest in other.digests.items():
            known = self.digests.setdefault(path, digest)
            is_file = is_data_file(path) and SEPARATOR not in path
            if is_file and known.partition("@")[0] != digest.partition("@")[0]:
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
        versions: The versions of the histories that they resume; "" for one before 0.10.
        schedules: Their random schedules that do not follow the run's seed, each with its own.
    """

    is_keyed: bool
    is_stored: bool
    inputs: InputFiles = field(default_factory=InputFiles)
    checkpoints: set[Path] = field(default_factory=set)
    differences: set[str] = field(default_factory=set)
    versions: set[str] = field(default_factory=set)
    schedules: set[str] = field(default_factory=set)


current_sources: ContextVar[Sources | None] = ContextVar("current_sources", default=None)


@contextmanager
def collect_sources(sources: Sources) -> Iterator[None]:
    """Add what the solves of the block have read; it is complete after the block."""
    files = ReadFiles(only_users=True)
    try:
        with (
            current_sources.set(sources),
            files.watch() if sources.is_stored else nullcontext(),
        ):
            yield
    finally:
        for name in sorted(sources.inputs.named):
            files.add(name)
        for path in sources.checkpoints:
            files.digests.pop(str(path), None)
            files.digests.pop(f"{path}{SEPARATOR}", None)
            for name in [*files.digests]:
                if Path(name).parent.name == f"{path.name}.parts":
                    del files.digests[name]
        for name in files.list_assigned():  # its ranks and loaders have read the run's own value
            sources.inputs.digests.pop(name, None)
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
    file_lists = [reader.files for reader in source._list_readers()]
    if with_read_once:
        file_lists.append(source._files)
    return [files for files in file_lists if files is not None]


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


def find_cached_inputs(code: Any, *, is_keyed: bool) -> InputFiles:
    """Return the inputs of some code's imports, and of the caches of its problems and schedules."""
    blocks: list[ReadFiles] = []
    inputs = InputFiles(named=list_named_files(code))
    with suppress(Exception):  # a check must not fail the run
        reachable = _find_with_loaders(code)
        inputs.digests |= find_function_inputs(reachable)
        for value in reachable:
            if issubclass(type(value), Problem | Schedule) and (files := get_cache_files(value)):
                blocks.append(files)
            if issubclass(type(value), Problem):
                blocks += list_files(value, with_read_once=not is_keyed)
    inputs.add(merge_files(blocks))
    return inputs


def explain_users_caches(problem: Problem, code: Any, *, has_files: bool) -> str:
    """Return which ``functools.cache`` may have served a run with a file unseen, or nothing."""
    loader = get_loader(problem)
    # A loader that was seen to read files keeps their digests.
    loading = None if loader is None or has_files else loader.function
    with suppress(Exception):  # a check must not fail the run
        for value in find_reachable([loading, code]):
            if type(value) is CACHED_FUNCTION and value.cache_info().hits and reads_files(value):
                return describe_hiding(value.__name__)
    return ""


def describe_hiding(function: str) -> str:
    """Return the reason why the files of a cached function are not checked."""
    return f"the cache of {function} hides what that function reads"


def reads_files(code: Any) -> bool:
    """Return whether some code names a common function that reads a file."""
    return any((_READING | READERS) & list_names(part) for part in find_reachable(code))


def explain_hidden_reads(problem: Problem) -> str:
    """Return why a problem's loader or dataset may read files unseen, or nothing."""
    with suppress(Exception):  # a check must not fail the run
        for value in find_reachable(_list_loaders(problem)):
            if type(value) is io.BufferedReader and not value.closed:
                return f"{value.name} was opened before the run"
            if name := _name_native(value):
                return f"{name} opens files outside Python"
    return ""


def list_named_files(code: Any) -> set[str]:
    """Return the files whose paths some code has, if it may open them outside Python."""
    with suppress(Exception):  # a check must not fail the run
        reachable = _find_with_loaders(code)
        if any(map(_name_native, reachable)):
            functions = filter(list_names, reachable)
            codes = [part for function in functions for part in list_codes(function.__code__)]
            values = [*reachable, *(constant for part in codes for constant in part.co_consts)]
            paths = [str(value) for value in values if issubclass(type(value), str | PurePath)]
            return {*filter(os.path.isfile, paths)}
    return set()


def _find_with_loaders(code: Any) -> list[Any]:
    """Return what some code reaches, with the loaders and datasets of its problems."""
    reachable = find_reachable(code)
    loaders = [_list_loaders(value) for value in reachable if issubclass(type(value), Problem)]
    return reachable + find_reachable(loaders)


def _list_loaders(problem: Problem) -> list[Any]:
    """Return the function and the datasets from which a problem reads its data during a run."""
    code: list[Any] = []
    if (loader := get_loader(problem)) is not None:
        code.append(loader.function)
    if isinstance(problem._source, Network):
        code += [reader._dataset for reader in problem._source._list_readers()]
    return code


def _name_native(value: Any) -> str:
    """Return the one of :data:`_NATIVE` that a value belongs to or refers to, or nothing."""
    module = getattr(value, "__name__" if type(value) is ModuleType else "__module__", "")
    return min(_NATIVE & {str(module).partition(".")[0], *list_names(value)}, default="")


def list_probes(problem: Problem, reached_by: Any = None) -> list[Any]:
    """Return the probes of the datasets that a network has read once, or of those in some code."""
    source = problem._source
    probes = source._list_probes() if isinstance(source, Network) else []
    if reached_by is None or not probes:
        return probes
    reachable_ids = {*map(id, find_reachable(reached_by))}
    return [probe for probe in probes if id(probe.dataset) in reachable_ids]


def describe_changed_samples(probes: list[Any]) -> list[str]:
    """Return a warning if a dataset no longer has the samples that were read of it."""
    if not any(probe.has_changed() for probe in probes):
        return []
    return [
        "the dataset has changed since the Network read it once, so the run has trained on the old "
        "samples. Create the Network again, or keep labels that change in the algorithm's state"
    ]


def check_samples_are_current(problem: Problem) -> None:
    """Raise if a network holds samples of a file or a variable that has changed since."""
    if isinstance(problem._source, Network):
        for files in _list_dataset_files(problem._source, with_read_once=True):
            if path := files.find_changed():
                raise ArgumentError(
                    f"{path} has changed since {problem.name} read its dataset, so the samples "
                    "that it keeps in memory are the old ones; create the Network again, or pass "
                    "check=False to train on them"
                )
