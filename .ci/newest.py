"""Run the README on a wheel, and then the fast tier, with the newest Python and libraries.

Usage: python .ci/newest.py FOLDER [PYTEST ARGUMENTS]. This Python must have uv. The variable
``NEWEST_PYTHON`` names an interpreter to test instead. Both use copies of the checkout in FOLDER,
so other checks can run in the checkout meanwhile.
"""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from resolve import MINORS, RESEARCH, ROOT
from windows import SOURCES, copy

UV = (sys.executable, "-m", "uv", "--no-config", "--quiet")
SUITE = ("docs/_ext", "tests", "README.md", "pyproject.toml")
TOOLS = ("hypothesis", "pytest", "pytest-timeout")
TESTING = ("all", "dev", "nvrtc")
"""The extras of the fast tier. The first has the README's, and bounds the version of PyTorch."""
GENERATED = (".git", ".venv*", ".*_cache", ".etcd", ".slurm", "build", "_build", "*.egg-info")


def has_wheels(minor: int) -> bool:
    """Return whether the tests' extras have wheels for a version of Python on this platform."""
    command = [
        *(*UV, "pip", "compile", ROOT / "pyproject.toml", "--only-binary", ":all:"),
        *("--python", sys.executable, "--python-version", f"3.{minor}"),
        *(f"--extra={extra}" for extra in TESTING),
    ]
    return subprocess.run(command, capture_output=True).returncode == 0


def list_versions() -> list[str]:
    """Return the last Python among the classifiers and later ones with wheels, newest first."""
    minors = [max(MINORS)]
    while has_wheels(minors[-1] + 1):
        minors.append(minors[-1] + 1)
    return [f"3.{minor}" for minor in reversed(minors)]


def provide_pythons(version: str, folder: Path) -> Iterator[str | Path]:
    """Yield interpreters or versions for uv to try, downloading each only when it is needed."""
    yield version
    prefix = folder / f"python{version}"
    yield prefix / "bin/python"
    if shutil.which("micromamba"):
        create = ["micromamba", "create", "--quiet", "--yes", "--prefix", prefix]
        # Free-threaded builds have fewer wheels.
        package = f"python={version}.*=*_cp{version.replace('.', '')}"
        subprocess.call([*create, "-c", "conda-forge", package])
        yield prefix / "bin/python"
    os.environ["UV_PYTHON_INSTALL_DIR"] = str(folder / "pythons")
    subprocess.call([*UV, "python", "install", "--no-bin", version])
    yield version


def create_environment(target: Path, folder: Path) -> None:
    """Create an empty environment with the newest Python, or exit with the reason."""
    create = [*UV, "venv", "--no-project", "--no-python-downloads", target, "--python"]
    if given := os.environ.get("NEWEST_PYTHON"):
        if subprocess.call([*create, given]) != 0:
            sys.exit(f"NEWEST_PYTHON={given} does not run; give the path of a Python interpreter")
        return
    versions = list_versions()
    for version in versions:
        for python in provide_pythons(version, folder):
            if subprocess.run([*create, python], capture_output=True).returncode == 0:
                return
    sys.exit(
        f"Python {' or '.join(versions)} is not on the PATH, and neither micromamba nor uv can "
        "install it; name one: make newest NEWEST_PYTHON=/path/to/python3"
    )


def install(python: Path, *requirements: str) -> None:
    """Install the newest versions that have wheels, and print all versions."""
    command = [*UV, "pip", "install", "--python", python, "--only-binary", ":all:"]
    subprocess.run([*command, *requirements], check=True)
    subprocess.run([python, "-VV"], check=True)
    versions = [*UV, "pip", "list", "--python", python, "--format", "freeze"]
    print(*subprocess.check_output(versions, text=True).split(), flush=True)


def run_pytest(python: Path, folder: Path, report: str, *arguments: str) -> int:
    """Run tests in a folder, and return the exit status."""
    command = [python, "-m", "pytest", f"--sample={os.environ.get('SAMPLE', '0')}", "--durations=5"]
    command.append(f"--junitxml={ROOT / 'build/tests' / report}.xml")
    return subprocess.call([*command, *arguments], cwd=folder)


def run_readme(python: Path, build: Path) -> int:
    """Install a wheel with the README's extras, and run the README away from the sources."""
    source = copy(SOURCES, build / "source")
    subprocess.run([*UV, "build", "--wheel", "--python", python, source], check=True)
    (wheel,) = source.glob("dist/*.whl")
    install(python, f"{wheel}[{','.join(RESEARCH)}]", *TOOLS)
    return run_pytest(python, copy(SUITE, build / "suite"), "readme", "tests/newest/readme.py")


def run_fast_tier(python: Path, build: Path, arguments: list[str]) -> int:
    """Replace the wheel by an editable copy of the checkout, with PyTorch, and test that."""
    checkout = build / "checkout"
    ignore = shutil.ignore_patterns(*GENERATED, "__pycache__", "*.so")
    shutil.copytree(ROOT, checkout, symlinks=True, ignore=ignore)
    install(python, "--no-binary", "dectool", "--editable", f"{checkout}[{','.join(TESTING)}]")
    os.environ["PYTHONPATH"] = str(checkout / "tests/startup")
    fast = "not slow and not large"
    return run_pytest(python, checkout, "newest", "-m", fast, *arguments)


def main(folder: Path, arguments: list[str]) -> int:
    """Test dectool in a new environment, and return the exit status."""
    for name in ("PYTHONPATH", "UV_CONSTRAINT"):
        os.environ.pop(name, None)
    os.environ |= {"MPLBACKEND": "agg", "OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}
    build = folder / "build"
    if build.exists():
        shutil.rmtree(build)
    create_environment(build / "venv", folder)
    python = build / "venv/bin/python"
    statuses = [run_readme(python, build), run_fast_tier(python, build, arguments)]
    return int(any(statuses))


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]).absolute(), sys.argv[2:]))
