"""What every system can check of the support for Windows."""

import io
import locale
import subprocess
import sys
from pathlib import Path

import pytest

from dectool import algorithms, theory
from dectool._utils._text import make_printable


@pytest.mark.slow
def test_the_research_side_needs_nothing_that_only_posix_has():
    command = [sys.executable, "-m", "tests.windows.without_posix", "-m", "not slow"]
    root = Path(__file__).parent.parent.parent
    subprocess.run([*command, "tests/windows/research.py"], cwd=root, check=True)


@pytest.mark.parametrize(
    ("output", "files", "expected"),
    [
        ("utf-8", "utf-8", "‖xᵢ‖² ≤ 1 (Nedić)"),
        ("cp1252", "utf-8", "||x_i||² <= 1 (Nedic)"),
        ("utf-8", "cp1252", "||x_i||² <= 1 (Nedic)"),
        ("ascii", "ascii", "||x_i||^2 <= 1 (Nedic)"),
    ],
)
def test_only_what_an_encoding_lacks_is_respelled(output, files, expected, monkeypatch):
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(io.BytesIO(), output))
    monkeypatch.setattr(locale, "getpreferredencoding", lambda _: files)
    assert make_printable("‖xᵢ‖² ≤ 1 (Nedić)") == expected


@pytest.mark.slow
def test_proofs_and_evidence_print_in_cp1252(monkeypatch):
    written = io.BytesIO()
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(written, "cp1252"))
    print(theory.certify(algorithms.EXTRA(lr=0.03), rho=0.5, mu=1, L=10))
    print(theory.Evidence("Nedić", (theory.Check.equal("rho", 1, 1, 1e-8),)), flush=True)
    assert b"||W - J|| <= 0.5" in written.getvalue()
    assert b"agrees: Nedic" in written.getvalue()
