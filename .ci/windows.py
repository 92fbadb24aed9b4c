"""Build a wheel on Windows or under Wine, and run the research tests against it.

Usage: python .ci/windows.py [PYTEST ARGUMENTS]. This Python must have the packages that .ci/wine
installs. Everything is written to build/windows.
"""

import os
import shlex
import shutil
import subprocess
import sys
import venv
from pathlib import Path

ROOT = Path(__file__).absolute().parent.parent
BUILD = ROOT / "build" / "windows"
PYTHON = BUILD / "venv" / "Scripts" / "python.exe"
SOURCES = ("backends", "dectool", "sim", "LICENSE", "README.md", "pyproject.toml", "setup.py")
SUITE = ("benchmarks", "docs", "examples", "notebooks", "tests", "README.md", "pyproject.toml")
# Git for Windows makes text files of these links.
LINKS = {ROOT / "dectool/backends", ROOT / "dectool/sim", ROOT / "docs/notebooks"}


def copy(names: tuple[str, ...], target: Path) -> Path:
    """Copy some of the checkout, without its links and what builds have left in it."""
    list_built = shutil.ignore_patterns("__pycache__", "_build", "*.so")

    def list_omitted(folder: str, entries: list[str]) -> set[str]:
        links = {entry for entry in entries if Path(folder, entry) in LINKS}
        return links | list_built(folder, entries)

    target.mkdir(parents=True)
    for name in names:
        if (ROOT / name).is_dir():
            shutil.copytree(ROOT / name, target / name, ignore=list_omitted)
        else:
            shutil.copy(ROOT / name, target)
    return target


def main() -> int:
    """Install dectool in a new environment, and test it away from its sources."""
    os.environ.pop("PYTHONPATH", None)
    os.environ |= {"MPLBACKEND": "agg", "OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}
    if BUILD.exists():
        shutil.rmtree(BUILD)
    venv.create(BUILD / "venv", system_site_packages=True)
    pip = [PYTHON, "-m", "pip", "--quiet", "--disable-pip-version-check"]
    offline = ["--no-index", "--no-deps", "--no-build-isolation"]
    subprocess.run(
        [*pip, "wheel", *offline, copy(SOURCES, BUILD / "source")], cwd=BUILD, check=True
    )
    subprocess.run([*pip, "install", *offline, "--no-compile", *BUILD.glob("*.whl")], check=True)

    suite = copy(SUITE, BUILD / "suite")
    pytest = [PYTHON, "-m", "pytest", "--sample=0"]
    fast = shlex.split((suite / "tests/windows/fast.txt").read_text("utf-8"), comments=True)
    commands = [
        [PYTHON, "-m", "tests.windows.exchange", "save", BUILD],
        [*pytest, "tests/windows/research.py", "tests/sim/test_shards.py"],
        [*pytest, "-m", "not slow and not large", "--with-costly", *fast],
    ]
    if sys.argv[1:]:
        commands[1:] = [[*pytest, *sys.argv[1:]]]
    statuses = [subprocess.call(command, cwd=suite) for command in commands]
    return int(any(statuses))


if __name__ == "__main__":
    sys.exit(main())
