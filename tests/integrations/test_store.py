"""The store of a script on MPI serves its ranks, and nobody else."""

import os

import pytest
import torch.distributed as dist

from dectool.backends.bulk._credentials import Credentials
from dectool.errors import BackendError
from dectool.integrations.script.distributed._store_server import StoreClient, serve_store
from tests.integrations.launch import DECTOOL, call, written


def test_a_client_needs_the_secret():
    store = dist.HashStore()
    credentials = Credentials(os.urandom(32), encrypts=False)
    listener, address = serve_store(store, credentials, "127.0.0.1")
    client = StoreClient(address, credentials)
    try:
        value = bytes(range(256)) * 100_000  # longer than a message of a listener by default
        client.set("job", value)
        assert client.get("job") == store.get("job") == value
        assert (client.add("count", 2), client.add("count", 3)) == (2, 5)
        assert client.compare_set("count", "4", "x") == b"5"
        assert (client.delete_key("count"), client.check(["job", "count"])) == (True, False)
        with pytest.raises(dist.DistStoreError):
            client.add("job", 1)
        stranger = StoreClient(address, Credentials(bytes(32), encrypts=False))
        with pytest.raises(BackendError, match="cannot connect to the script's store"):
            stranger.set("job", b"not a pickle")
        assert client.get("job") == value
    finally:
        client.close()
        listener.close()


@pytest.mark.slow
@pytest.mark.processes
def test_workers_on_mpi_get_the_arguments_of_each_spawn(tmp_path):
    text = """
        import os, torch

        def work(rank, parent, data):
            os.write(1, f"worker {rank} of {parent}: {len(data)}\\n".encode())

        for size in (1, 1 << 24):
            torch.multiprocessing.spawn(work, (os.environ["RANK"], bytes(size)), nprocs=2)
    """
    output = call(*DECTOOL, written(tmp_path, text), "-n", 2, "--backend", "mpi")
    for rank in range(2):
        for size in (1, 1 << 24):
            assert f"worker {rank} of 0: {size}\n" in output


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("backend", ["sim", "mpi"])
def test_workers_share_the_tensors_and_queues_of_their_parent(tmp_path, backend):
    text = """
        import torch

        def work(rank, tensor, queue, array):
            tensor[rank] = array[rank] = rank + 1
            queue.put(rank + 1)

        if __name__ == "__main__":
            context = torch.multiprocessing.get_context("spawn")
            tensor, queue, array = torch.zeros(2), context.SimpleQueue(), context.Array("d", 2)
            torch.multiprocessing.spawn(work, (tensor, queue, array), nprocs=2)
            print(tensor.tolist(), array[:], sorted([queue.get(), queue.get()]))
    """
    output = call(*DECTOOL, written(tmp_path, text), "-n", 2, "--backend", backend)
    assert "[1.0, 2.0] [1.0, 2.0] [1, 2]" in output


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("backend", ["sim", "mpi"])
def test_queues_of_the_default_context_deliver_to_workers_and_to_their_parent(tmp_path, backend):
    text = """
        import dectool, torch.multiprocessing as mp

        def work(rank, between, results, total):
            if rank:
                between.put("from 1")
            results.put("sent" if rank else between.get())
            with total.get_lock():
                total.value += 1

        if __name__ == "__main__":
            results, total = mp.Queue(), mp.Value("i")
            mp.spawn(work, (mp.SimpleQueue(), results, total), nprocs=2)
            print(sorted([results.get_nowait(), results.get_nowait()]), total.value)
            try:
                mp.spawn(work, (results, (x for x in "unpicklable")), nprocs=2)
            except dectool.errors.UnsupportedOperation as error:
                print(error)
    """
    output = call(*DECTOOL, written(tmp_path, text), "-n", 2, "--backend", backend)
    assert "['from 1', 'sent'] 2" in output
    assert "spawn cannot send its function and arguments" in output
    assert "Warning" not in output
