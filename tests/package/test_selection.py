"""Sampling, deselection, and the measurement and choice of the tiers."""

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

from tests.fast_tier import choose_costly
from tests.measurement import COLLECTION, ROOT, Measurement, Measurements, load, unpack
from tests.selection import SHARES, choose_cases, choose_share, pytest_make_parametrize_id
from tests.tiers import (
    COSTLY,
    NIGHTLY,
    choose_ci,
    format_list,
    is_defined,
    is_promised,
    list_nightly,
    read_list,
    read_nightly,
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


@pytest.mark.slow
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
    test, fast = next(item for item in read_list(COSTLY).items() if item[1])

    def select(*arguments):
        command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-m", "not slow", test]
        printed = subprocess.check_output([*command, *arguments], cwd=ROOT, text=True)
        return {line for line in printed.splitlines() if line.startswith(test)}

    assert select() == fast
    assert select("--with-costly") > fast


@pytest.mark.parametrize("listed", [COSTLY, NIGHTLY], ids=["costly", "nightly"])
def test_every_listed_test_exists(listed):
    tests = read_list(listed)
    assert format_list(listed, tests) == listed.read_text("utf-8")
    assert [test for test in tests if not is_defined(test)] == [], f"remove them from {listed}"


def test_each_promise_names_tests_that_are_not_nightly():
    promises = read_promises()
    for pattern in promises:
        file, _, name = pattern.partition("::")
        function = re.match(r"\w*", name)[0]
        assert f"def {function}" in (ROOT / file).read_text("utf-8"), pattern
    promised = [case for case in read_nightly() if is_promised(case, promises)]
    assert promised == [], f"remove them from {NIGHTLY}"


@pytest.mark.slow
def test_a_run_has_the_unlisted_cases_and_one_share_of_the_nightly_ones(tmp_path):
    project = PROJECT.replace("sample(3)", "slow").replace("range(50)", "range(400)")
    (tmp_path / "test_a.py").write_text(project)
    nightly = {f"test_a.py::test_matrix[{x}]" for x in range(398)}
    unmeasured = {"test_a.py::test_matrix[398]", "test_a.py::test_matrix[399]"}
    conftest = f"import tests.selection\ntests.selection.read_nightly = lambda: {nightly}"
    (tmp_path / "conftest.py").write_text(conftest)

    def select(*arguments):
        return set(collect(tmp_path, *arguments))

    assert select("--nightly=none") == unmeasured
    share = select("--nightly=only-share", "--commit=4b024c45")
    assert 0 < len(share) < 3 * len(nightly) / SHARES
    assert select("--nightly=share", "--commit=4b024c4") == unmeasured | share
    assert select("--nightly=only-share", "--commit=4b024c55").isdisjoint(share)
    assert select("--nightly=none", "test_a.py::test_matrix") == unmeasured | nightly


def test_commits_choose_every_share():
    shares = {choose_share(f"{number:07x}") for number in range(SHARES)}
    assert shares == {f"{k}/{SHARES}" for k in range(1, SHARES + 1)}


def choose(cases, promises=(), fixtures=None, names=None):
    """Return CI's cases, of those given as (seconds, functions, markers, fixtures)."""

    def create(seconds, functions, markers="slow", shared=""):
        bits = sum(1 << function for function in functions)
        return Measurement(seconds, bits, shared.split(), markers.split())

    measured = Measurements(
        names or [f"package/module.py::f{k}" for k in range(8)],
        {case: create(*row) for case, row in cases.items()},
        {name: create(*row) for name, row in ({COLLECTION: (9, [])} | (fixtures or {})).items()},
    )
    return choose_ci(measured, promises).cases


def test_ci_has_the_fast_tier_brief_cases_promises_and_the_cheapest_cover():
    cases = {
        "fast": (2, [0], ""),
        "brief": (0.1, [0]),
        "bits[x-1]": (9, [1]),
        "bits[y-2]": (9, [1]),
        "one": (2, [2]),
        "three": (3, [2, 3, 4]),
        "alone": (2, [5], "slow timed"),
        "beside others": (3, [5]),
        "only one": (99, [6]),
        "figure": (0.1, [7], "slow manual"),
    }
    expected = {"fast", "brief", "bits[y-2]", "three", "beside others", "only one"}
    assert choose(cases, ["bits[*-2]"]) == expected


def test_a_shared_fixture_is_paid_once():
    cases = {
        "first": (1, [0], "slow", "needed"),
        "second": (1, [1], "slow", "needed"),
        "without": (5, [1]),
        "brief": (0.1, [], "slow", "needed"),
        "not brief": (0.1, [], "slow", "other"),
    }
    fixtures = {"needed": (10, [2, 3, 4]), "other": (60, [2])}
    assert choose(cases, fixtures=fixtures) == {"first", "second", "brief"}


def test_a_small_package_is_covered_although_it_hardly_counts_in_the_whole():
    names = [f"large/module.py::f{k}" for k in range(100)] + ["small/module.py::f"]
    cases = {"most": (1, range(99)), "rest": (50, [99]), "small": (50, [100])}
    assert choose(cases, names=names) == {"most", "small"}


def test_a_case_that_is_not_measured_again_stays_in_its_tier():
    before = {"other[1]", "again[1]", "again[3]"}
    nightly = list_nightly(["again[1]", "again[2]"], {"again[1]"}, before)
    assert nightly == {"other": {"other[1]"}, "again": {"again[2]", "again[3]"}}


MEASURED = """
import pickle, subprocess, sys, time
import pytest
from dectool import topology

SERVER = '''
import sys
from dectool import topology
from dectool._utils._unpickling import unpickle
for line in sys.stdin:
    getattr(topology, unpickle(bytes.fromhex(line), "parent or child"))(4)
    print(flush=True)
'''

@pytest.fixture(scope="module")
def call():
    time.sleep(0.2)
    topology.star(4)
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, "-c", SERVER], **pipes) as server:
        def call(name):
            print(pickle.dumps(name).hex(), file=server.stdin, flush=True)
            assert server.stdout.readline()
        yield call

@pytest.mark.parametrize("name", ["ring", "path", "ring"])
def test_in_a_child_that_lives_on(call, name):
    call(name)

def test_here():
    topology.ring(4)
"""


@pytest.mark.slow
def test_a_measurement_has_the_functions_of_each_case_also_in_a_shared_process(tmp_path):
    (tmp_path / "test_a.py").write_text(MEASURED)
    paths = os.pathsep.join(map(str, [ROOT, ROOT / "tests/startup"]))
    env = {"PYTHONPATH": paths, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-p", "tests.measurement", "--measure=measured"]
    subprocess.run(command, cwd=tmp_path, env=env, check=True)
    measured = load(tmp_path / "measured")

    def list_graphs(measurement):
        flags = unpack(measurement.functions, len(measured.functions))
        names = {name.partition("::")[2] for name in itertools.compress(measured.functions, flags)}
        return names & {"ring", "path", "star"}

    assert [*map(list_graphs, measured.cases.values())] == [{"ring"}, {"path"}, {"ring"}, {"ring"}]
    first, *_, last = measured.cases.values()
    fixture = measured.fixtures[first.fixtures[0]]
    assert list_graphs(fixture) == {"star"}
    assert fixture.seconds >= 0.2
    assert last.fixtures == []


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
    assert choose_costly(seconds, lines) == {"grid": {"grid[a]", "grid[c[0]]"}, "subsumed": set()}
