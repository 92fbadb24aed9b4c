"""Sampling of test matrices and deselection, on a small project of its own."""

import functools
import itertools
import os
import random
import re
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from tests.selection import choose_cases, pytest_make_parametrize_id
from tests.tiers import (
    COSTLY,
    NIGHTLY,
    ROOT,
    choose_costly,
    choose_nightly,
    format_costly,
    is_promised,
    read_costly,
    read_promises,
)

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


def collect(folder, *arguments):
    """Return the ids of the tests that the plugin selects in a project."""
    env = {"PATH": "", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    env["PYTHONPATH"] = str(Path(__file__).parents[2])
    command = [sys.executable, "-m", "pytest", "-p", "tests.selection", "--doctest-modules"]
    command += ["--collect-only", "-q", "--disable-warnings", *arguments]
    printed = subprocess.check_output(command, cwd=folder, env=env, text=True)
    return [line for line in printed.splitlines() if "::" in line]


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
    select = functools.partial(collect, tmp_path)
    first, second = select("--sample=0"), select("--sample=1")
    assert len(first) == len(second) == 3
    assert first == select("--sample=0") != second
    everything = select()
    assert len(everything) == 50
    assert select("--sample=0", "test_a.py::test_matrix") == everything
    assert select("--sample=0", *everything[:5]) == everything[:5]


@pytest.mark.slow
def test_shards_have_each_case_once_and_files_can_be_reversed(tmp_path):
    for name in ("test_a.py", "test_b.py"):
        (tmp_path / name).write_text(PROJECT)
    everything = collect(tmp_path)
    shards = [collect(tmp_path, f"--shard={k}/3") for k in (1, 2, 3)]
    assert all(shards)
    assert sorted(itertools.chain(*shards)) == sorted(everything)
    assert collect(tmp_path, "--reverse") == everything[50:] + everything[:50]


@pytest.mark.slow
def test_the_nightly_workflow_runs_every_part():
    root = Path(__file__).parents[2]
    parts = subprocess.check_output(["bash", root / ".ci/run", "--parts"], text=True).split()
    workflow = (root / ".github/workflows/nightly.yml").read_text(encoding="utf-8")
    assert workflow.partition("part: [")[2].partition("]")[0].replace(",", "").split() == parts


@pytest.mark.nightly
def test_all_ids_are_short_and_independent_of_the_clock_the_hash_seed_and_the_directory():
    root = Path(__file__).parents[2]

    def list_ids(hash_seed):
        command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-m", ""]
        env = {**os.environ, "PYTHONHASHSEED": hash_seed}
        printed = subprocess.check_output(command, cwd=root, env=env, text=True)
        return [line for line in printed.splitlines() if "::" in line]

    ids = list_ids("1")
    assert ids == list_ids("2")
    assert [name for name in ids if len(name.partition("[")[2]) > 100 or f"{root}/" in name] == []


@pytest.mark.slow
def test_costly_cases_are_slow_unless_they_are_listed_as_fast():
    test, fast = next(item for item in read_costly(COSTLY.read_text("utf-8")).items() if item[1])

    def select(*arguments):
        command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-m", "not slow", test]
        printed = subprocess.check_output([*command, *arguments], cwd=ROOT, text=True)
        return {line[len(test) + 1 : -1] for line in printed.splitlines() if line.startswith(test)}

    assert select() == fast
    assert select("--with-costly") > fast


@pytest.mark.parametrize(
    ("listed", "tier"), [(COSTLY, "slow"), (NIGHTLY, "nightly")], ids=["costly", "nightly"]
)
def test_every_listed_test_exists(listed, tier):
    text = listed.read_text("utf-8")
    assert format_costly(read_costly(text), tier) == text
    for test in read_costly(text):
        file, _, name = test.partition("::")
        source = (ROOT / file).read_text("utf-8")
        is_doctest = not file.startswith("tests/")
        assert is_doctest or f"def {name}(" in source, f"remove {test}, or run make tiers"


def test_each_promise_names_tests_that_are_not_nightly():
    promises = read_promises()
    for pattern in promises:
        file, _, name = pattern.partition("::")
        function = re.match(r"\w*", name)[0]
        assert f"def {function}" in (ROOT / file).read_text("utf-8"), pattern
    for test, staying in read_costly(NIGHTLY.read_text("utf-8")).items():
        assert staying or not any(one.startswith(f"{test}[") for one in promises), test
        assert not is_promised(test, promises), f"{test} guards a promise; run make tiers"


def test_the_slow_tier_keeps_brief_cases_and_promises():
    seconds = {
        "brief": 0.1,
        "grid[a]": 0.1,
        "grid[b]": 9,
        "long": 9,
        "bits[x-1]": 9,
        "bits[y-2]": 9,
    }
    expected = {"grid": {"a"}, "long": set(), "bits": {"y-2"}}
    assert choose_nightly(seconds, ["bits[*-2]"]) == expected


def test_the_fast_tier_has_the_cheapest_cases_that_run_all_lines():
    cases = {
        "cheap[a]": (0.04, {1}),
        "cheap[b]": (0.04, {1}),
        "grid[a]": (0.2, {1, 2, 3}),
        "grid[b]": (0.3, {2, 3}),
        "grid[c[0]]": (0.9, {4}),
        "subsumed": (0.5, {1, 2, 3}),
        "needed": (5.0, {4, 5}),
    }
    seconds, lines = ({case: pair[k] for case, pair in cases.items()} for k in (0, 1))
    assert choose_costly(seconds, lines) == {"grid": {"a", "c[0]"}, "subsumed": set()}
