"""An earlier version of dectool, to compare with."""

from __future__ import annotations

import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


@contextmanager
def check_out(commit: str) -> Iterator[Path]:
    """Yield a temporary folder from which that commit's dectool can be imported."""
    with tempfile.TemporaryDirectory() as folder:
        archive = subprocess.check_output(["git", "archive", commit], cwd=ROOT)
        subprocess.run(["tar", "-x", "-C", folder], input=archive, check=True)
        (kernels,) = Path(folder, "dectool").glob("*kernels")  # it is public before 0.12
        for extension in ROOT.glob("dectool/_kernels/*.so"):
            shutil.copy(extension, kernels)
        yield Path(folder)


def build_command(root: Path, *statements: str) -> list[str]:
    """Return a command for ``ROOT`` that runs today's benchmarks with the dectool of a folder."""
    imports = ["import sys", f"sys.path.insert(0, {str(root)!r})", "import dectool"]
    program = [*imports, "del sys.path[0]", *statements]
    return [sys.executable, "-c", "\n".join(program)]
