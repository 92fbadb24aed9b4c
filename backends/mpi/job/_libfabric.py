"""Loads the MPICH wheel without conflicting with the cluster's libfabric.

A process loads one library per soname. The wheel bundles ``libfabric.so.1``; clusters with AWS EFA
or HPE Slingshot have their own, which their NCCL plugin requires. If the cluster's loads first, MPI
has missing symbols. If the wheel's does, NCCL silently falls back to TCP. MPI is therefore loaded
from a copy in which the wheel's libfabric is renamed, as ``auditwheel`` would do.
"""

from __future__ import annotations

import atexit
import hashlib
import importlib.util
import os
import shutil
import site
import sys
import tempfile
import warnings
from contextlib import suppress
from pathlib import Path

from dectool.backends._cache import cache_folder
from dectool.backends.devices._visibility import has_device
from dectool.backends.mpi.job._transports import confine_transports
from dectool.errors import BackendError

NAME = "libfabric.so.1"
PRIVATE_NAME = "libfabriq.so.1"
"""The names have equal length, so that one can replace the other in an ELF string table."""

USE_SITE_MPI = (
    "use the cluster's MPI: load its module, then run pip uninstall mpich mpi4py, and "
    "pip install --no-binary mpi4py mpi4py"
)

_LIBMPI = "libmpi.so.12"
_SITE_FOLDERS = (
    "opt/amazon/efa/lib*",
    "opt/cray/libfabric/*/lib64",
    "usr/local/lib*",
    "usr/lib64",
    "usr/lib/*-linux-gnu",
)


def find_wheel() -> Path | None:
    """Return the library directory of the MPICH wheel, if mpi4py would load MPI from it."""
    # With these variables, the user has told mpi4py which MPI to load.
    if "MPI4PY_LIBMPI" in os.environ or "MPI4PY_MPIABI" in os.environ:
        return None
    prefixes = [sys.prefix, *([site.getuserbase()] if site.ENABLE_USER_SITE else [])]
    folders = (Path(prefix, "lib") for prefix in prefixes)
    # The wheel is recognized by its bundled libfabric (`NAME`).
    return next((folder for folder in folders if (folder / "mpich" / NAME).exists()), None)


def uses_wheel() -> bool:
    """Return whether MPI is the MPICH wheel; an mpi4py that was built from source has another."""
    spec = importlib.util.find_spec("mpi4py")
    folders = spec.submodule_search_locations if spec else None
    is_binary = any(any(Path(folder).glob("MPI.mpich.*")) for folder in folders or ())
    return is_binary and find_wheel() is not None


def find_site_library() -> Path | None:
    """Return the cluster's libfabric, if it is on the library path or in a standard directory."""
    folders = [Path(entry) for entry in os.environ.get("LD_LIBRARY_PATH", "").split(":") if entry]
    folders += [folder for pattern in _SITE_FOLDERS for folder in Path("/").glob(pattern)]
    # A directory named "mpich" has the wheel's bundled copy.
    candidates = (folder / NAME for folder in folders if folder.name != "mpich")
    return next((path for path in candidates if os.path.exists(path)), None)


def find_clash() -> str | None:
    """Return a warning message if the wheel's libfabric shadows the cluster's in this process."""
    with suppress(OSError):
        if f"/mpich/{NAME}" in Path("/proc/self/maps").read_text() and (own := find_site_library()):
            return (
                f"MPI has loaded the libfabric of the mpich wheel, which hides {own} from NCCL's "
                "network plugin, so NCCL may fall back to TCP. Import mpi4py.MPI only after "
                f"dectool has started, or {USE_SITE_MPI}"
            )
    return None


def load_mpi(*, script: bool = False) -> None:
    """Import ``mpi4py.MPI``, which initializes MPI.

    If MPI is the MPICH wheel, it may be loaded from an isolated copy, whose bundled libfabric
    has another name and so cannot conflict with the cluster's.

    Args:
        script: Whether the process may load any plugin later. Otherwise the wheel is isolated only
            on a machine with a GPU or another libfabric.

    Raises:
        BackendError: The cluster's libfabric keeps MPI from loading.
    """
    # Once MPI is loaded, it is too late to choose a library. The site library is a libfabric that
    # the cluster provides.
    wheel = None if "mpi4py.MPI" in sys.modules else find_wheel()
    copy = _isolate(wheel) if wheel and (script or has_device() or find_site_library()) else None
    if wheel and copy:  # mpi4py takes the first that loads
        os.environ["MPI4PY_LIBMPI"] = f"{copy / _LIBMPI}:{wheel}"
    try:
        with confine_transports(is_wheel=wheel is not None):
            importlib.import_module("mpi4py.MPI")
    except (ImportError, RuntimeError) as error:
        # The loader names a missing symbol version of libfabric, such as FABRIC_1.8.
        if "FABRIC_" not in str(error):
            raise
        raise BackendError(
            f"MPI cannot be loaded, because {find_site_library() or NAME} is older than the "
            f"libfabric that it was built with; {USE_SITE_MPI}"
        ) from error
    finally:
        if copy:
            del os.environ["MPI4PY_LIBMPI"]
    # NCCL's network plugin may need a different libfabric than the one that is now loaded.
    if has_device() and (clash := find_clash()):
        warnings.warn(clash, RuntimeWarning, stacklevel=2)


def _isolate(wheel: Path) -> Path | None:
    """Return a patched copy of the wheel's libraries, cached if possible; ``None`` on failure.

    In the copy, libfabric has a private name. The cache is keyed by the path, size and modification
    time of libmpi, and is filled by an atomic rename, since ranks start concurrently.
    """
    with suppress(OSError):
        status = (wheel / _LIBMPI).stat()
        key = hashlib.sha256(f"{wheel} {status.st_size} {status.st_mtime_ns}".encode()).hexdigest()
        cached = cache_folder() / f"mpich-{key[:16]}"
        if not (cached / _LIBMPI).exists():
            cached.parent.mkdir(parents=True, exist_ok=True)
            with tempfile.TemporaryDirectory(dir=cached.parent) as folder:
                _copy(wheel, Path(folder, "lib"))
                with suppress(OSError):  # another rank was faster
                    Path(folder, "lib").rename(cached)
        if (cached / _LIBMPI).exists():
            return cached
    with suppress(OSError):  # the home directory may be read-only on compute nodes
        folder = tempfile.mkdtemp(prefix="dectool-mpich-")
        atexit.register(_remove, folder, os.getpid())
        _copy(wheel, Path(folder))
        return Path(folder)
    return None


def _remove(folder: str, owner: int) -> None:
    if os.getpid() == owner:  # not in a forked child
        shutil.rmtree(folder, ignore_errors=True)


def _copy(wheel: Path, folder: Path) -> None:
    """Copy the libraries that refer to libfabric, patching in its private name; link the rest."""
    # The NUL bytes restrict the match to a whole entry of an ELF string table.
    old, new = (f"\0{name}\0".encode() for name in (NAME, PRIVATE_NAME))
    for path in (
        wheel / _LIBMPI,
        *(file for file in (wheel / "mpich").rglob("*") if file.is_file()),
    ):
        target = folder / str(path.relative_to(wheel)).replace(NAME, PRIVATE_NAME)
        target.parent.mkdir(parents=True, exist_ok=True)
        if old in (content := path.read_bytes()):
            target.write_bytes(content.replace(old, new))
        else:
            target.symlink_to(path)
