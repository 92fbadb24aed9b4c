"""Notes about a script's run that are left out, or that do not fail its check."""

from types import SimpleNamespace
from typing import NamedTuple

import pytest

from dectool.integrations.script.clock._readings import ClockWatch
from dectool.integrations.script.findings import _findings


class Site(NamedTuple):
    operation: str
    line: str
    seconds: float
    calls: int = 8
    steps: int = 8


def list_warnings(sites=(), doubts=(), **options):
    report = SimpleNamespace(steps=8, seconds=1.0, call_sites=sites)
    observed = _findings.Observed(report, _findings.Replicas({}, {}), waits=False, doubts=doubts)
    return [*_findings.findings([observed] * 2, **options)]


def test_a_collective_that_is_rare_or_takes_no_time_is_not_named():
    cheap = Site("barrier", "line 1", 0.004)
    assert not list_warnings([cheap, Site("broadcast", "line 3", 0.5, steps=1)])
    (warning,) = list_warnings([cheap, Site("all_reduce", "line 2", 0.01)])
    assert "avoid: all_reduce at line 2 (8 calls, 0.00125 s per step, 1% of the run);" in warning


def test_copies_and_norms_are_notes_and_a_study_keeps_no_copy():
    doubts = [f"line 1 {_findings.SAVED_COPY}", f"line 2 {_findings.SUMMED_SHARDS}", "a fault"]
    assert [*map(_findings.is_note, list_warnings(doubts=doubts))] == [True, True, False]
    assert list_warnings(doubts=doubts, in_study=True) == doubts[1:]


@pytest.mark.parametrize(
    ("module", "directory", "at_import", "is_doubted"),
    [
        ("dateutil.parser", "site-packages", False, False),
        ("timers", "site-packages", True, False),
        ("timers", "site-packages", False, True),  # it may end the training at a time limit
        ("timers", "project", True, True),
        ("__main__", "site-packages", True, True),
    ],
)
def test_which_readings_of_the_clock_are_doubted(module, directory, at_import, is_doubted):
    watch = ClockWatch()
    names = {"__name__": module, "watch": watch}
    source = f"def read(): watch.note_reading()\nif {at_import}: read()"
    exec(compile(source, f"/{directory}/reader.py", "exec"), names)
    if not at_import:
        names["read"]()
    assert bool(watch.judge([]).doubt) == is_doubted
