"""Real processes report the files that they read, and continue their counts."""

import numpy as np
import pytest

import dectool
from tests.solve.test_run_identity import Decaying, compare, create, gradient, requeue, shard

pytestmark = pytest.mark.slow


def test_shards_that_only_the_ranks_load_are_checked(tmp_path):
    for rank in range(3):
        np.save(tmp_path / f"{rank}.npy", shard(rank))
    problem = create(lambda rank: np.load(tmp_path / f"{rank}.npy"))
    with dectool.Cluster(3) as cluster:
        run = {"algorithm": Decaying(), "problem": problem, "backend": cluster}
        requeue(tmp_path, **run)
        resumed = requeue(tmp_path, **run, steps=8)
        whole = dectool.solve(Decaying(), create(), steps=8, batch_size=2)
        np.testing.assert_array_equal(resumed.x, whole.x)
        np.testing.assert_array_equal(resumed["gradients"], whole["gradients"])
        stored = compare(problem, tmp_path, backend=cluster)
        assert compare(problem, tmp_path, backend=cluster) == stored
        np.save(tmp_path / "2.npy", 2 * shard(2))
        assert compare(problem, tmp_path, backend=cluster).isdisjoint(stored)
        with pytest.raises(dectool.errors.ArgumentError, match=r"resume.*2\.npy"):
            requeue(tmp_path, **run, steps=8)
        reading = create(grad=lambda x, A: gradient(x, A) + 0 * np.load(tmp_path / "0.npy").sum())
        options = {"backend": cluster, "check": False, "seeds": [0]}
        stored = compare(reading, tmp_path / "steps", **options)
        assert compare(reading, tmp_path / "steps", **options) == stored
        np.save(tmp_path / "0.npy", 2 * shard(0))
        assert compare(reading, tmp_path / "steps", **options).isdisjoint(stored)
