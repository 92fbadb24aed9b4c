import numpy as np
from hypothesis import given, strategies as st

from dectool.communicator._timeline import Timeline, maximum

stamps = st.lists(st.tuples(st.floats(0, 1e3), st.integers(0, 2**40)), min_size=6, max_size=6)


def keep_books(stamp):
    exposed = 0.0
    results = []
    for _ in range(3):
        start, sent = stamp()
        end, _ = stamp()
        exposed += -1.0 * (end - start) + 0.1
        results += [exposed, maximum(7.0 - sent, end), 2.5]
    return results


@given(stamps, stamps, st.integers(0, 6), st.booleans())
def test_deferred_arithmetic_is_that_of_floats(first, second, prompt, keeps_tape):
    timeline = Timeline(wait=lambda: timeline.deliver(first[prompt:]))
    timeline.keeps_tape = keeps_tape
    early = first[:prompt]

    def stamp():
        deferred = timeline.stamp()
        timeline.deliver([early.pop(0)] if early else [])
        return deferred

    results = keep_books(stamp)
    assert np.array(results, np.float64).tolist() == keep_books(iter(first).__next__)
    if keeps_tape:
        again = timeline.export(results).evaluate(second)
        assert again.tolist() == keep_books(iter(second).__next__)
