"""After a failed transfer, ``torch.save`` keeps the previous checkpoint, however it is called."""

import functools
import itertools
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from dectool.errors import BackendError
from tests.clusters import TIMEOUT

pytestmark = pytest.mark.slow


def test_each_format_path_and_thread_keeps_the_previous_checkpoint(devices, tmp_path):
    ways = [*itertools.product((True, False), (str, type(tmp_path)), ("main", "other"))]

    class BlockedTensor:
        def __reduce__(self):
            raise InterruptedError  # stands for the exit of the process

    def save(value, name, way):
        is_zip, kind, thread = way
        path = kind(tmp_path / f"{name} {ways.index(way)}")
        write = functools.partial(torch.save, value, path, _use_new_zipfile_serialization=is_zip)
        with ThreadPoolExecutor(1) as pool:
            return write() if thread == "main" else pool.submit(write).result()

    def program(comm):
        weights = comm.allreduce(torch.ones(3))
        for way in ways:
            save(weights, f"weights {comm.rank}", way)
        comm._operations.engine.devices.arrays.device.fault = "lose"
        try:
            comm.allreduce(torch.zeros(3))
        finally:
            for way in ways:
                save("on the host", f"note {comm.rank}", way)
                with pytest.raises(InterruptedError):
                    save(BlockedTensor(), f"weights {comm.rank}", way)

    with pytest.raises(BackendError, match="lost the connection"):
        devices.run(program, n=2, timeout=TIMEOUT)
    for number in range(len(ways)):
        assert (
            torch.load(tmp_path / f"weights 0 {number}", weights_only=False).tolist() == [1.0] * 3
        )
        assert torch.load(tmp_path / f"note 0 {number}", weights_only=False) == "on the host"
    assert not [*tmp_path.glob(".weights 0*")]
