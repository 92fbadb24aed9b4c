"""The entries of a ``functools`` cache can be read and copied, on every supported Python."""

import functools

import pytest

from dectool._user_code._lru_cache import Entry, add_entries, list_entries

CALLS = [
    ((), {}),
    ((3,), {}),
    (("a",), {}),
    ((2.5,), {}),
    (((1, 2),), {}),
    ((1, int), {}),
    ((), {"dim": 3}),
    ((1, "dim"), {"dim": 3, "kind": float}),
]


@pytest.mark.parametrize("typed", [False, True])
@pytest.mark.parametrize("maxsize", [None, 128])
def test_entries_are_copied_without_a_call(maxsize, typed):
    calls = []

    def compute(*args, scale=1, **kwargs):
        calls.append(args)
        return {"scale": scale}

    first, second = (functools.lru_cache(maxsize, typed)(compute) for _ in range(2))
    assert [*list_entries(first)] == []
    results = [first(*args, **kwargs) for args, kwargs in CALLS]
    entries = [*list_entries(first)]
    assert entries == [Entry(*call, {"scale": 1}) for call in CALLS]
    add_entries(second, entries)
    for (args, kwargs), result in zip(CALLS, results, strict=True):
        assert second(*args, **kwargs) is result
    assert len(calls) == len(CALLS)
    assert second("new") == {"scale": 1}
