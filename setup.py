"""The C extensions, which are optional: without a compiler, NumPy does the same, slower."""

import sys
import sysconfig
from pathlib import Path

from setuptools import Extension, setup
from setuptools.command.build_ext import build_ext
from setuptools.errors import CompileError, LinkError

FLAGS = ["-O3", "-ffp-contract=off"]
"""Products must be rounded before they are added, or the bits would differ between backends."""

HEADERS = sorted(
    str(path)
    for folder in ("dectool/_kernels", "backends/mpi/memory")
    for path in Path(folder).glob("*.h")
)

THREADS = "-fopenmp"

STABLE = not sysconfig.get_config_var("Py_GIL_DISABLED")
"""Whether extensions use Python's stable interface, which a free-threaded Python does not have."""


class BuildWithThreads(build_ext):
    """Builds the kernels with OpenMP where the compiler has it, else without."""

    def build_extension(self, ext: Extension) -> None:
        """Try with threads first."""
        # On macOS, a second OpenMP runtime beside PyTorch's aborts the process.
        if ext.name != "dectool._kernels._native" or sys.platform == "darwin":
            super().build_extension(ext)
            return
        plain = ext.extra_compile_args, ext.extra_link_args
        ext.extra_compile_args, ext.extra_link_args = ([*args, THREADS] for args in plain)
        try:
            super().build_extension(ext)
        except CompileError, LinkError:
            ext.extra_compile_args, ext.extra_link_args = plain
            super().build_extension(ext)


setup(
    cmdclass={"build_ext": BuildWithThreads},
    ext_modules=[
        Extension(
            name,
            [source],
            depends=HEADERS,
            extra_compile_args=FLAGS,
            libraries=["m"],
            define_macros=[("Py_LIMITED_API", "0x030e0000")] if STABLE else [],
            py_limited_api=STABLE,
            optional=True,
        )
        for name, source in {
            "dectool._kernels._native": "dectool/_kernels/_native.c",
            "dectool.backends.mpi.memory._native_buffer": "backends/mpi/memory/_native_buffer.c",
            "dectool.backends.mpi.memory._native_cell": "backends/mpi/memory/_native_cell.c",
            "dectool.backends.mpi.memory._native_rendezvous": (
                "backends/mpi/memory/_native_rendezvous.c"
            ),
        }.items()
        if sys.platform != "win32"  # they are written for GCC and Clang on POSIX
    ],
    options={"bdist_wheel": {"py_limited_api": "cp314"}} if STABLE else {},
)
