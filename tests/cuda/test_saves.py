"""``torch.save`` after a failed transfer, when its own wait would hold the GIL forever."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest
import torch

from dectool import topology
from dectool.errors import DeadlockError
from tests.cuda.checks import checked

pytestmark = pytest.mark.cuda_build


def save_after_a_failure(comm, where, path):
    """Return the error of a save of GPU values after a failed transfer; save host values then."""
    weights = comm.neighbor_allreduce(torch.ones(4, device=where))
    streams = comm._operations.engine.devices.arrays.streams
    path = path / f"{comm.rank}.pt"
    torch.save(weights, path)
    with mock.patch.object(streams, "check", side_effect=DeadlockError("too late")):
        with pytest.raises(DeadlockError, match="too late"):
            torch.save(2 * weights, path)
        kept = torch.load(path).tolist()
        torch.save(torch.zeros(1), path)
    return kept, torch.load(path).tolist()


def test_a_save_raises_instead_of_waiting_for_a_failed_transfer(gpus, tmp_path):
    result = gpus.run(checked, args=(save_after_a_failure, tmp_path), topology=topology.ring(2))
    assert result.values == [([1.0] * 4, [0.0])] * 2


def save_in_a_thread(comm, where, path):
    """Return what each format keeps if another thread saves GPU values after a failed transfer."""
    weights = comm.neighbor_allreduce(torch.ones(4, device=where))
    streams = comm._operations.engine.devices.arrays.streams
    path = path / f"{comm.rank}.pt"
    kept = []
    for is_zip in (True, False):
        torch.save(weights, path)
        with (
            mock.patch.object(streams, "check", side_effect=DeadlockError("too late")),
            ThreadPoolExecutor(1) as pool,
        ):
            saving = pool.submit(
                torch.save, 2 * weights, path, _use_new_zipfile_serialization=is_zip
            )
            with pytest.raises(DeadlockError, match="too late"):
                saving.result()
        kept.append(torch.load(path).tolist())
    return kept


def test_a_save_in_another_thread_raises_too(gpus, tmp_path):
    result = gpus.run(checked, args=(save_in_a_thread, tmp_path), topology=topology.ring(2))
    assert result.values == [[[1.0] * 4] * 2] * 2
