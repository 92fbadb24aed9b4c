"""Sampling of test matrices and deselection, on a small project of its own."""

import itertools
import random
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from tests.selection import choose_cases, pytest_make_parametrize_id

PROJECT = '''
import pytest

def shown():
    """
    >>> 1 / 0  # doctest: +SKIP
    """

@pytest.mark.etcd
def test_server(): ...

@pytest.mark.sample(3)
@pytest.mark.parametrize("x", range(50))
def test_matrix(x): ...
'''


@pytest.mark.parametrize(("count", "expected"), [(None, 12), (24, 24), (1000, 72)])
def test_a_sample_uses_all_values_equally_often(count, expected):
    cases = [dict(zip("abc", v, strict=True)) for v in itertools.product(range(12), "xy", "uvw")]
    kept = choose_cases(cases, random.Random(0), count)
    assert len(kept) == expected
    for name, size in {"a": 12, "b": 2, "c": 3}.items():
        assert list(Counter(cases[k][name] for k in kept).values()) == [expected // size] * size


def test_ids_contain_no_file_contents_or_paths():
    for value in ["# GMT 12:00:01\n0 1", b"\x1f\x8b", __file__, "long " * 9]:
        assert pytest_make_parametrize_id(value, "text") == "text"
    for value in ["topk:0.1", "", 7]:
        assert pytest_make_parametrize_id(value, "text") is None


@pytest.mark.slow
def test_the_seed_decides_and_a_named_test_runs(tmp_path):
    (tmp_path / "test_a.py").write_text(PROJECT)
    env = {"PATH": "", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    env["PYTHONPATH"] = str(Path(__file__).parent.parent)

    def collect(*arguments):
        command = [sys.executable, "-m", "pytest", "-p", "tests.selection", "--doctest-modules"]
        command += ["--collect-only", "-q", "--disable-warnings", *arguments]
        printed = subprocess.check_output(command, cwd=tmp_path, env=env, text=True)
        return [line for line in printed.splitlines() if "::" in line]

    first, second = collect("--sample=0"), collect("--sample=1")
    assert len(first) == len(second) == 3
    assert first == collect("--sample=0") != second
    everything = collect()
    assert len(everything) == 50
    assert collect("--sample=0", "test_a.py::test_matrix") == everything
    assert collect("--sample=0", *everything[:5]) == everything[:5]
