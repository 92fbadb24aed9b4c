"""``torch.save`` after a failed transfer, when its own wait would hold the GIL forever."""

from __future__ import annotations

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
