"""Builds of the C extensions with other compilers, C libraries and Pythons."""

from __future__ import annotations

import runpy
import shutil
import subprocess
import sysconfig
from pathlib import Path
from typing import Any

import pytest
import setuptools

ROOT = Path(__file__).resolve().parents[2]
SOURCES = sorted([*ROOT.glob("backends/mpi/**/*.c"), *ROOT.glob("dectool/_kernels/*.c")])

needs_compiler = pytest.mark.skipif(shutil.which("gcc") is None, reason="there is no gcc")


def build_of(free_threaded: bool, monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """Return what setup.py asks for under a Python with or without the global lock."""
    known = sysconfig.get_config_var
    monkeypatch.setattr(
        sysconfig,
        "get_config_var",
        lambda name: int(free_threaded) if name == "Py_GIL_DISABLED" else known(name),
    )
    asked: dict[str, Any] = {}
    monkeypatch.setattr(setuptools, "setup", lambda **given: asked.update(given))
    monkeypatch.chdir(ROOT)
    runpy.run_path("setup.py")
    return asked


def test_extensions_serve_every_version_of_python(monkeypatch: pytest.MonkeyPatch) -> None:
    asked = build_of(False, monkeypatch)
    assert asked["options"] == {"bdist_wheel": {"py_limited_api": "cp314"}}
    for extension in asked["ext_modules"]:
        assert extension.py_limited_api
        assert ("Py_LIMITED_API", "0x030e0000") in extension.define_macros


def test_a_free_threaded_python_has_no_stable_interface(monkeypatch: pytest.MonkeyPatch) -> None:
    asked = build_of(True, monkeypatch)
    assert asked["options"] == {}
    assert len(asked["ext_modules"]) == len(SOURCES)
    for extension in asked["ext_modules"]:
        assert not extension.py_limited_api
        assert extension.define_macros == []


@pytest.mark.slow
@pytest.mark.sample(2)
@needs_compiler
@pytest.mark.parametrize("source", SOURCES, ids=lambda source: source.stem)
@pytest.mark.parametrize("macro", [(), ("-DPy_LIMITED_API=0x030e0000",)], ids=["whole", "stable"])
def test_sources_compile_with_either_interface(source: Path, macro: tuple[str, ...]) -> None:
    include = sysconfig.get_paths()["include"]
    command = ["gcc", "-Werror", "-Wall", "-fsyntax-only", f"-I{include}", *macro, str(source)]
    subprocess.run(command, check=True)


@pytest.mark.slow
@needs_compiler
@pytest.mark.parametrize("library", ["glibc", "musl"])
def test_vectors_are_chosen_when_loaded_by_glibc_alone(library: str, tmp_path: Path) -> None:
    """Only glibc resolves functions when loaded; musl is what has no __GLIBC__."""
    source = tmp_path / "kernels.c"
    without = "#undef __GLIBC__" if library == "musl" else ""
    source.write_text(
        f'#include <features.h>\n{without}\n#include "weighted_sum.h"\n'
        "void sum(double *out, const void *const *terms, const double *weights)\n"
        "{ dectool_weighted_sum(DECTOOL_FLOAT64, out, terms, weights, 2, 9); }\n",
        encoding="utf-8",
    )
    command = ["gcc", "-O3", "-S", "-o", "-", f"-I{ROOT / 'dectool' / '_kernels'}", str(source)]
    made = subprocess.run(command, check=True, capture_output=True, text=True).stdout
    chosen = "gnu_indirect_function" in made
    assert chosen == (library == "glibc" and "x86_64" in sysconfig.get_platform())
