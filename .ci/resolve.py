"""Check that dectool installs on every claimed platform, from the metadata of real wheels.

``python .ci/resolve.py [CONSTRAINTS]`` resolves, without installing anything, what the make
targets install with the pins, and each extra without them. A local CPU build of PyTorch has none of
the CUDA build's requirements, so installing on one machine proves little about the others.

A number in the variable ``SAMPLE`` chooses one platform and Python for the single extras.
"""

import itertools
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Iterator
from os import environ
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parent.parent
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
PREFIX = "Programming Language :: Python :: 3."
MINORS = [int(c.removeprefix(PREFIX)) for c in PROJECT["classifiers"] if c.startswith(PREFIX)]
"""The supported versions of Python 3."""
PLATFORMS = ("x86_64-manylinux_2_28", "aarch64-manylinux_2_28", "aarch64-apple-darwin")
MACOS = "14.0"
"""The oldest version for which PyTorch has wheels."""
TARGETS = (("dev", "docs", "mpi", "nvrtc"), ("dev", "openmpi"), ("all",))
"""Extras that are installed together with the pins."""
LAPTOPS = ("x86_64-pc-windows-msvc", "x86_64-apple-darwin")
"""Further platforms, on which only the research toolkit must install."""
RESEARCH = ("notebooks", "opt", "mpi")
"""The extras of the README's first command."""


class Installation(NamedTuple):
    """Extras to install for one platform and version of Python."""

    platform: str
    python: str
    extras: tuple[str, ...]
    constraints: Path | None = None

    def __str__(self) -> str:
        pins = f" -c {self.constraints.name}" if self.constraints else ""
        return f".[{','.join(self.extras)}]{pins} on {self.platform}, Python {self.python}"


def list_installations(constraints: Path, seed: str) -> Iterator[Installation]:
    """Yield what must resolve, for the oldest and the newest Python among the classifiers."""
    pythons = f"3.{min(MINORS)}", f"3.{max(MINORS)}"
    for platform, python in itertools.product((*PLATFORMS, *LAPTOPS), pythons):
        yield Installation(platform, python, RESEARCH)
    machines = list(itertools.product(PLATFORMS, pythons))
    for index, (platform, python) in enumerate(machines):
        for extras in TARGETS:
            yield Installation(platform, python, extras, constraints)
        if seed != "all" and index != int(seed) % len(machines):
            continue
        for extra in PROJECT["optional-dependencies"]:
            if not extra.startswith("cuda"):
                yield Installation(platform, python, (extra,))
            elif "linux" in platform:  # PyTorch's CUDA packages must agree with CuPy's
                yield Installation(platform, python, (extra, "mpi", "torch"))


def resolve(installation: Installation, cache: str) -> str | None:
    """Return why an installation is impossible from wheels, or ``None`` if it is possible."""
    command = [
        *(sys.executable, "-m", "uv", "pip", "compile", "--quiet", "--no-config", "pyproject.toml"),
        *("--python", sys.executable, "--only-binary", ":all:", "--cache-dir", cache),
        *("--python-platform", installation.platform, "--python-version", installation.python),
        *(f"--extra={extra}" for extra in installation.extras),
        *([f"--constraints={installation.constraints}"] if installation.constraints else []),
    ]
    variables = {**environ, "MACOSX_DEPLOYMENT_TARGET": MACOS}
    # What earlier installations have fetched mostly suffices, and saves a request per package.
    for attempt in ([*command, "--offline"], command):
        done = subprocess.run(attempt, cwd=ROOT, env=variables, capture_output=True, text=True)
        if done.returncode == 0:
            return None
    return done.stderr


def main(constraints: Path, seed: str) -> int:
    """Print each installation that is impossible, and return the exit status."""
    with tempfile.TemporaryDirectory() as cache:
        reasons = {one: resolve(one, cache) for one in list_installations(constraints, seed)}
    failed = {installation: reason for installation, reason in reasons.items() if reason}
    for installation, reason in failed.items():
        print(f"cannot install {installation}:\n{reason}")
    print(f"{len(reasons) - len(failed)} of {len(reasons)} installations resolve")
    return 1 if failed else 0


if __name__ == "__main__":
    pins = Path(sys.argv[1]).resolve() if sys.argv[1:] else ROOT / "constraints.txt"
    sys.exit(main(pins, environ.get("SAMPLE", "all")))
