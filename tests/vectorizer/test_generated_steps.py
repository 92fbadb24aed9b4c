"""On 1,000 generated algorithms, the default backend gives the bits of "sim"."""

import warnings

import numpy as np
import pytest

import dectool
from dectool import problems, topology
from dectool.algorithms._states import ByRank, map_leaves
from tests.solving import same_records
from tests.vectorizer.idioms import generate, write

GROUP = 20


def solve(seed, **options):
    """Solve a problem whose dimension may equal the number of ranks, which hides wrong axes."""
    rng = np.random.default_rng(seed)
    n, d = int(rng.integers(3, 6)), int(rng.choice([1, 3, 4, 5, 20]))
    m = 4 * n + int(rng.integers(2))
    problem = problems.LeastSquares(rng.normal(size=(m, d)), rng.normal(size=m), n=n, l2=0.1)
    graph = (topology.ring, topology.ring, topology.path)[rng.integers(3)](n)
    # From a common start, the ranks may agree on a branch for some steps.
    x0 = rng.normal(size=(n, d) if rng.random() < 0.7 else d)
    options |= {"x0": x0, "batch_size": 2 if rng.random() < 0.3 else None, "seed": seed}
    with warnings.catch_warnings():
        warnings.filterwarnings(
            "ignore", ".*(it runs on 'sim' instead|seed= has no effect|diverged)"
        )
        return dectool.solve(generate(seed), problem, topology=graph, steps=8, **options)


def to_bytes(leaf):
    return (
        [map_leaves(to_bytes, one) for one in leaf]
        if type(leaf) is ByRank
        else np.asarray(leaf).tobytes()
    )


@pytest.mark.slow
@pytest.mark.sample(5)
@pytest.mark.parametrize("first", range(0, 1000, GROUP))
def test_the_default_backend_equals_sim(first, record_property):
    vectorized = 0
    for seed in range(first, first + GROUP):
        try:
            expected, found = solve(seed, backend="sim"), solve(seed)
            assert map_leaves(to_bytes, found.state) == map_leaves(to_bytes, expected.state)
            same_records(found, expected)
        except Exception as error:
            error.add_note(f"seed {seed}:{write(seed)}")
            raise
        vectorized += found.about["backend"] == "stacked"
    record_property("vectorized", vectorized)
    assert vectorized >= 3  # otherwise "sim" is compared with itself
